//! The fixture for recipe tests: a server, clients with or without a faulty network, and checks
//! for leaked nodes and watches.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, wait_stable};
use zk_client::{Client, IntoPath, OpCode, SessionState, Stat};
use zk_proto::ZPathBuf;
use zk_recipes::{InterProcessMutex, Participant};

use crate::backend::{Backend, Connect as _, tcp_builder};
use crate::target::Target;

/// A session timeout that no test waits for.
pub const LONG_SESSION: Duration = Duration::from_secs(30);
/// A session timeout that tests wait for. On real servers it must allow for a busy machine.
pub const SHORT_SESSION: Duration = Duration::from_millis(1500);

/// A server, and a path on it for one test.
pub struct RecipeFixture {
    /// The server. A real one is shared with other tests.
    pub server: Backend,
    /// A path that no other test uses.
    pub path: String,
}

impl RecipeFixture {
    /// Returns a fixture on the default [`Backend`]. `name` must be unique among the tests.
    pub async fn new(name: &str) -> Self {
        match Backend::simulated(&Options::default()) {
            Some(server) => Self::on(server, name),
            None => Self::real(name).await,
        }
    }

    /// Returns a fixture on a real server, for tests that need sockets, threads or the wall clock.
    pub async fn real(name: &str) -> Self {
        // The first test that needs the server starts it, and the last one stops it.
        static SHARED: Mutex<Weak<Target>> = Mutex::new(Weak::new());
        let target = blocking(|| {
            let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
            shared.upgrade().unwrap_or_else(|| {
                let target = Arc::new(Target::start(Options::default()).expect("a server"));
                *shared = Arc::downgrade(&target);
                target
            })
        });
        Self::on(Backend::real(target.await), name)
    }

    fn on(server: Backend, name: &str) -> Self {
        let path = format!("/mutex-{name}");
        Self { server, path }
    }

    /// Connects a client directly.
    pub async fn client(&self) -> Client {
        self.server.client(LONG_SESSION).await
    }

    /// Connects a client through a dedicated proxy.
    pub async fn proxied(&self, session_timeout: Duration) -> (Client, Proxy) {
        let proxy = self.server.proxy().await;
        (proxy.client(session_timeout).await, proxy)
    }

    /// The mutex on the path, an instance of its own.
    ///
    /// # Panics
    /// Never: the path is well-formed.
    #[must_use]
    pub fn mutex(&self, client: &Client) -> InterProcessMutex {
        InterProcessMutex::new(client, &self.path).expect("a path")
    }

    /// Closes a client's session from another connection.
    pub async fn kill_session(&self, client: &Client) {
        self.server.kill_session(client).await;
    }

    /// Returns the number of watches below this test's path.
    pub async fn watches(&self) -> usize {
        self.server.watches_below(&self.path).await
    }

    /// The children of this test's path, whoever has made them.
    ///
    /// # Panics
    /// When the server cannot be asked.
    pub async fn children(&self, client: &Client) -> Vec<String> {
        client.sync(&self.path).await.expect("an answer");
        match client.get_children(&self.path).await {
            Ok(children) => children.names,
            Err(error) if error.is_no_node() => Vec::new(),
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits until there are so many.
    pub async fn wait_children(&self, client: &Client, count: usize) {
        eventually(&format!("{count} children"), WAIT_TIMEOUT, async || {
            (self.children(client).await.len() == count).then_some(())
        })
        .await;
    }

    /// Nothing is left: no node, no watch.
    pub async fn wait_clean(&self, client: &Client) {
        self.wait_children(client, 0).await;
        eventually("no watches", WAIT_TIMEOUT, async || {
            (self.watches().await == 0).then_some(())
        })
        .await;
    }
}

/// The metadata of a node with everything that was done before, also by clients of other members of an ensemble; `None` if it does not exist.
///
/// # Panics
/// When the server cannot be asked.
pub async fn synced_stat<'p>(client: &Client, path: impl IntoPath<'p>) -> Option<Stat> {
    let path = path.into_path();
    client.sync(&*path).await.expect("an answer");
    client.exists(&*path).await.expect("an answer")
}

/// The nodes of all who take part, first come first.
///
/// # Panics
/// When the server cannot be asked.
pub async fn participant_paths(mutex: &InterProcessMutex) -> Vec<ZPathBuf> {
    let participants = mutex.participants().await.expect("an answer").into_iter();
    participants.map(|participant| participant.path).collect()
}

/// Who holds.
///
/// # Panics
/// When the server cannot be asked.
pub async fn holder(mutex: &InterProcessMutex) -> Option<Participant> {
    let mut participants = mutex.participants().await.expect("an answer").into_iter();
    participants.find(Participant::is_holder)
}

/// A client of `addr`.
///
/// # Panics
/// When it does not come up.
pub async fn connect(addr: SocketAddr, timeout: Duration) -> Client {
    let client = tcp_builder(addr, timeout).connect().await;
    client.expect("a session")
}

/// Waits until the client's state is as wanted.
pub async fn wait_state(client: &Client, predicate: impl FnMut(&SessionState) -> bool) {
    let mut states = client.state_changes();
    tokio::time::timeout(WAIT_TIMEOUT, states.wait_for(predicate))
        .await
        .expect("the state in time")
        .expect("a client");
}

/// Waits until the client's recipes stop sending requests, and returns how many they have sent.
///
/// Each check is a round trip on the same connection, so a slow reply is not mistaken for silence.
///
/// # Panics
/// If they do not stop, or the connection is lost.
pub async fn stable_request_count(client: &Client, proxy: &Proxy) -> usize {
    wait_stable("requests", async || {
        // No recipe reads ACLs.
        client.get_acl("/").await.expect("a connection");
        let mut requests = proxy.requests();
        requests.retain(|op| ![OpCode::PING, OpCode::GET_ACL].contains(op));
        requests.len()
    })
    .await
}
