//! The embedded server: startup, inspection and shutdown.
//!
//! The server runs on dedicated threads, so it works with any async runtime.
//!
//! [`runtime`] holds what those threads share. It is a layer of its own: `net` and `admin` build on
//! it, and the rest of this module assembles all three.

mod builder;
mod in_process;
mod launch;
mod member;
pub(crate) mod runtime;
mod stopped;

pub use crate::server::runtime::start_error::StartError;
pub use builder::ZkServerBuilder;
pub use in_process::InProcessStream;
pub use stopped::StoppedServer;

use std::fmt;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::oneshot;
use zk_proto::{SessionId, Zxid};

use crate::config::ServerConfig;
use crate::net::client::accept::{connectable, listen};
use crate::net::client::closed_port::ClosedPort;
use crate::server::runtime::paused_time::inhibit_auto_advance;
use crate::server::runtime::quorum_peer::QuorumPeer;
use crate::server::runtime::shared::Shared;
use crate::server::runtime::shutdown::Failure;
use crate::storage::format::Disk;
pub(crate) use in_process::CurrentServer;
pub(crate) use launch::ClientCredentials;
use launch::{Launch, MemoryState};

/// A running ZooKeeper server.
///
/// Dropping it stops the server and blocks until shutdown is complete.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let server = zk_server_lite::ZkServer::start().await?;
/// println!("connect to {}", server.connect_string());
/// server.stop().await;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "TestingServer")]
#[doc(alias = "ZooKeeperServerMain")]
#[doc(alias = "KazooTestHarness")]
pub struct ZkServer {
    shared: Option<Arc<Shared>>,
    address: Option<SocketAddr>,
    disk: Arc<dyn Disk>,
    thread: Option<JoinHandle<Option<MemoryState>>>,
    exit_rx: Option<oneshot::Receiver<()>>,
    /// This server's configuration as an ensemble member, or `None` for a standalone server.
    peer: Option<Box<QuorumPeer>>,
    current: CurrentServer,
    pub(crate) credentials: ClientCredentials,
}

/// The `Debug` output omits the data tree and connection buffers, because they contain credentials
/// and session passwords.
impl fmt::Debug for ZkServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkServer")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl ZkServer {
    /// Returns a builder for configuring a server.
    pub fn builder() -> ZkServerBuilder {
        ZkServerBuilder::default()
    }

    /// Starts an in-memory server that listens on a free loopback port.
    ///
    /// # Errors
    ///
    /// Returns an error if binding the port, spawning a thread or generating random numbers fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. See [`ZkServerBuilder::start`].
    pub async fn start() -> Result<Self, StartError> {
        Self::builder().start().await
    }

    /// Returns the address that clients connect to, or `None` if the client port is disabled.
    ///
    /// This and the other addresses have the IP 127.0.0.1 if the server listens on a wildcard.
    #[must_use]
    pub fn addr(&self) -> Option<SocketAddr> {
        self.address.map(connectable)
    }

    /// Returns the address of the AdminServer, if it is enabled.
    #[must_use]
    pub fn admin_addr(&self) -> Option<SocketAddr> {
        self.shared().config.http.admin_address.map(connectable)
    }

    /// Returns the address that serves `/metrics`, if it is enabled.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.shared().config.http.metrics_address.map(connectable)
    }

    /// Returns the address that serves `/metrics` over HTTPS, if it is enabled.
    #[must_use]
    pub fn metrics_tls_addr(&self) -> Option<SocketAddr> {
        (self.shared().config.http.metrics_tls_address).map(connectable)
    }

    /// Returns the address of `secureClientPort`, if the server has it in addition to `clientPort`.
    #[must_use]
    pub fn secure_addr(&self) -> Option<SocketAddr> {
        self.shared()
            .config
            .security
            .secure_address
            .map(connectable)
    }

    /// Returns the `host:port` connect string for clients, or an empty string if the client port is
    /// disabled.
    #[must_use]
    #[doc(alias = "getConnectString")]
    pub fn connect_string(&self) -> String {
        self.addr()
            .map(|address| address.to_string())
            .unwrap_or_default()
    }

    /// Opens an in-process connection and returns the client side of the stream.
    ///
    /// The server treats it as a connection from the loopback address. If the server refuses the
    /// connection, reads return EOF.
    #[must_use]
    pub fn connect_duplex(&self) -> InProcessStream {
        InProcessStream::open(&Arc::downgrade(self.shared()))
    }

    /// Returns a connector that opens in-process connections to this server.
    ///
    /// In-process connections need no port and are the only way to connect while tokio's time is
    /// paused. The connector stays valid when the server is stopped and
    /// [restarted](StoppedServer::restart).
    ///
    /// Pass it to `ClientBuilder::connector` in `zk-client`:
    ///
    /// ```ignore
    /// let client = Client::builder(server.connect_string())?
    ///     .connector(server.connector())
    ///     .connect()
    ///     .await?;
    /// ```
    pub fn connector<H: 'static>(
        &self,
    ) -> impl Fn(H) -> Ready<io::Result<InProcessStream>> + Clone + Send + Sync + use<H> {
        let current = self.current.clone();
        move |_host| ready(current.connect())
    }

    /// Returns the ids of all live sessions in ascending order.
    ///
    /// [Local sessions](ServerConfig::local_sessions) are not included.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionId> {
        let shared = self.shared();
        shared.quiesce();
        let sessions = shared.sessions();
        let ids = sessions.into_iter().flatten().map(|(id, _)| id);
        ids.collect()
    }

    /// Returns the zxid of the last transaction that this server has applied.
    ///
    /// In an ensemble, compare it with a node's [`Stat::mzxid`](zk_proto::Stat::mzxid) to check
    /// whether this member has applied a given write.
    #[must_use]
    pub fn last_zxid(&self) -> Zxid {
        let locked = self.shared().lock();
        let last = locked.map(|locked| locked.engine.tree().last_zxid());
        last.unwrap_or_default()
    }

    /// Waits until the server serves clients.
    ///
    /// A standalone server does so from the start. An ensemble member must first lead a quorum or
    /// sync with a leader; read-only mode does not count.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the server.
    pub async fn wait_serving(&self) {
        if let Some(quorum) = &self.shared().quorum {
            // The server owns the sender, so the channel cannot close.
            let _ = quorum
                .is_serving
                .subscribe()
                .wait_for(|is_serving| *is_serving)
                .await;
        }
    }

    /// Waits until the server stops because of a failure, and returns the cause.
    ///
    /// Never completes while the server is running.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the server.
    pub async fn failed(&self) -> Option<Failure> {
        let shared = self.shared.as_ref()?;
        shared.shutdown.token().cancelled().await;
        shared.shutdown.failure()
    }

    /// Stops the server gracefully.
    ///
    /// The server finishes and persists the requests it has accepted, and closes all connections.
    /// Its ports then reset new connections until the [`StoppedServer`] is restarted or dropped.
    ///
    /// # Cancellation
    ///
    /// The server stops even if the future is dropped.
    pub async fn stop(mut self) -> StoppedServer {
        self.shut_down(false).await
    }

    /// Stops the server abruptly, as if it had received SIGKILL.
    ///
    /// Pending writes are not persisted, and pending replies are not sent. A server without a data
    /// directory loses its data.
    ///
    /// # Cancellation
    ///
    /// The server stops even if the future is dropped.
    pub async fn crash(mut self) -> StoppedServer {
        self.shut_down(true).await
    }

    /// Returns a handle to this server that stays valid across restarts.
    pub(crate) fn current(&self) -> CurrentServer {
        self.current.clone()
    }

    async fn shut_down(&mut self, crash: bool) -> StoppedServer {
        let mut config = ServerConfig::default();
        let mut failure = None;
        if let Some(shared) = self.shared.take() {
            config = shared.config.clone();
            config.client_address = self.address;
            if crash {
                shared.hooks.set_crashed();
            }
            failure = shared.shutdown.failure();
            let shutdown_token = shared.shutdown.token().clone();
            // Drop this reference before signaling shutdown. The server thread must hold the last
            // reference in order to take ownership of the engine.
            drop(shared);
            shutdown_token.cancel();
        }
        if let Some(exit_rx) = self.exit_rx.take() {
            // The sender is dropped when the thread exits, even on a panic.
            let _ = inhibit_auto_advance(exit_rx).await;
        }
        let memory_state = self
            .thread
            .take()
            .and_then(|thread| thread.join().ok().flatten())
            .filter(|_| !crash);
        let addresses = [
            config.client_address,
            config.security.secure_address,
            config.http.admin_address,
            config.http.metrics_address,
            config.http.metrics_tls_address,
        ];
        let close = |address| {
            let port = listen(address, config.backlog).and_then(ClosedPort::new);
            Some((address, port.ok()?))
        };
        let ports = addresses.into_iter().flatten().filter_map(close).collect();
        let launch = Launch {
            config,
            ports: Vec::new(),
            disk: Arc::clone(&self.disk),
            memory_state,
            peer: self.peer.clone(),
            current: self.current.clone(),
            credentials: self.credentials.clone(),
        };
        StoppedServer {
            launch,
            ports,
            failure,
        }
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        self.shared
            .as_ref()
            .expect("`shared` is only taken by methods that consume the server")
    }
}

impl Drop for ZkServer {
    /// Stops the server and blocks until it has released its port and data directory.
    fn drop(&mut self) {
        if let Some(shared) = self.shared.take() {
            shared.shutdown.trigger();
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
