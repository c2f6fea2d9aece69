//! The server that a test fixture uses. It is simulated on virtual time unless `ZK_TEST_SERVER` is
//! set.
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

/// A server for a test.
#[derive(Debug, Clone)]
pub enum Backend {
    /// The `zk-server-lite` engine, running on tokio's paused clock.
    Simulated(SimulatedServer),
    /// A server with sockets, on the system clock.
    Real {
        /// The server or ensemble.
        target: Arc<Target>,
        /// The member that all clients connect to. If `None`, clients are spread over all members.
        pinned: Option<SocketAddr>,
    },
}

impl Backend {
    /// Starts a simulated server if possible, and otherwise a real one.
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
    /// multi-threaded and so cannot pause its clock.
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

    /// Wraps a running server.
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

    /// Returns the address for the next client.
    ///
    /// # Panics
    /// If the server is simulated.
    #[must_use]
    #[track_caller]
    pub fn addr(&self) -> SocketAddr {
        match self {
            Self::Simulated(_) => panic!("a simulated server has no address; use a real one"),
            Self::Real { target, pinned } => pinned.unwrap_or_else(|| target.addr()),
        }
    }

    /// Returns a builder for a client that connects directly.
    ///
    /// # Panics
    /// Never: a socket address is a valid connect string.
    pub fn builder(&self, session_timeout: Duration) -> ClientBuilder {
        match self {
            Self::Simulated(server) => server.proxy().builder(session_timeout),
            Self::Real { .. } => tcp_builder(self.addr(), session_timeout),
        }
    }

    /// Connects a client directly.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client(&self, session_timeout: Duration) -> Client {
        let client = self.builder(session_timeout).connect().await;
        client.expect("the client should connect")
    }

    /// Starts a proxy in front of the server. Clients connect with [`Connect`].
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

    /// Closes a client's session from another connection; see [`kill_session`].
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

/// Connects clients through a [`Proxy`], over TCP or in memory.
///
/// This is not part of `testkit`, which must not depend on the client.
pub trait Connect {
    /// Returns a builder for a client behind the proxy.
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
/// Tokio panics on a second pause and offers no way to query the state.
fn pause_clock() {
    let before = tokio::time::Instant::now();
    let system = std::time::Instant::now();
    while system.elapsed().is_zero() {}
    if tokio::time::Instant::now() != before {
        tokio::time::pause();
    }
}
