//! Tests of clients whose runtime shuts down or stalls while client handles still exist.
//!
//! On shutdown, the client sends all submitted requests, closes the session, and notifies every
//! waiter. If the runtime stalls, calls fail instead of waiting forever.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use testkit::fake::{FakeServer, Fault};
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use zk_client::{
    Client, ClientBuilder, CreateMode, ErrorKind, EventKind, OpCode, Outcome, SessionState,
};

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

fn runtimes() -> [Runtime; 2] {
    [
        Builder::new_current_thread().enable_all().build().unwrap(),
        Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap(),
    ]
}

#[test]
fn fs_c16_pending_requests_are_sent_before_runtime_shutdown_closes_session() {
    let (server_runtime, fake) = start_server();
    for runtime in runtimes() {
        let before = fake.requests().len();
        let hosts = fake.addr.to_string();
        let client = runtime.block_on(async {
            let client = Client::connect(hosts).await.unwrap();
            let create_ephemeral = client.create("/mine", "").mode(CreateMode::Ephemeral);
            create_ephemeral.await.unwrap();
            client
        });
        // Submit requests from outside the runtime, so that they are pending when it shuts down.
        let mut pending = Vec::new();
        for name in ["/a", "/b"] {
            let mut create = Box::pin(client.create(name, "").mode(CreateMode::Ephemeral).send());
            let polled = create
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()));
            assert!(polled.is_pending());
            pending.push(create);
        }
        drop(runtime);
        server_runtime.block_on(fake.wait_until("the session is closed", |fake| {
            fake.requests().len() == before + 4 && fake.children("/").is_empty()
        }));
        let log = fake.requests().split_off(before);
        let ops: Vec<_> = log.iter().map(|(op, path)| (*op, path.as_str())).collect();
        assert_eq!(
            ops,
            [
                (OpCode::CREATE2, "/mine"),
                (OpCode::CREATE2, "/a"),
                (OpCode::CREATE2, "/b"),
                (OpCode::CLOSE_SESSION, "")
            ]
        );
        // The requests fail with an unknown outcome, unless a multi-threaded runtime completed them
        // before it shut down.
        for create in pending {
            if let Err(error) = server_runtime.block_on(create) {
                assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
                assert_eq!(error.outcome(), Outcome::Unknown);
            }
        }
    }
}

/// This typically happens when several tests share a client through a `static`. Each test has its
/// own runtime, so the client outlives the runtime that started it.
#[test]
fn call_after_runtime_shutdown_returns_descriptive_error() {
    let (server_runtime, fake) = start_server();
    for runtime in runtimes() {
        let client = runtime.block_on(async { Client::connect(fake.addr.to_string()).await });
        let client = client.unwrap();
        drop(runtime);
        let error = server_runtime
            .block_on(client.get_data("/").send())
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "get_data \"/\": the client is closed: the runtime that started the client has shut \
             down (each #[tokio::test] has its own runtime); start the client on the runtime where \
             it will be used"
        );
        let error = server_runtime.block_on(client.add_auth("digest", "a:b"));
        assert!(error.unwrap_err().to_string().contains("has shut down"));
    }
}

/// Simulates a `main` function that blocks its only thread for a long time and then returns.
#[test]
fn fs_c16_session_is_closed_when_stalled_runtime_shuts_down() {
    let (server_runtime, fake) = start_server();
    let (runtime, client) = connect_on_idle_runtime(fake.addr, |builder| {
        builder.session_timeout(Duration::from_secs(3))
    });
    // Wait until the client considers the connection dead, although it is still open.
    while !client.healthy_for().is_zero() {
        std::thread::park_timeout(client.healthy_for());
    }
    drop(runtime);
    server_runtime.block_on(fake.wait_until("the session is closed", |fake| {
        fake.request_count(OpCode::CLOSE_SESSION) == 1
    }));
}

#[test]
fn fs_c16_runtime_shutdown_notifies_all_waiters() {
    let (server_runtime, fake) = start_server();
    for runtime in runtimes() {
        let hosts = fake.addr.to_string();
        let (client, mut events, one_shot, mut stream) = runtime.block_on(async {
            let client = Client::connect(hosts).await.unwrap();
            let events = client.state_changes();
            let (_, one_shot) = client.exists("/x").watch().await.unwrap();
            let stream = client.watch("/").await.unwrap();
            (client, events, one_shot, stream)
        });
        // Call `close`, and make the server withhold the reply.
        fake.inject_fault(OpCode::CLOSE_SESSION, Fault::NoReply);
        let mut closing = Box::pin(client.close());
        let polled = closing
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
        drop(runtime);
        assert_eq!(client.state(), SessionState::Closed);
        assert_eq!(client.healthy_for(), Duration::ZERO);
        assert_eq!(client.safe_for(), Duration::ZERO);
        assert!(client.session_credentials().is_none());
        server_runtime.block_on(async {
            let mut received = Vec::new();
            while let Some(state) = events.next().await {
                received.push(state);
            }
            // The stream may have been created before `Connected` was published.
            received.retain(|state| !state.is_connected());
            assert_eq!(received, [SessionState::Closed]);
            let mut late = client.state_changes();
            assert_eq!(late.next().await, Some(SessionState::Closed));
            assert_eq!(late.next().await, None);
            assert_eq!(one_shot.await.kind, EventKind::Closed);
            assert_eq!(stream.next().await.unwrap().kind, EventKind::Closed);
            assert_eq!(stream.next().await, None);
            let error = client.exists("/").await.unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
            let error = client.add_auth("digest", "a:b").await.unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
            // No server confirmed the close, so the pending `close` call fails. A second call fails
            // as well.
            for error in [
                closing.await.unwrap_err(),
                client.close().await.unwrap_err(),
            ] {
                assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
            }
        });
        fake.clear_faults();
    }
}

/// A custom stream that optionally panics when the close request is written to it.
struct CustomStream {
    inner: DuplexStream,
    panic_on_close: bool,
}

impl AsyncRead for CustomStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl AsyncWrite for CustomStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let closing = bytes.ends_with(&OpCode::CLOSE_SESSION.0.to_be_bytes());
        assert!(!self.panic_on_close || !closing, "injected stream panic");
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

fn custom_stream_builder(
    server_runtime: &Runtime,
    fake: &FakeServer,
    panic_on_close: bool,
) -> ClientBuilder {
    let (server_runtime, fake) = (server_runtime.handle().clone(), fake.clone());
    Client::builder("custom").unwrap().connector(move |_| {
        let (inner, server_end) = tokio::io::duplex(4096);
        server_runtime.spawn(fake.clone().serve(server_end));
        std::future::ready(Ok(CustomStream {
            inner,
            panic_on_close,
        }))
    })
}

#[test]
fn fs_c16_runtime_shutdown_closes_client_even_if_custom_stream_panics() {
    let (server_runtime, fake) = start_server();
    for runtime in runtimes() {
        let client =
            runtime.block_on(custom_stream_builder(&server_runtime, &fake, false).connect());
        let before = fake.request_count(OpCode::CLOSE_SESSION);
        drop(runtime);
        server_runtime.block_on(fake.wait_until("the session is closed", |fake| {
            fake.request_count(OpCode::CLOSE_SESSION) == before + 1
        }));
        drop(client);
    }
    for runtime in runtimes() {
        let client =
            runtime.block_on(custom_stream_builder(&server_runtime, &fake, true).connect());
        // Drop the runtime while unwinding. If the stream's panic escaped, the double panic would
        // abort the process.
        let thread = std::thread::spawn(move || {
            let _dropped_while_unwinding = runtime;
            panic!("the main task failed");
        });
        thread.join().unwrap_err();
        assert_eq!(client.unwrap().state(), SessionState::Closed);
    }
}

/// Connects a client on a current-thread runtime, which is idle except during calls to `block_on`.
fn connect_on_idle_runtime(
    addr: SocketAddr,
    options: impl FnOnce(ClientBuilder) -> ClientBuilder,
) -> (Runtime, Client) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let builder = Client::builder(addr.to_string()).unwrap();
    let client = runtime.block_on(async {
        // Use `start`, because `connect` could fail on the short connection timeouts that some
        // tests set.
        let client = options(builder).start().unwrap();
        let mut states = client.state_changes();
        with_timeout(states.wait_for(|state| state.is_connected()))
            .await
            .unwrap();
        client
    });
    (runtime, client)
}

/// Runs a future to completion on the current thread, without a Tokio runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = std::sync::Arc::new(Unpark(std::thread::current())).into();
    let mut future = std::pin::pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        std::thread::park();
    }
}

/// Asserts that `error` reports a stalled runtime. Returns its [`Outcome`], which tells whether the
/// request may have been applied.
fn assert_stalled(error: &zk_client::Error) -> Outcome {
    assert!(matches!(error.kind(), ErrorKind::Unreachable(_)), "{error}");
    assert!(error.is_transient());
    assert!(error.to_string().contains("has not run for 1s"), "{error}");
    error.outcome()
}

#[test]
fn calls_time_out_when_runtime_is_not_driven() {
    let (server_runtime, fake) = start_server();
    let timeout = Duration::from_millis(700);
    let (runtime, client) =
        connect_on_idle_runtime(fake.addr, |builder| builder.connection_timeout(timeout));
    let before = fake.requests();
    // Call from another runtime, then from outside any runtime.
    let (created, added) = server_runtime.block_on(async {
        tokio::join!(
            client.create("/a", "").send(),
            client.add_auth("digest", "a:b")
        )
    });
    assert_eq!(assert_stalled(&created.unwrap_err()), Outcome::NotDone);
    assert_eq!(assert_stalled(&added.unwrap_err()), Outcome::NotDone);
    let error = block_on(client.create("/b", "").send()).unwrap_err();
    assert_eq!(assert_stalled(&error), Outcome::NotDone);
    assert_eq!((error.op(), error.path()), (OpCode::CREATE2, Some("/b")));
    // Once the runtime is driven again, new requests succeed. The requests that failed with
    // `NotDone` are never sent.
    runtime.block_on(client.create("/c", "").send()).unwrap();
    assert_eq!(fake.children("/"), ["c"]);
    assert_eq!(fake.requests().len(), before.len() + 1);
    // `close` times out too, but still takes effect when the runtime resumes.
    let error = block_on(client.close()).unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    runtime.block_on(fake.wait_until("the session is closed", |fake| {
        fake.request_count(OpCode::CLOSE_SESSION) == 1
    }));
    runtime.block_on(client.close()).unwrap();
}

#[test]
fn in_flight_request_times_out_when_runtime_is_not_driven() {
    let (server_runtime, fake) = start_server();
    // To keep this session alive, the session task must run every third of a second.
    let timeout = Duration::from_secs(1);
    let (runtime, client) = connect_on_idle_runtime(fake.addr, |builder| {
        builder.connection_timeout(timeout).session_timeout(timeout)
    });
    fake.inject_fault(OpCode::CREATE2, Fault::NoReply);
    let mut create = Box::pin(client.create("/a", "").send());
    let sent = std::future::poll_fn(|cx| {
        assert!(create.as_mut().poll(cx).is_pending());
        Poll::Ready(())
    });
    runtime.block_on(sent);
    runtime.block_on(fake.wait_until("the create is sent", |fake| {
        fake.request_count(OpCode::CREATE2) == 1
    }));
    let error = server_runtime.block_on(create).unwrap_err();
    assert_eq!(assert_stalled(&error), Outcome::Unknown);
    runtime.block_on(async { while client.create("/a", "").await.is_err() {} });
}

#[test]
fn fs_k3_session_expiry_is_reported_while_runtime_is_stalled() {
    let (server_runtime, fake) = start_server();
    let proxy = server_runtime.block_on(async { Proxy::start(fake.addr) });
    let (runtime, client) = connect_on_idle_runtime(proxy.addr(), |builder| builder);
    let session = client.session_id();
    let lost = SessionState::Lost { session };
    let mut events = client.state_changes();
    assert!(runtime.block_on(events.next()).unwrap().is_connected());
    let (one_shot, mut stream) = runtime.block_on(async {
        let (_, one_shot) = client.exists("/x").watch().await.unwrap();
        let stream = client.watch("/").await.unwrap();
        (one_shot, stream)
    });
    // Shorten the session timeout only now, so that the session cannot expire during the setup.
    proxy.override_session_timeout(Duration::from_millis(600));
    proxy.disconnect_all();
    let resumed = runtime.block_on(with_timeout(events.wait_for(|state| state.is_connected())));
    assert_eq!(resumed.unwrap().session_id(), Some(session));
    proxy.override_session_timeout(WAIT_TIMEOUT);
    server_runtime.block_on(async {
        let last_events = [one_shot.await, stream.next().await.unwrap()];
        for event in last_events {
            assert_eq!(event.kind, EventKind::Closed);
        }
        assert_eq!(stream.next().await, None);
        assert_eq!(events.next().await, Some(lost));
    });
    assert_eq!(client.state(), lost);
    assert_eq!(client.session_id(), session);
    assert_eq!(client.session_credentials(), None);
    let reason = client.loss_reason(session).unwrap();
    assert!(reason.contains("could not run for"), "{reason}");
    assert_eq!(
        (client.healthy_for(), client.safe_for()),
        (Duration::ZERO, Duration::ZERO)
    );
    // When the runtime resumes, a new session starts and the loss is not reported again.
    runtime.block_on(async {
        let next = events.next().await.unwrap();
        assert!(
            next.is_connected() && next.session_id() != Some(session),
            "{next:?}"
        );
        client.exists("/").await.unwrap();
    });
}

#[test]
fn read_stops_retrying_when_runtime_is_not_driven() {
    let (server_runtime, fake) = start_server();
    let (runtime, client) = connect_on_idle_runtime(fake.addr, |builder| {
        builder.connection_timeout(Duration::from_secs(1))
    });
    fake.inject_fault(OpCode::EXISTS, Fault::DisconnectBefore);
    let mut read = Box::pin(client.exists("/a").send());
    let mut states = client.state_changes();
    runtime.block_on(async {
        let polled = read.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
        states.wait_for(|state| !state.is_connected()).await;
    });
    // The connection is lost. The read cannot be retried because the client's runtime is stalled.
    let error = server_runtime.block_on(with_timeout(read)).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::ConnectionLost), "{error}");
}
