//! A commit marker in a container is no prerequisite for a barrier or a queue.

use testkit::options::Options;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{anyone, child_names, create, ok, setup};
use tests::server::TestServer;
use zk_client::{Client, Perms, Schema, SchemaSet};
use zk_recipes::DistributedBarrier;
use zk_recipes::queues::SimpleDistributedQueue;

/// Uses a barrier and a queue under `root`.
async fn use_recipes(client: &Client, root: &str) {
    let barrier = DistributedBarrier::new(client, format!("{root}/gate")).unwrap();
    ok(barrier.set()).await;
    ok(barrier.remove()).await;
    ok(barrier.wait()).await;
    let queue = SimpleDistributedQueue::new(client, format!("{root}/hints")).unwrap();
    for _ in 0..2 {
        ok(queue.put("hint")).await;
        assert_eq!(ok(queue.take()).await, "hint");
    }
}

#[tokio::test]
async fn recipes_work_if_a_schema_denies_their_markers() {
    let (fixture, client) = setup("markers-schema").await;
    let root = &fixture.path;
    let allow = |name| Schema::new(name, &format!("{root}/{name}/**")).unwrap();
    let schemas = SchemaSet::new(["gate", "hints"].map(allow)).deny_unmatched();
    use_recipes(&client.with_schemas(schemas), root).await;
    assert_eq!(child_names(&client, root).await, ["hints"]);
}

#[tokio::test]
async fn recipes_work_if_their_markers_cannot_be_written() {
    let (fixture, client) = setup("markers-unwritable").await;
    let acl = [anyone(Perms(Perms::ALL.0 & !Perms::WRITE.0))];
    use_recipes(&client.with_acl(acl), &fixture.path).await;
}

#[tokio::test]
async fn barrier_is_removed_at_a_full_quota() {
    let server = TestServer::start(Options::default().with_lines("enforceQuota=true")).await;
    // ZooKeeper 3.7 added hard quotas.
    if server.kind().is_apache_before([3, 7, 0]) {
        return;
    }
    let client = server.client(LONG_SESSION).await;
    create(&client, "/app/gate", "").await;
    let limits = "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=2";
    create(&client, "/zookeeper/quota/app/zookeeper_limits", limits).await;
    let stats = "count=2,bytes=0";
    create(&client, "/zookeeper/quota/app/zookeeper_stats", stats).await;
    let barrier = DistributedBarrier::new(&client, "/app/gate").unwrap();
    ok(barrier.set()).await;
    ok(barrier.remove()).await;
    assert_eq!(ok(client.exists("/app/gate")).await, None);
}

#[tokio::test]
async fn remove_leaves_no_container_that_it_has_created() {
    let (fixture, client) = setup("markers-nested").await;
    let inner = format!("{}/inner", fixture.path);
    create(&client, &inner, "").await;
    for path in [&inner, &fixture.path] {
        ok(DistributedBarrier::new(&client, path).unwrap().remove()).await;
        assert_eq!(ok(client.exists(path)).await, None);
    }
}

#[tokio::test]
async fn remove_keeps_a_parent_of_markers_that_it_has_found() {
    let (fixture, client) = setup("markers-found").await;
    let gate = format!("{}/gate", fixture.path);
    create(&client, &gate, "").await;
    create(&client, format!("{gate}-commits"), "").await;
    ok(DistributedBarrier::new(&client, &gate).unwrap().remove()).await;
    assert_eq!(child_names(&client, &fixture.path).await, ["gate-commits"]);
}
