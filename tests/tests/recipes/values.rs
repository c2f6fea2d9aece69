//! Tests for `SharedValue` and the distributed atomics, which must never apply an update twice
//! despite contention and lost replies.
//!
//! `SharedCount` is tested in `locks::semaphore`.

use std::num::{NonZeroU16, NonZeroU32};

use testkit::cancel::{drop_at, drop_points};
use testkit::options::Options;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{blocking, with_timeout};
use tests::counter_overflow::set_version;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, connect};
use tests::recipe_support::{
    FATES, assert_kind, fails, next_ok, ok, setup, setup_proxied, setup_proxied_pair,
    wait_disconnected, wait_for,
};
use tests::server::{Kind, TestServer};
use tokio::task::JoinSet;
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::atomic::{
    CachedAtomicInteger, CachedAtomicLong, DistributedAtomicInteger, DistributedAtomicLong,
    DistributedAtomicValue,
};
use zk_recipes::error::ValueError::{InvalidCounter, OutOfRange, VersionWrapped};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::{Error, InterProcessMutex};

fn atomic_long(fixture: &RecipeFixture, client: &Client) -> DistributedAtomicLong {
    DistributedAtomicLong::new(client, &fixture.path).unwrap()
}

/// Reads the counter after a sync, so that writes made through other servers are visible.
async fn synced_value(fixture: &RecipeFixture, client: &Client) -> i64 {
    client.sync(&fixture.path).await.unwrap();
    atomic_long(fixture, client).get().await.unwrap()
}

fn outcome(error: &Error) -> Option<Outcome> {
    error.client_error().map(zk_client::Error::outcome)
}

#[tokio::test]
async fn curator_329_stored_value_takes_precedence_over_seed() {
    let (fixture, client, proxy) = setup_proxied("values-stored").await;
    let first = SharedValue::new(&client, &fixture.path, "first").unwrap();
    assert_eq!(first.get().await.unwrap().data, "first");
    let second = SharedValue::new(&client, &fixture.path, "second").unwrap();
    let seen = second.get().await.unwrap();
    assert_eq!((&seen.data[..], seen.version), (&b"first"[..], 0));
    let mut changes = second.changes();
    assert_eq!(next_ok(changes.next()).await, "first");
    first.set("").await.unwrap();
    assert_eq!(next_ok(changes.next()).await, "");
    assert_eq!(second.try_set(&seen, "late").await.unwrap(), None);

    // A lost reply is reported as an unknown outcome.
    let seen = first.get().await.unwrap();
    proxy.drop_next_reply(OpCode::SET_DATA, true);
    let error = fails(first.try_set(&seen, "lost")).await;
    assert_eq!(outcome(&error), Some(Outcome::Unknown), "{error}");
    assert_eq!(next_ok(changes.next()).await, "lost");
}

/// Checks the encoding against examples from Curator: the 64-bit value 5 is stored as
/// `0000000000000005`, and the 32-bit value -5 as `fffffffb`. A missing or empty node reads as
/// zero, and trailing bytes are ignored.
#[tokio::test]
async fn atomic_number_encoding_matches_curator() {
    let (fixture, client) = setup("values-bytes").await;
    let long = atomic_long(&fixture, &client);
    assert_eq!(long.get().await.unwrap(), 0);
    assert_eq!(long.add(5).await.unwrap(), 5);
    let bytes = async || client.get_data(&fixture.path).await.unwrap().data;
    assert_eq!(bytes().await, [0, 0, 0, 0, 0, 0, 0, 5][..]);
    long.set(-2).await.unwrap();
    assert_eq!(bytes().await, (-2_i64).to_be_bytes()[..]);

    let integer = DistributedAtomicInteger::new(&client, &fixture.path).unwrap();
    client.set_data(&fixture.path, "").await.unwrap();
    assert_eq!(integer.add(-5).await.unwrap(), -5);
    assert_eq!(bytes().await, [0xff, 0xff, 0xff, 0xfb][..]);
    let count = SharedCount::new(&client, &fixture.path, 0).unwrap();
    assert_eq!(count.get().await.unwrap().value, -5);
    let error = long.increment().await.unwrap_err();
    assert_kind!(
        error,
        Value(InvalidCounter {
            bytes: 4,
            needed: 8,
            ..
        })
    );
    ok(client.set_data(&fixture.path, [0, 0, 0, 1, 9])).await;
    assert_eq!(integer.increment().await.unwrap(), 2);

    integer.set(i32::MIN).await.unwrap();
    assert_kind!(integer.decrement().await.unwrap_err(), Value(OutOfRange));
    assert_eq!(integer.get().await.unwrap(), i32::MIN);
}

#[tokio::test]
async fn atomic_value_creates_missing_or_deleted_node() {
    let (fixture, client) = setup("values-missing").await;
    let path = format!("{}/a/b", fixture.path);
    let value = DistributedAtomicValue::new(&client, &path).unwrap();
    assert_eq!(value.get().await.unwrap(), None);
    assert!(!value.compare_and_set("", "x").await.unwrap());
    assert!(value.initialize("x").await.unwrap());
    assert!(!value.initialize("y").await.unwrap());
    assert!(!value.compare_and_set("y", "z").await.unwrap());
    assert!(value.compare_and_set("x", "z").await.unwrap());
    for _ in 0..3 {
        ok(client.delete(&fixture.path).with_children()).await;
        value.set("set").await.unwrap();
        ok(client.delete(&fixture.path).with_children()).await;
        let updated = value.try_update(|current| current.is_none().then_some("made"));
        assert_eq!(updated.await.unwrap().as_deref(), Some(&b"made"[..]));
    }
    let error = value.set(vec![0; 1 << 20]).await.unwrap_err();
    assert_kind!(error, TooLarge { .. });
    assert_eq!(value.get().await.unwrap().as_deref(), Some(&b"made"[..]));
}

/// If either the request or its reply is lost, `increment` must still apply exactly once and return
/// the resulting value.
#[tokio::test]
async fn fs_r18_increment_applies_once_despite_connection_loss() {
    let (fixture, client, proxy) = setup_proxied("values-lost-reply").await;
    let counter = atomic_long(&fixture, &client);
    ok(counter.set(0)).await;
    for sum in 1..=12 {
        let fate = [RequestFate::Delivered, RequestFate::Withheld][sum % 2];
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        let sum = i64::try_from(sum).unwrap();
        assert_eq!(ok(counter.increment()).await, sum, "{fate:?}");
    }
    assert_eq!(synced_value(&fixture, &client).await, 12);
}

/// Each counter value must be returned by exactly one call, which shows that no increment was lost
/// or duplicated.
#[tokio::test]
async fn fs_r18_concurrent_increments_apply_once_despite_lost_replies() {
    const CLIENTS: i64 = 3;
    const ADDS: i64 = 40;
    let fixture = RecipeFixture::new("values-together").await;
    let mut adding = JoinSet::new();
    for _ in 0..CLIENTS {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let counter = atomic_long(&fixture, &client);
        // A client that loses both the race to create the node and the reply cannot tell why.
        ok(counter.initialize(0)).await;
        adding.spawn(async move {
            let mut sums = Vec::new();
            for round in 0..ADDS {
                if round % 5 == 0 {
                    proxy.drop_next_reply(OpCode::MULTI, true);
                }
                sums.push(ok(counter.increment()).await);
            }
            sums
        });
    }
    let mut sums = adding.join_all().await.concat();
    sums.sort_unstable();
    assert_eq!(sums, (1..=CLIENTS * ADDS).collect::<Vec<_>>());
}

/// The connection drops during an increment, and the session expires before the client can check
/// whether it was applied. An increment that was definitely not applied is retried. If it may have
/// been applied, the call reports an unknown outcome.
#[tokio::test]
async fn fs_r18_increment_succeeds_or_reports_unknown_outcome_after_expiry() {
    let (fixture, client, proxy, other) = setup_proxied_pair("values-session-ends").await;
    let counter = atomic_long(&fixture, &client);
    counter.set(0).await.unwrap();
    for fate in FATES {
        let before = synced_value(&fixture, &other).await;
        proxy.refuse(true);
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        let clone = counter.clone();
        let adding = tokio::spawn(async move { clone.increment().await });
        let expected = before + i64::from(fate == RequestFate::Delivered);
        wait_disconnected(&proxy).await;
        let is_settled = async || synced_value(&fixture, &other).await == expected;
        wait_for("the expected value", is_settled).await;
        fixture.kill_session(&client).await;
        proxy.refuse(false);
        let added = ok(adding).await;
        assert_eq!(synced_value(&fixture, &other).await, before + 1);
        match fate {
            RequestFate::Withheld | RequestFate::Deferred | RequestFate::Late => {
                assert_eq!(added.unwrap(), before + 1);
            }
            RequestFate::Delivered => {
                let error = added.unwrap_err();
                assert_eq!(outcome(&error), Some(Outcome::Unknown), "{error}");
            }
        }
    }
}

/// A canceled increment must be applied at most once. It must not block later increments or leak
/// nodes.
#[tokio::test]
async fn cancelled_increment_applies_at_most_once() {
    let (fixture, client) = setup("values-dropped").await;
    let mut before = 0;
    for point in drop_points(12) {
        let counter = atomic_long(&fixture, &client);
        let added = with_timeout(drop_at(counter.increment(), point)).await;
        // This uses the same connection, so it is ordered after anything the canceled call sent.
        let after = ok(counter.increment()).await - 1;
        let possible = match added {
            Some(sum) => sum.unwrap()..=before + 1,
            None => before..=before + 1,
        };
        assert!(possible.contains(&after), "{point:?}: {before}, {after}");
        before = after + 1;
    }
    fixture.wait_clean(&client).await;
}

/// After three failed optimistic attempts, the client falls back to acquiring the lock. It releases
/// the lock once the write succeeds.
#[tokio::test]
async fn contended_update_falls_back_to_locking() {
    let (fixture, client, proxy, other) = setup_proxied_pair("values-promoted").await;
    let lock = InterProcessMutex::new(&client, format!("{}-lock", fixture.path)).unwrap();
    let counter = atomic_long(&fixture, &client).promote_to(&lock);
    assert_eq!(counter.increment().await.unwrap(), 1);
    let other_lock = InterProcessMutex::new(&other, lock.path()).unwrap();
    let writes = || proxy.request_count(OpCode::MULTI);
    let mut seen = writes();
    proxy.stall_at_request(&[OpCode::MULTI]);
    let adding = tokio::spawn(async move { counter.increment().await });
    for attempt in 0..4 {
        wait_for("an in-flight write", async || writes() > seen).await;
        seen = writes();
        // The other client's server may be lagging.
        other.sync(other_lock.path()).await.unwrap();
        let contenders = other_lock.participants().await.unwrap().len();
        assert_eq!(contenders, usize::from(attempt == 3), "attempt {attempt}");
        if attempt < 3 {
            atomic_long(&fixture, &other).add(10).await.unwrap();
            proxy.stall_at_request(&[OpCode::MULTI]);
        } else {
            proxy.stall_at_request(&[]);
        }
        proxy.stall(Direction::ToServer, false);
    }
    assert_eq!(ok(adding).await.unwrap(), 32);
    let is_free = async || other_lock.participants().await.unwrap().is_empty();
    wait_for("release of the lock", is_free).await;
}

/// CURATOR-688: the version turns negative after 2^31 writes and eventually reaches -1, which
/// servers treat as "any version". A conditional write at -1 could overwrite a concurrent update,
/// so it must fail.
#[tokio::test]
async fn curator_688_updates_stay_safe_across_version_overflow() {
    let scratch = tempfile::TempDir::new().unwrap();
    let directory = scratch.path().to_owned();
    let start = move || TestServer::start_in(Kind::from_env(), Options::default(), &directory);
    let server = blocking(start).await.unwrap();
    let (at_max, at_minus_one) = ("/aged", "/last");
    let client = connect(server.addr(), LONG_SESSION).await;
    for path in [at_max, at_minus_one] {
        client.create(path, [0; 4]).await.unwrap();
    }
    drop(client);
    let directory = scratch.path().to_owned();
    let server = blocking(move || {
        server.kill();
        set_version(&directory, at_max, &[0, 0, 0, 7], i32::MAX).unwrap();
        set_version(&directory, at_minus_one, &[0, 0, 0, 7], -1).unwrap();
        server.restart();
        server
    })
    .await;

    let client = connect(server.addr(), LONG_SESSION).await;
    let count = SharedCount::new(&client, at_max, 0).unwrap();
    let mut changes = count.changes();
    assert_eq!(next_ok(changes.next()).await, 7);
    let before = count.get().await.unwrap();
    let after = count.try_set(before, 8).await.unwrap().unwrap();
    assert_eq!((before.version, after.version), (i32::MAX, i32::MIN));
    assert!(after.zxid > before.zxid);
    assert_eq!(next_ok(changes.next()).await, 8);
    let counter = DistributedAtomicInteger::new(&client, at_max).unwrap();
    assert_eq!(counter.increment().await.unwrap(), 9);

    let count = SharedCount::new(&client, at_minus_one, 0).unwrap();
    let counter = DistributedAtomicInteger::new(&client, at_minus_one).unwrap();
    let seen = count.get().await.unwrap();
    assert_kind!(fails(count.try_set(seen, 8)).await, Value(VersionWrapped));
    assert_kind!(fails(counter.increment()).await, Value(VersionWrapped));
    counter.set(8).await.unwrap();
    assert_eq!(counter.increment().await.unwrap(), 9);
}

/// Cached atomics that share a counter must never return the same number twice. Reserving a block
/// of numbers must take only one write.
#[tokio::test]
async fn cached_atomics_return_each_number_once() {
    const BLOCK: NonZeroU32 = NonZeroU32::new(10).unwrap();
    let (fixture, client, proxy) = setup_proxied("values-blocks").await;
    let counter = atomic_long(&fixture, &client);
    let caches = [(); 2].map(|()| CachedAtomicLong::new(&counter, BLOCK));
    let mut tasks = JoinSet::new();
    for cached in caches.into_iter().cycle().take(100) {
        tasks.spawn(async move { cached.next().await.unwrap() });
    }
    let mut numbers = with_timeout(tasks.join_all()).await;
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=100).collect::<Vec<_>>());
    assert_eq!(proxy.request_count(OpCode::MULTI), 10);
}

/// `next` keeps returning numbers as long as a whole block fits in the integer type. When the next
/// block would overflow, it fails instead of wrapping around and reusing numbers.
#[tokio::test]
async fn cached_atomic_fails_when_next_block_would_overflow() {
    const BLOCK: NonZeroU16 = NonZeroU16::new(3).unwrap();
    let (fixture, client) = setup("values-last-blocks").await;
    let counter = DistributedAtomicInteger::new(&client, &fixture.path).unwrap();
    counter.set(i32::MAX - 3).await.unwrap();
    let cached = CachedAtomicInteger::new(&counter, BLOCK);
    for last in (0..3).rev() {
        assert_eq!(cached.next().await.unwrap(), i32::MAX - last);
    }
    assert_kind!(cached.next().await.unwrap_err(), Value(OutOfRange));
}

#[tokio::test]
async fn values_and_participants_round_trip_through_serde() {
    fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(value: &T) -> T {
        serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap()
    }
    let (fixture, client) = setup("values-serde").await;
    let shared = SharedValue::new(&client, format!("{}/value", fixture.path), "seed").unwrap();
    let value = shared.get().await.unwrap();
    assert_eq!(round_trip(&value), value);

    let mutex = InterProcessMutex::new(&client, format!("{}/lock", fixture.path)).unwrap();
    let _guard = mutex.acquire().await.unwrap();
    let explanation = mutex.explain().await.unwrap();
    assert_eq!(round_trip(&explanation), explanation);

    let cache = zk_recipes::cache::CuratorCache::start(&client, shared.path()).unwrap();
    cache.wait_live().await.unwrap();
    let node = serde_json::to_value(cache.get(shared.path().as_str()).unwrap()).unwrap();
    assert_eq!(node["path"], shared.path().as_str());
    assert_eq!(node["data"], serde_json::json!(b"seed"));
}
