//! A real server to test against, selected by `ZK_TEST_SERVER`.
//!
//! | value | server |
//! |---|---|
//! | not set | ours in this process, with `forceSync=no`; [fixtures](crate::backend) simulate it |
//! | `embedded` | ours in this process |
//! | `ensemble` | three `zk-server-lite` members |
//! | `leader-churn` | the same, with leaders that are killed repeatedly |
//! | `apache` | Apache ZooKeeper 3.8.0, from Debian's package |
//! | `apache-3.9` | Apache ZooKeeper from the jars in `ZK_39_CLASSPATH` |
//!
//! On an ensemble, each client that asks for an address gets that of another member. So what one client has written may not be
//! there yet when another one reads: a test that wants to see it waits for it, or says `sync`.

use std::net::SocketAddr;
use std::path::Path;

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::process::{self, Program};

use crate::differential::execute::Restartable;
use crate::embedded;
use crate::embedded_ensemble::{Disks, EmbeddedEnsemble};

/// Names the variable that chooses the server.
pub const SERVER_VAR: &str = "ZK_TEST_SERVER";

/// Returns whether the environment selects a server.
#[must_use]
pub fn is_selected() -> bool {
    std::env::var_os(SERVER_VAR).is_some_and(|name| !name.is_empty())
}

/// Which server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Ours, in this process, on a port.
    Embedded,
    /// Three of ours that are one service, in this process, each on a port.
    Ensemble,
    /// The same, with leaders that are killed after some transactions, and observers for the clients.
    LeaderChurn,
    /// Apache ZooKeeper 3.8.0 as Debian packages it.
    Apache,
    /// Apache ZooKeeper 3.9, with jars that the environment names.
    Apache39,
}

impl Kind {
    /// Whether it is not Apache ZooKeeper.
    #[must_use]
    pub fn is_ours(self) -> bool {
        !matches!(self, Self::Apache | Self::Apache39)
    }

    /// The one that the environment chooses.
    ///
    /// # Panics
    /// When the variable names none.
    #[must_use]
    pub fn from_env() -> Self {
        match std::env::var(SERVER_VAR).as_deref() {
            Err(_) | Ok("" | "embedded") => Self::Embedded,
            Ok("ensemble") => Self::Ensemble,
            Ok("leader-churn") => Self::LeaderChurn,
            Ok("apache") => Self::Apache,
            Ok("apache-3.9") => Self::Apache39,
            Ok(other) => panic!(
                "{SERVER_VAR}={other}: there are embedded, ensemble, leader-churn, apache and apache-3.9"
            ),
        }
    }
}

/// A running server on a directory of its own. Dropping it ends it.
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
    /// Starts the server that the environment chooses, on a scratch directory, and waits until it serves. Blocks.
    ///
    /// # Errors
    /// When it cannot be had or does not come up.
    pub fn start(mut options: Options) -> Result<Self, String> {
        if !is_selected() {
            // A slow disk must not slow the default suite or cause timeouts in it.
            options = options.set("forceSync", "no");
        }
        let scratch = TempDir::new().map_err(|error| format!("no scratch directory: {error}"))?;
        let kind = Kind::from_env();
        let mut target = Self::start_on(kind, options, scratch.path(), Disks::Simulated)?;
        target._scratch = Some(scratch);
        Ok(target)
    }

    /// As [`start`](Self::start), for a test on a runtime.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    ///
    /// # Cancellation
    /// The start goes on in the background; the server ends when it is up.
    pub async fn start_async(options: Options) -> Result<Self, String> {
        tokio::task::spawn_blocking(move || Self::start(options))
            .await
            .map_err(|error| error.to_string())?
    }

    /// Starts a server of a kind on a directory, which may hold the data of another one. The members of an ensemble have theirs in `data/1` and so
    /// on.
    ///
    /// # Errors
    /// When it cannot be had or does not come up.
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
            Kind::LeaderChurn => {
                let members = EmbeddedEnsemble::start_with_leader_churn(&options, disks)?;
                return Ok(Self::new(kind, Server::Ensemble(members)));
            }
            Kind::Apache => Distribution::debian(),
            Kind::Apache39 => Distribution::from_env_39(),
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

    /// Which one runs.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Where a client connects. On an ensemble, the next one connects to another member.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        match &self.server {
            Server::Embedded(server) => server.addr(),
            Server::Ensemble(members) => members.addr(),
            Server::Apache(server, _) => server.addr(),
        }
    }

    /// Where all members listen that have clients, or the only server.
    #[must_use]
    pub fn addrs(&self) -> Vec<SocketAddr> {
        match &self.server {
            Server::Ensemble(members) => members.addrs().to_vec(),
            _ => vec![self.addr()],
        }
    }

    /// All of them as clients take them, with commas.
    #[must_use]
    pub fn connect_string(&self) -> String {
        let addrs: Vec<_> = self.addrs().iter().map(ToString::to_string).collect();
        addrs.join(",")
    }

    /// Our server itself, for the faults that only it can be asked for.
    #[must_use]
    pub fn embedded(&self) -> Option<&zk_server_lite::ZkServer> {
        match &self.server {
            Server::Embedded(server) => server.server(),
            Server::Ensemble(_) | Server::Apache(..) => None,
        }
    }

    /// Ends the server, or all members, as a crash would; its data and port stay its own.
    ///
    /// # Errors
    /// When it cannot be ended.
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

    /// Lets the server fall silent without closing anything, or lets it go on.
    ///
    /// # Errors
    /// When it does not run.
    pub fn set_paused(&self, paused: bool) -> Result<(), String> {
        match &self.server {
            Server::Embedded(server) => {
                let server = server.server().ok_or("not running")?;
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

    /// Starts it again after [`kill`](Self::kill), on the same data and port.
    ///
    /// # Errors
    /// When it does not come up.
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
