//! The fixture for session tests.
//!
//! One client connects through a fault-injecting proxy. A second client connects directly, so that
//! tests can check the server's actual state.

use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::wait::WAIT_TIMEOUT;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{Client, SessionState, StateChanges};

use crate::recipe_fixture::LONG_SESSION;
use crate::server::{Connect as _, TestServer};

/// A fixture for session tests, with a dedicated server and two clients.
///
/// The server initially contains a node `/a` with the data `0`.
#[derive(Debug)]
pub struct SessionFixture {
    /// The server.
    pub server: TestServer,
    /// The fault-injecting proxy between the server and [`client`](Self::client).
    pub proxy: Proxy,
    /// The client that connects through the proxy.
    pub client: Client,
    /// A second client that connects to the same ensemble member directly, bypassing the proxy.
    pub direct: Client,
}

impl SessionFixture {
    /// Creates a fixture that uses the default [`TestServer`]. `session_timeout` applies to the client
    /// that connects through the proxy.
    pub async fn start(session_timeout: Duration) -> Self {
        Self::on(TestServer::start(Options::default()).await, session_timeout).await
    }

    /// Like [`start`](Self::start), but uses the given server.
    ///
    /// # Panics
    /// If a client cannot connect or `/a` cannot be created.
    pub async fn on(server: TestServer, session_timeout: Duration) -> Self {
        let server = server.pinned();
        let proxy = server.proxy();
        let client = proxy.client(session_timeout).await;
        let direct = server.client(LONG_SESSION).await;
        direct
            .create("/a", "0")
            .await
            .expect("create should succeed");
        Self {
            server,
            proxy,
            client,
            direct,
        }
    }
}

/// Returns a client handle that retries on transient errors for up to [`WAIT_TIMEOUT`].
#[must_use]
pub fn retrying(client: &Client) -> Client {
    client
        .with_retry(Retry::new(RetryForever::new(Duration::from_millis(5))).deadline(WAIT_TIMEOUT))
}

/// Waits until the client is connected.
///
/// # Panics
/// On timeout, or if the client is closed.
///
/// # Cancellation
/// Cancel safe.
pub async fn wait_connected(client: &Client) {
    let mut states = client.state_changes();
    let connected = states.wait_for(SessionState::is_connected);
    tokio::time::timeout(WAIT_TIMEOUT, connected)
        .await
        .expect("the client should connect in time")
        .expect("the client should not be closed");
}

/// Subscribes to future session state changes, skipping the current state.
///
/// # Panics
/// If the client is closed.
///
/// # Cancellation
/// Cancel safe.
pub async fn subscribe_state(client: &Client) -> StateChanges {
    let mut changes = client.state_changes();
    changes
        .next()
        .await
        .expect("the client should not be closed");
    changes
}

/// Returns the next state that matches `predicate`, skipping any others.
///
/// # Panics
/// On timeout, or if the client is closed.
///
/// # Cancellation
/// If the future is dropped, any states that it has already skipped are lost.
pub async fn wait_for_change(
    changes: &mut StateChanges,
    predicate: impl Fn(&SessionState) -> bool,
) -> SessionState {
    tokio::time::timeout(WAIT_TIMEOUT, changes.wait_for(predicate))
        .await
        .expect("the session should reach the expected state in time")
        .expect("the client should not be closed")
}
