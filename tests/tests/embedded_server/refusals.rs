//! What a client says of each refusal that a user can meet: provoked on the server, and read as the user reads it.

use std::error::Error as StdError;
use std::time::Duration;

use tests::backend::Connect as _;
use tests::recipe_fixture::wait_state;
use tests::simulated::SimulatedServer;
use zk_client::{Acl, Client, CreateMode, Error, Id, Perms, SessionState};
use zk_recipes::InterProcessMutex;
use zk_server_lite::ZkServer;

async fn start() -> (ZkServer, Client) {
    let server = ZkServer::builder().configure(|config| config.enforce_quota = true);
    let server = server.start().await.unwrap();
    let client = Client::connect(server.connect_string()).await.unwrap();
    (server, client)
}

/// The text of an error, which has no cause that a report would add.
fn text(error: impl StdError) -> String {
    assert!(error.source().is_none(), "{error}");
    error.to_string()
}

fn refused<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    text(result.unwrap_err())
}

#[tokio::test]
async fn nodes_that_are_missing_or_in_the_way() {
    let (_server, client) = start().await;
    client.create("/a", "").await.unwrap();
    client.create("/a/b", "").await.unwrap();
    let mine = client.create("/mine", "").mode(CreateMode::Ephemeral);
    mine.await.unwrap();
    for (text, expected) in [
        (
            refused(client.create("/x/y", "").await),
            "create \"/x/y\": the parent node does not exist; with_parents() creates it",
        ),
        (
            refused(client.get_data("/x").await),
            "get_data \"/x\": the node does not exist",
        ),
        (
            refused(client.create("/a", "").await),
            "create \"/a\": the node exists already; set_data() changes its data",
        ),
        (
            refused(client.delete("/a").await),
            "delete \"/a\": the node has children; with_children() deletes them too",
        ),
        (
            refused(client.create("/mine/x", "").await),
            "create \"/mine/x\": the parent node is ephemeral and can have no children; create the node below a persistent one",
        ),
        (
            refused(client.set_data("/a", "").version(7).await),
            "set_data \"/a\": the node does not have version 7; read it again with get_data()",
        ),
        (
            refused(client.delete("/a/b").version(7).await),
            "delete \"/a/b\": the node does not have version 7; read it again with get_data()",
        ),
        (
            refused(
                client
                    .set_acl("/a", vec![Acl::open_unsafe()])
                    .version(7)
                    .await,
            ),
            "set_acl \"/a\": the access control list does not have version 7; read it again with get_acl()",
        ),
        (
            refused(
                client
                    .with_namespace("/new")
                    .unwrap()
                    .create("/x", "")
                    .await,
            ),
            "create \"/x\": the root of this namespace does not exist; ensure_namespace() creates it",
        ),
        (
            refused(client.with_namespace("new")),
            "with_namespace: path \"new\" does not start with '/' (byte 0)",
        ),
    ] {
        assert_eq!(text, expected);
    }
}

#[tokio::test]
async fn a_failed_multi_says_which_operation_and_why() {
    let (_server, client) = start().await;
    client.create("/a/b", "").with_parents().await.unwrap();
    let mut multi = client.multi();
    multi.create("/c", "");
    multi.check("/a").version(7);
    let failed = multi.commit().await.unwrap_err();
    let expected = "multi, operation 2 of 2: check \"/a\": the node does not have version 7; read it again with get_data()";
    assert_eq!(text(failed.clone()), expected);
    assert_eq!(text(Error::from(failed)), expected);
    let mut multi = client.multi();
    multi.delete("/a");
    assert_eq!(
        text(multi.commit().await.unwrap_err()),
        "multi, operation 1 of 1: delete \"/a\": the node has children; delete them first, in the same multi or before"
    );
}

#[tokio::test]
async fn permissions_and_access_control_lists() {
    let (_server, client) = start().await;
    let shut = vec![Acl::read_unsafe()];
    client.create("/shut", "").acl(shut).await.unwrap();
    let open = |scheme: &'static str| Acl {
        perms: Perms::ALL,
        id: Id::new(scheme, "x"),
    };
    for (text, expected) in [
        (
            refused(client.set_data("/shut", "").await),
            "set_data \"/shut\": no permission on the node with no credentials; add_auth() adds them",
        ),
        (
            refused(client.create("/b", "").acl(vec![Acl::creator_all()]).await),
            "create \"/b\": the server does not take the access control list; Acl::creator_all() needs credentials, which \
             add_auth() adds, and every scheme must be one that the server knows",
        ),
    ] {
        assert_eq!(text, expected);
    }
    client.add_auth("digest", "bob:secret").await.unwrap();
    for (text, expected) in [
        (
            refused(client.create("/shut/x", "").await),
            "create \"/shut/x\": no permission on the parent node as digest:bob; add_auth() adds other credentials",
        ),
        (
            refused(client.create("/b", "").acl(vec![open("nonsense")]).await),
            "create \"/b\": the server does not take the access control list; every scheme must be one that it knows, with an \
             id as that scheme writes it",
        ),
    ] {
        assert_eq!(text, expected);
    }
}

#[tokio::test]
async fn what_the_servers_configuration_refuses() {
    let (_server, client) = start().await;
    client.create("/q", "").await.unwrap();
    let limits = "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=2";
    let quota = client.create("/zookeeper/quota/q/zookeeper_limits", limits);
    quota.with_parents().await.unwrap();
    let stats = client.create("/zookeeper/quota/q/zookeeper_stats", "count=1,bytes=0");
    stats.await.unwrap();
    client.create("/q/1", "").await.unwrap();
    let timed = client.create("/t", "").mode(CreateMode::PersistentWithTtl);
    for (text, expected) in [
        (
            refused(client.create("/q/2", "").await),
            "create \"/q/2\": a quota at or above the node would be exceeded; delete what is not needed, or have the quota \
             raised",
        ),
        (
            refused(timed.ttl(Duration::from_secs(60)).await),
            "create \"/t\": nodes with a time to live are switched off; set extendedTypesEnabled=true in the servers' \
             zoo.cfg, or ZkServerBuilder::ttl_nodes(true) where a test runs its own server",
        ),
        (
            refused(client.reconfig().leaving("9").await),
            "reconfig: reconfiguration is switched off; set reconfigEnabled=true in the servers' zoo.cfg",
        ),
    ] {
        assert_eq!(text, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_cut_off_from_its_ensemble() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let wire = server.proxy();
    let client = wire.client(Duration::from_secs(10)).await;
    wire.emulate_read_only(true);
    wire.disconnect_all();
    let read_only = |state: &SessionState| matches!(state, SessionState::Connected { read_only, .. } if *read_only);
    wait_state(&client, read_only).await;
    assert_eq!(
        refused(client.without_retries().create("/a", "").await),
        "create \"/a\": the server is cut off from its ensemble and takes no writes; try again when the client has found \
         another one"
    );
}

/// Whatever fails because of it says so, a lock too; what does not fail stays as it is.
#[tokio::test]
async fn a_chroot_that_does_not_exist() {
    let (server, client) = start().await;
    let hosts = format!("{}/not/there", server.connect_string());
    let rootless = Client::connect(hosts).await.unwrap();
    let why = "the chroot /not/there does not exist; create it with a client whose connect string has none";
    let below = rootless.with_namespace("/app").unwrap();
    let mut multi = rootless.multi();
    multi.create("/x", "");
    let mut reads = rootless.multi_read();
    let read = reads.get_data("/x");
    let told = [
        refused(rootless.create("/x", "").await),
        refused(rootless.create("/x/y", "").with_parents().await),
        refused(rootless.get_data("/x").await),
        refused(rootless.get_data("/").watch().await),
        refused(rootless.set_data("/x", "").await),
        refused(rootless.delete("/x").await),
        refused(rootless.delete("/x").with_children().await),
        refused(rootless.get_children("/").await),
        refused(rootless.get_acl("/").await),
        refused(rootless.get_all_children_number("/").await),
        refused(rootless.ensure_namespace().await),
        refused(below.ensure_namespace().await),
        refused(below.create("/x", "").await),
        text(multi.commit().await.unwrap_err()),
        refused(reads.commit().await.unwrap().get(read)),
    ];
    for text in told {
        assert!(text.ends_with(why), "{text}");
        assert_eq!(text.matches("/not/there").count(), 1, "{text}");
    }
    assert!(rootless.exists("/x").await.unwrap().is_none());
    let mutex = InterProcessMutex::new(&rootless, "/locks/a").unwrap();
    for error in [
        mutex.acquire().await.map(drop).unwrap_err(),
        mutex.try_acquire().await.map(drop).unwrap_err(),
    ] {
        let text = text(error);
        assert!(text.ends_with(why), "{text}");
    }
    // Once it exists, other nodes are missing.
    client
        .create("/not/there", "")
        .with_parents()
        .await
        .unwrap();
    rootless.ensure_namespace().await.unwrap();
    assert_eq!(
        refused(rootless.get_data("/x").await),
        "get_data \"/x\": the node does not exist"
    );
    mutex.acquire().await.unwrap().release().await.unwrap();
}
