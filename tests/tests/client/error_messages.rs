//! End-to-end tests of the client's error messages. Each error is triggered on a running server.

use std::error::Error as StdError;
use std::time::Duration;

use tests::recipe_fixture::wait_state;
use tests::server::{Connect as _, TestServer};
use zk_client::{Acl, Client, CreateMode, Error, Id, Perms, SessionState};
use zk_recipes::InterProcessMutex;
use zk_server_lite::ZkServer;

async fn start() -> (ZkServer, Client) {
    let server = ZkServer::builder().configure(|config| config.enforce_quota = true);
    let server = server.start().await.unwrap();
    let client = Client::connect(server.connect_string()).await.unwrap();
    (server, client)
}

/// Returns the error's message.
///
/// Panics if the message omits the text of the error's `source()`, because logs show only the
/// message.
fn message(error: impl StdError) -> String {
    let message = error.to_string();
    if let Some(source) = error.source() {
        assert!(message.contains(&source.to_string()), "{message}: {source}");
    }
    message
}

fn error_message<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    message(result.unwrap_err())
}

#[tokio::test]
async fn node_errors_explain_cause_and_fix() {
    let (_server, client) = start().await;
    client.create("/a", "").await.unwrap();
    client.create("/a/b", "").await.unwrap();
    let ephemeral = client.create("/mine", "").mode(CreateMode::Ephemeral);
    ephemeral.await.unwrap();
    for (actual, expected) in [
        (
            error_message(client.create("/x/y", "").await),
            "create \"/x/y\": the parent node does not exist (NoNode); use with_parents() to \
             create it",
        ),
        (
            error_message(client.get_data("/x").await),
            "get_data \"/x\": the node does not exist (NoNode)",
        ),
        (
            error_message(client.create("/a", "").await),
            "create \"/a\": the node already exists (NodeExists); use set_data() to change its \
             data",
        ),
        (
            error_message(client.delete("/a").await),
            "delete \"/a\": the node has children (NotEmpty); use with_children() to delete \
             recursively",
        ),
        (
            error_message(client.create("/mine/x", "").await),
            "create \"/mine/x\": the parent node is ephemeral and cannot have children \
             (NoChildrenForEphemerals); use a persistent parent",
        ),
        (
            error_message(client.set_data("/a", "").version(7).await),
            "set_data \"/a\": the node is not at version 7 (BadVersion); read the current version \
             with get_data()",
        ),
        (
            error_message(client.delete("/a/b").version(7).await),
            "delete \"/a/b\": the node is not at version 7 (BadVersion); read the current version \
             with get_data()",
        ),
        (
            error_message(
                client
                    .set_acl("/a", vec![Acl::open_unsafe()])
                    .version(7)
                    .await,
            ),
            "set_acl \"/a\": the ACL is not at version 7 (BadVersion); read the current version \
             with get_acl()",
        ),
        (
            error_message(
                client
                    .with_namespace("/new")
                    .unwrap()
                    .create("/x", "")
                    .await,
            ),
            "create \"/x\": the namespace root does not exist (NoNode); call ensure_namespace() to \
             create it",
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
async fn multi_error_identifies_failed_operation_and_cause() {
    let (_server, client) = start().await;
    client.create("/a/b", "").with_parents().await.unwrap();
    let mut multi = client.multi();
    multi.create("/c", "");
    multi.check("/a").version(7);
    let error = multi.commit().await.unwrap_err();
    let expected = "multi, operation 2 of 2: check \"/a\": the node is not at version 7 \
        (BadVersion); read the current version with get_data()";
    assert_eq!(message(error.clone()), expected);
    assert_eq!(message(Error::from(error)), expected);
    let mut multi = client.multi();
    multi.delete("/a");
    assert_eq!(
        message(multi.commit().await.unwrap_err()),
        "multi, operation 1 of 1: delete \"/a\": the node has children (NotEmpty); delete them \
         first, either before the multi or as earlier operations in it"
    );
}

#[tokio::test]
async fn auth_and_acl_errors_explain_cause_and_fix() {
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
            "set_data \"/shut\": permission denied on the node for an unauthenticated client \
             (NoAuth); use add_auth() to add credentials",
        ),
        (
            error_message(client.create("/b", "").acl(vec![Acl::creator_all()]).await),
            "create \"/b\": the server rejected the ACL (InvalidACL); Acl::creator_all() requires \
             credentials from add_auth(), and every scheme must be supported by the server",
        ),
    ] {
        assert_eq!(actual, expected);
    }
    client.add_auth("digest", "bob:secret").await.unwrap();
    for (actual, expected) in [
        (
            error_message(client.create("/shut/x", "").await),
            "create \"/shut/x\": permission denied on the parent node for digest:bob (NoAuth); use \
             add_auth() to add other credentials",
        ),
        (
            error_message(
                client
                    .create("/b", "")
                    .acl(vec![acl_with_scheme("nonsense")])
                    .await,
            ),
            "create \"/b\": the server rejected the ACL (InvalidACL); every scheme must be \
             supported by the server, and every id must be valid for its scheme",
        ),
    ] {
        assert_eq!(actual, expected);
    }
}

#[tokio::test]
async fn quota_and_disabled_feature_errors_explain_cause_and_fix() {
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
            "create \"/q/2\": the write would exceed a quota on the node or an ancestor \
             (QuotaExceeded); delete unused nodes or raise the quota",
        ),
        (
            error_message(ttl_create.ttl(Duration::from_secs(60)).await),
            "create \"/t\": TTL nodes are disabled (Unimplemented); set extendedTypesEnabled=true \
             in zoo.cfg on the servers, or use ZkServerBuilder::ttl_nodes(true) for an embedded \
             test server",
        ),
        (
            error_message(client.reconfig().leaving("9").await),
            "reconfig: dynamic reconfiguration is disabled (ReconfigDisabled); set \
             reconfigEnabled=true in zoo.cfg on the servers",
        ),
    ] {
        assert_eq!(actual, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn read_only_server_error_suggests_retry() {
    let server = TestServer::simulated(Duration::from_millis(100));
    let proxy = server.proxy();
    let client = proxy.client(Duration::from_secs(10)).await;
    proxy.emulate_read_only(true);
    proxy.disconnect_all();
    let read_only = |state: &SessionState| matches!(state, SessionState::Connected { read_only, .. } if *read_only);
    wait_state(&client, read_only).await;
    assert_eq!(
        error_message(client.without_retries().create("/a", "").await),
        "create \"/a\": the server is read-only because it is partitioned from the quorum \
         (NotReadOnly); retry once the client has connected to a read-write server"
    );
}

/// If the chroot does not exist, errors from both the client and the recipes must say so. `exists`
/// returns `None` instead of failing.
#[tokio::test]
async fn every_error_mentions_missing_chroot() {
    let (server, client) = start().await;
    let hosts = format!("{}/not/there", server.connect_string());
    let chrooted = Client::connect(hosts).await.unwrap();
    let expected = "the chroot /not/there does not exist (NoNode); create it using a client that \
        connects without a chroot";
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
    // Once the chroot exists, errors refer to the missing node instead.
    client
        .create("/not/there", "")
        .with_parents()
        .await
        .unwrap();
    chrooted.ensure_namespace().await.unwrap();
    assert_eq!(
        error_message(chrooted.get_data("/x").await),
        "get_data \"/x\": the node does not exist (NoNode)"
    );
    mutex.acquire().await.unwrap().release().await.unwrap();
}
