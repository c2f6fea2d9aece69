//! Tests that ignore `ZK_TEST_SERVER`, because they need virtual time or our own server.

mod cancel;
mod chroot;
mod close;
mod config;
mod connection;
mod create;
mod delete;
mod futures;
mod hosts;
mod monitoring;
mod paused_time;
mod retries;
mod runtime;
mod security;
mod session;
mod teardown;
mod tls;
mod unreachable;
mod watches;

use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{HEARTBEAT, Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tests::recipe_fixture::{LONG_SESSION, wait_state};
use tests::server::{Kind, TestServer};
use tests::session_fixture::retrying;
use zk_client::__private::BuilderExt as _;
use zk_client::{Client, ClientBuilder, OpCode};

/// Starts a simulated server and a proxy to it.
fn simulated() -> (TestServer, Proxy) {
    let server = TestServer::simulated(Duration::from_millis(100));
    let proxy = server.proxy();
    (server, proxy)
}

/// Starts our server on a TCP port. It has its own threads, so it adds no tasks or logs to a test.
fn embedded() -> TestServer {
    TestServer::of_kind(Kind::Embedded, Options::default().set("forceSync", "no"))
}

/// Returns a builder with the default settings for a client of an in-memory proxy.
fn builder(proxy: &Proxy) -> ClientBuilder {
    builder_with_hosts(proxy, "in-memory")
}

/// Like [`builder`], with the given connect string.
fn builder_with_hosts(proxy: &Proxy, hosts: &str) -> ClientBuilder {
    let proxy = proxy.clone();
    let builder = Client::builder(hosts).unwrap().seed(testkit::seed());
    builder.connector(move |_| {
        let proxy = proxy.clone();
        async move { Ok(proxy.connect().await) }
    })
}

async fn connect(proxy: &Proxy) -> Client {
    builder(proxy).connect().await.unwrap()
}

/// Starts a simulated server and connects a client through a proxy.
async fn start() -> (TestServer, Proxy, Client) {
    let (server, proxy) = simulated();
    let client = connect(&proxy).await;
    (server, proxy, client)
}

/// Like [`start`], with a generous retry policy.
async fn start_retrying() -> (TestServer, Proxy, Client) {
    let (server, proxy, client) = start().await;
    (server, proxy, retrying(&client))
}

/// Like [`start`], with the given session timeout.
async fn start_with_timeout(timeout: Duration) -> (TestServer, Proxy, Client) {
    let (server, proxy) = simulated();
    let client = builder(&proxy).session_timeout(timeout).connect().await;
    (server, proxy, client.unwrap())
}

/// Connects a client that bypasses the test's proxy.
async fn direct(server: &TestServer) -> Client {
    server.client(LONG_SESSION).await
}

/// Returns the sorted children of `path`, without `/zookeeper`. A missing node has none.
async fn children(server: &TestServer, path: &str) -> Vec<String> {
    let mut names = match direct(server).await.get_children(path).await {
        Err(error) if error.is_no_node() => Vec::new(),
        children => children.unwrap().names,
    };
    names.retain(|name| name != "zookeeper");
    names.sort();
    names
}

async fn wait_children(server: &TestServer, path: &str, expected: &[&str]) {
    let what = format!("the children of {path} are {expected:?}");
    let condition = async || (children(server, path).await == expected).then_some(());
    eventually(&what, WAIT_TIMEOUT, condition).await;
}

/// Returns the opcodes of the requests so far, without pings and heartbeats.
fn sent(proxy: &Proxy) -> Vec<OpCode> {
    let mut requests = proxy.requests();
    requests.retain(|op| ![OpCode::PING, HEARTBEAT].contains(op));
    requests
}

/// Closes the connection instead of forwarding the next `count` requests with opcode `op`.
fn lose_requests(proxy: &Proxy, op: OpCode, count: usize) {
    for nth in 1..=count {
        proxy.disconnect_at_request(op, nth, RequestFate::Withheld);
    }
}

/// Closes the connection once the server has applied the next request with opcode `op`.
fn lose_reply(proxy: &Proxy, op: OpCode) {
    proxy.disconnect_at_request(op, 1, RequestFate::Delivered);
}

/// Keeps the proxy's clients disconnected until it is healed, and waits until `client` notices.
async fn start_outage(proxy: &Proxy, client: &Client) {
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(client, |state| !state.is_connected()).await;
}

/// Waits until the client completes a request.
async fn wait_usable(client: &Client) {
    retrying(client).exists("/").await.unwrap();
}
