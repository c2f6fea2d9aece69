//! The fixture for recipe tests.
//!
//! The fixture provides a server and creates clients that connect to it, either directly or through
//! a fault-injecting proxy. It can also check for leaked nodes and watches.

use std::net::SocketAddr;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable};
use zk_client::{Client, IntoPath, OpCode, SessionState, Stat};
use zk_proto::ZPathBuf;
use zk_recipes::InterProcessMutex;
use zk_recipes::inspect::Participant;

use crate::server::{Connect as _, TestServer, tcp_builder};

/// A session timeout long enough that the session never expires during a test.
pub const LONG_SESSION: Duration = Duration::from_secs(30);
/// A short session timeout for tests that wait for a session to expire.
///
/// It must be long enough to avoid accidental expiry with a real server on a busy machine.
pub const SHORT_SESSION: Duration = Duration::from_millis(1500);

/// A fixture that gives a recipe test a server and a unique znode path.
pub struct RecipeFixture {
    /// The server that the test runs against. A real server is shared with other tests.
    pub server: TestServer,
    /// A path that no other test uses.
    pub path: String,
}

impl RecipeFixture {
    /// Creates a fixture that uses the default [`TestServer`]. Each test must pass a unique `name`.
    pub async fn new(name: &str) -> Self {
        if !TestServer::can_simulate() {
            return Self::real(name).await;
        }
        Self::on(TestServer::start(Options::default()).await, name)
    }

    /// Creates a fixture that uses a real server. Use this for tests that need sockets, threads or
    /// the system clock.
    pub async fn real(name: &str) -> Self {
        Self::on(TestServer::shared().await, name)
    }

    fn on(server: TestServer, name: &str) -> Self {
        let path = format!("/mutex-{name}");
        Self { server, path }
    }

    /// Creates a client that is connected directly to the server.
    pub async fn client(&self) -> Client {
        self.server.client(LONG_SESSION).await
    }

    /// Connects a client through a dedicated proxy.
    pub async fn proxied(&self, session_timeout: Duration) -> (Client, Proxy) {
        let proxy = self.server.proxy();
        (proxy.client(session_timeout).await, proxy)
    }

    /// Returns a new, independent mutex at this test's path.
    ///
    /// # Panics
    /// If the fixture's name does not form a valid path.
    #[must_use]
    pub fn mutex(&self, client: &Client) -> InterProcessMutex {
        InterProcessMutex::new(client, &self.path).expect("the path should be valid")
    }

    /// Closes a client's session from another connection.
    pub async fn kill_session(&self, client: &Client) {
        self.server.kill_session(client).await;
    }

    /// Returns the number of watches below this test's path.
    pub async fn watches(&self) -> usize {
        self.server.watches_below(&self.path).await
    }

    /// Calls `sync`, then returns the children of this test's path.
    ///
    /// # Panics
    /// If a request fails.
    pub async fn children(&self, client: &Client) -> Vec<String> {
        client.sync(&self.path).await.expect("sync should succeed");
        match client.get_children(&self.path).await {
            Ok(children) => children.names,
            Err(error) if error.is_no_node() => Vec::new(),
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits until this test's path has exactly `count` children.
    pub async fn wait_children(&self, client: &Client, count: usize) {
        eventually(
            &format!("the path has {count} children"),
            WAIT_TIMEOUT,
            async || (self.children(client).await.len() == count).then_some(()),
        )
        .await;
    }

    /// Waits until this test's path has no children or watches left.
    pub async fn wait_clean(&self, client: &Client) {
        self.wait_children(client, 0).await;
        eventually("all watches are removed", WAIT_TIMEOUT, async || {
            (self.watches().await == 0).then_some(())
        })
        .await;
    }
}

/// Returns a node's `Stat`, or `None` if the node does not exist.
///
/// Calls `sync` first so that writes made through other ensemble members are visible.
///
/// # Panics
/// If a request fails.
pub async fn synced_stat<'p>(client: &Client, path: impl IntoPath<'p>) -> Option<Stat> {
    let path = path.into_path();
    client.sync(&*path).await.expect("sync should succeed");
    client.exists(&*path).await.expect("exists should succeed")
}

/// Returns the node paths of a mutex's holder and waiters, in queue order.
///
/// # Panics
/// If a request fails.
pub async fn participant_paths(mutex: &InterProcessMutex) -> Vec<ZPathBuf> {
    let participants = mutex
        .participants()
        .await
        .expect("listing participants should succeed")
        .into_iter();
    participants.map(|participant| participant.path).collect()
}

/// Returns the current holder of a mutex, if any.
///
/// # Panics
/// If a request fails.
pub async fn holder(mutex: &InterProcessMutex) -> Option<Participant> {
    let mut participants = mutex
        .participants()
        .await
        .expect("listing participants should succeed")
        .into_iter();
    participants.find(Participant::is_holder)
}

/// Connects a client to `addr` with the given session timeout.
///
/// # Panics
/// If the client cannot connect.
pub async fn connect(addr: SocketAddr, timeout: Duration) -> Client {
    let client = tcp_builder(addr, timeout).connect().await;
    client.expect("the client should connect")
}

/// Waits until the client's session state matches `predicate`.
pub async fn wait_state(client: &Client, predicate: impl FnMut(&SessionState) -> bool) {
    let mut states = client.state_changes();
    tokio::time::timeout(WAIT_TIMEOUT, states.wait_for(predicate))
        .await
        .expect("the session should reach the expected state in time")
        .expect("the client should not be closed");
}

/// Waits until the client's recipes stop sending requests, and returns the number of requests sent.
///
/// Before each count, this sends a probe request and waits for the reply. This ensures that a
/// recipe waiting for a slow reply is not mistaken for an idle one.
///
/// # Panics
/// If the requests do not stop, or the connection is lost.
pub async fn stable_request_count(client: &Client, proxy: &Proxy) -> usize {
    wait_stable("requests", async || {
        // No recipe sends `getACL`, so these probes can be excluded from the count.
        client
            .get_acl("/")
            .await
            .expect("the client should stay connected");
        let mut requests = proxy.requests();
        requests.retain(|op| ![OpCode::PING, OpCode::GET_ACL].contains(op));
        requests.len()
    })
    .await
}
