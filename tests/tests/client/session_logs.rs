//! Tests that client logs contain enough detail to trace requests, but no secrets (fs C15).

use std::time::Duration;

use testkit::fake::{FakeServer, Fault};
use testkit::log::{Level, LogCapture};
use zk_client::{Client, ErrorCode, ErrorKind, OpCode, zpath};

#[tokio::test(start_paused = true)]
async fn unreachable_hosts_are_logged_before_connection_timeout() {
    let (log, _guard) = LogCapture::start(Level::INFO);
    let client = Client::builder("zk1:2181,zk2:2181")
        .unwrap()
        .connector(|host| async move {
            Err::<tokio::io::DuplexStream, _>(std::io::Error::other(format!("{host} is off")))
        })
        .start()
        .unwrap();
    let start = tokio::time::Instant::now();
    let read = client.exists("/");
    let wait_for_warning = async {
        while !log.text().contains("no server can be reached") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        start.elapsed()
    };
    let (read, warned_after) = tokio::join!(read.send(), wait_for_warning);
    assert!(matches!(
        read.unwrap_err().kind(),
        ErrorKind::Unreachable(_)
    ));
    assert!(warned_after < Duration::from_secs(1) && start.elapsed() >= Duration::from_secs(15));
    let text = log.text();
    let warning = text
        .lines()
        .find(|line| line.contains("no server"))
        .unwrap();
    assert!(
        warning.contains("WARN") && warning.contains("zk1:2181") && warning.contains("zk2:2181"),
        "{warning}"
    );
    let lines = text
        .lines()
        .filter(|line| line.contains("no server can be reached"));
    assert!(
        lines.count() < 6,
        "warnings must become less frequent: {text}"
    );
}

#[tokio::test]
async fn fs_c15_request_logs_do_not_contain_secrets() {
    let (log, _guard) = LogCapture::start(Level::TRACE);
    let fake = FakeServer::start().await;
    let client = Client::builder(fake.addr.to_string())
        .unwrap()
        .auth("digest", "bob:hunter2")
        .connect()
        .await
        .unwrap();
    client.add_auth("digest", "eve:hunter3").await.unwrap();
    client.create("/followed", "node-content").await.unwrap();
    fake.inject_fault(OpCode::SET_DATA, Fault::DisconnectAfter);
    let error = client
        .set_data("/followed", "other-content")
        .send()
        .await
        .unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::ConnectionLost));
    client.get_data("/followed").await.unwrap();
    let session = client.session_id();
    // Start a background delete that never succeeds.
    fake.set_rejected(Some((OpCode::DELETE, ErrorCode::THROTTLED_OP)));
    client.delete_in_background(zpath!("/followed"));
    fake.wait_until("the delete is attempted", |fake| {
        fake.request_count(OpCode::DELETE) > 0
    })
    .await;
    client.close().await.unwrap();
    let text = || log.text();
    let abandoned = "client closed before a background delete finished";
    fake.wait_until("the abandoned delete is logged", |_| {
        text().contains(abandoned)
    })
    .await;
    let text = text();
    let created = text
        .lines()
        .find(|line| line.contains("zk_request") && line.contains("CREATE2"))
        .unwrap_or_else(|| panic!("{text}"));
    for field in [
        "path=\"/followed\"",
        &format!("session_id={session:?}"),
        "xid=",
        "zxid=",
    ] {
        assert!(created.contains(field), "{field} is missing from {created}");
    }
    assert!(
        text.contains("Suspended") && text.contains("connection lost"),
        "{text}"
    );
    for secret in ["hunter", "content", "bob"] {
        assert!(!text.contains(secret), "log leaks {secret}: {text}");
    }
}
