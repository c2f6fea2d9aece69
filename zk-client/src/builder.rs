//! The client builder, which configures a client and starts its session task.
//!
//! This module passes the options on to the session core, which implements them.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use zk_proto::frame::DEFAULT_MAX_FRAME_BYTES;
use zk_proto::session::Secret;
use zk_proto::{OpCode, ZPath};
use zk_seed::WallClock;

use crate::__private::Extensions;
use crate::background::ErrorListeners;
use crate::background_delete::queue::DeleteQueue;
use crate::background_delete::worker;
use crate::client::{Client, Shared, WeakClient};
use crate::core::{Config, SessionCore, Time, check_credentials};
use crate::driver::dedicated_thread::DedicatedThread;
use crate::driver::mailbox::EventSinks;
use crate::driver::publisher::Publisher;
use crate::driver::request_queue::request_channel;
use crate::driver::sasl::Sasl;
use crate::driver::stream::{Transport, time_is_paused};
use crate::driver::transport::Connector;
use crate::driver::{Driver, DriverChannels};
use crate::error::{Error, ErrorKind, Outcome};
use crate::error_context::ErrorContext;
use crate::health::SessionMonitor;
use crate::hosts::ensemble;
use crate::hosts::{ConnectString, Host};
use crate::liveness::Liveness;
use crate::ops::IntoData;
use crate::ops::chroot::check_chroot;
use crate::retry::{Retry, RetryMode};
use crate::security::{ConfigError, SaslConfig};
use crate::session::{SessionState, StateHistory};
use crate::sync::Mutex;
use crate::view::View;
use crate::wall_clock::default_wall_clock;

/// The default session timeout. This and the default connection timeout are the same as in Curator.
const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The default maximum reply size.
///
/// Servers do not limit the size of replies. This limit is large enough for a long list of
/// children, or for any node that a server accepts by default.
const DEFAULT_MAX_REPLY_BYTES: usize = 64 << 20;
/// The extra space reserved for a reply's header and `Stat`.
///
/// Because of this overhead, the reply to a read can be larger than the request that wrote the
/// data.
const REPLY_OVERHEAD_BYTES: usize = 1024;
/// An upper bound on the size of a `closeSession` transaction without its paths.
const CLOSE_OVERHEAD_BYTES: usize = 128;
/// The largest frame length that the protocol can encode.
const MAX_FRAME_BYTES: usize = i32::MAX as usize;
/// The default maximum number of in-flight requests.
///
/// This is enough to saturate any connection. Once the limit is reached, the request queue fills up
/// and applies backpressure to callers.
const DEFAULT_MAX_IN_FLIGHT: usize = 4096;
const REQUEST_QUEUE_CAPACITY: usize = 1024;
/// The default maximum delay before the first reconnect attempt.
///
/// The delay keeps clients from all reconnecting at once after a server fails, and is too short for
/// users to notice.
const RECONNECT_JITTER: Duration = Duration::from_millis(100);

/// Determines what the client does when its session expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum ExpiryPolicy {
    /// Open a new session automatically, as Curator does.
    ///
    /// The old session's watches, ephemeral nodes and locks are gone. The new session has a
    /// different session id.
    #[default]
    NewSession,
    /// Close the client and fail all further requests, as Apache ZooKeeper's client does.
    Close,
}

/// A builder for a [`Client`] with custom options, created by [`Client::builder`].
///
/// To take the options from the environment or a file, use `ClientConfig` (feature `config`, or
/// `client-config` in `zk-recipes`).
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
#[derive(Clone)]
#[must_use = "a builder does nothing until you call `connect` or `start`"]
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
    max_ephemeral_bytes: Option<usize>,
    max_in_flight: usize,
    reconnect_jitter: Duration,
    seed: Option<u64>,
    pub(crate) connector: Connector,
    sasl: Option<Result<Sasl, ConfigError>>,
    retries: RetryMode,
    without_containers: bool,
    dedicated_thread: bool,
    follow_ensemble: bool,
    pub(crate) wall_clock: Option<WallClock>,
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `Secret` redacts the credentials.
        f.debug_struct("ClientBuilder")
            .field("connect_string", &self.connect_string)
            .field("session_timeout", &self.session_timeout)
            .field("allow_read_only", &self.allow_read_only)
            .field("quorum_heartbeat", &self.quorum_heartbeat)
            .field("expiry", &self.expiry)
            .field("credentials", &self.credentials)
            .field("connector", &self.connector)
            .field("sasl", &self.sasl)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to ZooKeeper with the default [`ClientBuilder`] options.
    ///
    /// `hosts` is a connect string of the form `host[:port][,host[:port]...][/chroot]`. The port
    /// defaults to 2181. To specify a port for an IPv6 address, put the address in brackets:
    /// `[::1]:2181`. The chroot applies to all hosts; write it once after the last host, or repeat
    /// the same chroot after each one. Its node must exist.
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
    /// Fails if the connect string is malformed, or for any reason listed under
    /// [`ClientBuilder::connect`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If a session was already established, it is closed in the background.
    #[doc(alias = "newClient")]
    pub async fn connect(hosts: impl AsRef<str>) -> Result<Self, Error> {
        Self::builder(hosts)?.connect().await
    }

    /// Returns a builder for configuring a client before it connects.
    ///
    /// See [`connect`](Self::connect) for the format of the connect string.
    ///
    /// # Errors
    ///
    /// Fails if the connect string is malformed. The error message shows the expected format.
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
            max_ephemeral_bytes: None,
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            reconnect_jitter: RECONNECT_JITTER,
            seed: None,
            connector: Connector::Tcp,
            sasl: None,
            retries: RetryMode::default(),
            without_containers: false,
            dedicated_thread: false,
            follow_ensemble: false,
            wall_clock: None,
        })
    }

    /// Returns the servers in the connect string, in the order given.
    pub fn hosts(&self) -> &[Host] {
        &self.connect_string.hosts
    }

    /// Returns the chroot in the connect string, or `/` if there is none.
    pub fn chroot(&self) -> ZPath<'_> {
        self.connect_string.chroot.as_path()
    }

    /// Sets the session timeout to request. Defaults to 60 seconds.
    ///
    /// The ensemble expires the session if it receives nothing from the client for this long. The
    /// value must be between 1 ms and 24 days. The server may negotiate a different timeout, in
    /// which case the negotiated value is used. Apache ZooKeeper allows timeouts between 2 and 20
    /// times its `tickTime`.
    ///
    /// A crashed process keeps its locks and leadership for this long. Choose no more than the
    /// failover delay you can accept, and at least four times the longest pause that a holder must
    /// survive, such as a ZooKeeper leader election.
    #[doc(alias = "sessionTimeoutMs")]
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.session_timeout = timeout;
        self
    }

    /// Sets how long to wait for a connection. Defaults to 15 seconds, as in Curator.
    ///
    /// The timeout applies to the first connection in [`connect`](Self::connect), and to any
    /// request made while the client is disconnected. When it elapses, the request fails with
    /// [`Unreachable`](ErrorKind::Unreachable) without taking effect. All requests queued after it
    /// fail too, so that a later write is never applied without an earlier one. With a [retry
    /// policy](Client::with_retry), each attempt gets the full timeout. If the session expires,
    /// queued requests wait for the next session.
    ///
    /// `Duration::MAX` waits forever. `Duration::ZERO` makes requests fail immediately while the
    /// client is disconnected. If you use a zero timeout, create the client with
    /// [`start`](Self::start), because [`connect`](Self::connect) would also fail immediately.
    #[doc(alias = "connectionTimeoutMs")]
    pub fn connection_timeout(mut self, timeout: Duration) -> Self {
        self.connection_timeout = timeout;
        self
    }

    /// Sets the retry policy for operations that fail with a transient error.
    ///
    /// See [`Client::with_retry`] for details. [By default](crate::retry#default-behavior), the
    /// client retries only operations that are always safe to retry.
    #[doc(alias("retryPolicy", "command_retry"))]
    pub fn retry(mut self, retry: impl Into<Retry>) -> Self {
        self.retries = RetryMode::Policy(retry.into());
        self
    }

    /// Disables retries, so that each operation returns the first error it encounters.
    pub fn without_retries(mut self) -> Self {
        self.retries = RetryMode::Off;
        self
    }

    /// Creates persistent nodes in place of container nodes, including in every recipe. See
    /// [`Client::without_containers`].
    #[doc(alias("dontUseContainerParents", "useContainerParentsIfAvailable"))]
    pub fn without_containers(mut self) -> Self {
        self.without_containers = true;
        self
    }

    /// Lets the client connect to read-only servers.
    ///
    /// A read-only server is partitioned from its quorum and may serve stale data. While connected
    /// to one, the client keeps looking for a read-write server.
    #[doc(alias("canBeReadOnly", "read_only"))]
    pub fn allow_read_only(mut self) -> Self {
        self.allow_read_only = true;
        self
    }

    /// Disables the [quorum heartbeats](Client::quorum_heartbeat) that confirm that the session is
    /// alive.
    ///
    /// Locks rely on the safety deadline that [`safe_for`](Client::safe_for) reports. Without
    /// heartbeats, every reply from the server extends that deadline.
    ///
    /// It is safe to disable heartbeats with a standalone server. In an ensemble, however, a
    /// network partition can cut off both a lock holder and its server from the quorum. The holder
    /// then keeps working after another client has acquired the lock, possibly for more than
    /// `syncLimit` ticks. If you disable heartbeats in an ensemble, the resource that the lock
    /// protects must check fencing tokens.
    pub fn without_quorum_heartbeat(mut self) -> Self {
        self.quorum_heartbeat = false;
        self
    }

    /// Sets what happens when the session expires. By default, the client opens a new session.
    pub fn on_expiry(mut self, policy: ExpiryPolicy) -> Self {
        self.expiry = policy;
        self
    }

    /// Adds credentials to send at the start of every connection. See [`Client::add_auth`].
    #[doc(alias("authorization", "auth_data"))]
    pub fn auth(mut self, scheme: impl Into<String>, auth: impl IntoData) -> Self {
        self.credentials
            .push((scheme.into(), auth.into_data().into()));
        self
    }

    /// Logs in with SASL on every connection. Requires the `sasl` or `kerberos` feature.
    ///
    /// The client sends nothing else and is not connected until both sides are authenticated. ACLs
    /// then refer to it as `sasl:NAME`. It never continues anonymously:
    ///
    /// * If a server or the KDC rejects the credentials, the client terminates with
    ///   [`AuthFailed`](ErrorKind::AuthFailed).
    /// * If the KDC is unreachable, the ticket cache has expired, or a server has no SASL or fails
    ///   to prove its identity, that connection attempt fails and the client keeps trying.
    ///
    /// This method reads the JAAS file and keytab with blocking I/O. [`start`](Self::start) returns
    /// any error.
    ///
    /// ```
    /// # #[cfg(not(feature = "sasl"))] fn main() {}
    /// # #[cfg(feature = "sasl")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::builder().sasl_user("app", "secret").start().await?;
    /// # let hosts = server.connect_string();
    /// use zk_client::{Client, SaslConfig};
    ///
    /// let sasl = SaslConfig::digest_md5("app", "secret");
    /// let client = Client::builder(hosts)?.sasl(sasl).connect().await?;
    /// # client.close().await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias("with_sasl", "sasl_options", "kerberos", "jaas"))]
    pub fn sasl(mut self, config: SaslConfig) -> Self {
        self.sasl = Some(Sasl::new(&config));
        self
    }

    #[cfg(feature = "config")]
    pub(crate) fn try_sasl(mut self, config: &SaslConfig) -> Result<Self, ConfigError> {
        self.sasl = Some(Ok(Sasl::new(config)?));
        Ok(self)
    }

    /// Sets the maximum request size in bytes. Defaults to 1,048,575, the servers' default limit.
    ///
    /// A server that receives an oversized request closes the connection without replying, which
    /// fails every request on that connection. The client therefore rejects such a request locally
    /// with [`RequestTooLarge`](ErrorKind::RequestTooLarge). The size includes the path, data and
    /// ACL, and all operations of a multi.
    ///
    /// Keep this at or below `jute.maxbuffer` on every server and on any Java client that reads the
    /// same nodes.
    #[doc(alias = "jute.maxbuffer")]
    pub fn max_request_bytes(mut self, bytes: usize) -> Self {
        self.max_request_bytes = bytes;
        self
    }

    /// Sets the maximum reply size in bytes. Defaults to 64 MiB.
    ///
    /// Servers do not limit the size of replies, so a list of children, for example, can be very
    /// large. The client discards an oversized reply without buffering it and fails the request
    /// with [`ReplyTooLarge`](ErrorKind::ReplyTooLarge).
    ///
    /// The effective limit is always at least 1 KiB above
    /// [`max_request_bytes`](Self::max_request_bytes), so that the client can read back anything it
    /// writes.
    #[doc(alias = "jute.maxbuffer")]
    pub fn max_reply_bytes(mut self, bytes: usize) -> Self {
        self.max_reply_bytes = bytes;
        self
    }

    /// Limits the total size of the paths of a session's ephemeral nodes, in bytes. Defaults to
    /// just under [`max_request_bytes`](Self::max_request_bytes), or about 10,000 locks.
    ///
    /// Apache ZooKeeper logs these paths in one record when the session ends, and may be unable to
    /// restart if that exceeds `jute.maxbuffer`. A create that could exceed this limit fails with
    /// [`TooManyEphemerals`](ErrorKind::TooManyEphemerals). A node counts as its full path on the
    /// server plus four bytes. Raise this only after raising `jute.maxbuffer` on every server.
    pub fn max_ephemeral_bytes(mut self, bytes: usize) -> Self {
        self.max_ephemeral_bytes = Some(bytes);
        self
    }

    /// Sets the maximum number of in-flight requests. Defaults to 4096.
    ///
    /// Additional requests wait until earlier ones complete. While a
    /// [quorum heartbeat](Client::quorum_heartbeat) is running, large requests and replies are also
    /// limited by the connection's throughput.
    pub fn max_in_flight(mut self, requests: usize) -> Self {
        self.max_in_flight = requests;
        self
    }

    /// Keeps the client's server list in sync with the ensemble configuration.
    ///
    /// The client reads the list from the ensemble as soon as it connects and again
    /// whenever the membership changes. The connect string then needs only one server that is
    /// reachable at startup, though it is safer to list several. See [`Client::update_hosts`] for
    /// how a new list affects the connection.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let ensemble = zk_server_lite::ZkEnsemble::start(3).await?;
    /// # let standalone = zk_server_lite::ZkServer::start().await?;
    /// # let member = ensemble.member(0).expect("member 0 is running");
    /// # for (hosts, count) in [(member.connect_string(), 3), (standalone.connect_string(), 1)] {
    /// use zk_client::{Client, Host};
    ///
    /// // `hosts` lists only one of the three servers, such as "zk1:2181".
    /// let client = Client::builder(hosts)?.follow_ensemble().connect().await?;
    ///
    /// // `connect` does not wait for the server list. If that server is about to stop, fetch it.
    /// let config = client.get_config().await?;
    /// let members = Host::from_ensemble_config(&String::from_utf8_lossy(&config.data));
    /// if members.is_empty() {
    ///     eprintln!("the configuration has no client addresses, so list every server in `hosts`");
    /// } else {
    ///     let members: Vec<_> = members.iter().map(Host::to_string).collect();
    ///     client.update_hosts(members.join(","))?;
    /// }
    /// # assert_eq!(client.hosts().len(), count);
    /// # }
    /// # Ok(()) }
    /// ```
    ///
    /// Unlike in Curator, this option is disabled by default. The configuration contains the
    /// addresses that the servers use to reach each other. A client may be unable to reach those
    /// addresses if it uses port forwarding or runs in another network.
    ///
    /// The option has no effect with a standalone server, or if the configuration has no usable
    /// client addresses. That is the case when `clientPort` is a separate setting in `zoo.cfg`, or
    /// when a server is listed as `0.0.0.0`.
    ///
    /// Servers that use different host names for each other report different lists. The client
    /// applies each distinct list only once.
    #[doc(alias("ensembleTracker", "EnsembleProvider", "EnsembleTracker"))]
    pub fn follow_ensemble(mut self) -> Self {
        self.follow_ensemble = true;
        self
    }

    /// Runs the session on a dedicated thread with its own small runtime, like the Java client.
    ///
    /// This keeps the session alive even while the application's runtime threads are blocked. By
    /// default the session runs as a task on the runtime that starts the client, which is
    /// sufficient if blocking work goes through [`spawn_blocking`](tokio::task::spawn_blocking).
    ///
    /// The cost is one thread per session and a thread handoff for every request and reply, which
    /// slows down small requests. Behavior is otherwise unchanged: the session still closes when
    /// the runtime that started the client shuts down. A custom [`connector`](Self::connector) is
    /// called on the dedicated thread.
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
    /// The dedicated thread has its own clock, so [`start`](Self::start) fails if this option is
    /// set while tokio's time is paused.
    #[doc(alias("SendThread", "EventThread"))]
    pub fn dedicated_thread(mut self) -> Self {
        self.dedicated_thread = true;
        self
    }

    /// Connects over TLS. Requires the `rustls` feature.
    ///
    /// The connect string must use the servers' TLS ports (`secureClientPort`). `config` supplies
    /// the trusted CAs and the client certificate, which servers require unless they set
    /// `ssl.clientAuth=none`. The server certificate's `subjectAltName` must match the host in the
    /// connect string.
    ///
    /// ```no_run
    /// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
    /// use zk_client::{Client, TlsConfig};
    ///
    /// let tls = TlsConfig::new("ca.pem").identity("client.pem", "client.key").load()?;
    /// let client = Client::builder("zk1.example.com:2281")?.tls(tls).connect().await?;
    /// # client.close().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// For anything that [`TlsConfig`](crate::TlsConfig) does not cover, build the configuration
    /// with rustls, which is re-exported as `zk_client::rustls`.
    ///
    /// This replaces any previously set [`connector`](Self::connector).
    ///
    /// [`follow_ensemble`](Self::follow_ensemble) then follows the
    /// [secure addresses](Host::secure_from_ensemble_config). Unless every server has one, it keeps
    /// the server list and logs one warning.
    #[cfg(feature = "rustls-no-provider")]
    #[doc(alias("secureClientPort", "zookeeper.client.secure"))]
    pub fn tls(mut self, config: impl Into<Arc<tokio_rustls::rustls::ClientConfig>>) -> Self {
        self.connector = Connector::Tls(config.into());
        self
    }

    /// Sets a custom function for opening connections, replacing the built-in TCP and TLS
    /// transports.
    ///
    /// Use this to connect through a proxy or to an in-process server. On every connection attempt,
    /// the client calls the function with one of the hosts from the connect string. An attempt is
    /// canceled if it takes longer than the session timeout divided by the number of hosts.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use zk_client::Client;
    /// use zk_server_lite::ZkServer;
    ///
    /// let server = ZkServer::builder().without_port().start().await?;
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

    /// Opens a raw connection to `host` that can be used to send a four-letter-word command.
    ///
    /// No session is created. The connection uses the transport configured on this builder: TCP,
    /// TLS or a custom connector.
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
    /// let mut response = String::new();
    /// connection.read_to_string(&mut response).await?;
    /// assert!(response.contains("Mode: standalone"));
    /// # Ok(()) }
    /// ```
    ///
    /// Even over TLS, a truncated response cannot be distinguished from a complete one.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established within the [connection
    /// timeout](Self::connection_timeout), or if the TLS handshake fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future closes the connection.
    #[doc(alias("four letter words", "4lw"))]
    pub async fn open(&self, host: &Host) -> io::Result<Box<dyn Transport>> {
        open_address(self, host, 0).await
    }

    /// Starts the client and waits until it is connected.
    ///
    /// If the connect string has a chroot, this also checks that the node exists, within the rest
    /// of the [connection timeout](Self::connection_timeout). A check that fails or times out is
    /// ignored. A server that enforces authentication rejects any request without credentials, so
    /// pass them to [`auth`](Self::auth), not [`Client::add_auth`].
    ///
    /// # Errors
    ///
    /// * [`Unreachable`](ErrorKind::Unreachable) if no session was established within the
    ///   [connection timeout](Self::connection_timeout). The error describes the last attempt for
    ///   each host.
    /// * [`AuthFailed`](ErrorKind::AuthFailed) if a server rejected the credentials.
    /// * [`NoNode`](Error::is_no_node) if the chroot does not exist. Create it using a client that
    ///   connects without a chroot.
    /// * Any error from [`start`](Self::start).
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If a session was already established, it is closed in the background.
    #[doc(alias = "blockUntilConnected")]
    pub async fn connect(self) -> Result<Client, Error> {
        self.start_and_wait().await
    }

    fn start_and_wait(self) -> BoxFuture<'static, Result<Client, Error>> {
        Box::pin(async move {
            let timeout = self.connection_timeout;
            let started = Instant::now();
            let client = self.start()?;
            let failed = |kind| Error::new(OpCode::CREATE_SESSION, None, kind, Outcome::NotDone);
            let mut states = client.state_changes();
            let resolved = states.wait_for(|state| {
                state.is_connected()
                    || matches!(state, SessionState::AuthFailed | SessionState::Closed)
            });
            let Ok(state) = tokio::time::timeout(timeout, resolved).await else {
                let error = failed(client.unreachable_error(timeout).await);
                return Err(client.shared().monitor.add_io_cause(error));
            };
            match state {
                Some(SessionState::AuthFailed) => {
                    Err(client.terminated_error(OpCode::CREATE_SESSION, None))
                }
                Some(SessionState::Closed) | None => Err(failed(ErrorKind::Closed)),
                Some(_) => {
                    let remaining = timeout.saturating_sub(started.elapsed());
                    fail_if_chroot_is_missing(&client, remaining).await?;
                    Ok(client)
                }
            }
        })
    }

    /// Starts the client without waiting for a connection.
    ///
    /// Requests wait for a connection for up to the [connection timeout](Self::connection_timeout).
    /// Unlike [`connect`](Self::connect), this cannot check that the chroot exists.
    ///
    /// # Errors
    ///
    /// Fails if the session timeout is out of range, if the credentials exceed the request size
    /// limit, if the [SASL settings](Self::sasl) are invalid, or if the [dedicated
    /// thread](Self::dedicated_thread) cannot be started.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn start(self) -> Result<Client, Error> {
        let timeout_ms = i32::try_from(self.session_timeout.as_millis())
            .ok()
            .filter(|timeout_ms| *timeout_ms > 0)
            .ok_or_else(|| {
                let timeout = self.session_timeout;
                invalid_config(&*format!(
                    "session timeout must be between 1 ms and 24 days, got {timeout:?}"
                ))
            })?;
        let sasl = self.sasl.transpose()?;
        let dedicated_thread = if self.dedicated_thread {
            if time_is_paused() {
                return Err(invalid_config(
                    "cannot use a dedicated thread while tokio's time is paused, because the \
                     thread has its own clock; remove the call to dedicated_thread()",
                ));
            }
            Some(DedicatedThread::new().map_err(invalid_config)?)
        } else {
            None
        };
        let max_request_bytes = self.max_request_bytes.min(MAX_FRAME_BYTES);
        let error_context = ErrorContext::default();
        if sasl.is_some() {
            error_context.add_identity("sasl", &Secret::default());
        }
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
            max_ephemeral_bytes: self
                .max_ephemeral_bytes
                .unwrap_or_else(|| max_request_bytes.saturating_sub(CLOSE_OVERHEAD_BYTES)),
            max_in_flight: self.max_in_flight,
            connection_timeout_ms: saturating_millis(self.connection_timeout),
            jitter_ms: saturating_millis(self.reconnect_jitter),
            seed: self.seed.unwrap_or_else(|| fastrand::u64(..)),
        };
        let hosts: Arc<[Host]> = self.connect_string.hosts.into();
        let origin = Instant::now();
        let (request_queue, requests) = request_channel(REQUEST_QUEUE_CAPACITY);
        // The channel is unbounded because `Drop` cannot wait for capacity. It does not grow large,
        // because the session task drains it promptly. Dropping a watch, calling `close` or timing
        // out in `connect` sends just one message.
        let (control, control_receiver) = mpsc::unbounded_channel();
        let (states_sender, states) = watch::channel(StateHistory::new());
        let liveness = Arc::new(Liveness::new(origin));
        liveness.set_timeout(u64::try_from(timeout_ms).unwrap_or(0));
        let (credentials_sender, credentials) = watch::channel(None);
        let (delete_queue, jobs) = DeleteQueue::new();
        let guards = Arc::default();
        let monitor = Arc::new(SessionMonitor::new());
        let shared = Arc::new(Shared {
            extensions: Extensions::default(),
            request_queue,
            control: control.clone(),
            delete_queue,
            states,
            liveness: Arc::clone(&liveness),
            credentials,
            guards: Arc::clone(&guards),
            pending_items: Arc::default(),
            error_context,
            monitor: Arc::clone(&monitor),
            #[cfg(feature = "gzip")]
            max_reply_bytes: config.max_reply_bytes,
            servers: Mutex::new(Arc::clone(&hosts)),
            connection_timeout: self.connection_timeout,
            max_ephemeral_bytes: config.max_ephemeral_bytes,
            listeners: ErrorListeners::default(),
            wall_clock: self.wall_clock.unwrap_or_else(default_wall_clock),
            runtime: dedicated_thread
                .as_ref()
                .map_or_else(Handle::current, |thread| thread.handle().clone()),
        });
        let publisher = Publisher {
            states: states_sender,
            liveness,
            credentials: credentials_sender,
            sinks: EventSinks::default(),
            monitor,
        };
        let channels = DriverChannels {
            requests,
            control: control_receiver,
            control_sender: control,
            publisher,
            guards,
        };
        let core = SessionCore::new(Time(0), config);
        let uses_tls = self.connector.uses_tls();
        let driver = Driver::new(core, hosts, self.connector, sasl, channels);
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
                ensemble::follow(tracker_client, uses_tls).await;
            }
            std::future::pending::<()>().await;
        };
        let worker = async move {
            tokio::select! {
                biased;
                () = worker => {}
                () = ensemble_tracker => {}
                // Stop background deletes once the session task exits, even if handles remain.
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
        let view = View {
            retries: self.retries,
            without_containers: self.without_containers,
            ..View::from_chroot(self.connect_string.chroot.as_path())
        };
        Ok(Client::new(shared, view))
    }
}

/// Like [`ClientBuilder::open`], but first tries the address at `index` among those that `host`
/// resolves to. One name often stands for a whole ensemble.
pub async fn open_address(
    builder: &ClientBuilder,
    host: &Host,
    index: usize,
) -> io::Result<Box<dyn Transport>> {
    let timeout = builder.connection_timeout;
    let connecting = builder.connector.open(host.clone(), timeout, index);
    match tokio::time::timeout(timeout, connecting).await {
        Ok(result) => Ok(Box::new(result?)),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

#[cfg(feature = "unstable-internals")]
impl crate::__private::BuilderExt for ClientBuilder {
    fn without_reconnect_jitter(mut self) -> Self {
        self.reconnect_jitter = Duration::ZERO;
        self
    }

    fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }
}

/// Fails only on proof that the chroot does not exist.
async fn fail_if_chroot_is_missing(client: &Client, timeout: Duration) -> Result<(), Error> {
    let client = client.without_retries();
    let check = check_chroot(&client, OpCode::CREATE_SESSION, None);
    match tokio::time::timeout(timeout, check).await {
        Ok(Err(error)) if error.is_no_node() => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn invalid_config(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    let kind = ErrorKind::InvalidRequest(cause.into().into());
    Error::new(OpCode::CREATE_SESSION, None, kind, Outcome::NotDone)
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts to an error of kind [`InvalidRequest`](ErrorKind::InvalidRequest).
impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        let io_cause = error.io_cause.clone();
        invalid_config(error).with_io_cause(io_cause)
    }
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
