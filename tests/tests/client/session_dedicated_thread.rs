//! Tests of clients whose session runs on a dedicated thread.

use std::time::Duration;

use testkit::fake::FakeServer;
use tokio::runtime::{Builder, Runtime};
use zk_client::{Client, CreateMode, ErrorKind, OpCode, SessionState};

/// Starts a server on a separate runtime, which keeps running in the background.
fn start_server() -> (Runtime, FakeServer) {
    let server_runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let fake = server_runtime.block_on(FakeServer::start());
    (server_runtime, fake)
}

/// Creates a current-thread runtime and uses it to connect a client that has a dedicated session
/// thread.
fn connect(fake: &FakeServer) -> (Runtime, Client) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let builder = Client::builder(fake.addr.to_string()).unwrap();
    let builder = builder.session_timeout(Duration::from_secs(3));
    let client = runtime
        .block_on(builder.dedicated_thread().connect())
        .unwrap();
    (runtime, client)
}

#[test]
fn session_survives_blocked_runtime() {
    let (_server_runtime, fake) = start_server();
    let (runtime, client) = connect(&fake);
    let session = client.session_id();
    runtime.block_on(async {
        // Block the runtime until three pings have completed. Each reply increases `healthy_for`.
        let (mut ping_replies, mut healthy_for) = (0, client.healthy_for());
        while ping_replies < 3 {
            assert_eq!(client.state().session_id(), Some(session));
            std::thread::park_timeout(Duration::from_millis(1));
            let before = std::mem::replace(&mut healthy_for, client.healthy_for());
            ping_replies += u32::from(healthy_for > before);
        }
        client.create("/a", "").await.unwrap();
    });
    assert_eq!(client.session_id(), session);
    assert_eq!(client.loss_reason(session), None);
}

#[test]
fn session_ends_on_runtime_shutdown_client_drop_and_explicit_close() {
    let (server_runtime, fake) = start_server();
    let (runtime, first) = connect(&fake);
    let create = first.create("/mine", "").mode(CreateMode::Ephemeral);
    runtime.block_on(create.send()).unwrap();
    drop(runtime);
    // Runtime shutdown waits for the dedicated thread to close the client.
    assert_eq!(first.state(), SessionState::Closed);
    let wait_for_closes = |count| {
        server_runtime.block_on(fake.wait_until("the session is closed", |fake| {
            fake.request_count(OpCode::CLOSE_SESSION) == count
        }));
    };
    wait_for_closes(1);
    let error = server_runtime
        .block_on(first.exists("/").send())
        .unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");

    let (runtime, second) = connect(&fake);
    drop(second);
    wait_for_closes(2);
    drop(runtime);
    let (runtime, third) = connect(&fake);
    runtime.block_on(third.close()).unwrap();
    wait_for_closes(3);
    drop(runtime);
}

#[tokio::test(start_paused = true)]
async fn dedicated_thread_is_rejected_when_time_is_paused() {
    let builder = Client::builder("nowhere").unwrap().dedicated_thread();
    let error = builder.start().unwrap_err();
    assert!(error.to_string().contains("dedicated_thread()"), "{error}");
}
