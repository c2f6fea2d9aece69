//! The server used by test fixtures.
//!
//! By default, this is a simulated server that runs on virtual time. Set `ZK_TEST_SERVER` to use a
//! real server.
//!
//! The same tests run on simulated and real servers. In simulation, timeouts elapse instantly and
//! do not depend on the machine's load. CI also runs the tests on real servers.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::raw::{four_letter, kill_session};
use testkit::wait::blocking;
use tokio::runtime::{Handle, RuntimeFlavor};
use zk_client::{Client, ClientBuilder};

use crate::embedded;
use crate::simulated::SimulatedServer;
use crate::target::{self, Target};

/// The simulated or real server that a test runs against.
#[derive(Debug, Clone)]
pub enum Backend {
    /// The `zk-server-lite` engine, running on tokio's paused clock.
    Simulated(SimulatedServer),
    /// A server that uses real sockets and the system clock.
    Real {
        /// The server or ensemble.
        target: Arc<Target>,
        /// The member that all clients connect to. If `None`, clients are spread over all members.
        pinned: Option<SocketAddr>,
    },
}

impl Backend {
    /// Starts a simulated server if possible, or falls back to a real server.
    ///
    /// # Panics
    /// If the server does not start.
    pub async fn start(options: Options) -> Self {
        match Self::simulated(&options) {
            Some(simulated) => simulated,
            None => Self::real(Arc::new(
                Target::start_async(options)
                    .await
                    .expect("the server should start"),
            )),
        }
    }

    /// Pauses tokio's clock and starts a simulated server.
    ///
    /// Returns `None` if `ZK_TEST_SERVER` selects a real server, or if the runtime is
    /// multi-threaded. Tokio cannot pause the clock of a multi-threaded runtime.
    ///
    /// # Panics
    /// If an option is invalid.
    #[must_use]
    pub fn simulated(options: &Options) -> Option<Self> {
        let flavor = Handle::current().runtime_flavor();
        if target::is_selected() || flavor != RuntimeFlavor::CurrentThread {
            return None;
        }
        testkit::log::init_from_env();
        pause_clock();
        let config = embedded::parse_config(options, Path::new("/in-memory"))
            .expect("the options should be valid");
        Some(Self::Simulated(SimulatedServer::with_config(
            (&config).into(),
        )))
    }

    /// Creates a backend for a real server that is already running.
    #[must_use]
    pub fn real(target: Arc<Target>) -> Self {
        let pinned = None;
        Self::Real { target, pinned }
    }

    /// Makes all clients connect to the same ensemble member, so that they see each other's writes
    /// without a `sync`.
    #[must_use]
    pub fn pinned(mut self) -> Self {
        if let Self::Real { target, pinned } = &mut self {
            *pinned = Some(target.addr());
        }
        self
    }

    /// Returns the address that the next client should connect to.
    ///
    /// # Panics
    /// If the server is simulated.
    #[must_use]
    #[track_caller]
    pub fn addr(&self) -> SocketAddr {
        match self {
            Self::Simulated(_) => {
                panic!("a simulated server has no socket address; use a real server for this test")
            }
            Self::Real { target, pinned } => pinned.unwrap_or_else(|| target.addr()),
        }
    }

    /// Returns a builder for a client that connects directly to the server.
    ///
    /// # Panics
    /// If the server's certificates cannot be read.
    pub fn builder(&self, session_timeout: Duration) -> ClientBuilder {
        match self {
            Self::Simulated(server) => server.proxy().builder(session_timeout),
            Self::Real { target, .. } => {
                let builder = target.client_config(self.addr()).builder();
                builder
                    .expect("the settings are valid")
                    .session_timeout(session_timeout)
            }
        }
    }

    /// Creates a client that is connected directly to the server.
    ///
    /// # Panics
    /// If the client cannot connect.
    pub async fn client(&self, session_timeout: Duration) -> Client {
        let client = self.builder(session_timeout).connect().await;
        client.expect("the client should connect")
    }

    /// Starts a proxy in front of the server. Use the [`Connect`] trait to connect clients through
    /// it.
    ///
    /// # Panics
    /// If no port is available.
    pub async fn proxy(&self) -> Proxy {
        match self {
            Self::Simulated(server) => server.proxy(),
            Self::Real { .. } => Proxy::start(self.addr())
                .await
                .expect("a port should be available"),
        }
    }

    /// Closes a client's session from another connection. See [`kill_session`] for details.
    ///
    /// # Panics
    /// If the client has no session, or the server is unreachable.
    pub async fn kill_session(&self, client: &Client) {
        let (session_id, password) = client
            .session_credentials()
            .expect("the client should have a session");
        let addrs = match self {
            Self::Simulated(server) => return server.kill_session(session_id, &password),
            Self::Real { target, .. } => target.addrs(),
        };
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

    /// Returns the total number of watches on paths that start with `prefix`, as reported by `wchp`
    /// on all members.
    ///
    /// # Panics
    /// If a server is unreachable.
    pub async fn watches_below(&self, prefix: &str) -> usize {
        let addrs = match self {
            Self::Simulated(server) => return server.watches_below(prefix),
            Self::Real { target, .. } => target.addrs(),
        };
        let reports = addrs.into_iter().map(|addr| four_letter(addr, "wchp"));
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
            .reconnect_jitter(Duration::ZERO)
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
