//! The fixture for session tests: a client behind a faulty network, and a second client that reads
//! the true state.

use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::wait::WAIT_TIMEOUT;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{Client, SessionState, StateChanges};

use crate::backend::{Backend, Connect as _};
use crate::recipe_fixture::LONG_SESSION;

/// A dedicated server with a node `/a` that holds `0`, and two clients.
#[derive(Debug)]
pub struct SessionFixture {
    /// The server.
    pub server: Backend,
    /// The network between the server and [`client`](Self::client).
    pub proxy: Proxy,
    /// Connected through the proxy.
    pub client: Client,
    /// Connected directly, to the same member.
    pub direct: Client,
}

impl SessionFixture {
    /// Starts the default [`Backend`]. `session_timeout` is for the client behind the proxy.
    pub async fn start(session_timeout: Duration) -> Self {
        Self::on(Backend::start(Options::default()).await, session_timeout).await
    }

    /// Like [`start`](Self::start), on a given server.
    ///
    /// # Panics
    /// If the server cannot be used.
    pub async fn on(server: Backend, session_timeout: Duration) -> Self {
        let server = server.pinned();
        let proxy = server.proxy().await;
        let client = proxy.client(session_timeout).await;
        let direct = server.client(LONG_SESSION).await;
        direct.create("/a", "0").await.expect("a node to work on");
        Self {
            server,
            proxy,
            client,
            direct,
        }
    }
}

/// A view of the client that repeats what may be repeated until it is done, as long as a test may take.
#[must_use]
pub fn retrying(client: &Client) -> Client {
    client
        .with_retry(Retry::new(RetryForever::new(Duration::from_millis(5))).deadline(WAIT_TIMEOUT))
}

/// Waits until the client is connected.
///
/// # Panics
/// When that takes too long.
///
/// # Cancellation
/// Nothing is held.
pub async fn wait_connected(client: &Client) {
    let mut states = client.state_changes();
    let connected = states.wait_for(SessionState::is_connected);
    tokio::time::timeout(WAIT_TIMEOUT, connected)
        .await
        .expect("connected in time")
        .expect("the client has not ended");
}

/// The changes of the client's state from now on, without the present one.
///
/// # Panics
/// When the client has ended.
///
/// # Cancellation
/// Nothing is held.
pub async fn subscribe_state(client: &Client) -> StateChanges {
    let mut changes = client.state_changes();
    changes.next().await.expect("the client has not ended");
    changes
}

/// The next change that is `predicate`; the ones before it are passed over.
///
/// # Panics
/// When that takes too long, or the client ends.
///
/// # Cancellation
/// Changes that were passed over stay so.
pub async fn wait_for_change(
    changes: &mut StateChanges,
    predicate: impl Fn(&SessionState) -> bool,
) -> SessionState {
    tokio::time::timeout(WAIT_TIMEOUT, changes.wait_for(predicate))
        .await
        .expect("the state changed in time")
        .expect("the client has not ended")
}
