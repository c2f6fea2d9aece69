//! Tests of `create`: modes, parent creation, protection, and recovery from lost replies and
//! session expiry.

use std::time::Duration;

use crate::support::{connect, connect_retrying};
use testkit::fake::{FakeServer, Fault};
use uuid::Uuid;
use zk_client::retry::RetryNTimes;
use zk_client::{Acl, CreateMode, ErrorCode, ErrorKind, OpCode, Outcome, SessionId, protected};

const CREATE: OpCode = OpCode::CREATE2;

#[tokio::test(start_paused = true)]
async fn create_supports_every_mode() {
    use CreateMode::*;
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    for (mode, name) in [
        (Persistent, "/a"),
        (Ephemeral, "/b"),
        (PersistentSequential, "/c-0000000002"),
        (EphemeralSequential, "/d-0000000003"),
        (Container, "/e"),
        (PersistentWithTtl, "/f"),
        (PersistentSequentialWithTtl, "/g-0000000006"),
    ] {
        let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let mut create = client.create(prefix, "x").mode(mode);
        if mode.is_ttl() {
            create = create.ttl(Duration::from_secs(1));
        }
        let created = create.await.unwrap();
        assert_eq!(
            (created.path.as_str(), created.zxid),
            (name, created.stat.czxid)
        );
        let node = fake.tree(|tree| tree.nodes[name].clone());
        assert_eq!((node.mode, &node.data[..]), (mode, &b"x"[..]));
        assert_eq!(
            node.stat.ephemeral_owner != SessionId(0),
            mode.is_ephemeral()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_create_fails_without_sending_request() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let second = Duration::from_secs(1);
    let errors = [
        client.create("relative", "").await.unwrap_err(),
        client.create("/a/", "").await.unwrap_err(),
        client.create("/a", "").ttl(second).await.unwrap_err(),
        client
            .create("/a", "")
            .mode(CreateMode::PersistentWithTtl)
            .await
            .unwrap_err(),
        client.create("/a", "").acl(vec![]).await.unwrap_err(),
        client
            .create("/a-", "")
            .mode(CreateMode::PersistentSequential)
            .idempotent()
            .await
            .unwrap_err(),
    ];
    for error in errors {
        assert_eq!(
            (error.outcome(), error.is_transient()),
            (Outcome::NotDone, false),
            "{error}"
        );
        assert!(error.to_string().contains("create"), "{error}");
    }
    assert_eq!(fake.requests(), []);
    // A sequential node's name may be just the sequence number.
    let created = client
        .create("/", "")
        .mode(CreateMode::PersistentSequential)
        .await
        .unwrap();
    assert_eq!(created.path.as_str(), "/0000000000");
}

#[tokio::test(start_paused = true)]
async fn missing_parents_are_created_with_requested_mode_and_acl() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let error = client.create("/a/b/c", "").await.unwrap_err();
    assert_eq!(
        (error.code(), error.outcome()),
        (Some(ErrorCode::NO_NODE), Outcome::NotDone)
    );

    let acl = vec![Acl::read_unsafe()];
    client
        .create("/a/b/c", "x")
        .with_container_parents()
        .parents_acl(acl.clone())
        .await
        .unwrap();
    fake.tree(|tree| {
        assert_eq!(
            (tree.nodes["/a"].mode, tree.nodes["/a/b"].mode),
            (CreateMode::Container, CreateMode::Container)
        );
        assert_eq!(
            (&tree.nodes["/a"].acl, tree.nodes["/a/b/c"].mode),
            (&acl, CreateMode::Persistent)
        );
    });
    client.create("/a/d/e", "").with_parents().await.unwrap();
    assert_eq!(
        fake.tree(|tree| tree.nodes["/a/d"].mode),
        CreateMode::Persistent
    );
}

#[tokio::test(start_paused = true)]
async fn fs_r20_deleted_parent_is_recreated_a_limited_number_of_times() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    // Simulate the server's container cleanup deleting the parent before the child is created.
    fake.inject_fault(CREATE, Fault::MutateBefore(Box::new(|_| {})));
    for _ in 0..3 {
        fake.inject_fault(
            CREATE,
            Fault::MutateBefore(Box::new(|tree| {
                let _ = tree.delete("/p", -1);
            })),
        );
    }
    client
        .create("/p/x", "")
        .with_container_parents()
        .await
        .unwrap();
    assert_eq!(fake.children("/p"), ["x"]);

    for _ in 0..100 {
        fake.inject_fault(
            CREATE,
            Fault::MutateBefore(Box::new(|tree| {
                let _ = tree.delete("/q", -1);
            })),
        );
    }
    let error = client
        .create("/q/x", "")
        .with_container_parents()
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_NODE));
}

#[tokio::test(start_paused = true)]
async fn protected_node_name_matches_curator_format() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let id = Uuid::parse_str("870f69b4-5e3c-4dcb-94b0-278556d7761f").unwrap();
    let mode = CreateMode::EphemeralSequential;
    let created = client
        .create("/l/lock-", "")
        .mode(mode)
        .with_container_parents()
        .protected_with(id)
        .await
        .unwrap();
    assert_eq!(
        created.path.as_str(),
        "/l/_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-lock-0000000000"
    );
}

#[tokio::test(start_paused = true)]
async fn fs_c2_protected_create_finds_its_node_after_lost_reply() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    fake.inject_fault(CREATE, Fault::DisconnectAfter);
    let mode = CreateMode::EphemeralSequential;
    let created = client
        .create("/lock-", "me")
        .mode(mode)
        .protected()
        .await
        .unwrap();
    let names = fake.children("/");
    assert_eq!(names, [created.path.name().unwrap()]);
    // The protection prefix must be added only once (CURATOR-190).
    assert_eq!(protected::normalize(&names[0]), "lock-0000000000");
    assert_eq!(
        created.stat,
        fake.tree(|tree| tree.stat(created.path.as_str()).unwrap())
    );
    assert_eq!(
        fake.request_count(CREATE),
        1,
        "the create must not be resent"
    );
}

#[tokio::test(start_paused = true)]
async fn protected_create_is_resent_when_request_was_lost() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    fake.inject_fault(CREATE, Fault::DisconnectBefore);
    fake.inject_fault(CREATE, Fault::DisconnectBefore);
    client
        .create("/lock-", "")
        .mode(CreateMode::EphemeralSequential)
        .protected()
        .await
        .unwrap();
    assert_eq!(
        (fake.children("/").len(), fake.request_count(CREATE)),
        (1, 3)
    );
}

#[tokio::test(start_paused = true)]
async fn fs_c2_unprotected_create_reports_unknown_outcome_after_lost_reply() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    fake.inject_fault(CREATE, Fault::DisconnectAfter);
    let error = client
        .create("/lock-", "")
        .mode(CreateMode::EphemeralSequential)
        .await
        .unwrap_err();
    assert_eq!(
        (error.outcome(), error.is_transient()),
        (Outcome::Unknown, true)
    );
    assert_eq!(
        (fake.children("/").len(), fake.request_count(CREATE)),
        (1, 1),
        "the create must not be resent"
    );
}

#[tokio::test(start_paused = true)]
async fn fs_c3_protected_create_does_not_reuse_node_from_expired_session() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    fake.inject_fault(CREATE, Fault::ExpireAfter);
    let id = Uuid::parse_str("870f69b4-5e3c-8dcb-94b0-278556d7761f").unwrap();
    let created = client
        .create("/lock-", "")
        .mode(CreateMode::EphemeralSequential)
        .protected_with(id)
        .await
        .unwrap();
    // The replacement UUID must have the same UUID version as the original, because callers use the
    // version to recognize their nodes.
    let name = created.path.name().unwrap();
    let new_id = protected::id(name).unwrap();
    assert!(new_id != id && new_id.get_version_num() == 8, "{name}");
    assert_eq!(created.stat.ephemeral_owner, client.session_id());
    // The expired session's node is eventually deleted.
    fake.wait_until("only the new node remains", |fake| {
        fake.children("/") == [created.path.name().unwrap()]
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn orphan_node_is_deleted_after_protected_create_fails() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    fake.inject_fault(CREATE, Fault::DisconnectAfter);
    let error = client
        .without_retries()
        .create("/lock-", "")
        .mode(CreateMode::EphemeralSequential)
        .protected()
        .await
        .unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    fake.wait_until("the orphan is deleted", |fake| {
        fake.children("/").is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn idempotent_create_succeeds_only_if_it_created_the_node() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    fake.inject_fault(CREATE, Fault::DisconnectAfter);
    let created = client.create("/a", "mine").idempotent().await.unwrap();
    assert_eq!(
        (created.path.as_str(), fake.request_count(CREATE)),
        ("/a", 2)
    );

    // Another client creates the node while this client is disconnected.
    fake.inject_fault(CREATE, Fault::DisconnectBefore);
    fake.inject_fault(
        CREATE,
        Fault::MutateBefore(Box::new(|tree| {
            drop(tree.create("/b", "theirs", CreateMode::Persistent, 0))
        })),
    );
    let error = client.create("/b", "mine").idempotent().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NODE_EXISTS));

    // If the node existed before the first attempt, the create fails even though the data matches.
    let error = client.create("/a", "mine").idempotent().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NODE_EXISTS));
}

#[tokio::test(start_paused = true)]
async fn retries_are_counted_per_call() {
    let fake = FakeServer::start().await;
    let client = connect(&fake)
        .await
        .with_retry(RetryNTimes::new(2, Duration::from_millis(1)));
    for _ in 0..4 {
        fake.inject_fault(CREATE, Fault::DisconnectBefore);
    }
    let error = client
        .create("/a", "")
        .mode(CreateMode::Ephemeral)
        .protected()
        .await
        .unwrap_err();
    assert!(error.is_transient());
    assert_eq!(fake.request_count(CREATE), 3);
}

#[tokio::test(start_paused = true)]
async fn view_acl_applies_to_created_nodes_and_parents() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let (readable, creator_only) = (vec![Acl::read_unsafe()], vec![Acl::creator_all()]);
    let view = client.with_acl(readable.clone());
    view.create("/a/b", "").with_parents().await.unwrap();
    let mut multi = view.multi();
    multi.create("/c", "");
    multi.commit().await.unwrap();
    view.create("/d", "").acl(Acl::creator_all()).await.unwrap();
    client.create("/e", "").await.unwrap();
    let acl = |path: &str| fake.tree(|tree| tree.nodes[path].acl.clone());
    for path in ["/a", "/a/b", "/c"] {
        assert_eq!(acl(path), readable, "{path}");
    }
    assert_eq!(
        (acl("/d"), acl("/e")),
        (creator_only, vec![Acl::open_unsafe()])
    );
}

#[tokio::test(start_paused = true)]
async fn requests_pinned_to_session_fail_after_it_expires() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    let session = client.session_id();
    let view = client.with_session(session);
    view.create("/a", "").await.unwrap();
    // The session expires while a request is waiting for a connection.
    fake.set_accepting(false);
    fake.disconnect_all();
    fake.wait_until("the connection is lost", |_| client.healthy_for().is_zero())
        .await;
    let waiting = tokio::spawn({
        let view = view.clone();
        async move { view.create("/late", "").await.unwrap_err() }
    });
    tokio::task::yield_now().await;
    fake.expire_all();
    fake.set_accepting(true);
    let late = waiting.await.unwrap();
    assert!(matches!(late.kind(), ErrorKind::SessionExpired), "{late}");
    fake.wait_until("a new session is established", |_| {
        client.session_id() != session
    })
    .await;
    let before = fake.requests().len();
    let error = view.create("/b", "").await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::SessionExpired), "{error}");
    assert_eq!(
        (error.outcome(), error.is_transient()),
        (Outcome::NotDone, false)
    );
    assert_eq!(
        fake.requests().len(),
        before,
        "the request must not be sent"
    );
    client.create("/b", "").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn or_set_data_updates_existing_node() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let first = client.create("/a", "1").or_set_data().await.unwrap();
    let second = client.create("/a", "2").or_set_data().await.unwrap();
    assert_eq!((first.stat.version, second.stat.version), (0, 1));
    assert_eq!(second.zxid, second.stat.mzxid);
    assert_eq!(second.path, first.path);
    assert_eq!(client.get_data("/a").await.unwrap().data, "2");
    let sequential = client
        .create("/a-", "")
        .mode(CreateMode::PersistentSequential);
    let error = sequential.or_set_data().await.unwrap_err();
    assert!(
        error.to_string().contains("always creates a new node"),
        "{error}"
    );
}
