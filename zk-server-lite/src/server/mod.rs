//! The embedded server: startup, inspection and shutdown.
//!
//! The server runs on dedicated threads, so it works with any async runtime. On tokio's
//! paused time, it runs as [`tasks`] instead.

mod builder;
mod in_process;
mod launch;
mod linger;
mod member;
mod prepared;
mod stopped;
mod tasks;
mod threads;

pub use crate::runtime::start_error::StartError;
pub use builder::ZkServerBuilder;
pub use in_process::InProcessStream;
pub use stopped::StoppedServer;

use std::fmt;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use zk_proto::{SessionId, Zxid};

use crate::net::client::accept::{connectable, is_same_address, listen};
use crate::runtime::closed_port::ClosedPort;
use crate::runtime::quorum_peer::QuorumPeer;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::Failure;
use crate::storage::format::Disk;
pub(crate) use in_process::CurrentServer;
pub(crate) use launch::ClientCredentials;
use launch::Launch;
use linger::Linger;
use prepared::MemoryState;
use tasks::ServerTasks;
pub(crate) use tasks::placeholder_address;
use threads::ServerThreads;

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
///
/// # Paused time
///
/// A server that starts while tokio's time is paused, as in `#[tokio::test(start_paused = true)]`,
/// runs as tasks on that runtime. All of its timeouts and timestamps follow the runtime's clock, and
/// its work takes no time on that clock, so results do not depend on the speed of the machine.
///
/// Such a server has no port: clients use [`connector`](Self::connector), on the same runtime. TLS,
/// Kerberos, HTTP and fixed ports fail with [`StartError::NeedsRealTime`].
#[doc(alias = "TestingServer")]
#[doc(alias = "ZooKeeperServerMain")]
#[doc(alias = "KazooTestHarness")]
pub struct ZkServer {
    shared: Option<Arc<Shared>>,
    disk: Arc<dyn Disk>,
    driver: Option<Driver>,
    /// This server's configuration as an ensemble member, or `None` for a standalone server.
    peer: Option<Box<QuorumPeer>>,
    current: CurrentServer,
    pub(crate) credentials: ClientCredentials,
}

/// What runs a server's loops.
enum Driver {
    Threads(ServerThreads),
    Tasks(ServerTasks),
}

impl Driver {
    /// Completes a shutdown that has been triggered.
    fn stop(self) -> Option<MemoryState> {
        match self {
            Self::Threads(threads) => threads.join(),
            Self::Tasks(tasks) => tasks.stop(),
        }
    }
}

/// The `Debug` output omits the data tree and connection buffers, because they contain credentials
/// and session passwords.
impl fmt::Debug for ZkServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkServer")
            .field("address", &self.addr())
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

    /// Returns the address that clients connect to, or `None` if the client port is disabled or
    /// the server runs on [paused time](Self#paused-time).
    ///
    /// This and the other addresses have the IP 127.0.0.1 if the server listens on a wildcard.
    #[must_use]
    pub fn addr(&self) -> Option<SocketAddr> {
        self.current.addr()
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

    /// Returns the address of the secure client port, if the server has a plaintext one too.
    #[must_use]
    pub fn secure_addr(&self) -> Option<SocketAddr> {
        let ports = *self.current.client_ports.lock();
        ports.plaintext.and(ports.secure).map(connectable)
    }

    /// Returns the `host:port` connect string for clients, or an empty string if the client port is
    /// disabled.
    ///
    /// On [paused time](Self#paused-time), the host is a placeholder that only a connector reaches.
    #[must_use]
    #[doc(alias = "getConnectString")]
    pub fn connect_string(&self) -> String {
        if !self.shared().has_threads() && self.shared().config.client_address.is_some() {
            let (host, port) = placeholder_address(self.peer.as_ref().map(|peer| peer.id));
            return format!("{host}:{port}");
        }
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
        InProcessStream::open(self.shared())
    }

    /// Returns a connector that opens in-process connections to this server.
    ///
    /// In-process connections need no port and are the only way to connect while tokio's time is
    /// paused. The connector stays valid when the server is stopped and
    /// [restarted](StoppedServer::restart). Connecting fails if the client and the server would use
    /// different clocks, so pause time before you start the server.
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
    /// [Local sessions](crate::ServerConfig::local_sessions) are not included.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionId> {
        let sessions = self.shared().sessions();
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
    /// # Panics
    ///
    /// Panics if the caller and the server use [different clocks](Self#paused-time).
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the server.
    pub async fn wait_serving(&self) {
        self.shared().clock.source.assert_caller();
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
        let shared = self.shared.take().expect("a server shuts down only once");
        let (mut config, time) = (shared.config.clone(), shared.clock.source.clone());
        // This comes first, because the crash flag alone makes the poller drop its listeners.
        let handed_over = shared.port_handover.begin();
        if crash {
            shared.hooks.set_crashed();
        }
        let failure = shared.shutdown.failure();
        let shutdown_token = shared.shutdown.token().clone();
        // Drop this reference before signaling shutdown. The driver must hold the last reference in
        // order to take ownership of the engine.
        drop(shared);
        shutdown_token.cancel();
        if let Some(Driver::Threads(threads)) = &mut self.driver {
            threads.exited().await;
        }
        let memory_state = self.driver.take().and_then(Driver::stop).filter(|_| !crash);
        if time.is_paused() {
            // Let clients see their connections close, as they do while threads exit.
            tokio::task::yield_now().await;
        }
        let client_ports = *self.current.client_ports.lock();
        if let Some(address) = client_ports.main() {
            config.client_address = Some(address);
            config.security.set_ports(client_ports);
        }
        let addresses = [
            client_ports.plaintext,
            client_ports.secure,
            config.http.admin_address,
            config.http.metrics_address,
            config.http.metrics_tls_address,
        ];
        let addresses = addresses.into_iter().flatten();
        let configured = |bound| {
            addresses
                .clone()
                .find(|&address| is_same_address(address, bound))
        };
        let mut ports: Vec<_> = (handed_over.try_iter())
            .filter_map(|(bound, port)| Some((configured(bound)?, port)))
            .collect();
        // A failure releases ports early. `restart` reports those that are taken.
        for address in addresses {
            if ports.iter().all(|(reserved, _)| *reserved != address) {
                let port = listen(address, config.backlog).and_then(ClosedPort::new);
                ports.extend(port.map(|port| (address, port)));
            }
        }
        let launch = Launch {
            config,
            time,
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
        let mut linger = None;
        if let Some(shared) = self.shared.take() {
            shared.hooks.is_dropped.store(true, Ordering::Relaxed);
            linger = Some(Linger::new(&shared));
            shared.shutdown.trigger();
        }
        if let Some(driver) = self.driver.take() {
            driver.stop();
        }
        if let Some(linger) = linger {
            linger.close();
        }
    }
}
