//! Tests of reads, writes, deletes, multis and views: results, errors and retry behavior.

use std::time::Duration;

use crate::support::builder_via;
use crate::support::{connect, connect_retrying};
use testkit::fake::{FakeServer, Fault};
use testkit::wait::with_timeout;
use zk_client::{Acl, CreateMode, ErrorCode, OpCode, Outcome, Stat, WatcherType, zpath};

#[tokio::test(start_paused = true)]
async fn reads_return_written_data() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "one").await.unwrap();
    client
        .create("/a/b", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    assert_eq!(client.exists("/nope").await.unwrap(), None);
    let stat = client.set_data("/a", "two").version(0).await.unwrap();
    let node = client.get_data(zpath!("/a")).await.unwrap();
    assert_eq!((&node.data[..], node.stat), (&b"two"[..], stat));
    assert_eq!(client.exists(String::from("/a")).await.unwrap(), Some(stat));
    let children = client.get_children("/a").await.unwrap();
    assert_eq!(
        (children.names, children.stat),
        (vec!["b".to_owned()], stat)
    );

    let acl = vec![Acl::creator_all()];
    let stat = client.set_acl("/a", acl.clone()).version(0).await.unwrap();
    let list = client.get_acl("/a").await.unwrap();
    assert_eq!((list.acl, list.stat.aversion), (acl, stat.aversion));

    client.sync("/a").await.unwrap();
    assert_eq!(client.get_all_children_number("/").await.unwrap(), 2);
    assert_eq!(
        client.get_ephemerals("/a").await.unwrap(),
        [zpath!("/a/b").to_owned()]
    );
    assert_eq!(client.who_am_i().await.unwrap(), []);
    assert!(!client.check_watches("/a", WatcherType::Any).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn errors_include_opcode_path_and_error_code() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    for (error, op, path, code) in [
        (
            client.get_data("/x").await.unwrap_err(),
            "get_data",
            "/x",
            ErrorCode::NO_NODE,
        ),
        (
            client.set_data("/a", "").version(9).await.unwrap_err(),
            "set_data",
            "/a",
            ErrorCode::BAD_VERSION,
        ),
        (
            client.delete("/a").version(9).await.unwrap_err(),
            "delete",
            "/a",
            ErrorCode::BAD_VERSION,
        ),
        (
            client.get_children("/x").await.unwrap_err(),
            "get_children",
            "/x",
            ErrorCode::NO_NODE,
        ),
        (
            client.get_acl("/x").await.unwrap_err(),
            "get_acl",
            "/x",
            ErrorCode::NO_NODE,
        ),
    ] {
        let text = error.to_string();
        assert_eq!(
            (error.code(), error.outcome()),
            (Some(code), Outcome::NotDone),
            "{text}"
        );
        assert!(text.contains(op) && text.contains(path), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_is_retried_for_reads_but_not_for_writes() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "0").await.unwrap();
    for fault in [Fault::DisconnectBefore, Fault::DisconnectAfter] {
        fake.inject_fault(OpCode::GET_DATA, fault);
    }
    assert_eq!(&client.get_data("/a").await.unwrap().data[..], b"0");
    assert_eq!(fake.request_count(OpCode::GET_DATA), 3);

    for version in [-1, 0] {
        let before = fake.request_count(OpCode::SET_DATA);
        fake.inject_fault(OpCode::SET_DATA, Fault::DisconnectBefore);
        let error = client
            .set_data("/a", "1")
            .version(version)
            .await
            .unwrap_err();
        assert_eq!(
            (
                error.outcome(),
                fake.request_count(OpCode::SET_DATA) - before
            ),
            (Outcome::Unknown, 1)
        );
    }
    fake.inject_fault(OpCode::DELETE, Fault::DisconnectBefore);
    assert_eq!(
        client.delete("/a").await.unwrap_err().outcome(),
        Outcome::Unknown
    );
    assert_eq!(fake.request_count(OpCode::DELETE), 1);
}

#[tokio::test(start_paused = true)]
async fn fs_r18_idempotent_set_data_is_applied_once() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "0").await.unwrap();
    fake.inject_fault(OpCode::SET_DATA, Fault::DisconnectAfter);
    let stat = client
        .set_data("/a", "mine")
        .version(0)
        .idempotent()
        .await
        .unwrap();
    assert_eq!((stat.version, fake.request_count(OpCode::SET_DATA)), (1, 2));

    // The write is applied, but another client overwrites it before the retry. The client cannot
    // determine whether its write took effect, so the outcome is unknown.
    fake.inject_fault(OpCode::SET_DATA, Fault::DisconnectAfter);
    fake.inject_fault(
        OpCode::SET_DATA,
        Fault::MutateBefore(Box::new(|tree| {
            let _ = tree.set("/a", "theirs", -1);
        })),
    );
    let error = client
        .set_data("/a", "again")
        .version(1)
        .idempotent()
        .await
        .unwrap_err();
    assert_eq!(
        (error.code(), error.outcome()),
        (Some(ErrorCode::BAD_VERSION), Outcome::Unknown)
    );

    // Without a lost reply, a version conflict means that the write was not applied.
    let error = client
        .set_data("/a", "late")
        .version(0)
        .idempotent()
        .await
        .unwrap_err();
    assert_eq!(
        (error.code(), error.outcome()),
        (Some(ErrorCode::BAD_VERSION), Outcome::NotDone)
    );
}

/// The first attempt may have been applied, so the outcome must remain unknown even if the last
/// attempt was rejected or never sent.
#[tokio::test(start_paused = true)]
async fn fs_r18_outcome_stays_unknown_when_retry_fails() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "").await.unwrap();
    client.create("/b", "").await.unwrap();
    fake.inject_fault(OpCode::SET_DATA, Fault::DisconnectAfter);
    let delete_node = |tree: &mut testkit::fake::Tree| tree.delete("/a", -1).unwrap();
    fake.inject_fault(OpCode::SET_DATA, Fault::MutateBefore(Box::new(delete_node)));
    let error = client.set_data("/a", "1").idempotent().await.unwrap_err();
    assert_eq!(
        (error.code(), error.outcome()),
        (Some(ErrorCode::NO_NODE), Outcome::Unknown)
    );

    fake.inject_fault(OpCode::DELETE, Fault::DisconnectBefore);
    let overwrite_node = |tree: &mut testkit::fake::Tree| {
        tree.set("/b", "theirs", 0).unwrap();
    };
    fake.inject_fault(
        OpCode::DELETE,
        Fault::MutateBefore(Box::new(overwrite_node)),
    );
    let error = client
        .delete("/b")
        .version(0)
        .idempotent()
        .await
        .unwrap_err();
    assert_eq!(
        (error.code(), error.outcome()),
        (Some(ErrorCode::BAD_VERSION), Outcome::Unknown)
    );

    // The children are deleted, but the server rejects the delete of the node itself.
    client.create("/b/below", "").await.unwrap();
    fake.set_rejected(Some((OpCode::DELETE, ErrorCode::NO_AUTH)));
    let error = client.delete("/b").with_children().await.unwrap_err();
    assert_eq!(
        (error.code(), error.outcome(), fake.children("/b").len()),
        (Some(ErrorCode::NO_AUTH), Outcome::Unknown, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn fs_r5_guaranteed_delete_survives_connection_loss() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    for fault in [Fault::DisconnectBefore, Fault::DisconnectBefore] {
        fake.inject_fault(OpCode::DELETE, fault);
    }
    let error = client.delete("/a").guaranteed().await.unwrap_err();
    assert_eq!(
        error.outcome(),
        Outcome::Unknown,
        "the caller must still see the failure"
    );
    fake.wait_until("the background delete completes", |fake| {
        fake.children("/").is_empty()
    })
    .await;
    assert_eq!(fake.request_count(OpCode::DELETE), 3);
}

/// The background delete must cover the whole subtree and use the settings of the original view.
#[tokio::test(start_paused = true)]
async fn guaranteed_recursive_delete_survives_connection_loss() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let create_subtree = || {
        fake.tree(|tree| {
            for path in ["/app", "/app/t", "/app/t/a", "/app/t/a/1", "/app/t/b"] {
                drop(tree.create(path, "", CreateMode::Persistent, 0));
            }
        });
    };
    let view = client.with_namespace("/app").unwrap();
    for op in [OpCode::GET_CHILDREN2, OpCode::MULTI, OpCode::DELETE] {
        create_subtree();
        for _ in 0..2 {
            fake.inject_fault(op, Fault::DisconnectBefore);
        }
        let delete = view.delete("/t").with_children().guaranteed();
        // Reads are retried, so a failed `get_children` never reaches the caller.
        let result = delete.await;
        assert_eq!(result.is_ok(), op == OpCode::GET_CHILDREN2, "{result:?}");
        fake.wait_until("the background delete completes", |fake| {
            fake.children("/app").is_empty()
        })
        .await;
        fake.clear_faults();
    }
    // As in a foreground delete, the version applies only to the root of the subtree.
    create_subtree();
    fake.inject_fault(OpCode::MULTI, Fault::DisconnectBefore);
    let mut errors = client.background_errors();
    let delete = view.delete("/t").version(7).with_children();
    assert!(delete.guaranteed().await.unwrap_err().is_transient());
    let message = with_timeout(errors.next()).await.unwrap().to_string();
    assert!(message.contains("version"), "{message}");
    assert_eq!(
        (fake.children("/app"), fake.children("/app/t").len()),
        (vec!["t".to_owned()], 0)
    );
}

#[tokio::test(start_paused = true)]
async fn guaranteed_delete_does_not_retry_server_errors() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    client.create("/a/b", "").await.unwrap();
    assert_eq!(
        client.delete("/x").guaranteed().await.unwrap_err().code(),
        Some(ErrorCode::NO_NODE)
    );
    assert_eq!(
        client.delete("/a").guaranteed().await.unwrap_err().code(),
        Some(ErrorCode::NOT_EMPTY)
    );
    assert_eq!(
        client
            .delete("/a")
            .version(7)
            .guaranteed()
            .await
            .unwrap_err()
            .code(),
        Some(ErrorCode::BAD_VERSION)
    );
    // Flush the background queue. If any of the failed deletes above had enqueued a retry, it would
    // be sent before this delete completes.
    client.delete_in_background(zpath!("/a/b"));
    fake.wait_until("the background delete completes", |fake| {
        fake.children("/a").is_empty()
    })
    .await;
    // No delete was sent for `/x`, because the client's initial read found that the node was
    // missing.
    assert_eq!(fake.request_count(OpCode::DELETE), 3);
}

#[tokio::test(start_paused = true)]
async fn pipelined_write_is_retried_after_connection_loss_only_if_idempotent() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    fake.inject_fault(OpCode::CREATE2, Fault::DisconnectBefore);
    let (first, second, third) = tokio::join!(
        client.create("/first", "").send(),
        client.create("/second", "").send(),
        client.create("/third", "").idempotent().send(),
    );
    for lost in [first, second] {
        assert_eq!(lost.unwrap_err().outcome(), Outcome::Unknown);
    }
    third.unwrap();
    assert_eq!(fake.children("/"), ["third"]);
}

/// The delete must not be retried in the next session, because another client may have created a
/// node at the same path by then.
#[tokio::test(start_paused = true)]
async fn guaranteed_delete_is_abandoned_when_its_pinned_session_expires() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    client.create("/b", "").await.unwrap();
    let session = client.session_id();
    let this_session = client.with_session(session);
    fake.set_accepting(false);
    fake.inject_fault(OpCode::DELETE, Fault::DisconnectBefore);
    let error = this_session.delete("/a").guaranteed().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    fake.expire_all();
    // This delete is queued after the delete of `/a`, which is pinned to the expired session.
    client.delete_in_background(zpath!("/b"));
    fake.set_accepting(true);
    fake.wait_until("the background delete completes", |fake| {
        fake.children("/") == ["a"]
    })
    .await;
    assert_ne!(client.session_id(), session);
    assert_eq!(fake.request_count(OpCode::DELETE), 2);
}

/// Background deletes must retry after `NotReadOnly`, because the client is looking for a
/// read-write server and may already have found one.
#[tokio::test(start_paused = true)]
async fn background_delete_is_retried_while_server_is_read_only() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    client.create("/b", "").await.unwrap();
    fake.set_rejected(Some((OpCode::DELETE, ErrorCode::NOT_READ_ONLY)));
    assert_eq!(
        client.delete("/a").guaranteed().await.unwrap_err().code(),
        Some(ErrorCode::NOT_READ_ONLY)
    );
    client.delete_in_background(zpath!("/b"));
    fake.wait_until("both deletes are retried", |fake| {
        fake.request_count(OpCode::DELETE) >= 5
    })
    .await;
    fake.set_rejected(None);
    fake.wait_until("both background deletes complete", |fake| {
        fake.children("/").is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn quiet_and_idempotent_deletes_succeed_if_node_is_missing() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.delete("/x").quietly().await.unwrap();
    client.create("/a", "").await.unwrap();
    fake.inject_fault(OpCode::DELETE, Fault::DisconnectAfter);
    client.delete("/a").idempotent().await.unwrap();
    assert_eq!(fake.children("/"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn recursive_delete_removes_concurrently_created_children() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    fake.tree(|tree| {
        for path in ["/t", "/t/a", "/t/b", "/t/a/1", "/t/a/2", "/t/a/2/x"] {
            tree.create(path, "", CreateMode::Persistent, 0).unwrap();
        }
    });
    let add_child = |tree: &mut testkit::fake::Tree| {
        drop(tree.create("/t/late", "", CreateMode::Persistent, 0))
    };
    fake.inject_fault(OpCode::DELETE, Fault::MutateBefore(Box::new(add_child)));
    client.delete("/t").with_children().await.unwrap();
    assert_eq!(fake.children("/"), [""; 0]);
    assert_eq!(
        client
            .delete("/t")
            .with_children()
            .await
            .unwrap_err()
            .code(),
        Some(ErrorCode::NO_NODE)
    );
    let root = client.delete("/").with_children().await.unwrap_err();
    assert_eq!(
        (root.outcome(), fake.request_count(OpCode::DELETE)),
        (Outcome::NotDone, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn multi_returns_typed_result_for_each_handle() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    let mut multi = client.multi();
    multi.check("/a").version(0);
    let set = multi.set_data("/a", "x").version(0).handle();
    let plain = multi.create("/a/n-", "1");
    let plain = plain.mode(CreateMode::PersistentSequential).handle();
    let container = multi.create("/a/c", "").mode(CreateMode::Container);
    let container = container.acl(vec![Acl::read_unsafe()]).handle();
    let deleted = multi.delete("/a/c").handle();
    let results = multi.commit().await.unwrap();
    assert_eq!(
        (
            results.len(),
            results[set].version,
            results[plain].path.as_str()
        ),
        (5, 1, "/a/n-0000000000")
    );
    assert_eq!(
        results[plain].stat, None,
        "servers before 3.9 return no stat for a create in a multi"
    );
    assert_eq!(
        results[container].stat.map(|stat: Stat| stat.czxid),
        Some(results.zxid())
    );
    assert!(results.get(deleted).is_some());
    let foreign = client.multi().delete("/a").handle();
    assert!(results.get(foreign).is_none());

    assert!(client.multi().commit().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_multi_changes_nothing_and_reports_which_operation_failed() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let mut multi = client.multi();
    multi.create("/a", "");
    let missing = multi.set_data("/missing", "").handle();
    multi.create("/b", "");
    let error = multi.commit().await.unwrap_err();
    assert!(error.is_caused_by(missing));
    assert_eq!(
        (error.failed_index(), error.code()),
        (Some(1), Some(ErrorCode::NO_NODE))
    );
    assert_eq!(
        error.codes(),
        [
            ErrorCode::OK,
            ErrorCode::NO_NODE,
            ErrorCode::RUNTIME_INCONSISTENCY
        ]
    );
    assert_eq!(
        error.to_string(),
        "multi, operation 2 of 3: set_data \"/missing\": the node does not exist (NoNode)"
    );
    let source = std::error::Error::source(&error).unwrap();
    assert!(source.is::<zk_client::Error>());
    let error = zk_client::Error::from(error);
    assert!(error.to_string().contains("/missing"), "{error}");
    assert_eq!(fake.children("/"), [""; 0]);

    let mut multi = client.multi();
    multi.delete("/x");
    let bad = multi.create("no-slash", "").handle();
    let error = multi.commit().await.unwrap_err();
    assert!(error.is_caused_by(bad) && !error.is_caused_by(missing) && error.code().is_none());
    // Path validation depends on the create mode. A trailing slash is valid for a sequential node.
    let mut multi = client.multi();
    let with_ttl = multi.create("/t", "").ttl(Duration::from_secs(1)).handle();
    multi.create("/", "").mode(CreateMode::PersistentSequential);
    let error = multi.commit().await.unwrap_err();
    assert!(error.is_caused_by(with_ttl), "{error}");
    assert_eq!(
        error.to_string(),
        "multi, operation 1 of 2: create \"/t\": a TTL requires a TTL mode; call mode() with \
         CreateMode::PersistentWithTtl or PersistentSequentialWithTtl"
    );
    assert_eq!(
        fake.request_count(OpCode::MULTI),
        1,
        "invalid multis must not be sent"
    );
}

#[tokio::test(start_paused = true)]
async fn multi_read_returns_other_results_when_one_read_fails() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "x").await.unwrap();
    client.create("/a/b", "").await.unwrap();
    let mut reads = client.multi_read();
    let (missing, data, names) = (
        reads.get_data("/nope"),
        reads.get_data("/a"),
        reads.get_children("/a"),
    );
    let results = reads.commit().await.unwrap();
    assert_eq!(&results.get(data).unwrap().data[..], b"x");
    assert_eq!(results.get(names).unwrap(), &["b"]);
    let error = results.get(missing).unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_NODE));
    assert!(error.to_string().contains("/nope"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn namespace_is_stripped_from_all_returned_paths() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let app = client.with_namespace("/app/x").unwrap();
    assert_eq!(app.root().as_str(), "/app/x");
    app.ensure_namespace().await.unwrap();
    app.ensure_namespace().await.unwrap();
    assert_eq!(
        fake.tree(|tree| tree.nodes["/app/x"].mode),
        CreateMode::Container
    );

    let created = app
        .create("/l/n-", "")
        .mode(CreateMode::EphemeralSequential)
        .with_parents()
        .await
        .unwrap();
    assert_eq!(created.path.as_str(), "/l/n-0000000000");
    assert_eq!(fake.children("/app/x/l"), ["n-0000000000"]);
    assert_eq!(
        app.get_ephemerals("/").await.unwrap(),
        std::slice::from_ref(&created.path)
    );
    client
        .create("/app/xy", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    assert_eq!(
        app.get_ephemerals("/").await.unwrap().len(),
        1,
        "the namespace must match whole path components only"
    );
    let mut multi = app.multi();
    let handle = multi.create("/m", "").handle();
    assert_eq!(multi.commit().await.unwrap()[handle].path.as_str(), "/m");
    assert!(
        app.get_data("/gone")
            .await
            .unwrap_err()
            .to_string()
            .contains("/gone")
    );
    assert_eq!(app.get_children("/").await.unwrap().names, ["l", "m"]);

    // Missing ancestors of the namespace root are created like any other parent.
    let deep = client.with_namespace("/other/y").unwrap();
    deep.create("/a/b", "")
        .with_container_parents()
        .await
        .unwrap();
    assert_eq!(fake.children("/other/y/a"), ["b"]);
    assert!(client.with_namespace("nope").is_err());
}

#[tokio::test(start_paused = true)]
async fn call_fails_at_retry_deadline_if_server_never_replies() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    fake.inject_fault(OpCode::GET_DATA, Fault::NoReply);
    let retry = zk_client::retry::Retry::new(zk_client::retry::RetryForever::new(
        Duration::from_millis(1),
    ));
    let error = client
        .with_retry(retry.deadline(Duration::from_millis(50)))
        .get_data("/")
        .await
        .unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn reads_are_retried_according_to_policy_set_on_builder() {
    let fake = FakeServer::start().await;
    let builder = || builder_via(fake.proxy());
    let policy = |retries| zk_client::retry::RetryNTimes::new(retries, Duration::from_millis(1));
    for (builder, is_retried) in [
        (builder(), true),
        (builder().without_retries(), false),
        (builder().retry(policy(0)), false),
        (builder().retry(policy(1)), true),
    ] {
        let client = builder.connect().await.unwrap();
        fake.inject_fault(OpCode::GET_DATA, Fault::DisconnectAfter);
        let read = client.get_data("/").await;
        assert_eq!(read.is_ok(), is_retried, "{read:?}");
    }
}
