//! Runs every client operation against Apache ZooKeeper to verify the server behavior that the
//! client's own tests assume.
//!
//! Each group of checks uses a separate root node.

use std::time::Duration;

use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::process::Server;
use zk_client::{Acl, Client, CreateMode, ErrorCode, EventKind, SessionId, WatcherType};

/// A running server and its temporary data directory.
struct ApacheServer {
    server: Server,
    _directory: tempfile::TempDir,
}

fn start(options: &Options) -> ApacheServer {
    let apache = Distribution::debian().unwrap().program();
    let directory = tempfile::tempdir().unwrap();
    ApacheServer {
        server: Server::start(&apache, options, directory.path()).unwrap(),
        _directory: directory,
    }
}

async fn connect(apache_server: &ApacheServer) -> Client {
    Client::connect(apache_server.server.addr().to_string())
        .await
        .unwrap()
}

async fn check_create_modes(client: &Client) {
    for (mode, ephemeral) in [
        (CreateMode::Persistent, false),
        (CreateMode::Ephemeral, true),
        (CreateMode::PersistentSequential, false),
        (CreateMode::EphemeralSequential, true),
        (CreateMode::Container, false),
        (CreateMode::PersistentWithTtl, false),
        (CreateMode::PersistentSequentialWithTtl, false),
    ] {
        let path = format!("/kinds/{mode:?}-");
        let mut create = client
            .create(&path, "x")
            .mode(mode)
            .with_container_parents();
        if mode.is_ttl() {
            create = create.ttl(Duration::from_secs(60));
        }
        let created = create.await.unwrap();
        let node = client.get_data(&created.path).await.unwrap();
        assert_eq!(
            (node.stat, &node.data[..]),
            (created.stat, &b"x"[..]),
            "{mode:?}"
        );
        assert_eq!(created.zxid, created.stat.czxid, "{mode:?}");
        let owner = if ephemeral {
            client.session_id()
        } else {
            SessionId(0)
        };
        assert_eq!(created.stat.ephemeral_owner, owner, "{mode:?}");
        assert_eq!(
            created.path.as_str().len() > path.len(),
            mode.is_sequential()
        );
    }
    let ephemerals = client.get_ephemerals("/kinds").await.unwrap();
    assert_eq!(ephemerals.len(), 2);
    assert_eq!(client.get_all_children_number("/kinds").await.unwrap(), 7);
}

async fn check_protected_create(client: &Client) {
    let create = client
        .create("/locks/lock-", "")
        .mode(CreateMode::EphemeralSequential);
    let created = create.with_container_parents().protected().await.unwrap();
    let name = created.path.name().unwrap();
    assert_eq!(zk_client::protected::normalize(name), "lock-0000000000");
    client.delete(&created.path).guaranteed().await.unwrap();
}

async fn check_writes(client: &Client) {
    client.create("/w", "0").await.unwrap();
    let stat = client.set_data("/w", "1").version(0).await.unwrap();
    assert_eq!(stat.version, 1);
    let stale = client.set_data("/w", "2").version(0).await.unwrap_err();
    assert_eq!(stale.code(), Some(ErrorCode::BAD_VERSION));
    let acl = vec![Acl::open_unsafe()];
    let stat = client.set_acl("/w", acl.clone()).version(0).await.unwrap();
    let list = client.get_acl("/w").await.unwrap();
    assert_eq!((list.acl, list.stat.aversion), (acl, stat.aversion));
    client.sync("/w").await.unwrap();
    let identities = client.who_am_i().await.unwrap();
    assert!(
        identities.iter().any(|identity| identity.scheme == "ip"),
        "{identities:?}"
    );
    client.get_config().await.unwrap();
    let error = client.reconfig().leaving("9").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::RECONFIG_DISABLED));
}

async fn check_multi(client: &Client) {
    client.create("/m", "").await.unwrap();
    let mut multi = client.multi();
    multi.check("/m").version(0);
    let plain = multi.create("/m/n-", "");
    let plain = plain.mode(CreateMode::PersistentSequential).handle();
    let container = multi.create("/m/c", "").mode(CreateMode::Container);
    let container = container.handle();
    let with_ttl = multi.create("/m/t", "").mode(CreateMode::PersistentWithTtl);
    let with_ttl = with_ttl.ttl(Duration::from_secs(60)).handle();
    let set = multi.set_data("/m", "x").version(0).handle();
    multi.delete("/m/c");
    let results = multi.commit().await.unwrap();
    assert_eq!(results[plain].path.as_str(), "/m/n-0000000000");
    assert!(results[container].stat.is_some() && results[with_ttl].stat.is_some());
    assert_eq!(
        (results[set].version, results[set].mzxid),
        (1, results.zxid())
    );

    let mut multi = client.multi();
    multi.create("/m/x", "");
    let bad_check = multi.check("/m").version(7).handle();
    multi.create("/m/y", "");
    let error = multi.commit().await.unwrap_err();
    assert!(error.is_caused_by(bad_check));
    let codes = [
        ErrorCode::OK,
        ErrorCode::BAD_VERSION,
        ErrorCode::RUNTIME_INCONSISTENCY,
    ];
    assert_eq!(error.codes(), codes);
    assert_eq!(client.exists("/m/x").await.unwrap(), None);
    assert!(client.multi().commit().await.unwrap().is_empty());

    let mut reads = client.multi_read();
    let (data, names, missing) = (
        reads.get_data("/m"),
        reads.get_children("/m"),
        reads.get_data("/m/nope"),
    );
    let results = reads.commit().await.unwrap();
    assert_eq!(&results.get(data).unwrap().data[..], b"x");
    assert_eq!(results.get(names).unwrap().len(), 2);
    assert_eq!(
        results.get(missing).unwrap_err().code(),
        Some(ErrorCode::NO_NODE)
    );
}

async fn check_recursive_delete(client: &Client) {
    client.create("/big", "").await.unwrap();
    for batch in 0..3 {
        let mut multi = client.multi();
        for number in 0..200 {
            multi.create(format!("/big/{batch}-{number}"), "");
        }
        multi.commit().await.unwrap();
    }
    client
        .create("/big/0-0/a/b", "")
        .with_parents()
        .await
        .unwrap();
    client.delete("/big").with_children().await.unwrap();
    assert_eq!(client.exists("/big").await.unwrap(), None);
}

async fn check_watches(client: &Client) {
    let (stat, created) = client.exists("/v").watch().await.unwrap();
    assert!(stat.is_none());
    let mut recursive = client.watch("/v/tree").recursive().await.unwrap();
    client.create("/v", "").await.unwrap();
    assert_eq!(created.await.kind, EventKind::Created);
    let (_, child) = client.get_children("/v").watch().await.unwrap();
    assert!(
        client
            .check_watches("/v", WatcherType::Children)
            .await
            .unwrap()
    );
    client.create("/v/tree", "").await.unwrap();
    assert_eq!(child.await.path.as_str(), "/v");
    // Use a different path than the persistent watch, since servers before 3.9 cannot keep a
    // one-shot and a persistent watch on the same path.
    let (_, changed) = client.get_data("/v").watch().await.unwrap();
    client.set_data("/v", "x").await.unwrap();
    client.set_data("/v/tree", "x").await.unwrap();
    assert_eq!(changed.await.kind, EventKind::DataChanged);
    for expected in [EventKind::Created, EventKind::DataChanged] {
        let event = recursive.next().await.unwrap();
        assert_eq!((event.kind, event.path.as_str()), (expected, "/v/tree"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Apache ZooKeeper"]
async fn all_operations_behave_as_expected_on_apache() {
    let apache_server = start(&Options::default());
    let client = connect(&apache_server).await;
    for part in ["bare", "view"] {
        // The second pass runs in a namespace, which must be transparent to every operation.
        let client = if part == "bare" {
            client.clone()
        } else {
            client.with_namespace("/app/x").unwrap()
        };
        client.ensure_namespace().await.unwrap();
        check_create_modes(&client).await;
        check_protected_create(&client).await;
        check_writes(&client).await;
        check_multi(&client).await;
        check_recursive_delete(&client).await;
        check_watches(&client).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Apache ZooKeeper"]
async fn server_error_messages_suggest_a_fix() {
    let options = Options::default().set("extendedTypesEnabled", false);
    let apache_server = start(&options);
    let client = connect(&apache_server).await;
    client.create("/a", "").await.unwrap();
    let read_only = vec![Acl::read_unsafe()];
    client.create("/shut", "").acl(read_only).await.unwrap();
    let missing_chroot = Client::connect(format!("{}/none", apache_server.server.addr()));
    let missing_chroot = missing_chroot.await.unwrap();
    let ttl = Duration::from_secs(60);
    let with_ttl = client.create("/t", "").mode(CreateMode::PersistentWithTtl);
    let mut multi = client.multi();
    let in_multi = multi.create("/t", "").mode(CreateMode::PersistentWithTtl);
    in_multi.ttl(ttl);
    for (error, prefix, hint) in [
        (
            client.create("/x/y", "").await.unwrap_err(),
            "create \"/x/y\": the parent node does not exist",
            "with_parents()",
        ),
        (
            missing_chroot
                .create("/x", "")
                .with_parents()
                .await
                .unwrap_err(),
            "create \"/x\": the chroot /none does not exist",
            "connects without a chroot",
        ),
        (
            client.create("/a", "").await.unwrap_err(),
            "create \"/a\": the node already exists",
            "set_data()",
        ),
        (
            client.set_data("/a", "").version(7).await.unwrap_err(),
            "set_data \"/a\": the node is not at version 7",
            "get_data()",
        ),
        (
            client.create("/shut/x", "").await.unwrap_err(),
            "create \"/shut/x\": permission denied on the parent node",
            "add_auth()",
        ),
        (
            client.set_data("/shut", "").await.unwrap_err(),
            "set_data \"/shut\": permission denied on the node",
            "add_auth()",
        ),
        (
            with_ttl.ttl(ttl).await.unwrap_err(),
            "create \"/t\": TTL nodes are disabled",
            "extendedTypesEnabled=true",
        ),
        (
            multi.commit().await.unwrap_err().into(),
            "multi, operation 1 of 1: create \"/t\": TTL nodes are disabled",
            "extendedTypesEnabled=true",
        ),
    ] {
        let message = error.to_string();
        assert!(
            message.starts_with(prefix) && message.contains(hint),
            "{message}"
        );
    }
}
