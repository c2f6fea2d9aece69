//! A semaphore under a hard quota on its number of nodes.

use testkit::options::Options;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{child_names, create, ok, wait_for};
use tests::server::TestServer;
use zk_recipes::locks::InterProcessSemaphoreV2;

const LIMIT: u32 = 10;

#[tokio::test]
async fn call_for_several_leases_waits_although_its_nodes_exceed_a_quota() {
    let server = TestServer::start(Options::default().with_lines("enforceQuota=true")).await;
    // ZooKeeper 3.7 added hard quotas.
    if server.kind().is_apache_before([3, 7, 0]) {
        return;
    }
    let client = server.client(LONG_SESSION).await;
    create(&client, "/app", "").await;
    let limits = "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=18";
    create(&client, "/zookeeper/quota/app/zookeeper_limits", limits).await;
    let stats = "count=1,bytes=0";
    create(&client, "/zookeeper/quota/app/zookeeper_stats", stats).await;
    let semaphore = InterProcessSemaphoreV2::new(&client, "/app/pool", LIMIT).unwrap();
    let held = ok(semaphore.acquire_many(LIMIT)).await;

    let call = tokio::spawn(async move { semaphore.acquire_many(LIMIT).await });
    let has_settled = async || {
        let leases = ok(client.exists("/app/pool/leases")).await.unwrap();
        // Some nodes have been deleted, and the call waits with one.
        leases.cversion > leases.num_children && leases.num_children == LIMIT as i32 + 1
    };
    wait_for("the call waits", async || {
        call.is_finished() || has_settled().await
    })
    .await;
    ok(held.release()).await;
    let _guard = ok(call).await.unwrap();
    let leases = child_names(&client, "/app/pool/leases").await;
    assert_eq!(leases.len(), LIMIT as usize);
}
