//! [`TestServer`], the fixture that starts a server for a test.
//!
//! `ZK_TEST_SERVER` selects the server, so that the same tests run on all of them:
//!
//! | Value | Server |
//! |---|---|
//! | not set | Simulated where possible, otherwise `embedded` with `forceSync=no` |
//! | `embedded` | An in-process `zk-server-lite` |
//! | `ensemble` | Three in-process `zk-server-lite` members |
//! | `leader`, `follower` | Like `ensemble`, but all clients connect to a member in that role |
//! | `secure` | Like `ensemble`, but the members require TLS and SASL |
//! | `apache` | Apache ZooKeeper, from `ZK_TEST_JARS` or Debian's package, with `forceSync=no` |
//!
//! On an ensemble, clients are assigned to members in round-robin order, so one client may not see
//! another's write immediately. Tests must wait for the write or call `sync`.

mod ensemble;
mod gateway;
mod simulated;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tempfile::TempDir;
use testkit::apache::{self, Distribution};
use testkit::jars::Jars;
use testkit::options::{Options, config_path};
use testkit::process::{self, Program};
use testkit::proxy::Proxy;
use testkit::raw::{four_letter, kill_session};
use testkit::sync::Mutex;
use testkit::wait::blocking;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use zk_client::__private::{BuilderExt as _, ClientExt as _};
use zk_client::{Client, ClientBuilder, ClientConfig};
use zk_server_lite::engine::EngineConfig;
use zk_server_lite::{ServerConfig, StoppedServer, ZkServer, ZkServerBuilder, zoo_cfg};

use self::ensemble::Ensemble;
use self::simulated::Simulation;

/// The environment variable that selects the server.
pub const SERVER_VAR: &str = "ZK_TEST_SERVER";

/// Returns whether [`SERVER_VAR`] is set to a non-empty value.
#[must_use]
pub fn is_selected() -> bool {
    std::env::var_os(SERVER_VAR).is_some_and(|name| !name.is_empty())
}

/// The kind of server to test against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The `zk-server-lite` engine on virtual time, without sockets or threads.
    Simulated,
    /// An in-process standalone `zk-server-lite`, listening on a TCP port.
    Embedded,
    /// An in-process ensemble of three `zk-server-lite` members, listening on TCP ports.
    Ensemble,
    /// An ensemble whose clients all connect to the leader.
    Leader,
    /// An ensemble whose clients all connect to the same follower.
    Follower,
    /// An ensemble that requires TLS and SASL.
    Secure,
    /// Apache ZooKeeper, from `ZK_TEST_JARS` or Debian's package.
    Apache,
}

impl Kind {
    /// Returns whether the server is `zk-server-lite` rather than Apache ZooKeeper.
    #[must_use]
    pub fn is_ours(self) -> bool {
        self != Self::Apache
    }

    /// Returns whether the server is an Apache ZooKeeper older than `version`.
    #[must_use]
    pub fn is_apache_before(self, version: [u32; 3]) -> bool {
        self == Self::Apache && apache::version() < version
    }

    /// Returns whether watches omit the nodes that the client cannot read (CVE-2024-23944).
    #[must_use]
    pub fn filters_events_by_acl(self) -> bool {
        // Debian's 3.8.0 has a backport of the fix.
        !self.is_apache_before([3, 9, 2])
            || ([3, 8, 4]..[3, 9, 0]).contains(&apache::version())
            || Jars::from_env() == Jars::Debian
    }

    /// Returns the kind of real server that [`SERVER_VAR`] selects.
    ///
    /// # Panics
    /// If the variable has an unknown value.
    #[must_use]
    pub fn from_env() -> Self {
        match std::env::var(SERVER_VAR).as_deref() {
            Err(_) | Ok("" | "embedded") => Self::Embedded,
            Ok("ensemble") => Self::Ensemble,
            Ok("leader") => Self::Leader,
            Ok("follower") => Self::Follower,
            Ok("secure") => Self::Secure,
            Ok("apache") => Self::Apache,
            Ok(other) => panic!(
                "invalid {SERVER_VAR}={other}: expected embedded, ensemble, leader, follower, \
                 secure or apache"
            ),
        }
    }
}

/// A simulated server, a real server or an ensemble. It stops when the last clone is dropped.
///
/// Methods panic if the server fails or does not support them. Those that are not `async` may
/// block, but are safe to call inside a runtime, because a real server runs on dedicated threads.
#[derive(Debug, Clone)]
pub struct TestServer {
    shared: Arc<Shared>,
    /// The member that all clients connect to. If `None`, clients are spread over all members.
    pinned: Option<SocketAddr>,
}

/// The address and client settings of each member that serves clients.
type Members = Vec<(SocketAddr, ClientConfig)>;

#[derive(Debug)]
struct Shared {
    kind: Kind,
    server: Server,
    members: Members,
    next_member: AtomicUsize,
    /// Declared after `server`, so that the directory is removed after the server has stopped.
    _directory: Option<TempDir>,
}

#[derive(Debug)]
enum Server {
    Simulated(Simulation),
    Standalone {
        running: Mutex<Option<ZkServer>>,
        stopped: Mutex<Option<Box<StoppedServer>>>,
    },
    Ensemble(Ensemble),
    Apache(Mutex<process::Server>, Program),
}

impl TestServer {
    /// Starts a simulated server and pauses tokio's clock if [possible](Self::can_simulate).
    /// Otherwise, starts a [real](Self::real) server.
    pub async fn start(options: Options) -> Self {
        if !Self::can_simulate() {
            return Self::real(options).await;
        }
        pause_clock();
        let config = parse_config(&options, Path::new("/in-memory"));
        Self::simulate((&config.expect("the options should be valid")).into())
    }

    /// Returns whether no real server is selected and the runtime's clock can be paused, which
    /// tokio does not support on a multi-threaded runtime.
    #[must_use]
    pub fn can_simulate() -> bool {
        !is_selected() && Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
    }

    /// Starts a simulated server, regardless of [`SERVER_VAR`], for a test with paused time. It has
    /// the given `tickTime`, TTL nodes and no limits on session timeouts.
    #[must_use]
    pub fn simulated(tick: Duration) -> Self {
        Self::simulate(EngineConfig {
            tick,
            min_session_timeout: 1,
            max_session_timeout: i32::MAX,
            secret: Some([3; 32].into()),
            extended_types: true,
            ..EngineConfig::default()
        })
    }

    fn simulate(config: EngineConfig) -> Self {
        testkit::log::init_from_env();
        let server = Server::Simulated(Simulation::start(config));
        Self::new(Kind::Simulated, server, Vec::new(), None)
    }

    /// Starts the selected server, with sockets and the system clock, and waits until it serves.
    pub async fn real(options: Options) -> Self {
        blocking(move || Self::real_blocking(options)).await
    }

    /// Like [`real`](Self::real), for tests without a runtime.
    #[must_use]
    pub fn real_blocking(mut options: Options) -> Self {
        if !is_selected() {
            // Otherwise a slow disk could cause timeouts.
            options.put("forceSync", "no");
        }
        Self::of_kind(Kind::from_env(), options)
    }

    /// Starts a real server of the given kind, regardless of [`SERVER_VAR`]. Ensemble members use
    /// simulated disks, to avoid contention on the real one.
    #[must_use]
    pub fn of_kind(kind: Kind, options: Options) -> Self {
        let temp = TempDir::new().expect("a temporary directory should be available");
        let directory = temp.path().to_owned();
        Self::launch(kind, &options, &directory, Some(temp)).expect("the server should start")
    }

    /// Starts a real server that stores its data in `directory`, which may contain another server's
    /// data. Ensemble members use `data/1`, `data/2` and so on.
    ///
    /// # Errors
    /// If the server is not installed or fails to start.
    pub fn start_in(kind: Kind, options: Options, directory: &Path) -> Result<Self, String> {
        Self::launch(kind, &options, directory, None)
    }

    fn launch(
        kind: Kind,
        options: &Options,
        directory: &Path,
        temp: Option<TempDir>,
    ) -> Result<Self, String> {
        testkit::log::init_from_env();
        let plain = |addr: SocketAddr| vec![(addr, ClientConfig::new(addr.to_string()))];
        let apache = |distribution: Distribution| {
            let program = distribution.program();
            // Apache ZooKeeper queues reads behind fsyncs, so on a slow disk the writes of one test
            // would make the reads of another time out. Killing the process still loses nothing.
            let options = options.clone().set("forceSync", "no");
            let server = process::Server::start(&program, &options, directory)?;
            let members = plain(server.addr());
            Ok::<_, String>((Server::Apache(Mutex::new(server), program), members))
        };
        let data = directory.join("data");
        let (server, members) = match kind {
            Kind::Simulated => return Err("a simulated server has no data directory".to_owned()),
            Kind::Embedded => {
                let builder = ZkServerBuilder::from_config(parse_config(options, &data)?);
                let server = block_on(builder.start()).map_err(|error| error.to_string())?;
                let members = plain(server.addr().ok_or("the server has no client port")?);
                let (running, stopped) = (Mutex::new(Some(server)), Mutex::new(None));
                (Server::Standalone { running, stopped }, members)
            }
            Kind::Ensemble | Kind::Leader | Kind::Follower | Kind::Secure => {
                let config = parse_config(options, &data)?;
                let (ensemble, members) = Ensemble::start(kind, config, temp.is_none())?;
                (Server::Ensemble(ensemble), members)
            }
            Kind::Apache => apache(Distribution::from_env()?)?,
        };
        Ok(Self::new(kind, server, members, temp))
    }

    fn new(kind: Kind, server: Server, members: Members, directory: Option<TempDir>) -> Self {
        let shared = Arc::new(Shared {
            kind,
            server,
            members,
            next_member: AtomicUsize::new(0),
            _directory: directory,
        });
        let pinned = None;
        Self { shared, pinned }
    }

    /// Returns a [real](Self::real) server with the default options that is shared by all tests
    /// that are using it at the same time.
    pub async fn shared() -> Self {
        static SHARED: Mutex<Weak<Shared>> = Mutex::new(Weak::new());
        let shared = blocking(|| {
            let mut slot = SHARED.lock();
            let start = || Self::real_blocking(Options::default()).shared;
            let shared = slot.upgrade().unwrap_or_else(start);
            *slot = Arc::downgrade(&shared);
            shared
        });
        let (shared, pinned) = (shared.await, None);
        Self { shared, pinned }
    }

    /// Returns the kind of server.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.shared.kind
    }

    /// Makes all clients connect to the same ensemble member, so that they see each other's writes
    /// without a `sync`.
    #[must_use]
    pub fn pinned(mut self) -> Self {
        self.pinned = self.simulation().is_none().then(|| self.addr());
        self
    }

    fn simulation(&self) -> Option<&Simulation> {
        match &self.shared.server {
            Server::Simulated(simulation) => Some(simulation),
            _ => None,
        }
    }

    /// Returns the address of a real server. On an ensemble, successive calls rotate through the
    /// members.
    #[must_use]
    #[track_caller]
    pub fn addr(&self) -> SocketAddr {
        let addrs = self.addrs();
        let next = || addrs[self.shared.next_member.fetch_add(1, Ordering::Relaxed) % addrs.len()];
        self.pinned.unwrap_or_else(next)
    }

    /// Returns the addresses of all members that serve clients.
    #[must_use]
    #[track_caller]
    pub fn addrs(&self) -> Vec<SocketAddr> {
        assert!(
            self.simulation().is_none(),
            "a simulated server has no socket address; use a real server for this test"
        );
        self.shared.members.iter().map(|(addr, _)| *addr).collect()
    }

    /// Returns [`addrs`](Self::addrs) as a connect string.
    #[must_use]
    pub fn connect_string(&self) -> String {
        let addrs: Vec<_> = self.addrs().iter().map(ToString::to_string).collect();
        addrs.join(",")
    }

    /// Returns a builder for a client that connects directly, with TLS and SASL if required.
    pub fn builder(&self, session_timeout: Duration) -> ClientBuilder {
        if let Some(simulation) = self.simulation() {
            return simulation.proxy().builder(session_timeout);
        }
        let addr = self.addr();
        let member = self.shared.members.iter().find(|member| member.0 == addr);
        let (_, config) = member.expect("the address is a member's");
        let builder = config.builder().expect("the settings should be valid");
        builder.session_timeout(session_timeout)
    }

    /// Connects a client directly.
    pub async fn client(&self, session_timeout: Duration) -> Client {
        let client = self.builder(session_timeout).connect().await;
        client.expect("the client should connect")
    }

    /// Starts a fault-injecting proxy. Clients connect through it with the [`Connect`] trait.
    #[must_use]
    pub fn proxy(&self) -> Proxy {
        match self.simulation() {
            Some(simulation) => simulation.proxy(),
            None => Proxy::start(self.addr()),
        }
    }

    /// Closes a client's session from another connection. See [`kill_session`].
    pub async fn kill_session(&self, client: &Client) {
        let (session_id, password) = client
            .session_credentials()
            .expect("the client should have a session");
        if let Some(simulation) = self.simulation() {
            return simulation.kill_session(session_id, &password);
        }
        let addrs = self.addrs();
        let killed = blocking(move || {
            // Kill the session on the member that the client is connected to, so that the client
            // loses its connection before it can see its ephemeral nodes disappear.
            let sid = format!("sid=0x{:x},", session_id.0);
            let has_session = |addr: &SocketAddr| {
                four_letter(*addr, "cons").is_ok_and(|connections| connections.contains(&sid))
            };
            let member = addrs.iter().copied().find(has_session);
            kill_session(member.unwrap_or(addrs[0]), session_id, password.as_bytes())
        });
        killed.await.expect("closing the session should succeed");
    }

    /// Returns the number of data and child watches on a simulated server.
    #[must_use]
    pub fn watches(&self) -> usize {
        let simulation = self.simulation().expect("the server should be simulated");
        simulation.watches()
    }

    /// Returns the number of watches on paths that start with `prefix`, as reported by `wchp` on
    /// all members.
    pub async fn watches_below(&self, prefix: &str) -> usize {
        if let Some(simulation) = self.simulation() {
            return simulation.watches_below(prefix);
        }
        let addrs = self.addrs().into_iter();
        let reports = addrs.map(|addr| four_letter(addr, "wchp"));
        let reports: Result<String, _> = blocking(move || reports.collect()).await;
        let (mut count, mut matches) = (0, false);
        for line in reports.expect("every member should reply to wchp").lines() {
            if line.starts_with('/') {
                matches = line.starts_with(prefix);
            } else if matches && !line.trim().is_empty() {
                count += 1;
            }
        }
        count
    }

    /// Kills a real server, or every member of the ensemble. The data and ports are kept.
    pub fn kill(&self) {
        match &self.shared.server {
            Server::Simulated(_) => panic!("a simulated server cannot be killed"),
            Server::Standalone { running, stopped } => {
                if let Some(server) = running.lock().take() {
                    *stopped.lock() = Some(Box::new(block_on(server.crash())));
                }
            }
            Server::Ensemble(ensemble) => ensemble.kill(),
            Server::Apache(server, _) => server.lock().kill(),
        }
    }

    /// Kills the server if it is running, then restarts it with the same data and ports.
    pub fn restart(&self) {
        self.kill();
        let restarted = match &self.shared.server {
            Server::Simulated(_) => unreachable!("`kill` has panicked"),
            Server::Standalone { running, stopped } => {
                let stopped = stopped.lock().take().expect("an earlier restart failed");
                block_on(stopped.restart())
                    .map(|server| *running.lock() = Some(server))
                    .map_err(|error| error.to_string())
            }
            Server::Ensemble(ensemble) => ensemble.restart().map_err(|error| error.to_string()),
            Server::Apache(server, program) => server.lock().restart(program),
        };
        restarted.expect("the server should restart");
    }
}

/// An extension trait for connecting clients through a TCP or in-memory [`Proxy`].
///
/// It is defined here because `testkit` must not depend on the client.
pub trait Connect {
    /// Returns a builder for a client that connects through the proxy.
    fn builder(&self, session_timeout: Duration) -> ClientBuilder;

    /// Connects a client through the proxy, and panics if that fails.
    fn client(&self, session_timeout: Duration) -> impl Future<Output = Client> + Send {
        let builder = self.builder(session_timeout);
        async { builder.connect().await.expect("the client should connect") }
    }
}

impl Connect for Proxy {
    fn builder(&self, session_timeout: Duration) -> ClientBuilder {
        if !self.is_in_memory() {
            return tcp_builder(self.addr(), session_timeout);
        }
        let proxy = self.clone();
        Client::builder("simulated")
            .expect("the host name is valid")
            .session_timeout(session_timeout)
            .without_reconnect_jitter()
            .seed(fastrand::u64(..))
            .connector(move |_| {
                let proxy = proxy.clone();
                async move { Ok(proxy.connect().await) }
            })
    }
}

pub(crate) fn tcp_builder(addr: SocketAddr, session_timeout: Duration) -> ClientBuilder {
    let builder =
        Client::builder(addr.to_string()).expect("a socket address is a valid connect string");
    builder.session_timeout(session_timeout)
}

/// Pauses tokio's clock unless it is already paused.
///
/// Tokio panics if the clock is paused twice, and has no API to check whether it is paused.
fn pause_clock() {
    let before = tokio::time::Instant::now();
    let system = std::time::Instant::now();
    while system.elapsed().is_zero() {}
    if tokio::time::Instant::now() != before {
        tokio::time::pause();
    }
}

/// Parses test options as `zoo.cfg` text, treating warnings as errors.
fn parse_config(options: &Options, data: &Path) -> Result<ServerConfig, String> {
    let mut text = format!(
        "dataDir={}\nclientPortAddress=127.0.0.1\nclientPort=0\n",
        config_path(data)
    );
    for (key, value) in options.iter() {
        text.push_str(&format!("{key}={value}\n"));
    }
    let parsed = zoo_cfg::parse(&text);
    if !parsed.warnings.is_empty() {
        return Err(format!(
            "test options caused configuration warnings: {:?}",
            parsed.warnings
        ));
    }
    parsed.config.map_err(|error| error.to_string())
}

/// Runs a future to completion on a dedicated thread and runtime.
fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let run = || {
        let runtime = Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime should start").block_on(future)
    };
    let joined = std::thread::scope(|scope| scope.spawn(run).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
