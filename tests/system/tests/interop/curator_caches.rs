//! Tests that our `CuratorCache` observes writes from Curator, on `zk-server` and Apache
//! ZooKeeper 3.8.0.

use testkit::curator::Recipe;
use testkit::wait::with_timeout;
use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use zk_recipes::cache::CuratorCache;

use crate::support::{hold, with_both_clients};

const PATH: &str = "/interop/cache";

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn cache_observes_writes_made_by_curator() {
    with_both_clients(async |ours, theirs| {
        let cache = CuratorCache::start(&ours, PATH).unwrap();
        let mut reader = ChangeReplayer::new(cache.changes());
        reader.wait_live().await;
        let (count, member) = (format!("{PATH}/count"), Recipe::GroupMember);
        theirs.set_count(&count, 7).await;
        hold(&theirs, member, PATH).await;
        let member_path = format!("{PATH}/{}", theirs.name());
        reader
            .wait_for_nodes(&server_nodes(&ours, PATH).await)
            .await;
        assert_eq!(cache.get(&count).unwrap().data(), 7_i32.to_be_bytes());
        assert!(cache.get(&member_path).unwrap().stat().ephemeral_owner.0 != 0);

        theirs.set_count(&count, 8).await;
        theirs.release(member, PATH).await;
        let events = reader
            .wait_for_nodes(&server_nodes(&ours, PATH).await)
            .await;
        assert!(events.contains(&format!("= {count}")), "{events:?}");
        assert!(events.contains(&format!("- {member_path}")), "{events:?}");
        theirs.delete(&count).await;
        let expected = server_nodes(&ours, PATH).await;
        assert_eq!(
            reader.wait_for_nodes(&expected).await,
            [format!("- {count}")]
        );
        with_timeout(cache.sync()).await.unwrap();
        assert_eq!(snapshot_nodes(&cache.snapshot()), expected);
    });
}
