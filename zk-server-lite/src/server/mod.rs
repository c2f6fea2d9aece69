//! A server inside a program: how it is started, asked about, made to fail, and stopped. It has its own threads, so it works
//! in every runtime.

mod builder;
mod in_process;
mod launch;
mod network;
mod prepare;
mod stopped;

pub use builder::ZkServerBuilder;
pub use in_process::InProcessStream;
pub use network::{Connecting, Network, NetworkStream};
pub use prepare::StartError;
pub use stopped::StoppedServer;

use std::fmt;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::oneshot;
use zk_proto::{SessionId, Zxid};

use crate::config::ServerConfig;
use crate::driver::clock::wall_ms;
use crate::driver::paused_time::inhibit_auto_advance;
use crate::driver::shared::Shared;
use crate::driver::shutdown::Failure;
use crate::ensemble::QuorumPeer;
use crate::faults::{AfterDrop, Fault, RequestFilter};
use crate::net::accept::BoundPort;
use crate::pipeline::Engine;
use crate::storage::Disk;
pub(crate) use in_process::CurrentServer;
use stopped::MemoryState;

/// A running server. Dropping it stops it, and waits until it has stopped.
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
    /// Its place in an ensemble.
    peer: Option<Box<QuorumPeer>>,
    current: CurrentServer,
}

/// Omits the data and the connections' buffers, which hold credentials and session passwords.
impl fmt::Debug for ZkServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkServer")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl ZkServer {
    /// Options, for a server with other settings than [`start`](Self::start) uses.
    pub fn builder() -> ZkServerBuilder {
        ZkServerBuilder::default()
    }

    /// Starts a server that keeps its data in memory and listens on any free port of the loopback address.
    ///
    /// # Errors
    /// When the operating system refuses a port, a thread or random numbers.
    ///
    /// # Cancellation
    /// As [`ZkServerBuilder::start`].
    pub async fn start() -> Result<Self, StartError> {
        Self::builder().start().await
    }

    /// The address at which it listens; `None` if it has no port.
    #[must_use]
    pub fn addr(&self) -> Option<SocketAddr> {
        self.address
    }

    /// `host:port`, as clients take it. Empty if it has no port.
    #[must_use]
    #[doc(alias = "getConnectString")]
    pub fn connect_string(&self) -> String {
        self.address
            .map(|address| address.to_string())
            .unwrap_or_default()
    }

    /// A new connection inside the process, as a byte stream for a client. To the server it is a connection from the loopback address.
    /// If the server refuses it, reading gives the end of the stream.
    #[must_use]
    pub fn connect_duplex(&self) -> InProcessStream {
        InProcessStream::open(&Arc::downgrade(self.shared()))
    }

    /// Connects clients inside the process, without a port. This is the only way to connect while tokio's time is paused. It stays valid
    /// when the server is stopped and [restarted](StoppedServer::restart).
    ///
    /// It is what `ClientBuilder::connector` of `zk-client` takes:
    ///
    /// ```ignore
    /// let client = Client::builder(server.connect_string())?.connector(server.connector()).connect().await?;
    /// ```
    pub fn connector<H: 'static>(
        &self,
    ) -> impl Fn(H) -> Ready<io::Result<InProcessStream>> + Clone + Send + Sync + use<H> {
        let current = self.current.clone();
        move |_host| ready(current.connect())
    }

    /// A network of its own between one client, or several, and this server, which a test can break for as long as it likes. The client
    /// connects with [`Network::connector`].
    #[must_use]
    pub fn network(&self) -> Network {
        Network::new(self.current.clone())
    }

    /// The ids of all sessions that are alive, in ascending order.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionId> {
        let shared = self.shared();
        shared.quiesce();
        let sessions = shared.sessions();
        let ids = sessions.into_iter().flatten().map(|(id, _)| id);
        ids.collect()
    }

    /// The last transaction that this server has carried out. In an ensemble, [`Stat::mzxid`](zk_proto::Stat::mzxid) of a node that a
    /// client has written says whether a member has it already.
    #[must_use]
    pub fn last_zxid(&self) -> Zxid {
        let locked = self.shared().lock();
        let last = locked.map(|locked| locked.engine.tree().last_zxid());
        last.unwrap_or_default()
    }

    /// Ends a session as if the server had not heard from its client for too long: its ephemeral nodes are deleted and its connection
    /// is closed. Returns false if there is no such session.
    ///
    /// The client learns of it a moment after other clients can have its locks. To test that two clients never work at the same time,
    /// let the session time out instead, with [`pause_session`](Self::pause_session).
    pub fn expire_session(&self, session: SessionId) -> bool {
        let expired =
            self.with_engine(|engine, now| engine.expire_session(session, wall_ms(), now));
        self.shared().quiesce();
        expired.unwrap_or(false)
    }

    /// Closes the connection of a session. The session stays alive, and its client can connect again. Returns false if the session has
    /// no connection.
    pub fn drop_connection(&self, session: SessionId) -> bool {
        let shared = self.shared();
        let dropped = shared.lock().ok().and_then(|locked| {
            let conn = locked.conn(locked.engine.connection_of(session)?)?;
            conn.abort();
            Some(())
        });
        shared.quiesce();
        dropped.is_some()
    }

    /// The next request of this kind is carried out, and its reply is not sent. Replies to earlier requests are. [`AfterDrop`] says
    /// what happens to the connection then.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # use zk_server_lite::{AfterDrop, Operation, ZkServer};
    /// # let server = ZkServer::start().await?;
    /// let orders = Operation::Create.under("/orders").succeeded();
    /// let lost = server.drop_next_reply(orders, AfterDrop::Close);
    /// // … the service creates an order …
    /// assert!(!lost.triggered()); // here it did not
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn drop_next_reply(&self, filter: impl Into<RequestFilter>, after: AfterDrop) -> Fault {
        self.shared().drop_next_reply(filter.into(), after)
    }

    /// Sends the replies to such requests later, by this time, until the fault is [ended](Fault::clear). Whatever else the connection is
    /// to receive after such a reply waits too.
    pub fn delay_replies(&self, filter: impl Into<RequestFilter>, delay: Duration) -> Fault {
        self.shared().delay_replies(filter.into(), delay)
    }

    /// Closes every new connection at once, until the fault is [ended](Fault::clear). Open connections stay open.
    pub fn refuse_connections(&self) -> Fault {
        self.shared().refuse_connections(None)
    }

    /// Closes every new connection of this session's client, until the fault is [ended](Fault::clear). The connection that it has now
    /// stays open; [`drop_connection`](Self::drop_connection) closes it.
    pub fn refuse_session(&self, session: SessionId) -> Fault {
        self.shared().refuse_connections(Some(session))
    }

    /// Pauses the whole server until [`resume`](Self::resume), as the signal SIGSTOP does. Connections stay open, but no request is read or
    /// answered, and no session expires. Requests that are being handled are finished first; then [`Fault::triggered`] is true.
    pub fn pause(&self) -> Fault {
        self.shared().pause(None)
    }

    /// Cuts one session off until [`resume`](Self::resume), as a broken network does: the server reads nothing from this session and sends
    /// nothing to it, on new connections too. All other clients are served. The session expires at the first tick of the server after its
    /// timeout, so up to [a tick](ZkServerBuilder::tick_time) later.
    ///
    /// The fault ends with that session: its client comes back with a new one, which is served. [`network`](Self::network) keeps a client
    /// away for longer.
    pub fn pause_session(&self, session: SessionId) -> Fault {
        self.shared().pause(Some(session))
    }

    /// Ends [`pause`](Self::pause) and [`pause_session`](Self::pause_session). After `pause`, no session expires for one more tick,
    /// so that waiting pings can be read first.
    pub fn resume(&self) {
        self.shared().resume();
    }

    /// Ends all faults, those that have not happened yet too.
    pub fn clear_faults(&self) {
        self.shared().clear_all_faults();
    }

    /// Waits until the server ends by itself, and says why. It does not return while the server runs.
    ///
    /// # Cancellation
    /// Safe: nothing is lost by dropping the future.
    pub async fn failed(&self) -> Option<Failure> {
        let shared = self.shared.as_ref()?;
        shared.shutdown.token().cancelled().await;
        shared.shutdown.failure()
    }

    /// Stops the server. Requests that it has accepted are finished and stored, connections are closed, and
    /// nobody listens at the port.
    ///
    /// # Cancellation
    /// Once called, the server stops, even if the future is dropped.
    pub async fn stop(mut self) -> StoppedServer {
        self.shut_down(false).await
    }

    /// Ends the server as the signal SIGKILL does: nothing more is stored or sent. A server without a data directory loses its data.
    ///
    /// # Cancellation
    /// Once called, the server ends, even if the future is dropped.
    pub async fn crash(mut self) -> StoppedServer {
        self.shut_down(true).await
    }

    /// What leads to this server, and to the one that is started after it.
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
                shared.faults.set_crashed();
            }
            failure = shared.shutdown.failure();
            let shutdown_token = shared.shutdown.token().clone();
            // The thread takes the engine out once nobody shares it any more.
            drop(shared);
            shutdown_token.cancel();
        }
        if let Some(exit_rx) = self.exit_rx.take() {
            // The other end is dropped when the thread is done, however it ends.
            let _ = inhibit_auto_advance(exit_rx).await;
        }
        let memory_state = self
            .thread
            .take()
            .and_then(|thread| thread.join().ok().flatten())
            .filter(|_| !crash);
        StoppedServer {
            config,
            port: self
                .address
                .and_then(|address| BoundPort::bind(address).ok()),
            disk: Arc::clone(&self.disk),
            memory_state,
            failure,
            peer: self.peer.clone(),
            current: self.current.clone(),
        }
    }

    /// There until [`stop`](Self::stop) or [`crash`](Self::crash) takes it, and with it this value.
    fn shared(&self) -> &Arc<Shared> {
        self.shared
            .as_ref()
            .expect("a server that was stopped is no value any more")
    }

    fn with_engine<T>(&self, f: impl FnOnce(&mut Engine, crate::time::Time) -> T) -> Option<T> {
        self.shared.as_ref()?.with_engine(f).ok()
    }
}

impl Drop for ZkServer {
    /// Stops the server and waits for it: the port and the directory are free afterwards.
    fn drop(&mut self) {
        if let Some(shared) = self.shared.take() {
            shared.shutdown.trigger();
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
