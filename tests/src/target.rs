//! A real server to test against, selected by `ZK_TEST_SERVER`.
//!
//! | Value | Server |
//! |---|---|
//! | not set | `embedded` with `forceSync=no`; [fixtures](crate::backend) use a simulated server |
//! | `embedded` | An in-process `zk-server-lite` |
//! | `ensemble` | Three in-process `zk-server-lite` members |
//! | `leader`, `follower` | Like `ensemble`, but all clients connect to a member in that role |
//! | `leader-churn` | Like `ensemble`, but the leader is killed repeatedly |
//! | `secure` | Like `ensemble`, but the members require TLS and SASL |
//! | `apache` | Apache ZooKeeper 3.8.0, from Debian's package |
//! | `apache-3.6`, `apache-3.9` | That release of Apache ZooKeeper, from `ZK_TEST_JARS` |
//!
//! On an ensemble, clients are assigned to members in round-robin order, so one client may not see
//! another's write immediately. Tests must wait for the write or call `sync`.

use std::net::SocketAddr;
use std::path::Path;

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::process::{self, Program};
use zk_client::ClientConfig;

use crate::differential::execute::Restartable;
use crate::embedded;
use crate::embedded_ensemble::{Disks, EmbeddedEnsemble};

/// The environment variable that selects the server.
pub const SERVER_VAR: &str = "ZK_TEST_SERVER";

/// Returns whether the [`SERVER_VAR`] environment variable is set to a non-empty value.
#[must_use]
pub fn is_selected() -> bool {
    std::env::var_os(SERVER_VAR).is_some_and(|name| !name.is_empty())
}

/// The kind of server to test against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An in-process standalone `zk-server-lite`, listening on a TCP port.
    Embedded,
    /// An in-process ensemble of three `zk-server-lite` members, listening on TCP ports.
    Ensemble,
    /// An ensemble whose clients all connect to the leader.
    Leader,
    /// An ensemble whose clients all connect to the same follower.
    Follower,
    /// An ensemble whose leader is killed every few transactions. Clients connect to observers.
    LeaderChurn,
    /// An ensemble that requires TLS and SASL.
    Secure,
    /// Apache ZooKeeper 3.8.0, from Debian's package.
    Apache,
    /// Apache ZooKeeper 3.6, from the jars under `ZK_TEST_JARS`.
    Apache36,
    /// Apache ZooKeeper 3.9, from the jars under `ZK_TEST_JARS`.
    Apache39,
}

impl Kind {
    /// Returns whether the server is `zk-server-lite` rather than Apache ZooKeeper.
    #[must_use]
    pub fn is_ours(self) -> bool {
        !matches!(self, Self::Apache | Self::Apache36 | Self::Apache39)
    }

    /// Returns the kind selected by [`SERVER_VAR`].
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
            Ok("leader-churn") => Self::LeaderChurn,
            Ok("secure") => Self::Secure,
            Ok("apache") => Self::Apache,
            Ok("apache-3.6") => Self::Apache36,
            Ok("apache-3.9") => Self::Apache39,
            Ok(other) => panic!(
                "invalid {SERVER_VAR}={other}: expected embedded, ensemble, leader, follower, \
                 leader-churn, secure, apache, apache-3.6 or apache-3.9"
            ),
        }
    }
}

/// A running server or ensemble with a dedicated directory. Dropping it stops the server.
#[derive(Debug)]
pub struct Target {
    kind: Kind,
    server: Server,
    _scratch: Option<TempDir>,
}

#[derive(Debug)]
enum Server {
    Embedded(embedded::Server),
    Ensemble(EmbeddedEnsemble),
    Apache(process::Server, Program),
}

impl Target {
    /// Starts the server selected by the environment in a temporary directory, and blocks until it
    /// is serving.
    ///
    /// # Errors
    /// If the server is not installed or fails to start.
    pub fn start(mut options: Options) -> Result<Self, String> {
        if !is_selected() {
            // Disable fsync by default, so that a slow disk cannot cause test timeouts.
            options = options.set("forceSync", "no");
        }
        let scratch = TempDir::new()
            .map_err(|error| format!("failed to create a temporary directory: {error}"))?;
        let kind = Kind::from_env();
        let mut target = Self::start_on(kind, options, scratch.path(), Disks::Simulated)?;
        target._scratch = Some(scratch);
        Ok(target)
    }

    /// Like [`start`](Self::start), but does not block the runtime.
    ///
    /// # Errors
    /// Same as [`start`](Self::start).
    ///
    /// # Cancellation
    /// Startup continues in the background, and the server stops as soon as it is up.
    pub async fn start_async(options: Options) -> Result<Self, String> {
        tokio::task::spawn_blocking(move || Self::start(options))
            .await
            .map_err(|error| error.to_string())?
    }

    /// Starts a server of the given kind that stores its data in `directory`.
    ///
    /// The directory may already contain data written by another server. Ensemble members keep
    /// their data in `data/1`, `data/2` and so on.
    ///
    /// # Errors
    /// If the server is not installed or fails to start.
    pub fn start_in(kind: Kind, options: Options, directory: &Path) -> Result<Self, String> {
        Self::start_on(kind, options, directory, Disks::Directory(directory))
    }

    fn start_on(
        kind: Kind,
        options: Options,
        directory: &Path,
        disks: Disks<'_>,
    ) -> Result<Self, String> {
        testkit::log::init_from_env();
        let distribution = match kind {
            Kind::Embedded => {
                let server = embedded::Server::start(&options, directory)?;
                return Ok(Self::new(kind, Server::Embedded(server)));
            }
            Kind::Ensemble => {
                let members = EmbeddedEnsemble::start(&options, disks)?;
                return Ok(Self::new(kind, Server::Ensemble(members)));
            }
            Kind::Leader | Kind::Follower => {
                let mut members = EmbeddedEnsemble::start(&options, disks)?;
                members.pin_clients(kind == Kind::Leader)?;
                return Ok(Self::new(kind, Server::Ensemble(members)));
            }
            Kind::LeaderChurn => {
                let members = EmbeddedEnsemble::start_with_leader_churn(&options, disks)?;
                return Ok(Self::new(kind, Server::Ensemble(members)));
            }
            #[cfg(feature = "secure")]
            Kind::Secure => {
                let members = EmbeddedEnsemble::start_secure(&options, disks)?;
                return Ok(Self::new(kind, Server::Ensemble(members)));
            }
            #[cfg(not(feature = "secure"))]
            Kind::Secure => return Err("enable the `secure` feature of `tests`".to_owned()),
            Kind::Apache => Distribution::debian(),
            Kind::Apache36 => Distribution::release("3.6"),
            Kind::Apache39 => Distribution::release("3.9"),
        };
        let program = distribution?.program();
        let server = process::Server::start(&program, &options, directory)?;
        Ok(Self::new(kind, Server::Apache(server, program)))
    }

    fn new(kind: Kind, server: Server) -> Self {
        Self {
            kind,
            server,
            _scratch: None,
        }
    }

    /// Returns the kind of server.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns an address for clients to connect to. On an ensemble, successive calls rotate
    /// through the members.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        match &self.server {
            Server::Embedded(server) => server.addr(),
            Server::Ensemble(members) => members.addr(),
            Server::Apache(server, _) => server.addr(),
        }
    }

    /// Returns the settings for a client of the server at `addr`, with TLS and SASL if required.
    #[must_use]
    pub fn client_config(&self, addr: SocketAddr) -> ClientConfig {
        match &self.server {
            Server::Ensemble(members) => members.client_config(addr),
            _ => ClientConfig::new(addr.to_string()),
        }
    }

    /// Returns the addresses of all servers that accept clients.
    #[must_use]
    pub fn addrs(&self) -> Vec<SocketAddr> {
        match &self.server {
            Server::Ensemble(members) => members.addrs().to_vec(),
            _ => vec![self.addr()],
        }
    }

    /// Returns [`addrs`](Self::addrs) as a comma-separated connect string.
    #[must_use]
    pub fn connect_string(&self) -> String {
        let addrs: Vec<_> = self.addrs().iter().map(ToString::to_string).collect();
        addrs.join(",")
    }

    /// Returns the embedded standalone server, if one is running. Tests use it to inject faults.
    #[must_use]
    pub fn embedded(&self) -> Option<&zk_server_lite::ZkServer> {
        match &self.server {
            Server::Embedded(server) => server.server(),
            Server::Ensemble(_) | Server::Apache(..) => None,
        }
    }

    /// Kills the server, or every member of the ensemble. The data and ports are kept for a
    /// restart.
    ///
    /// # Errors
    /// If the server cannot be stopped.
    pub fn kill(&mut self) -> Result<(), String> {
        match &mut self.server {
            Server::Embedded(server) => server.kill(),
            Server::Ensemble(members) => members.kill(),
            Server::Apache(server, _) => {
                server.kill();
                Ok(())
            }
        }
    }

    /// Pauses or resumes the server. Its connections stay open while it is paused.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn set_paused(&self, paused: bool) -> Result<(), String> {
        match &self.server {
            Server::Embedded(server) => {
                let server = server.server().ok_or("the server is not running")?;
                if paused {
                    server.pause();
                } else {
                    server.resume();
                }
                Ok(())
            }
            Server::Ensemble(members) => members.set_paused(paused),
            Server::Apache(server, _) => {
                if paused {
                    server.pause();
                } else {
                    server.resume();
                }
                Ok(())
            }
        }
    }

    /// Restarts the server after [`kill`](Self::kill), with the same data and port.
    ///
    /// # Errors
    /// If the server fails to start.
    pub fn restart(&mut self) -> Result<(), String> {
        match &mut self.server {
            Server::Embedded(server) => server.restart(),
            Server::Ensemble(members) => members.restart(),
            Server::Apache(server, program) => server.restart(program),
        }
    }
}

impl Restartable for Target {
    fn addr(&self) -> SocketAddr {
        Self::addr(self)
    }

    fn restart(&mut self) -> Result<(), String> {
        self.kill()?;
        self.restart()
    }
}
