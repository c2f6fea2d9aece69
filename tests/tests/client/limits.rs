//! Tests that an oversized request or reply fails without dropping the connection.

use std::assert_matches;
use std::time::Duration;

use testkit::options::Options;
use tests::server::TestServer;
use tests::session_fixture::retrying;
use zk_client::{
    Client, ClientBuilder, CreateMode, Error, ErrorCode, ErrorKind, Outcome, SessionState,
};

/// The server's default `jute.maxbuffer`.
const MAX_REQUEST_BYTES: usize = 0xf_ffff;
/// The size of a setData request for `/a`, excluding the payload. This covers the header, path,
/// length prefix and version.
const SET_DATA_OVERHEAD_BYTES: usize = 8 + 4 + 2 + 4 + 4;

fn builder(target: &TestServer) -> ClientBuilder {
    Client::builder(target.addr().to_string()).expect("socket address is a valid connect string")
}

/// Closes `client` and returns the number of disconnects that `states` recorded.
async fn close_and_count_disconnects(
    client: &Client,
    mut states: zk_client::StateChanges,
) -> usize {
    client.close().await.expect("close should succeed");
    let mut disconnects = 0;
    while let Some(state) = states.next().await {
        disconnects += usize::from(matches!(state, SessionState::Suspended { .. }));
    }
    disconnects
}

fn is_request_too_large(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::RequestTooLarge { limit, .. } if *limit == MAX_REQUEST_BYTES)
        && error.outcome() == Outcome::NotDone
}

#[tokio::test]
async fn oversized_request_fails_without_disconnect() {
    let target = TestServer::real(Options::default()).await;
    let client = builder(&target).connect().await.unwrap();
    let states = client.state_changes();
    client.create("/a", "").await.unwrap();
    let lock = client.create("/lock", "").mode(CreateMode::Ephemeral);
    lock.await.unwrap();

    // A request exactly at the limit succeeds.
    let largest = vec![b'x'; MAX_REQUEST_BYTES - SET_DATA_OVERHEAD_BYTES];
    client.set_data("/a", largest.clone()).await.unwrap();
    assert_eq!(client.get_data("/a").await.unwrap().data, largest);

    let oversized = vec![b'x'; MAX_REQUEST_BYTES - SET_DATA_OVERHEAD_BYTES + 1];
    let retrying_client = retrying(&client);
    let error = retrying_client
        .set_data("/a", oversized.clone())
        .await
        .unwrap_err();
    assert!(is_request_too_large(&error), "{error}");
    let error = retrying_client
        .create("/b", oversized.clone())
        .protected()
        .await;
    assert!(is_request_too_large(&error.unwrap_err()));
    let mut multi = retrying_client.multi();
    for number in 0..3 {
        multi.create(format!("/m{number}"), vec![b'x'; MAX_REQUEST_BYTES / 3]);
    }
    let error = multi.commit().await.unwrap_err();
    assert!(is_request_too_large(error.error()), "{error}");
    let mut reads = retrying_client.multi_read();
    for _ in 0..MAX_REQUEST_BYTES / 1000 {
        reads.get_data(format!("/{}", "p".repeat(1000)));
    }
    let error = reads.commit().await.unwrap_err();
    assert!(is_request_too_large(&error), "{error}");
    let error = client.add_auth("digest", oversized).await.unwrap_err();
    assert!(is_request_too_large(&error), "{error}");

    assert!(client.exists("/lock").await.unwrap().is_some());
    assert_eq!(close_and_count_disconnects(&client, states).await, 0);
}

#[tokio::test]
async fn oversized_reply_does_not_affect_other_requests() {
    let target = TestServer::real(Options::default()).await;
    // Create 2 MB of child names. A large transaction could stall a leader past `syncLimit`, which
    // is one second here.
    let writer = builder(&target).connect().await.unwrap();
    writer.create("/many", "").await.unwrap();
    let name = |number: usize| format!("/many/{number:0>200}");
    for first in (0..10_000).step_by(100) {
        let mut multi = writer.multi();
        for number in first..first + 100 {
            multi.create(name(number), "");
        }
        multi.commit().await.unwrap();
    }
    // The default limit allows this reply.
    assert_eq!(
        writer.get_children("/many").await.unwrap().names.len(),
        10_000
    );

    // Use the Java client's limit.
    let limited = builder(&target).max_reply_bytes(MAX_REQUEST_BYTES);
    let limited = limited.connect().await.unwrap();
    // Sync in case this client is connected to a different server than the writer.
    limited.sync("/many").await.unwrap();
    let states = limited.state_changes();
    let retrying_client = retrying(&limited);
    let (listed, watched, read) = tokio::join!(
        retrying_client.get_children("/many").send(),
        retrying_client.get_children("/many").watch().send(),
        retrying_client.get_data("/many").send(),
    );
    for error in [listed.unwrap_err(), watched.unwrap_err()] {
        assert_matches!(
            error.kind(),
            ErrorKind::ReplyTooLarge { bytes, .. } if *bytes > 2_000_000,
            "{error}"
        );
    }
    read.unwrap();
    let has_watch = limited.check_watches("/many", zk_client::WatcherType::Children);
    assert!(
        !has_watch.await.unwrap(),
        "a failed read must not leave a watch"
    );
    assert_eq!(close_and_count_disconnects(&limited, states).await, 0);
}

#[tokio::test]
async fn error_mentions_jute_maxbuffer_if_large_request_causes_disconnect() {
    let options = Options::default().set("jute.maxbuffer", 100_000);
    let target = TestServer::real(options).await;
    let client = builder(&target).connect().await.unwrap();
    client.create("/a", "").await.unwrap();
    let data = vec![b'x'; 200_000];
    let error = client.set_data("/a", data.clone()).await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::ConnectionLost, "{error}");
    let message = error.to_string();
    assert!(
        message.contains("set_data request of 200022 bytes") && message.contains("jute.maxbuffer"),
        "{message}"
    );
    // With a matching `max_request_bytes`, the client rejects the request locally.
    let limited = builder(&target).max_request_bytes(100_000);
    let limited = limited.connect().await.unwrap();
    let states = limited.state_changes();
    let error = limited.set_data("/a", data).await.unwrap_err();
    assert_matches!(
        error.kind(),
        ErrorKind::RequestTooLarge { limit: 100_000, .. },
        "{error}"
    );
    // These paths together exceed the request limit, so a recursive delete must split them across
    // several batches.
    let root = format!("/{}", "t".repeat(20_000));
    limited.create(&root, "").await.unwrap();
    for number in 0..20 {
        limited
            .create(format!("{root}/{number}"), "")
            .await
            .unwrap();
    }
    limited.delete(&root).with_children().await.unwrap();
    assert_eq!(close_and_count_disconnects(&limited, states).await, 0);
}

#[tokio::test]
async fn multi_read_with_too_many_reads_is_refused() {
    let configured = Options::default().set("multiRead.maxOps", 10);
    for (options, limit) in [(Options::default(), 1_000), (configured, 10)] {
        let target = TestServer::start(options).await;
        // The releases of the 3.8 and 3.9 lines with this limit are not available for tests.
        if target.kind().is_apache_before([3, 10, 0]) {
            return;
        }
        let client = target.client(Duration::from_secs(10)).await;
        let read = async |count| {
            let mut reads = client.multi_read();
            for _ in 0..count {
                reads.get_data("/");
            }
            reads.commit().await
        };
        read(limit).await.unwrap();
        let error = read(limit + 1).await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::BAD_ARGUMENTS));
        assert!(error.to_string().ends_with("split it"), "{error}");
    }
}
