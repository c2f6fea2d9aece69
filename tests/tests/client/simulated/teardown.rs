//! Tests that every public future and stream terminates when the session expires or the client
//! closes.
//!
//! Futures must fail with an error that describes the cause, and streams must yield a final item.

use std::pin::Pin;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tokio::runtime::Builder;
use tokio::task::{JoinHandle, JoinSet};
use zk_client::retry::{Retry, RetryForever};
use zk_client::{
    Acl, Client, ClientBuilder, CreateMode, Error, ErrorKind, EventKind, ExpiryPolicy, OpCode,
    WatcherType,
};

use super::{builder, simulated, start_outage};
use crate::support::poll_once;

/// Calls that run in background tasks. Each yields its error, or `None` if it succeeded.
#[derive(Default)]
struct PendingCalls(Vec<(&'static str, JoinHandle<Option<Error>>)>);

/// Adds a call to a [`PendingCalls`]. The call owns a clone of the client, and is named by its code.
macro_rules! call {
    ($calls:expr, $client:ident => $call:expr) => {{
        let $client = $client.clone();
        let call = async move { $call.await.err().map(Error::from) };
        $calls.spawn(stringify!($call), Box::pin(call));
    }};
}

impl PendingCalls {
    fn spawn(&mut self, name: &'static str, mut call: Call) {
        assert!(poll_once(&mut call).is_none(), "{name}");
        self.0.push((name, tokio::spawn(call)));
    }

    /// Starts every kind of request.
    fn add_requests(&mut self, c: &Client) {
        call!(self, c => c.exists("/a"));
        call!(self, c => c.exists("/a").watch());
        call!(self, c => c.get_data("/a"));
        call!(self, c => c.get_data("/a").watch());
        call!(self, c => c.get_children("/a"));
        call!(self, c => c.get_children("/a").watch());
        call!(self, c => c.get_acl("/a"));
        call!(self, c => c.set_acl("/a", vec![Acl::open_unsafe()]));
        call!(self, c => c.set_data("/a", ""));
        call!(self, c => c.set_data("/a", "").idempotent());
        call!(self, c => c.create("/a", ""));
        call!(self, c => c.create("/a/b/c", "").with_parents());
        call!(self, c => c.create("/a/n-", "").mode(CreateMode::EphemeralSequential).protected());
        call!(self, c => c.create("/a", "").idempotent());
        call!(self, c => c.delete("/a"));
        call!(self, c => c.delete("/a").idempotent());
        call!(self, c => c.delete("/a").guaranteed());
        call!(self, c => c.delete("/a").with_children());
        call!(self, c => c.delete("/a").with_children().guaranteed());
        call!(self, c => {
            let mut multi = c.multi();
            multi.check("/a");
            multi.commit()
        });
        call!(self, c => {
            let mut reads = c.multi_read();
            reads.get_data("/a");
            reads.commit()
        });
        call!(self, c => c.watch("/a"));
        call!(self, c => c.sync("/a"));
        call!(self, c => c.get_ephemerals("/"));
        call!(self, c => c.get_all_children_number("/"));
        call!(self, c => c.who_am_i());
        call!(self, c => c.get_config());
        call!(self, c => c.reconfig().leaving("1"));
        call!(self, c => c.check_watches("/a", WatcherType::Any));
        call!(self, c => c.with_namespace("/n").unwrap().ensure_namespace());
    }

    /// Starts every kind of call, both with the default retry policy and with endless retries.
    fn all(c: &Client) -> Self {
        let forever = || Retry::new(RetryForever::new(Duration::from_millis(5)));
        let mut calls = Self::default();
        calls.add_requests(c);
        calls.add_requests(&c.with_retry(forever()));
        call!(calls, c => forever().run(|| c.exists("/a").send()));
        call!(calls, c => c.add_auth("digest", "a:b"));
        calls
    }

    async fn assert_all_fail(self, context: &str, is_expected: fn(&ErrorKind) -> bool) {
        for (name, call) in self.0 {
            let Ok(Ok(Some(error))) = tokio::time::timeout(WAIT_TIMEOUT, call).await else {
                panic!("{context}: {name} succeeded, panicked or is still pending");
            };
            assert!(is_expected(error.kind()), "{context}: {name}: {error}");
        }
    }
}

type Call = Pin<Box<dyn Future<Output = Option<Error>> + Send>>;

fn is_closed(kind: &ErrorKind) -> bool {
    matches!(kind, ErrorKind::Closed)
}

/// In-flight requests fail with `ConnectionLost`, because the connection drops before the client
/// detects the expiry.
fn is_expired_or_lost(kind: &ErrorKind) -> bool {
    matches!(kind, ErrorKind::SessionExpired | ErrorKind::ConnectionLost)
}

/// Sets a one-shot and a persistent watch, and returns a future that completes once both end.
async fn watch_session(client: &Client) -> impl Future<Output = ()> + use<> {
    let (_, one_shot) = client.exists("/w").watch().await.unwrap();
    let mut stream = client.watch("/w").await.unwrap();
    async move {
        assert_eq!(one_shot.await.kind, EventKind::Closed);
        while stream.next().await.unwrap().kind != EventKind::Closed {}
        assert_eq!(stream.next().await, None);
    }
}

/// Returns a future that completes once the state stream ends, which only closing the client does.
fn watch_state(client: &Client) -> impl Future<Output = ()> + use<> {
    let mut states = client.state_changes();
    async move { while states.next().await.is_some() {} }
}

/// An outage in which requests never receive a reply.
#[derive(Clone, Copy, Debug)]
enum Outage {
    NoConnection,
    PingRepliesOnly,
}

impl Outage {
    const ALL: [Self; 2] = [Self::NoConnection, Self::PingRepliesOnly];

    async fn start(self, proxy: &Proxy, client: &Client) {
        match self {
            Self::NoConnection => start_outage(proxy, client).await,
            Self::PingRepliesOnly => proxy.discard(|op| op != OpCode::PING),
        }
    }
}

/// Returns a builder for a client that waits forever for a connection.
fn patient(proxy: &Proxy) -> ClientBuilder {
    let builder = builder(proxy).session_timeout(Duration::from_secs(2));
    builder.connection_timeout(Duration::MAX)
}

#[tokio::test(start_paused = true)]
async fn close_terminates_all_calls_and_streams() {
    for outage in Outage::ALL {
        let (_server, proxy) = simulated();
        let client = patient(&proxy).connect().await.unwrap();
        let mut streams = JoinSet::new();
        streams.spawn(watch_session(&client).await);
        streams.spawn(watch_state(&client));
        outage.start(&proxy, &client).await;
        let calls = PendingCalls::all(&client);
        // Let the spawned tasks run, so that every call is pending when the client closes.
        tokio::task::yield_now().await;
        with_timeout(client.close()).await.unwrap_err();
        let context = format!("{outage:?}");
        calls.assert_all_fail(&context, is_closed).await;
        with_timeout(streams.join_all()).await;
    }
}

#[test]
fn runtime_shutdown_terminates_all_calls_and_streams() {
    let new_runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    for outage in Outage::ALL {
        let (clients, callers) = (new_runtime(), new_runtime());
        let mut streams = JoinSet::new();
        let (_proxy, client, calls) = clients.block_on(async {
            let (_server, proxy) = simulated();
            let client = patient(&proxy).connect().await.unwrap();
            streams.spawn_on(watch_session(&client).await, callers.handle());
            streams.spawn_on(watch_state(&client), callers.handle());
            outage.start(&proxy, &client).await;
            let entered = callers.enter();
            let calls = PendingCalls::all(&client);
            drop(entered);
            // Let the session task dequeue the requests and send them if it is connected.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            (proxy, client, calls)
        });
        drop(clients);
        callers.block_on(async {
            let context = format!("{outage:?}");
            calls.assert_all_fail(&context, is_closed).await;
            with_timeout(streams.join_all()).await;
            client.close().await.unwrap_err();
        });
    }
}

#[tokio::test(start_paused = true)]
async fn calls_and_streams_terminate_when_their_session_expires() {
    // The session does not expire locally while the server replies to pings.
    for (outage, is_local) in [
        (Outage::NoConnection, true),
        (Outage::NoConnection, false),
        (Outage::PingRepliesOnly, false),
    ] {
        let (server, proxy) = simulated();
        let client = patient(&proxy).connect().await.unwrap();
        // Calls that retry forever would continue in a new session, so run them on a client that
        // closes when its session expires.
        let closing = patient(&proxy).on_expiry(ExpiryPolicy::Close).connect();
        let closing = closing.await.unwrap();
        let mut streams = JoinSet::new();
        streams.spawn(watch_session(&client).await);
        streams.spawn(watch_session(&closing).await);
        streams.spawn(watch_state(&closing));
        outage.start(&proxy, &client).await;
        outage.start(&proxy, &closing).await;
        let mut calls = PendingCalls::all(&closing);
        calls.add_requests(&client.with_session(client.session_id()));
        tokio::task::yield_now().await;
        if !is_local {
            server.kill_session(&client).await;
            server.kill_session(&closing).await;
            proxy.refuse(false);
        }
        let context = format!("{outage:?}, local expiry: {is_local}");
        calls.assert_all_fail(&context, is_expired_or_lost).await;
        with_timeout(streams.join_all()).await;
        closing.close().await.unwrap();
    }
}

/// Fills the request queue by submitting more requests than it can hold, with `max_in_flight` set
/// to 1.
#[tokio::test(start_paused = true)]
async fn calls_blocked_on_full_queue_fail_on_close_or_expiry() {
    for closes in [true, false] {
        let (_server, proxy) = simulated();
        let client = patient(&proxy).max_in_flight(1).connect().await.unwrap();
        start_outage(&proxy, &client).await;
        let pinned = client.with_session(client.session_id());
        let mut calls = PendingCalls::default();
        for _ in 0..1_100 {
            call!(calls, pinned => pinned.create("/a", ""));
        }
        if closes {
            client.close().await.unwrap_err();
            calls.assert_all_fail("close", is_closed).await;
        } else {
            calls.assert_all_fail("expiry", is_expired_or_lost).await;
        }
    }
}
