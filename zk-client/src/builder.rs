//! Options of a client, each with its default and the reason for it, and the start of the session's task. It must not know what the
//! core does with them.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use zk_proto::frame::DEFAULT_MAX_FRAME_BYTES;
use zk_proto::session::Secret;
use zk_proto::{OpCode, ZPath};

use crate::client::{Client, Shared, WeakClient};
use crate::core::{Config, SessionCore, Time, check_credentials};
use crate::driver::dedicated_thread::DedicatedThread;
use crate::driver::mailbox::EventSinks;
use crate::driver::publisher::Publisher;
use crate::driver::request_queue::request_channel;
#[cfg(feature = "rustls")]
use crate::driver::tls::Tls;
use crate::driver::transport::{Connector, Transport, time_is_paused};
use crate::driver::{Driver, DriverChannels, watchdog};
use crate::ensemble;
use crate::error::{Error, ErrorKind, Outcome};
use crate::error_context::ErrorContext;
use crate::hosts::{ConnectString, Host};
use crate::listeners::ErrorListeners;
use crate::liveness::Liveness;
use crate::reaper::queue::Reaper;
use crate::reaper::worker;
use crate::retry::{Retry, RetryMode};
use crate::servers::ServerList;
use crate::session::{SessionState, StateHistory};
use crate::view::View;

/// Curator's defaults.
const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Servers do not bound their answers; a node of the default limit fits many times, and so does a long list of children.
const DEFAULT_MAX_REPLY_BYTES: usize = 64 << 20;
/// How much longer an answer may be than the request that wrote what it shows: its header and a node's metadata.
const REPLY_OVERHEAD_BYTES: usize = 1024;
/// No frame can be longer.
const MAX_FRAME_BYTES: usize = i32::MAX as usize;
/// Enough to keep any connection busy; a full lane makes callers wait.
const DEFAULT_MAX_IN_FLIGHT: usize = 4096;
const REQUEST_QUEUE_CAPACITY: usize = 1024;
/// Spreads the clients of one server that went away, and is not felt.
const DEFAULT_RECONNECT_JITTER: Duration = Duration::from_millis(100);

/// What happens after a session is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExpiryPolicy {
    /// The client opens a new session by itself, as Curator does. The watches, ephemeral nodes and locks of the old one
    /// are gone; the session id tells the two apart.
    NewSession,
    /// The client ends: all its requests fail from then on, as with ZooKeeper's own client.
    Close,
}

/// Options of a [`Client`]. From [`Client::builder`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let hosts = server.connect_string();
/// use std::time::Duration;
///
/// // `hosts` is a connect string, such as "zk1,zk2,zk3/app".
/// let client = zk_client::Client::builder(hosts)?
///     .session_timeout(Duration::from_secs(30))
///     .auth("digest", "bob:secret")
///     .connect()
///     .await?;
/// # client.close().await?;
/// # Ok(()) }
/// ```
#[must_use = "a builder does nothing until it is connected"]
#[doc(alias("CuratorFrameworkFactory", "ZKClientConfig"))]
pub struct ClientBuilder {
    connect_string: ConnectString,
    session_timeout: Duration,
    connection_timeout: Duration,
    allow_read_only: bool,
    quorum_heartbeat: bool,
    expiry: ExpiryPolicy,
    credentials: Vec<(String, Secret)>,
    max_request_bytes: usize,
    max_reply_bytes: usize,
    max_in_flight: usize,
    reconnect_jitter: Duration,
    seed: Option<u64>,
    connector: Connector,
    retries: RetryMode,
    dedicated_thread: bool,
    follow_ensemble: bool,
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Credentials hide themselves.
        f.debug_struct("ClientBuilder")
            .field("hosts", &self.connect_string)
            .field("session_timeout", &self.session_timeout)
            .field("allow_read_only", &self.allow_read_only)
            .field("quorum_heartbeat", &self.quorum_heartbeat)
            .field("expiry", &self.expiry)
            .field("credentials", &self.credentials)
            .field("connector", &self.connector)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Connects with the defaults of [`ClientBuilder`]: `host[:port][,host[:port]...][/chroot]`.
    ///
    /// The port is 2181 unless given. An IPv6 address with a port stands in brackets: `[::1]:2181`. The chroot counts for
    /// all hosts; it stands behind the last, or the same behind each.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let hosts = server.connect_string();
    /// // `hosts` is a connect string, such as "zk1:2181,zk2:2181,zk3:2181/app".
    /// let client = zk_client::Client::connect(hosts).await?;
    /// client.create("/config", "on").await?;
    /// client.close().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`ClientBuilder::connect`].
    ///
    /// # Cancellation
    ///
    /// Safe: nothing is left behind but, maybe, a session that closes itself.
    #[doc(alias = "newClient")]
    pub async fn connect(hosts: impl AsRef<str>) -> Result<Self, Error> {
        Self::builder(hosts)?.connect().await
    }

    /// Options before connecting. The connect string is that of [`connect`](Self::connect).
    ///
    /// # Errors
    ///
    /// The connect string is malformed; the error says how to write it.
    pub fn builder(hosts: impl AsRef<str>) -> Result<ClientBuilder, Error> {
        ClientBuilder::new(hosts.as_ref())
    }
}

impl ClientBuilder {
    fn new(hosts: &str) -> Result<Self, Error> {
        Ok(Self {
            connect_string: ConnectString::parse(hosts).map_err(Error::bad_hosts)?,
            session_timeout: DEFAULT_SESSION_TIMEOUT,
            connection_timeout: DEFAULT_CONNECTION_TIMEOUT,
            allow_read_only: false,
            quorum_heartbeat: true,
            expiry: ExpiryPolicy::NewSession,
            credentials: Vec::new(),
            max_request_bytes: DEFAULT_MAX_FRAME_BYTES,
            max_reply_bytes: DEFAULT_MAX_REPLY_BYTES,
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            reconnect_jitter: DEFAULT_RECONNECT_JITTER,
            seed: None,
            connector: Connector::Tcp,
            retries: RetryMode::default(),
            dedicated_thread: false,
            follow_ensemble: false,
        })
    }

    /// The servers of the connect string, in its order.
    pub fn hosts(&self) -> &[Host] {
        &self.connect_string.hosts
    }

    /// The chroot of the connect string; `/` if it has none.
    pub fn chroot(&self) -> ZPath<'_> {
        self.connect_string.chroot.as_path()
    }

    /// How long the servers keep the session when they hear nothing from the client: by default 60 seconds. From 1 ms to
    /// 24 days. The server may choose another value, which then applies; Apache ZooKeeper allows 2 to 20 of its ticks.
    #[doc(alias = "sessionTimeoutMs")]
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.session_timeout = timeout;
        self
    }

    /// How long to wait for a connection: by default 15 seconds. This is Curator's connection timeout.
    ///
    /// [`connect`](Self::connect) waits so long for the first connection, and each request for the next one if there is
    /// none. Then the request fails with [`Unreachable`](ErrorKind::Unreachable), as not done, and all requests that wait
    /// behind it fail with it, so that no later write is done without an earlier one. With a [retry
    /// policy](Client::with_retry) each attempt waits anew. If a session ends, its waiting requests wait for the next
    /// session.
    ///
    /// `Duration::MAX` waits for ever. With `Duration::ZERO` requests fail at once without a connection; use
    /// [`start`](Self::start) then, because [`connect`](Self::connect) would fail at once too.
    #[doc(alias = "connectionTimeoutMs")]
    pub fn connection_timeout(mut self, timeout: Duration) -> Self {
        self.connection_timeout = timeout;
        self
    }

    /// How operations are repeated that failed for a reason that passes, as [`Client::with_retry`] says. Unless said otherwise the
    /// client repeats what is safe for everybody: see [the page on retries](crate::retry#by-default).
    #[doc(alias("retryPolicy", "command_retry", "connection_retry"))]
    pub fn retry(mut self, retry: impl Into<Retry>) -> Self {
        self.retries = RetryMode::Policy(retry.into());
        self
    }

    /// The first error of each operation is final.
    pub fn without_retries(mut self) -> Self {
        self.retries = RetryMode::Off;
        self
    }

    /// Accepts servers that are cut off from their ensemble and serve reads only. Off by default, because their data may
    /// be old. The client goes on looking for a server that accepts writes.
    #[doc(alias("canBeReadOnly", "read_only"))]
    pub fn allow_read_only(mut self, allow: bool) -> Self {
        self.allow_read_only = allow;
        self
    }

    /// Sets whether [`safe_for`](Client::safe_for), and so every lock, relies on
    /// [quorum heartbeats](Client::quorum_heartbeat). Enabled by default.
    ///
    /// If disabled, any reply extends the safety deadline and no heartbeats are sent. That is safe
    /// with a standalone server. In an ensemble, a lock holder that is partitioned together with
    /// its server keeps working after the next client has acquired the lock, for longer than
    /// `syncLimit` ticks, so the resource must check fencing tokens.
    pub fn quorum_heartbeat(mut self, enabled: bool) -> Self {
        self.quorum_heartbeat = enabled;
        self
    }

    /// What happens after the session is lost: by default the client opens a new one.
    pub fn on_expiry(mut self, policy: ExpiryPolicy) -> Self {
        self.expiry = policy;
        self
    }

    /// Credentials to send at the start of every connection, as [`Client::add_auth`].
    #[doc(alias("authorization", "auth_data"))]
    pub fn auth(mut self, scheme: impl Into<String>, auth: impl Into<Bytes>) -> Self {
        self.credentials.push((scheme.into(), auth.into().into()));
        self
    }

    /// The longest request to send, in bytes: by default 1,048,575, the default limit of servers. A server closes the
    /// connection on a longer request, without an answer, and all requests on that connection fail. So a longer request
    /// fails here instead, with [`RequestTooLarge`](ErrorKind::RequestTooLarge), and is not sent. Path, data, access list
    /// and all operations of a transaction count.
    ///
    /// Set it no higher than `jute.maxbuffer` of every server, and of Java clients that read the same nodes.
    #[doc(alias = "jute.maxbuffer")]
    pub fn max_request_bytes(mut self, bytes: usize) -> Self {
        self.max_request_bytes = bytes;
        self
    }

    /// The longest answer to accept, in bytes: by default 64 MiB, and always at least a kilobyte more than the [longest
    /// request](Self::max_request_bytes), so that the client can read what it writes. Servers do not limit their answers,
    /// such as a list of children. A longer answer is skipped without taking memory, and its request fails with
    /// [`ReplyTooLarge`](ErrorKind::ReplyTooLarge).
    #[doc(alias = "jute.maxbuffer")]
    pub fn max_reply_bytes(mut self, bytes: usize) -> Self {
        self.max_reply_bytes = bytes;
        self
    }

    /// How many requests may be sent and not answered yet: by default 4096. Further requests wait.
    pub fn max_in_flight(mut self, requests: usize) -> Self {
        self.max_in_flight = requests;
        self
    }

    /// The longest wait before the first attempt to connect again after a lost connection: by default 100 ms. The wait is
    /// random, so that the clients of a server that failed do not all come back at the same moment. With tens of
    /// thousands of clients, choose a longer one. Later attempts wait longer, up to five seconds after all hosts were
    /// tried.
    pub fn reconnect_jitter(mut self, max_jitter: Duration) -> Self {
        self.reconnect_jitter = max_jitter;
        self
    }

    /// Takes the list of servers from the ensemble itself, as soon as there is a connection, and whenever members join it or leave it. The connect string
    /// then only has to name one that is there when the program starts: name several. [`Client::update_hosts`] says what a new list does.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let ensemble = zk_server_lite::ZkEnsemble::start(3).await?;
    /// # let hosts = ensemble.member(0).expect("it runs").connect_string();
    /// // `hosts` names one of three members, such as "zk1:2181".
    /// let client = zk_client::Client::builder(hosts)?.follow_ensemble(true).connect().await?;
    /// // `connect` does not wait for the list. A test that kills the member does.
    /// while client.hosts().len() < 3 {
    ///     client.sync("/").await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// Off by default, where Curator does this: the ensemble's configuration has the addresses that its members know each other by, and clients behind
    /// a port that is forwarded, or outside of the members' network, cannot use them. It changes nothing on a server that is no member of an ensemble,
    /// or if the configuration names no addresses for clients, as where `clientPort` has a line of its own in `zoo.cfg`, or a member is `0.0.0.0`. Members
    /// whose files name each other in different ways are each heard once.
    #[doc(alias("ensembleTracker", "EnsembleProvider", "EnsembleTracker"))]
    pub fn follow_ensemble(mut self, follow: bool) -> Self {
        self.follow_ensemble = follow;
        self
    }

    /// Runs the session on a thread of its own, with a small runtime, as the clients of Java do. Then the session lives on while the
    /// threads of the program's runtime are blocked. By default it is a task on the runtime on which the client is started, which is
    /// enough for programs that move their blocking work to [`spawn_blocking`](tokio::task::spawn_blocking).
    ///
    /// The price is a thread for each session, and that each request and each answer passes from one thread to another, which makes
    /// small requests slower. In all else it is the same: the session still ends with the runtime on which the client was started.
    /// A [`connector`](Self::connector) is called on the new thread.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let hosts = server.connect_string();
    /// let client = zk_client::Client::builder(hosts)?.dedicated_thread().connect().await?;
    /// # client.close().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The thread has its own clock, so [`start`](Self::start) refuses this while tokio's time is paused.
    #[doc(alias("SendThread", "EventThread"))]
    pub fn dedicated_thread(mut self) -> Self {
        self.dedicated_thread = true;
        self
    }

    /// Fixes the order in which hosts are tried, and the random waits, for tests. By default both are random, so that
    /// clients spread over the servers.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Connects with TLS, to the ports that servers have for it (`secureClientPort`). With the cargo feature `rustls`.
    ///
    /// The configuration says whom to trust, and who the client is: a server asks for its certificate unless it has `ssl.clientAuth=none`. The
    /// server's certificate must name the host as the connect string does, in its `subjectAltName`. `zk_client::rustls` is the crate whose types these are.
    ///
    /// ```no_run
    /// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
    /// use zk_client::Client;
    /// use zk_client::rustls::pki_types::pem::PemObject;
    /// use zk_client::rustls::pki_types::{CertificateDer, PrivateKeyDer};
    /// use zk_client::rustls::{ClientConfig, RootCertStore};
    ///
    /// let mut trusted = RootCertStore::empty();
    /// trusted.add_identity(CertificateDer::from_pem_file("ca.pem")?)?;
    /// let chain = CertificateDer::pem_file_iter("client.pem")?.collect::<Result<_, _>>()?;
    /// let key = PrivateKeyDer::from_pem_file("client.pem")?;
    /// // The provider of cryptography is the one that the program has installed, or the only one among its crates.
    /// let config = ClientConfig::builder().with_root_certificates(trusted).with_client_auth_cert(chain, key)?;
    ///
    /// let client = Client::builder("zk1.example.com:2281")?.tls(config).connect().await?;
    /// # client.close().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// This takes the place of a [`connector`](Self::connector) that was set before.
    ///
    /// An ensemble names its ports without TLS. So [`follow_ensemble`](Self::follow_ensemble) needs servers that take TLS on those, too
    /// (`client.portUnification=true`).
    #[cfg(feature = "rustls")]
    #[doc(alias("secureClientPort", "zookeeper.client.secure"))]
    pub fn tls(mut self, config: impl Into<Arc<tokio_rustls::rustls::ClientConfig>>) -> Self {
        self.connector = Connector::Tls(Tls::new(config.into()));
        self
    }

    /// Opens the byte stream to a server in place of TCP, and of TLS: for a proxy, or a server in the same process. The function
    /// is called for every attempt to connect, with a host of the connect string. An attempt that takes longer than the
    /// session timeout divided by the number of hosts is dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use zk_client::Client;
    /// use zk_server_lite::ZkServer;
    ///
    /// let server = ZkServer::builder().no_port().start().await?;
    /// let client = Client::builder("in-process")?
    ///     .connector(move |_host| {
    ///         let stream = server.connect_duplex();
    ///         async { Ok(stream) }
    ///     })
    ///     .connect()
    ///     .await?;
    /// # client.close().await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias("ZookeeperFactory", "ClientCnxnSocket"))]
    pub fn connector<F, Fut, T>(mut self, connect: F) -> Self
    where
        F: Fn(Host) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = io::Result<T>> + Send + 'static,
        T: Transport + 'static,
    {
        self.connector = Connector::custom(connect);
        self
    }

    /// Opens a connection to a server, as those of the client's sessions are, and begins no session on it: for ZooKeeper's four-letter words.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let hosts = server.connect_string();
    /// use tokio::io::{AsyncReadExt, AsyncWriteExt};
    ///
    /// let builder = zk_client::Client::builder(hosts)?;
    /// let mut connection = builder.open(&builder.hosts()[0]).await?;
    /// connection.write_all(b"srvr").await?;
    /// let mut answer = String::new();
    /// connection.read_to_string(&mut answer).await?;
    /// assert!(answer.contains("Mode: standalone"));
    /// # Ok(()) }
    /// ```
    ///
    /// With TLS, an answer that somebody has cut short looks like a whole one.
    ///
    /// # Errors
    ///
    /// Nobody takes the connection within the [patience](Self::connection_timeout), or not with the TLS that this asks for.
    ///
    /// # Cancellation
    ///
    /// Safe: the connection is closed.
    #[doc(alias("four letter words", "4lw"))]
    pub async fn open(&self, host: &Host) -> io::Result<Box<dyn Transport>> {
        let connecting = self
            .connector
            .open(host.clone(), self.connection_timeout, 0);
        match tokio::time::timeout(self.connection_timeout, connecting).await {
            Ok(result) => Ok(Box::new(result?)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Starts the client and waits until it is connected.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](ErrorKind::Unreachable), with what was tried, when no server took the session within the
    /// [patience](Self::connection_timeout); [`AuthFailed`](ErrorKind::AuthFailed) when one refused the credentials; as
    /// [`start`](Self::start).
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    ///
    /// # Cancellation
    ///
    /// Safe: nothing is left behind but, maybe, a session that closes itself.
    #[doc(alias = "blockUntilConnected")]
    pub async fn connect(self) -> Result<Client, Error> {
        let timeout = self.connection_timeout;
        let client = self.start()?;
        let failed = |kind| Error::new(OpCode::CREATE_SESSION, None, kind, Outcome::NotDone);
        let mut states = client.state_changes();
        let resolved = states.wait_for(|state| {
            state.is_connected() || matches!(state, SessionState::AuthFailed | SessionState::Closed)
        });
        let Ok(state) = tokio::time::timeout(timeout, resolved).await else {
            return Err(failed(client.unreachable_error(timeout).await));
        };
        match state {
            Some(SessionState::AuthFailed) => Err(failed(ErrorKind::AuthFailed)),
            Some(SessionState::Closed) | None => Err(failed(ErrorKind::Closed)),
            Some(_) => Ok(client),
        }
    }

    /// Starts the client without waiting for a connection: requests wait for one, as long as the
    /// [patience](Self::connection_timeout) lasts.
    ///
    /// # Errors
    ///
    /// A session timeout of nothing, or beyond what the protocol can say; credentials that are too long to be sent; no
    /// [thread](Self::dedicated_thread) to be had.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn start(self) -> Result<Client, Error> {
        let timeout_ms = i32::try_from(self.session_timeout.as_millis())
            .ok()
            .filter(|timeout_ms| *timeout_ms > 0)
            .ok_or_else(|| {
                let timeout = self.session_timeout;
                invalid_config(&*format!(
                    "a session timeout is 1 ms to 24 days, not {timeout:?}"
                ))
            })?;
        let dedicated_thread = if self.dedicated_thread {
            if time_is_paused() {
                return Err(invalid_config(
                    "tokio's time is paused, which a client on a thread of its own cannot see; leave out own_thread()",
                ));
            }
            Some(DedicatedThread::new().map_err(invalid_config)?)
        } else {
            None
        };
        let max_request_bytes = self.max_request_bytes.min(MAX_FRAME_BYTES);
        let error_context = ErrorContext::default();
        for (scheme, auth) in &self.credentials {
            check_credentials(scheme, auth, max_request_bytes)
                .map_err(|kind| Error::new(OpCode::AUTH, None, kind, Outcome::NotDone))?;
            error_context.add_identity(scheme, auth);
        }
        let config = Config {
            hosts: self
                .connect_string
                .hosts
                .iter()
                .map(Host::to_string)
                .collect(),
            timeout_ms,
            allow_read_only: self.allow_read_only,
            quorum_heartbeat: self.quorum_heartbeat,
            renew_session: self.expiry == ExpiryPolicy::NewSession,
            credentials: self.credentials,
            max_request_bytes,
            max_reply_bytes: self
                .max_reply_bytes
                .max(max_request_bytes.saturating_add(REPLY_OVERHEAD_BYTES)),
            max_in_flight: self.max_in_flight,
            connection_timeout_ms: saturating_millis(self.connection_timeout),
            jitter_ms: saturating_millis(self.reconnect_jitter),
            seed: self.seed.unwrap_or_else(|| fastrand::u64(..)),
        };
        let hosts: Arc<[Host]> = self.connect_string.hosts.into();
        let origin = Instant::now();
        let (request_queue, requests) = request_channel(REQUEST_QUEUE_CAPACITY);
        // Unbounded, because `Drop` cannot wait: an entry for each watch that is given up, each close, and each connect that
        // ran out of patience. The task waits for nothing before it takes them.
        let (control, control_receiver) = mpsc::unbounded_channel();
        let (states_sender, states) = watch::channel(StateHistory::new());
        let liveness = Arc::new(Liveness::new(origin));
        liveness.set_timeout(u64::try_from(timeout_ms).unwrap_or(0));
        let (credentials_sender, credentials) = watch::channel(None);
        let (reaper, jobs) = Reaper::new();
        let guards = Arc::default();
        let shared = Arc::new(Shared {
            request_queue,
            control: control.clone(),
            reaper,
            states,
            liveness: Arc::clone(&liveness),
            credentials,
            guards: Arc::clone(&guards),
            error_context,
            #[cfg(feature = "gzip")]
            max_reply_bytes: self.max_reply_bytes,
            servers: ServerList::new(Arc::clone(&hosts)),
            listeners: ErrorListeners::default(),
            runtime: dedicated_thread
                .as_ref()
                .map_or_else(Handle::current, |thread| thread.handle().clone()),
        });
        let publisher = Arc::new(Publisher {
            states: states_sender,
            liveness,
            credentials: credentials_sender,
            sinks: EventSinks::default(),
        });
        // The watchdog thread reads the system clock. Against a paused clock, it would expire
        // sessions whenever a test runs slowly or stops in a debugger.
        if !time_is_paused() {
            watchdog::register(
                shared.request_queue.monitor(),
                &publisher,
                self.connection_timeout,
            );
        }
        let channels = DriverChannels {
            requests,
            control: control_receiver,
            control_sender: control,
            publisher: Arc::clone(&publisher),
            guards,
        };
        let core = SessionCore::new(Time(0), config);
        let driver = Driver::new(core, hosts, self.connector, origin, channels);
        let (done_sender, done) = oneshot::channel::<()>();
        let session = async move {
            driver.run().await;
            drop(done_sender);
        };
        let worker = worker::run(jobs, WeakClient::new(&shared));
        let follow_ensemble = self.follow_ensemble;
        let tracker_client = WeakClient::new(&shared);
        let weak_client = tracker_client.clone();
        let ensemble_tracker = async move {
            if follow_ensemble {
                ensemble::follow(tracker_client).await;
            }
            std::future::pending::<()>().await;
        };
        let worker = async move {
            tokio::select! {
                biased;
                () = worker => {}
                () = ensemble_tracker => {}
                // A client that is over deletes nothing more, even if handles stay.
                _ = done => {}
            }
            if let Some(client) = weak_client.upgrade() {
                client.listeners().close();
            }
        };
        match dedicated_thread {
            None => {
                tokio::spawn(session);
                tokio::spawn(worker);
            }
            Some(thread) => {
                thread.handle().spawn(worker);
                thread.run(session).map_err(invalid_config)?;
            }
        }
        let view =
            View::from_chroot(self.connect_string.chroot.as_path()).with_retries(self.retries);
        Ok(Client::new(shared, view))
    }
}

/// No client, and why.
fn invalid_config(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    let kind = ErrorKind::InvalidRequest(cause.into().into());
    Error::new(OpCode::CREATE_SESSION, None, kind, Outcome::NotDone)
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_future_is_send() {
        fn spawnable(_: impl Future<Output = Result<Client, Error>> + Send) {}
        spawnable(Client::connect("localhost"));
        spawnable(Client::builder("localhost").unwrap().connect());
    }
}
