//! Setup, waits and assertions for the `recipes` and `recipe_faults` targets.
//!
//! This module has what several recipe families share. Each submodule belongs to one family.

#![expect(missing_docs, reason = "a comment would repeat most helpers' names")]

pub mod barriers;
pub mod cache;
pub mod jobs;
pub mod leader;
pub mod locks;
pub mod queues;
pub mod two_phase_commit;

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually};
use zk_client::{Acl, Client, Id, IntoData, OpCode, Outcome, Perms};
use zk_recipes::Error;
use zk_recipes::guard::{GuardWatcher, LockState};
use zk_recipes::nodes::PersistentNode;

use crate::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat, wait_state};
use crate::server::{Connect as _, TestServer};

/// The `tickTime` of most simulated servers.
pub const TICK: Duration = Duration::from_millis(100);
/// The two ways to lose a connection at a request: before or after the server receives it.
pub const FATES: [RequestFate; 2] = [RequestFate::Withheld, RequestFate::Delivered];

/// Returns a fixture and a client. Each test must pass a unique `name`.
pub async fn setup(name: &str) -> (RecipeFixture, Client) {
    let fixture = RecipeFixture::new(name).await;
    let client = fixture.client().await;
    (fixture, client)
}

/// Like [`setup`], with a second client.
pub async fn setup_pair(name: &str) -> (RecipeFixture, Client, Client) {
    let (fixture, client) = setup(name).await;
    let other = fixture.client().await;
    (fixture, client, other)
}

/// Like [`setup`], but the client connects through the returned proxy.
pub async fn setup_proxied(name: &str) -> (RecipeFixture, Client, Proxy) {
    let fixture = RecipeFixture::new(name).await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    (fixture, client, proxy)
}

/// Like [`setup_proxied`], with a second client that bypasses the proxy.
pub async fn setup_proxied_pair(name: &str) -> (RecipeFixture, Client, Proxy, Client) {
    let (fixture, other) = setup(name).await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    (fixture, client, proxy, other)
}

/// Starts a simulated server, and connects a client through the returned proxy.
pub async fn simulate(tick: Duration, session: Duration) -> (TestServer, Proxy, Client) {
    let server = TestServer::simulated(tick);
    let proxy = server.proxy();
    let client = proxy.client(session).await;
    (server, proxy, client)
}

/// Awaits `call` for up to [`WAIT_TIMEOUT`], and returns what `expected` extracts from its output.
///
/// An `async fn` cannot track its caller, so the panic messages name the calling line instead.
#[track_caller]
fn expect<F: Future, T>(
    call: F,
    expected: fn(F::Output) -> Result<T, String>,
) -> impl Future<Output = T> {
    // Boxing keeps the futures of long tests small.
    let (caller, call) = (Location::caller(), Box::pin(call));
    async move {
        let output = tokio::time::timeout(WAIT_TIMEOUT, call).await;
        let output = output.unwrap_or_else(|_| panic!("{caller}: the call timed out"));
        expected(output).unwrap_or_else(|found| panic!("{caller}: unexpected {found}"))
    }
}

/// Awaits a call that must succeed within [`WAIT_TIMEOUT`], and returns its value.
#[track_caller]
pub fn ok<T, E: Debug>(call: impl Future<Output = Result<T, E>>) -> impl Future<Output = T> {
    expect(call, |result| result.map_err(|error| format!("{error:?}")))
}

/// Awaits a call that must fail within [`WAIT_TIMEOUT`], and returns its error.
#[track_caller]
pub fn fails<T, E>(call: impl Future<Output = Result<T, E>>) -> impl Future<Output = E> {
    expect(call, |result| result.err().ok_or_else(|| "success".into()))
}

/// Like [`ok`], for the next item of a stream, which must not end.
#[track_caller]
pub fn next_ok<T, E: Debug>(
    next: impl Future<Output = Option<Result<T, E>>>,
) -> impl Future<Output = T> {
    expect(next, |item| {
        let item = item.ok_or("end of the stream")?;
        item.map_err(|error| format!("{error:?}"))
    })
}

/// Like [`fails`], for the next item of a stream, which must not end.
#[track_caller]
pub fn next_err<T, E>(next: impl Future<Output = Option<Result<T, E>>>) -> impl Future<Output = E> {
    expect(next, |item| {
        let item = item.ok_or("end of the stream")?;
        item.err().ok_or_else(|| "item".into())
    })
}

/// Asserts that a call with a timeout of its own reports that this timeout has expired.
#[track_caller]
pub fn assert_times_out<T>(
    call: impl Future<Output = Result<T, Error>>,
) -> impl Future<Output = ()> {
    expect(call, |result| match result {
        Err(error) if error.is_timed_out() => Ok(()),
        result => Err(format!("{:?}", result.map(drop))),
    })
}

/// Asserts that an error's kind matches a pattern, which is written without `ErrorKind::`.
#[macro_export]
macro_rules! assert_kind {
    ($error:expr, $($pattern:tt)+) => {{
        let error = &$error;
        std::assert_matches!(error.kind(), zk_recipes::error::ErrorKind::$($pattern)+, "{error}");
    }};
}
pub use assert_kind;

#[track_caller]
pub fn assert_message(error: &Error, part: &str) {
    assert!(error.to_string().contains(part), "{error}");
}

#[track_caller]
pub fn assert_unreachable(error: &Error, outcome: Outcome) {
    assert!(error.is_unreachable(), "{error}");
    assert_eq!(error.outcome(), outcome, "{error}");
}

/// Returns an ACL entry that grants `perms` to everyone.
pub fn anyone(perms: Perms) -> Acl {
    let id = Id::anyone();
    Acl { perms, id }
}

/// Returns an ACL entry that allows everything except reading.
pub fn unreadable() -> Acl {
    anyone(Perms(Perms::ALL.0 & !Perms::READ.0))
}

/// Creates a persistent node and its missing parents.
pub async fn create(client: &Client, path: impl AsRef<str>, data: impl IntoData) {
    let create = client.create(path.as_ref(), data);
    create.with_parents().await.unwrap();
}

/// Starts a `PersistentNode` and waits until its node exists.
pub async fn start_node(client: &Client, path: &str, data: &'static str) -> PersistentNode {
    let node = PersistentNode::start(client, path, data).unwrap();
    ok(node.wait_created()).await;
    node
}

/// Like [`start_node`], but replaces another session's node.
pub async fn take_over(client: &Client, path: &str, data: &'static str) -> PersistentNode {
    let builder = PersistentNode::builder(client, path).data(data);
    let node = builder.take_over().start().unwrap();
    ok(node.wait_created()).await;
    node
}

/// Lists the children of `path` after a sync, so that writes made through other servers are
/// visible. A missing node has no children.
pub async fn child_names(client: &Client, path: &str) -> Vec<String> {
    client.sync(path).await.unwrap();
    match client.get_children(path).await {
        Ok(children) => children.names,
        Err(error) if error.is_no_node() => Vec::new(),
        Err(error) => panic!("{error}"),
    }
}

/// Returns the number of requests that the proxy has seen, excluding pings.
pub fn request_count(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    requests.iter().filter(|op| **op != OpCode::PING).count()
}

/// Disconnects the client until the proxy accepts connections again, and waits until it notices.
pub async fn start_outage(client: &Client, proxy: &Proxy) {
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(client, |state| !state.is_connected()).await;
}

/// Kills the client's session, and waits until the client has a new one.
pub async fn replace_session(fixture: &RecipeFixture, client: &Client) {
    let old = client.session_id();
    fixture.kill_session(client).await;
    wait_state(client, |state| {
        state.is_connected() && state.session_id() != Some(old)
    })
    .await;
}

/// Polls `condition` until it holds, for up to [`WAIT_TIMEOUT`].
pub async fn wait_for<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let holds = || {
        let holds = condition();
        async move { holds.await.then_some(()) }
    };
    eventually(what, WAIT_TIMEOUT, holds).await;
}

/// Waits until there are exactly `count` watches below the fixture's path.
pub async fn wait_watches(fixture: &RecipeFixture, count: usize) {
    let is_set = async || fixture.watches().await == count;
    wait_for(&format!("{count} watches"), is_set).await;
}

/// Waits until the proxy has no open connections.
pub async fn wait_disconnected(proxy: &Proxy) {
    wait_for("the connection is closed", async || proxy.open() == 0).await;
}

/// Waits until the proxy has seen one of `ops`, not counting its first `skip` requests.
pub async fn wait_request(proxy: &Proxy, skip: usize, ops: &[OpCode]) {
    let is_sent = async || proxy.requests()[skip..].iter().any(|op| ops.contains(op));
    wait_for(&format!("a request in {ops:?}"), is_sent).await;
}

pub async fn wait_exists(client: &Client, path: &str) {
    let exists = async || client.exists(path).await.unwrap().is_some();
    wait_for(&format!("{path} exists"), exists).await;
}

pub async fn wait_deleted(client: &Client, path: &str) {
    let is_deleted = async || synced_stat(client, path).await.is_none();
    wait_for(&format!("{path} is deleted"), is_deleted).await;
}

pub async fn wait_data(client: &Client, path: &str, data: &str) {
    let has_data = async || client.get_data(path).await.unwrap().data == data;
    wait_for(&format!("{path} contains {data}"), has_data).await;
}

/// Waits until a lock is released or lost, and returns that state.
pub async fn ended(watcher: &GuardWatcher) -> LockState {
    let mut states = watcher.state_changes();
    testkit::wait::with_timeout(states.wait_for(|state| state.is_final()))
        .await
        .unwrap()
}
