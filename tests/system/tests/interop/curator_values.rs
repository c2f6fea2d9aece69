//! Values and counters shared between Curator and `zk-recipes`, on `zk-server` and Apache
//! ZooKeeper 3.8.0.

use testkit::wait::with_timeout;
use zk_recipes::InterProcessMutex;
use zk_recipes::atomic::{DistributedAtomicInteger, DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::cache::CuratorCache;
use zk_recipes::shared::SharedValue;

use crate::support::{client, on_both_servers, with_both_clients};

const PATH: &str = "/interop/values";

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn shared_and_atomic_values_are_compatible_with_curator() {
    with_both_clients(async |ours, theirs| {
        let shared = SharedValue::new(&ours, PATH, "ours").unwrap();
        assert_eq!(shared.get().await.unwrap().data, "ours");
        assert_eq!(theirs.value(PATH).await, "ours");
        theirs.set_value(PATH, "theirs").await;
        assert_eq!(shared.get().await.unwrap().data, "theirs");

        let atomic = DistributedAtomicValue::new(&ours, PATH).unwrap();
        assert!(atomic.compare_and_set("theirs", "ours").await.unwrap());
        assert_eq!(theirs.atomic_value(PATH).await, "ours");
        assert!(!theirs.compare_and_set(PATH, "theirs", "again").await);
        assert!(theirs.compare_and_set(PATH, "ours", "again").await);
        assert_eq!(atomic.get().await.unwrap().unwrap(), "again");
    });
}

/// Both libraries fall back to the same lock when their optimistic updates keep failing.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn no_updates_are_lost_when_both_libraries_add_concurrently() {
    const ADDS: u32 = 50;
    with_both_clients(async |ours, theirs| {
        let long = format!("{PATH}/long");
        let lock = InterProcessMutex::new(&ours, format!("{long}-lock")).unwrap();
        let counter = DistributedAtomicLong::new(&ours, &long).unwrap();
        let counter = counter.promote_to(&lock);
        // Whichever library adds first creates the node.
        let our_adds = async {
            for _ in 0..ADDS {
                with_timeout(counter.add(1000)).await.unwrap();
            }
        };
        tokio::join!(our_adds, theirs.add("long", &long, -1, ADDS));
        let sum = i64::from(ADDS) * 999;
        assert_eq!(counter.get().await.unwrap(), sum);
        assert_eq!(theirs.add("long", &long, 1, 1).await, sum + 1);

        let integer = format!("{PATH}/integer");
        assert_eq!(theirs.add("integer", &integer, -5, 1).await, -5);
        let counter = DistributedAtomicInteger::new(&ours, &integer).unwrap();
        assert_eq!(counter.add(-2).await.unwrap(), -7);
        assert_eq!(theirs.add("integer", &integer, 8, 1).await, 1);
    });
}

/// Each library must be able to read data compressed by the other. The inputs are an empty string,
/// a short string, and data with a compression ratio above 100:1.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn gzip_compression_is_compatible_with_curator() {
    on_both_servers(async |curator, target| {
        let plain = client(&target).await;
        let ours = plain.with_gzip();
        let theirs = curator.connect(target.addr()).await;
        let cache = CuratorCache::start(&ours, PATH).unwrap();
        for (name, text) in [
            ("empty", ""),
            ("word", "word"),
            ("long", &"long".repeat(50_000)),
        ] {
            let path = format!("{PATH}/{name}");
            let create = ours.create(&path, text).with_parents();
            create.await.unwrap();
            assert_eq!(theirs.get_decompressed(&path).await, text);
            let updated = format!("{text}!");
            theirs.set_compressed(&path, &updated).await;
            plain.sync(&path).await.unwrap();
            assert_eq!(ours.get_data(&path).await.unwrap().data, updated);
            assert!(plain.get_data(&path).await.unwrap().data.len() < 1000);
            with_timeout(cache.sync()).await.unwrap();
            assert_eq!(cache.get(&path).unwrap().data(), updated.as_bytes());
        }
    });
}
