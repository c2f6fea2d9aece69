//! Tests of clients whose runtime shuts down or stalls while client handles still exist, and of
//! clients with a dedicated session thread.
//!
//! On shutdown, the client sends all submitted requests, closes the session, and notifies every
//! waiter. If the runtime stalls, calls wait for it.

use std::assert_matches;
use std::io;
use std::pin::Pin;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, wait_until, with_timeout};
use tests::server::TestServer;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use zk_client::__private::ClientExt as _;
use zk_client::{
    Client, ClientBuilder, Error, ErrorKind, EventKind, OpCode, Outcome, SessionState,
};

use super::{children, embedded, sent, wait_children};
use crate::support::{create_ephemeral, poll_once};

/// A server behind a proxy, whose runtime keeps running whatever happens to the client's.
struct Background {
    server: TestServer,
    proxy: Proxy,
    runtime: Runtime,
}

impl Background {
    fn start() -> Self {
        let (server, runtime) = (embedded(), multi_thread());
        let proxy = runtime.block_on(async { server.proxy() });
        Self {
            server,
            proxy,
            runtime,
        }
    }

    fn builder(&self) -> ClientBuilder {
        Client::builder(self.proxy.addr().to_string()).unwrap()
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(with_timeout(future))
    }

    fn wait_for_closes(&self, count: usize) {
        let closes = || self.proxy.request_count(OpCode::CLOSE_SESSION);
        wait_until("the session is closed", || closes() == count);
    }
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn multi_thread() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}

fn runtimes() -> [Runtime; 2] {
    [current_thread(), multi_thread()]
}

#[track_caller]
fn assert_closed(error: &Error) {
    assert_matches!(error.kind(), ErrorKind::Closed, "{error}");
}

#[test]
fn fs_c16_pending_requests_are_sent_before_runtime_shutdown_closes_session() {
    for runtime in runtimes() {
        let background = Background::start();
        let client = runtime.block_on(background.builder().connect()).unwrap();
        runtime.block_on(create_ephemeral(&client, "/mine"));
        // Submit requests from outside the runtime, so that they are pending when it shuts down.
        let mut pending = ["/a", "/a/b"].map(|path| Box::pin(client.create(path, "")));
        for create in &mut pending {
            assert!(poll_once(create).is_none());
        }
        drop(runtime);
        background.block_on(wait_children(&background.server, "/", &["a"]));
        background.block_on(wait_children(&background.server, "/a", &["b"]));
        let (create, close) = (OpCode::CREATE2, OpCode::CLOSE_SESSION);
        assert_eq!(sent(&background.proxy), [create, create, create, close]);
        // The requests fail with an unknown outcome, unless a multi-threaded runtime completed them
        // before it shut down.
        for create in pending {
            if let Err(error) = background.block_on(create) {
                assert_closed(&error);
                assert_eq!(error.outcome(), Outcome::Unknown);
            }
        }
    }
}

/// This typically happens when several tests share a client through a `static`. Each test has its
/// own runtime, so the client outlives the runtime that started it.
#[test]
fn call_after_runtime_shutdown_returns_descriptive_error() {
    let background = Background::start();
    for runtime in runtimes() {
        let client = runtime.block_on(background.builder().connect()).unwrap();
        drop(runtime);
        let error = background.block_on(client.get_data("/")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "get_data \"/\": the client is closed: the runtime that started the client has shut \
             down (each #[tokio::test] has its own runtime); start the client on the runtime where \
             it will be used"
        );
        let error = background.block_on(client.add_auth("digest", "a:b"));
        assert!(error.unwrap_err().to_string().contains("has shut down"));
    }
}

/// Simulates a `main` function that blocks its only thread for a long time and then returns.
#[test]
fn fs_c16_session_is_closed_when_stalled_runtime_shuts_down() {
    let background = Background::start();
    let builder = background.builder().session_timeout(Duration::from_secs(3));
    let (runtime, client) = connect_on_idle_runtime(builder);
    // Wait until the client considers the connection dead, although it is still open.
    while !client.healthy_for().is_zero() {
        std::thread::park_timeout(client.healthy_for());
    }
    drop(runtime);
    background.wait_for_closes(1);
}

#[test]
fn fs_c16_runtime_shutdown_notifies_all_waiters() {
    let background = Background::start();
    for runtime in runtimes() {
        let client = runtime.block_on(background.builder().connect()).unwrap();
        let mut events = client.state_changes();
        let (_, one_shot) = runtime.block_on(client.exists("/x").watch()).unwrap();
        let mut stream = runtime.block_on(client.watch("/")).unwrap();
        // Call `close`, and make the server withhold the reply.
        background.proxy.discard(|op| op == OpCode::CLOSE_SESSION);
        let mut closing = Box::pin(client.close());
        assert!(poll_once(&mut closing).is_none());
        drop(runtime);
        assert_eq!(client.state(), SessionState::Closed);
        assert_eq!(client.healthy_for(), Duration::ZERO);
        assert_eq!(client.safe_for(), Duration::ZERO);
        assert!(client.session_credentials().is_none());
        background.block_on(async {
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
            assert_closed(&client.exists("/").await.unwrap_err());
            assert_closed(&client.add_auth("digest", "a:b").await.unwrap_err());
            // No server confirmed the close, so the pending `close` call fails. A second call fails
            // as well.
            for error in [
                closing.await.unwrap_err(),
                client.close().await.unwrap_err(),
            ] {
                assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
            }
        });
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

fn connect_custom_stream(runtime: &Runtime, to: &Background, panic_on_close: bool) -> Client {
    let (handle, proxy) = (to.runtime.handle().clone(), to.proxy.clone());
    let builder = to.builder().connector(move |_| {
        let proxy = proxy.clone();
        // The proxy's end of the stream must outlive the client's runtime.
        let connecting = handle.spawn(async move { proxy.connect().await });
        async move {
            let inner = connecting.await?;
            Ok(CustomStream {
                inner,
                panic_on_close,
            })
        }
    });
    runtime.block_on(builder.connect()).unwrap()
}

#[test]
fn fs_c16_runtime_shutdown_closes_client_even_if_custom_stream_panics() {
    let background = Background::start();
    for runtime in runtimes() {
        let background = Background::start();
        let _client = connect_custom_stream(&runtime, &background, false);
        drop(runtime);
        background.wait_for_closes(1);
    }
    for runtime in runtimes() {
        let client = connect_custom_stream(&runtime, &background, true);
        // Drop the runtime while unwinding. If the stream's panic escaped, the double panic would
        // abort the process.
        let thread = std::thread::spawn(move || {
            let _dropped_while_unwinding = runtime;
            panic!("the main task failed");
        });
        thread.join().unwrap_err();
        assert_eq!(client.state(), SessionState::Closed);
    }
}

/// Connects a client on a current-thread runtime, which is idle except during calls to `block_on`.
fn connect_on_idle_runtime(builder: ClientBuilder) -> (Runtime, Client) {
    let runtime = current_thread();
    let client = runtime.block_on(builder.connect()).unwrap();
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

#[test]
fn call_from_another_thread_waits_until_runtime_is_driven() {
    let background = Background::start();
    let (runtime, client) = connect_on_idle_runtime(background.builder());
    let mut create = pin!(client.create("/a", ""));
    assert!(poll_once(&mut create).is_none());
    runtime.block_on(client.sync("/")).unwrap();
    block_on(create).unwrap();
    assert_eq!(
        background.block_on(children(&background.server, "/")),
        ["a"]
    );
}

#[test]
fn fs_k3_session_expiry_is_reported_while_runtime_is_stalled() {
    let background = Background::start();
    let proxy = &background.proxy;
    let (runtime, client) = connect_on_idle_runtime(background.builder());
    let session = client.session_id();
    let lost = SessionState::Lost { session };
    let mut events = client.state_changes();
    assert!(runtime.block_on(events.next()).unwrap().is_connected());
    let (_, one_shot) = runtime.block_on(client.exists("/x").watch()).unwrap();
    let mut stream = runtime.block_on(client.watch("/")).unwrap();
    // Shorten the session timeout only now, so that the session cannot expire during the setup.
    proxy.override_session_timeout(Duration::from_millis(600));
    proxy.disconnect_all();
    let resumed = runtime.block_on(with_timeout(events.wait_for(|state| state.is_connected())));
    assert_eq!(resumed.unwrap().session_id(), Some(session));
    proxy.override_session_timeout(WAIT_TIMEOUT);
    wait_until("the session expires", || client.state() == lost);
    assert_eq!(client.session_id(), session);
    assert_eq!(client.session_credentials(), None);
    let reason = client.loss_reason(session).unwrap();
    assert!(reason.contains("could not run for"), "{reason}");
    assert!(client.healthy_for().is_zero() && client.safe_for().is_zero());
    // When the runtime resumes, it notifies the watchers and starts a new session.
    runtime.block_on(async {
        let last_events = [one_shot.await, stream.next().await.unwrap()];
        for event in last_events {
            assert_eq!(event.kind, EventKind::Closed);
        }
        assert_eq!(stream.next().await, None);
        assert_eq!(events.next().await, Some(lost));
        let next = events.next().await.unwrap();
        assert!(
            next.is_connected() && next.session_id() != Some(session),
            "{next:?}"
        );
        client.exists("/").await.unwrap();
    });
}

fn connect_with_dedicated_thread(background: &Background) -> (Runtime, Client) {
    let builder = background.builder().session_timeout(Duration::from_secs(3));
    let runtime = current_thread();
    let client = runtime.block_on(builder.dedicated_thread().connect());
    (runtime, client.unwrap())
}

#[test]
fn dedicated_thread_keeps_session_alive_in_blocked_runtime() {
    let background = Background::start();
    let (runtime, client) = connect_with_dedicated_thread(&background);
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
fn dedicated_thread_ends_session_on_runtime_shutdown_client_drop_and_close() {
    let background = Background::start();
    let (runtime, first) = connect_with_dedicated_thread(&background);
    runtime.block_on(create_ephemeral(&first, "/mine"));
    drop(runtime);
    // Runtime shutdown waits for the dedicated thread to close the client.
    assert_eq!(first.state(), SessionState::Closed);
    background.wait_for_closes(1);
    assert_closed(&background.block_on(first.exists("/")).unwrap_err());

    let (_runtime, second) = connect_with_dedicated_thread(&background);
    drop(second);
    background.wait_for_closes(2);
    let (runtime, third) = connect_with_dedicated_thread(&background);
    runtime.block_on(third.close()).unwrap();
    background.wait_for_closes(3);
}

#[tokio::test(start_paused = true)]
async fn dedicated_thread_is_rejected_when_time_is_paused() {
    let builder = Client::builder("nowhere").unwrap().dedicated_thread();
    let error = builder.start().unwrap_err();
    assert!(error.to_string().contains("dedicated_thread()"), "{error}");
}
