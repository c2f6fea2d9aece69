//! Tests of values whose node a lock has already created as a container.

use std::time::Duration;

use testkit::options::Options;
use testkit::wait::with_timeout;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{
    anyone, assert_times_out, child_names, create, fails, ok, setup, wait_deleted,
};
use tests::server::{Connect as _, TestServer};
use zk_client::{Client, CreateMode, OpCode, Outcome, Perms};
use zk_recipes::atomic::{DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::{DistributedBarrier, Error, InterProcessMutex};

/// A way to store [`VALUE`] in an empty node.
#[derive(Clone, Copy, Debug)]
enum Write {
    Add,
    CompareAndSet,
    AtomicSet,
    SharedSet,
    SharedTrySet,
    CountSet,
    TypedSet,
}

const WRITES: [Write; 7] = [
    Write::Add,
    Write::CompareAndSet,
    Write::AtomicSet,
    Write::SharedSet,
    Write::SharedTrySet,
    Write::CountSet,
    Write::TypedSet,
];

/// The last byte of the data that each [`Write`] stores.
const VALUE: u8 = b'7';

impl Write {
    async fn apply(self, client: &Client, path: &str) -> Result<(), Error> {
        let counter = DistributedAtomicLong::new(client, path)?;
        let shared = SharedValue::new(client, path, "")?;
        match self {
            Self::Add => assert_eq!(counter.add(VALUE.into()).await?, i64::from(VALUE)),
            Self::CompareAndSet => assert!(counter.compare_and_set(0, VALUE.into()).await?),
            Self::AtomicSet => counter.set(VALUE.into()).await?,
            Self::SharedSet => shared.set([VALUE]).await?,
            Self::SharedTrySet => {
                let previous = shared.get().await?;
                assert!(shared.try_set(&previous, [VALUE]).await?.is_some());
            }
            Self::CountSet => SharedCount::new(client, path, 0)?.set(VALUE.into()).await?,
            Self::TypedSet => TypedNode::<u8>::new(client, path)?.set(&7).await?,
        }
        Ok(())
    }
}

async fn start_reaping_server() -> TestServer {
    let options = Options::default()
        .set("znode.container.checkIntervalMs", 10)
        .set("znode.container.maxPerMinute", 60_000_000);
    TestServer::start(options).await
}

/// Waits until the server has had the chance to delete every container that is empty now.
async fn wait_for_reaper(client: &Client) {
    // The server deletes one level of containers per check.
    let leaf = client.create("/probe/1/2/3/leaf", "");
    ok(leaf.with_container_parents()).await;
    ok(client.delete("/probe/1/2/3/leaf")).await;
    wait_deleted(client, "/probe").await;
}

#[tokio::test]
async fn value_outlives_the_lock_that_created_its_node() {
    let server = start_reaping_server().await;
    let client = server.client(LONG_SESSION).await;
    let mut lost = Vec::new();
    for write in WRITES {
        let path = format!("/{write:?}");
        let mutex = InterProcessMutex::new(&client, format!("{path}/lock")).unwrap();
        let guard = ok(mutex.acquire()).await;
        // Closing the writer deletes its commit markers.
        let writer = server.client(LONG_SESSION).await;
        writer.sync(&path).await.unwrap();
        ok(write.apply(&writer, &path)).await;
        ok(writer.close()).await;
        ok(guard.release()).await;
        wait_for_reaper(&client).await;
        match client.get_data(&path).await {
            Ok(node) => assert_eq!(node.data.last(), Some(&VALUE), "{write:?}"),
            Err(error) => lost.push((write, error)),
        }
    }
    assert!(lost.is_empty(), "{lost:?}");
}

#[tokio::test]
async fn value_outlives_a_lock_that_has_not_created_its_child_yet() {
    let server = start_reaping_server().await;
    let client = server.client(LONG_SESSION).await;
    let writer = server.client(LONG_SESSION).await;
    let mut paths = Vec::from(WRITES.map(|write| format!("/{write:?}")));
    paths.extend(["/seed".to_owned(), "/config".to_owned()]);
    for path in &paths {
        ok(writer.create(path, "").mode(CreateMode::Container)).await;
    }
    for (write, path) in WRITES.iter().zip(&paths) {
        ok(write.apply(&writer, path)).await;
    }
    ok(SharedCount::new(&writer, "/seed", VALUE.into())
        .unwrap()
        .get())
    .await;
    ok(Configuration::start(&writer, "/config")
        .unwrap()
        .initialize(&7))
    .await;
    ok(writer.close()).await;
    for path in &paths {
        let mutex = InterProcessMutex::new(&client, format!("{path}/lock")).unwrap();
        ok(ok(mutex.acquire()).await.release()).await;
    }
    wait_for_reaper(&client).await;
    for path in &paths {
        assert_eq!(ok(client.get_data(path)).await.data.last(), Some(&VALUE));
    }
}

#[tokio::test]
async fn leaf_value_is_stored_in_an_empty_node_that_cannot_have_children() {
    let (fixture, client) = setup("container-leaf").await;
    for write in [
        Write::SharedSet,
        Write::SharedTrySet,
        Write::CountSet,
        Write::TypedSet,
    ] {
        let denied = format!("{}/denied-{write:?}", fixture.path);
        create(&client, &denied, "").await;
        ok(client.set_acl(&denied, [anyone(Perms::READ | Perms::WRITE)])).await;
        let ephemeral = format!("{}/ephemeral-{write:?}", fixture.path);
        ok(client.create(&ephemeral, "").mode(CreateMode::Ephemeral)).await;
        for path in [denied, ephemeral] {
            ok(write.apply(&client, &path)).await;
            assert_eq!(ok(client.get_data(&path)).await.data.last(), Some(&VALUE));
        }
    }
}

#[tokio::test]
async fn write_stores_nothing_if_it_may_not_keep_the_container() {
    let (fixture, client) = setup("container-denied").await;
    let path = &fixture.path;
    let child = client.create(format!("{path}/child"), "");
    ok(child.with_container_parents()).await;
    ok(client.set_acl(path, [anyone(Perms::READ), anyone(Perms::WRITE)])).await;
    for write in WRITES {
        let error = fails(write.apply(&client, path)).await;
        assert!(error.is_no_auth(), "{write:?}: {error}");
        assert_eq!(error.outcome(), Outcome::NotDone, "{write:?}: {error}");
        assert_eq!(ok(client.get_data(path)).await.stat.version, 0, "{write:?}");
    }
}

#[tokio::test]
async fn set_creates_a_persistent_node_if_the_container_is_deleted_after_its_read() {
    let server = start_reaping_server().await;
    let other = server.client(LONG_SESSION).await;
    let proxy = server.proxy();
    let client = proxy.client(LONG_SESSION).await;
    for write in [Write::Add, Write::AtomicSet, Write::SharedSet] {
        let path = format!("/{write:?}");
        let child = format!("{path}/child");
        ok(client.create(&child, "").with_container_parents()).await;
        let reap = proxy.before_request(OpCode::CREATE2, 1, async {
            ok(other.delete(&child)).await;
            wait_deleted(&other, &path).await;
        });
        let reap = with_timeout(reap);
        tokio::join!(biased; reap, ok(write.apply(&client, &path)));
        wait_for_reaper(&client).await;
        let node = ok(client.get_data(&path)).await;
        assert_eq!((node.data.last(), node.stat.version), (Some(&VALUE), 0));
    }
}

#[tokio::test]
async fn values_in_nodes_of_their_own_get_no_persistent_child() {
    let (fixture, client) = setup("container-none").await;
    let writer = fixture.client().await;
    let path = |write: Write| format!("{}/{write:?}", fixture.path);
    for write in WRITES {
        ok(write.apply(&writer, &path(write))).await;
        ok(Write::AtomicSet.apply(&writer, &path(write))).await;
    }
    let empty = format!("{}/empty", fixture.path);
    let value = DistributedAtomicValue::new(&writer, &empty).unwrap();
    assert!(ok(value.initialize("")).await);
    ok(Write::AtomicSet.apply(&writer, &empty)).await;
    ok(writer.close()).await;
    for path in WRITES.map(path).iter().chain([&empty]) {
        assert_eq!(child_names(&client, path).await, [""; 0]);
    }
}

#[tokio::test]
async fn shared_value_can_be_set_with_write_permission_only() {
    let (fixture, client) = setup("container-write-only").await;
    create(&client, &fixture.path, "").await;
    ok(client.set_acl(&fixture.path, [anyone(Perms::WRITE)])).await;
    ok(Write::SharedSet.apply(&client, &fixture.path)).await;
}

#[tokio::test]
async fn atomic_value_in_a_container_can_be_deleted() {
    let (fixture, client) = setup("container-delete").await;
    ok(client.create(&fixture.path, "").mode(CreateMode::Container)).await;
    let value = DistributedAtomicValue::new(&client, &fixture.path).unwrap();
    assert!(!ok(value.initialize("ignored")).await);
    ok(value.set("stored")).await;
    assert!(ok(value.delete()).await);
    assert_eq!(ok(value.get()).await, None);
}

#[tokio::test]
async fn root_of_a_missing_namespace_is_created_with_its_data_and_lasts() {
    let server = start_reaping_server().await;
    let client = server.client(LONG_SESSION).await;
    let view = |name: &str| client.with_namespace(format!("/{name}/ns")).unwrap();

    ok(view("plain").create("/", "data").with_parents()).await;
    assert_eq!(ok(client.get_data("/plain/ns")).await.data, "data");
    let sequential = view("sequential");
    let create = sequential.create("/", "").with_parents();
    ok(create.mode(CreateMode::PersistentSequential)).await;
    assert_eq!(child_names(&client, "/sequential/ns").await.len(), 1);

    let barrier = DistributedBarrier::new(&view("barrier"), "/").unwrap();
    ok(barrier.set()).await;
    // The server deletes a container only once it has had a child.
    ok(client.create("/barrier/ns/child", "")).await;
    ok(client.delete("/barrier/ns/child")).await;
    for write in WRITES {
        ok(write.apply(&view(&format!("{write:?}")), "/")).await;
    }
    wait_for_reaper(&client).await;
    assert_times_out(barrier.wait_timeout(Duration::ZERO)).await;
    for write in WRITES {
        let path = format!("/{write:?}/ns");
        let node = ok(client.get_data(&path)).await;
        assert_eq!(node.data.last(), Some(&VALUE), "{write:?}");
    }
}
