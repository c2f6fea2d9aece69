//! Tests that every public future and stream terminates when the session expires or the client
//! closes.
//!
//! Futures must fail with an error that describes the cause, and streams must yield a final item.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::support::builder_via;
use testkit::fake::FakeServer;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{
    Client, ClientBuilder, CreateMode, Error, ErrorKind, EventKind, ExpiryPolicy, WatcherType,
};

/// How long to wait for a call or stream to terminate. In some cases, termination takes a full
/// session timeout.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);

type Call = Pin<Box<dyn Future<Output = Error> + Send>>;

/// Returns a named future for every kind of request.
///
/// Each future resolves to the request's error, and panics if the request succeeds.
fn all_calls(client: &Client) -> Vec<(&'static str, Call)> {
    let mut calls: Vec<(&'static str, Call)> = Vec::new();
    macro_rules! call {
        ($name:literal, |$client:ident| $call:expr) => {{
            let $client = client.clone();
            let call = async move {
                match $call.await {
                    Ok(_) => panic!("{} succeeded although the server never replied", $name),
                    Err(error) => Error::from(error),
                }
            };
            calls.push(($name, Box::pin(call)));
        }};
    }
    call!("exists", |c| c.exists("/a").send());
    call!("exists, watched", |c| c.exists("/a").watch().send());
    call!("getData", |c| c.get_data("/a").send());
    call!("getData, watched", |c| c.get_data("/a").watch().send());
    call!("getChildren", |c| c.get_children("/a").send());
    call!("getChildren, watched", |c| c
        .get_children("/a")
        .watch()
        .send());
    call!("getACL", |c| c.get_acl("/a").send());
    call!("setACL", |c| c
        .set_acl("/a", vec![zk_client::Acl::open_unsafe()])
        .send());
    call!("setData", |c| c.set_data("/a", "").send());
    call!("setData, idempotent", |c| c
        .set_data("/a", "")
        .idempotent()
        .send());
    call!("create", |c| c.create("/a", "").send());
    call!("create, with parents", |c| c
        .create("/a/b/c", "")
        .with_parents()
        .send());
    call!("create, protected", |c| c
        .create("/a/n-", "")
        .mode(CreateMode::EphemeralSequential)
        .protected()
        .send());
    call!("create, idempotent", |c| c
        .create("/a", "")
        .idempotent()
        .send());
    call!("delete", |c| c.delete("/a").send());
    call!("delete, idempotent", |c| c.delete("/a").idempotent().send());
    call!("delete, guaranteed", |c| c.delete("/a").guaranteed().send());
    call!("delete, recursive", |c| c
        .delete("/a")
        .with_children()
        .send());
    call!("delete, recursive and guaranteed", |c| c
        .delete("/a")
        .with_children()
        .guaranteed()
        .send());
    call!("multi", |c| {
        let mut multi = c.multi();
        multi.check("/a");
        multi.commit()
    });
    call!("multiRead", |c| {
        let mut reads = c.multi_read();
        reads.get_data("/a");
        reads.commit()
    });
    call!("addWatch", |c| c.watch("/a"));
    call!("sync", |c| c.sync("/a"));
    call!("getEphemerals", |c| c.get_ephemerals("/"));
    call!("getAllChildrenNumber", |c| c.get_all_children_number("/"));
    call!("whoAmI", |c| c.who_am_i());
    call!("getConfig", |c| c.get_config());
    call!("reconfig", |c| c.reconfig().leaving("1").send());
    call!("checkWatches", |c| c.check_watches("/a", WatcherType::Any));
    call!("ensure_namespace", |c| {
        let c = c.with_namespace("/n").unwrap();
        async move { c.ensure_namespace().await }
    });
    calls
}

/// Returns a future that retries an `exists` request indefinitely using `Retry::run`.
fn retry_run_call(client: &Client) -> (&'static str, Call) {
    let client = client.clone();
    let run = async move {
        let retry = Retry::new(RetryForever::new(Duration::from_millis(5)));
        let result = retry.run(|| client.exists("/a").send()).await;
        result.expect_err("the request should fail because the server never replies")
    };
    ("Retry::run", Box::pin(run))
}

/// A set of tasks that consume watches and streams until they end.
struct Subscribers {
    tasks: JoinSet<()>,
}

impl Subscribers {
    /// Subscribes to a one-shot watch and a persistent watch. The client must be able to connect.
    async fn watch_session(client: &Client) -> Self {
        let mut tasks = JoinSet::new();
        let (_, one_shot) = client.exists("/w").watch().await.unwrap();
        let mut stream = client.watch("/w").await.unwrap();
        tasks.spawn(async move { assert_eq!(one_shot.await.kind, EventKind::Closed) });
        tasks.spawn(async move {
            while let Some(event) = stream.next().await {
                if event.kind == EventKind::Closed {
                    assert_eq!(stream.next().await, None);
                    return;
                }
            }
            panic!("watch stream ended without a Closed event");
        });
        Self { tasks }
    }

    /// Subscribes to the client's state changes. This stream survives session expiry and ends only
    /// when the client closes.
    fn watch_client_state(&mut self, client: &Client) {
        let mut states = client.state_changes();
        self.tasks
            .spawn(async move { while states.next().await.is_some() {} });
    }

    async fn join(mut self) {
        let all = async {
            while let Some(result) = self.tasks.join_next().await {
                result.unwrap()
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, all)
            .await
            .expect("watches and streams should end when the session ends");
    }
}

/// Client calls that are running in background tasks. Each call was polled once before it was
/// spawned.
struct PendingCalls(Vec<(&'static str, tokio::task::JoinHandle<Error>)>);

impl PendingCalls {
    fn with_default_retry(client: &Client) -> Self {
        Self::spawn(all_calls(client))
    }

    fn with_endless_retry(client: &Client) -> Self {
        let retry = Retry::new(RetryForever::new(Duration::from_millis(5)));
        let mut calls = all_calls(&client.with_retry(retry));
        calls.push(retry_run_call(client));
        Self::spawn(calls)
    }

    fn spawn(calls: Vec<(&'static str, Call)>) -> Self {
        let handles = calls.into_iter().map(|(name, mut call)| {
            let polled = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(polled.is_pending(), "{name}");
            (name, tokio::spawn(call))
        });
        Self(handles.collect())
    }

    async fn assert_all_fail(self, context: &str, is_expected: impl Fn(&ErrorKind) -> bool) {
        for (name, call) in self.0 {
            let result = tokio::time::timeout(WAIT_TIMEOUT, call).await;
            let error = result
                .unwrap_or_else(|_| panic!("{context}: {name} is still pending"))
                .unwrap();
            assert!(is_expected(error.kind()), "{context}: {name}: {error}");
        }
    }
}

/// The outage scenarios to test. In both, requests never receive a reply.
const OUTAGES: [&str; 2] = ["no connection", "a server that only replies to pings"];

fn start_outage(fake: &FakeServer, outage: &str) {
    if outage == OUTAGES[0] {
        fake.set_accepting(false);
        fake.disconnect_all();
    } else {
        fake.pings_only(true);
    }
}

/// Returns a builder for a client that waits forever for a connection.
fn builder_without_connection_timeout(fake: &FakeServer) -> ClientBuilder {
    builder_via(fake.proxy())
        .session_timeout(SESSION_TIMEOUT)
        .connection_timeout(Duration::MAX)
}

async fn start_outage_and_wait(fake: &FakeServer, client: &Client, outage: &str) {
    start_outage(fake, outage);
    if outage == OUTAGES[0] {
        crate::support::wait_disconnected(client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn close_terminates_all_calls_and_streams() {
    for outage in OUTAGES {
        let fake = FakeServer::start().await;
        let client = builder_without_connection_timeout(&fake)
            .connect()
            .await
            .unwrap();
        let mut subscribers = Subscribers::watch_session(&client).await;
        subscribers.watch_client_state(&client);
        start_outage_and_wait(&fake, &client, outage).await;
        let plain_calls = PendingCalls::with_default_retry(&client);
        let retrying_calls = PendingCalls::with_endless_retry(&client);
        let adding = client.clone();
        let adding = tokio::spawn(async move { adding.add_auth("digest", "a:b").await });
        // Let the spawned tasks run, so that every call is pending when the client closes.
        tokio::task::yield_now().await;
        let closing = tokio::time::timeout(WAIT_TIMEOUT, client.close()).await;
        closing
            .expect("close should complete even if the server does not reply")
            .unwrap_err();
        let closed = |kind: &ErrorKind| matches!(kind, ErrorKind::Closed);
        plain_calls.assert_all_fail(outage, closed).await;
        retrying_calls.assert_all_fail(outage, closed).await;
        let added = tokio::time::timeout(WAIT_TIMEOUT, adding).await.unwrap();
        assert!(closed(added.unwrap().unwrap_err().kind()));
        subscribers.join().await;
    }
}

#[test]
fn runtime_shutdown_terminates_all_calls_and_streams() {
    let new_runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let servers = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    for outage in OUTAGES {
        let (clients, callers): (Runtime, Runtime) = (new_runtime(), new_runtime());
        let fake = servers.block_on(FakeServer::start());
        let client = clients
            .block_on(builder_without_connection_timeout(&fake).connect())
            .unwrap();
        let (plain_calls, retrying_calls, subscribers) = clients.block_on(async {
            let (_, watch) = client.exists("/w").watch().await.unwrap();
            start_outage_and_wait(&fake, &client, outage).await;
            let pending = callers.with_entered(|| {
                let mut subscribers = Subscribers {
                    tasks: JoinSet::new(),
                };
                subscribers.watch_client_state(&client);
                let watched = async move { assert_eq!(watch.await.kind, EventKind::Closed) };
                subscribers.tasks.spawn(watched);
                let (plain_calls, retrying_calls) = (
                    PendingCalls::with_default_retry(&client),
                    PendingCalls::with_endless_retry(&client),
                );
                (plain_calls, retrying_calls, subscribers)
            });
            // Let the session task dequeue the requests and send them if it is connected.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            pending
        });
        drop(clients);
        let closed = |kind: &ErrorKind| matches!(kind, ErrorKind::Closed);
        callers.block_on(async {
            plain_calls.assert_all_fail(outage, closed).await;
            retrying_calls.assert_all_fail(outage, closed).await;
            subscribers.join().await;
            client.close().await.unwrap_err();
        });
    }
}

/// Extension trait for spawning tasks on a runtime without driving it.
trait RuntimeExt {
    fn with_entered<T>(&self, spawn: impl FnOnce() -> T) -> T;
}

impl RuntimeExt for Runtime {
    fn with_entered<T>(&self, spawn: impl FnOnce() -> T) -> T {
        let _entered = self.enter();
        spawn()
    }
}

#[tokio::test(start_paused = true)]
async fn calls_and_streams_terminate_when_their_session_expires() {
    for outage in OUTAGES {
        for detected_by in ["a server", "the clock"] {
            if (outage, detected_by) == (OUTAGES[1], "the clock") {
                // The session does not expire locally while the server replies to pings.
                continue;
            }
            let context = format!("{outage}, expiry detected by {detected_by}");
            let fake = FakeServer::start().await;
            let client = builder_without_connection_timeout(&fake);
            // Calls that retry forever would continue in a new session, so run them on a client
            // that closes when its session expires.
            let closing_client = client
                .on_expiry(ExpiryPolicy::Close)
                .connect()
                .await
                .unwrap();
            let client = builder_without_connection_timeout(&fake)
                .connect()
                .await
                .unwrap();
            let mut subscribers = Subscribers::watch_session(&closing_client).await;
            subscribers.watch_client_state(&closing_client);
            let session_subscribers = Subscribers::watch_session(&client).await;
            start_outage_and_wait(&fake, &client, outage).await;
            start_outage_and_wait(&fake, &closing_client, outage).await;
            let plain_calls =
                PendingCalls::with_default_retry(&client.with_session(client.session_id()));
            let closing_plain_calls = PendingCalls::with_default_retry(&closing_client);
            let closing_retrying_calls = PendingCalls::with_endless_retry(&closing_client);
            let adding = closing_client.clone();
            let adding = tokio::spawn(async move { adding.add_auth("digest", "a:b").await });
            tokio::task::yield_now().await;
            if detected_by == "a server" {
                fake.expire_all();
                fake.set_accepting(true);
            }
            // In-flight requests fail with `ConnectionLost`, because the connection drops before
            // the client detects the expiry.
            let is_expired_or_lost = |kind: &ErrorKind| {
                matches!(kind, ErrorKind::SessionExpired | ErrorKind::ConnectionLost)
            };
            plain_calls
                .assert_all_fail(&context, is_expired_or_lost)
                .await;
            closing_plain_calls
                .assert_all_fail(&context, is_expired_or_lost)
                .await;
            closing_retrying_calls
                .assert_all_fail(&context, is_expired_or_lost)
                .await;
            let added = tokio::time::timeout(WAIT_TIMEOUT, adding).await.unwrap();
            assert!(is_expired_or_lost(added.unwrap().unwrap_err().kind()));
            subscribers.join().await;
            session_subscribers.join().await;
            closing_client.close().await.unwrap();
        }
    }
}

/// Fills the request queue by submitting more requests than it can hold, with `max_in_flight` set
/// to 1.
#[tokio::test(start_paused = true)]
async fn calls_blocked_on_full_queue_fail_on_close_or_expiry() {
    for closed in [true, false] {
        let fake = FakeServer::start().await;
        let client = builder_without_connection_timeout(&fake)
            .max_in_flight(1)
            .connect()
            .await
            .unwrap();
        start_outage_and_wait(&fake, &client, OUTAGES[0]).await;
        let calls = (0..1_100).map(|_| {
            let client = client.with_session(client.session_id());
            let call = async move { client.create("/a", "").send().await.unwrap_err() };
            let call: Call = Box::pin(call);
            ("create", call)
        });
        let calls = PendingCalls::spawn(calls.collect());
        if closed {
            client.close().await.unwrap_err();
        }
        // If the client was not closed, the calls fail when the session expires locally or the
        // connection is lost.
        let is_expected = |kind: &ErrorKind| match kind {
            ErrorKind::Closed => closed,
            ErrorKind::SessionExpired | ErrorKind::ConnectionLost => !closed,
            _ => false,
        };
        calls
            .assert_all_fail("full request queue", is_expected)
            .await;
    }
}
