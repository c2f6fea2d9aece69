//! A client whose session runs on a thread of its own.

use std::time::Duration;

use testkit::fake::FakeServer;
use tokio::runtime::{Builder, Runtime};
use zk_client::{Client, CreateMode, ErrorKind, OpCode, SessionState};

/// A server on a runtime of its own, which goes on.
fn server() -> (Runtime, FakeServer) {
    let servers = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let fake = servers.block_on(FakeServer::start());
    (servers, fake)
}

/// A client of a runtime that has no other thread.
fn client(fake: &FakeServer) -> (Runtime, Client) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let builder = Client::builder(fake.addr.to_string()).unwrap();
    let builder = builder.session_timeout(Duration::from_secs(3));
    let client = runtime
        .block_on(builder.dedicated_thread().connect())
        .unwrap();
    (runtime, client)
}

#[test]
fn a_session_outlives_work_that_blocks_the_runtime() {
    let (_servers, fake) = server();
    let (runtime, client) = client(&fake);
    let session = client.session_id();
    runtime.block_on(async {
        // No await, while the server answers so many pings; each of them is sent some time after the last one.
        let (mut answered, mut trusted_for) = (0, client.healthy_for());
        while answered < 3 {
            assert_eq!(client.state().session_id(), Some(session));
            std::thread::park_timeout(Duration::from_millis(1));
            let before = std::mem::replace(&mut trusted_for, client.healthy_for());
            answered += u32::from(trusted_for > before);
        }
        client.create("/a", "").await.unwrap();
    });
    assert_eq!(client.session_id(), session);
    assert_eq!(client.loss_reason(session), None);
}

#[test]
fn the_thread_ends_the_session_with_the_runtime_or_with_the_client() {
    let (servers, fake) = server();
    let (runtime, first) = client(&fake);
    let mine = first.create("/mine", "").mode(CreateMode::Ephemeral);
    runtime.block_on(mine.send()).unwrap();
    drop(runtime);
    // The runtime has waited for that.
    assert_eq!(first.state(), SessionState::Closed);
    let closed = |count| {
        servers.block_on(fake.wait_until("the goodbye", |fake| {
            fake.request_count(OpCode::CLOSE_SESSION) == count
        }));
    };
    closed(1);
    let error = servers.block_on(first.exists("/").send()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");

    let (runtime, second) = client(&fake);
    drop(second);
    closed(2);
    drop(runtime);
    let (runtime, third) = client(&fake);
    runtime.block_on(third.close()).unwrap();
    closed(3);
    drop(runtime);
}

#[tokio::test(start_paused = true)]
async fn paused_time_is_refused_because_the_thread_cannot_see_it() {
    let builder = Client::builder("nowhere").unwrap().dedicated_thread();
    let error = builder.start().unwrap_err();
    assert!(error.to_string().contains("own_thread()"), "{error}");
}
