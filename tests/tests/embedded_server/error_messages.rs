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
fn message(error: impl StdError) -> String {
    assert!(error.source().is_none(), "{error}");
    error.to_string()
}

fn error_message<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    message(result.unwrap_err())
}

#[tokio::test]
async fn node_errors_name_cause_and_fix() {
    let (_server, client) = start().await;
    client.create("/a", "").await.unwrap();
    client.create("/a/b", "").await.unwrap();
    let ephemeral = client.create("/mine", "").mode(CreateMode::Ephemeral);
    ephemeral.await.unwrap();
    for (actual, expected) in [
        (
            error_message(client.create("/x/y", "").await),
            "create \"/x/y\": the parent node does not exist; with_parents() creates it",
        ),
        (
            error_message(client.get_data("/x").await),
            "get_data \"/x\": the node does not exist",
        ),
        (
            error_message(client.create("/a", "").await),
            "create \"/a\": the node exists already; set_data() changes its data",
        ),
        (
            error_message(client.delete("/a").await),
            "delete \"/a\": the node has children; with_children() deletes them too",
        ),
        (
            error_message(client.create("/mine/x", "").await),
            "create \"/mine/x\": the parent node is ephemeral and can have no children; create the node below a persistent one",
        ),
        (
            error_message(client.set_data("/a", "").version(7).await),
            "set_data \"/a\": the node does not have version 7; read it again with get_data()",
        ),
        (
            error_message(client.delete("/a/b").version(7).await),
            "delete \"/a/b\": the node does not have version 7; read it again with get_data()",
        ),
        (
            error_message(
                client
                    .set_acl("/a", vec![Acl::open_unsafe()])
                    .version(7)
                    .await,
            ),
            "set_acl \"/a\": the access control list does not have version 7; read it again with get_acl()",
        ),
        (
            error_message(
                client
                    .with_namespace("/new")
                    .unwrap()
                    .create("/x", "")
                    .await,
            ),
            "create \"/x\": the root of this namespace does not exist; ensure_namespace() creates it",
        ),
        (
            error_message(client.with_namespace("new")),
            "with_namespace: path \"new\" does not start with '/' (byte 0)",
        ),
    ] {
        assert_eq!(actual, expected);
    }
}

#[tokio::test]
async fn multi_error_names_failed_operation_and_cause() {
    let (_server, client) = start().await;
    client.create("/a/b", "").with_parents().await.unwrap();
    let mut multi = client.multi();
    multi.create("/c", "");
    multi.check("/a").version(7);
    let error = multi.commit().await.unwrap_err();
    let expected = "multi, operation 2 of 2: check \"/a\": the node does not have version 7; read it again with get_data()";
    assert_eq!(message(error.clone()), expected);
    assert_eq!(message(Error::from(error)), expected);
    let mut multi = client.multi();
    multi.delete("/a");
    assert_eq!(
        message(multi.commit().await.unwrap_err()),
        "multi, operation 1 of 1: delete \"/a\": the node has children; delete them first, in the same multi or before"
    );
}

#[tokio::test]
async fn auth_and_acl_errors_name_cause_and_fix() {
    let (_server, client) = start().await;
    let read_only_acl = vec![Acl::read_unsafe()];
    client.create("/shut", "").acl(read_only_acl).await.unwrap();
    let acl_with_scheme = |scheme: &'static str| Acl {
        perms: Perms::ALL,
        id: Id::new(scheme, "x"),
    };
    for (actual, expected) in [
        (
            error_message(client.set_data("/shut", "").await),
            "set_data \"/shut\": no permission on the node with no credentials; add_auth() adds them",
        ),
        (
            error_message(client.create("/b", "").acl(vec![Acl::creator_all()]).await),
            "create \"/b\": the server does not take the access control list; Acl::creator_all() needs credentials, which \
             add_auth() adds, and every scheme must be one that the server knows",
        ),
    ] {
        assert_eq!(actual, expected);
    }
    client.add_auth("digest", "bob:secret").await.unwrap();
    for (actual, expected) in [
        (
            error_message(client.create("/shut/x", "").await),
            "create \"/shut/x\": no permission on the parent node as digest:bob; add_auth() adds other credentials",
        ),
        (
            error_message(
                client
                    .create("/b", "")
                    .acl(vec![acl_with_scheme("nonsense")])
                    .await,
            ),
            "create \"/b\": the server does not take the access control list; every scheme must be one that it knows, with an \
             id as that scheme writes it",
        ),
    ] {
        assert_eq!(actual, expected);
    }
}

#[tokio::test]
async fn quota_and_disabled_feature_errors_name_cause_and_fix() {
    let (_server, client) = start().await;
    client.create("/q", "").await.unwrap();
    let limits = "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=2";
    let quota = client.create("/zookeeper/quota/q/zookeeper_limits", limits);
    quota.with_parents().await.unwrap();
    let stats = client.create("/zookeeper/quota/q/zookeeper_stats", "count=1,bytes=0");
    stats.await.unwrap();
    client.create("/q/1", "").await.unwrap();
    let ttl_create = client.create("/t", "").mode(CreateMode::PersistentWithTtl);
    for (actual, expected) in [
        (
            error_message(client.create("/q/2", "").await),
            "create \"/q/2\": a quota at or above the node would be exceeded; delete what is not needed, or have the quota \
             raised",
        ),
        (
            error_message(ttl_create.ttl(Duration::from_secs(60)).await),
            "create \"/t\": nodes with a time to live are switched off; set extendedTypesEnabled=true in the servers' \
             zoo.cfg, or ZkServerBuilder::ttl_nodes(true) where a test runs its own server",
        ),
        (
            error_message(client.reconfig().leaving("9").await),
            "reconfig: reconfiguration is switched off; set reconfigEnabled=true in the servers' zoo.cfg",
        ),
    ] {
        assert_eq!(actual, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn read_only_server_error_suggests_retry() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let proxy = server.proxy();
    let client = proxy.client(Duration::from_secs(10)).await;
    proxy.emulate_read_only(true);
    proxy.disconnect_all();
    let read_only = |state: &SessionState| matches!(state, SessionState::Connected { read_only, .. } if *read_only);
    wait_state(&client, read_only).await;
    assert_eq!(
        error_message(client.without_retries().create("/a", "").await),
        "create \"/a\": the server is cut off from its ensemble and takes no writes; try again when the client has found \
         another one"
    );
}

/// Whatever fails because of it says so, a lock too; what does not fail stays as it is.
#[tokio::test]
async fn missing_chroot_is_named_in_every_error() {
    let (server, client) = start().await;
    let hosts = format!("{}/not/there", server.connect_string());
    let chrooted = Client::connect(hosts).await.unwrap();
    let expected = "the chroot /not/there does not exist; create it with a client whose connect string has none";
    let namespaced = chrooted.with_namespace("/app").unwrap();
    let mut multi = chrooted.multi();
    multi.create("/x", "");
    let mut reads = chrooted.multi_read();
    let read = reads.get_data("/x");
    let messages = [
        error_message(chrooted.create("/x", "").await),
        error_message(chrooted.create("/x/y", "").with_parents().await),
        error_message(chrooted.get_data("/x").await),
        error_message(chrooted.get_data("/").watch().await),
        error_message(chrooted.set_data("/x", "").await),
        error_message(chrooted.delete("/x").await),
        error_message(chrooted.delete("/x").with_children().await),
        error_message(chrooted.get_children("/").await),
        error_message(chrooted.get_acl("/").await),
        error_message(chrooted.get_all_children_number("/").await),
        error_message(chrooted.ensure_namespace().await),
        error_message(namespaced.ensure_namespace().await),
        error_message(namespaced.create("/x", "").await),
        message(multi.commit().await.unwrap_err()),
        error_message(reads.commit().await.unwrap().get(read)),
    ];
    for actual in messages {
        assert!(actual.ends_with(expected), "{actual}");
        assert_eq!(actual.matches("/not/there").count(), 1, "{actual}");
    }
    assert!(chrooted.exists("/x").await.unwrap().is_none());
    let mutex = InterProcessMutex::new(&chrooted, "/locks/a").unwrap();
    for error in [
        mutex.acquire().await.map(drop).unwrap_err(),
        mutex.try_acquire().await.map(drop).unwrap_err(),
    ] {
        let actual = message(error);
        assert!(actual.ends_with(expected), "{actual}");
    }
    // Once it exists, other nodes are missing.
    client
        .create("/not/there", "")
        .with_parents()
        .await
        .unwrap();
    chrooted.ensure_namespace().await.unwrap();
    assert_eq!(
        error_message(chrooted.get_data("/x").await),
        "get_data \"/x\": the node does not exist"
    );
    mutex.acquire().await.unwrap().release().await.unwrap();
}
