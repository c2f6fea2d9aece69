//! The server processes under test: `zk-server`, Apache ZooKeeper and the built-in null server.
//!
//! Each one runs as a [`testkit::process::Server`] with default settings, no connection limit and
//! TTL nodes enabled. A server is considered ready once a client can open a session and complete a
//! read.

pub(crate) mod latency;
pub(crate) mod null;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use testkit::jars::{Jars, Logging};
use testkit::java;
use testkit::options::Options;
use testkit::process::{self, Cluster, Program};
use testkit::raw::four_letter;

use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::load::conn::BlockingConn;
use crate::load::wire;
use crate::load::workload::Target;

/// How long to wait for a server to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for one attempt to open a session. It is kept short because a server that is still
/// starting may never reply.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Delay between connection attempts while a server is starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A server implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServerKind {
    Ours,
    Apache,
    Null,
}

/// Whether the server fsyncs a transaction before it replies (`forceSync`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fsync {
    On,
    Off,
}

impl fmt::Display for Fsync {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::On => "fsync on",
            Self::Off => "fsync off",
        })
    }
}

/// The locations of the `zk-server` binary, Apache ZooKeeper and Curator.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    ours: PathBuf,
    pub(crate) jars: Jars,
}

impl Programs {
    /// Resolves the path of `zk-server`. By default, the binary is expected next to this
    /// executable.
    pub(crate) fn find(ours: Option<PathBuf>, jars: Jars) -> BenchResult<Self> {
        let exe = current_exe()?;
        let ours = ours.unwrap_or_else(|| exe.with_file_name("zk-server"));
        let ours =
            std::path::absolute(&ours).with_context(|| format!("resolve {}", ours.display()))?;
        Ok(Self { ours, jars })
    }

    /// Checks that every server in `kinds` is available. If one is missing, the error explains how
    /// to build or install it.
    pub(crate) fn require(&self, kinds: &[ServerKind]) -> BenchResult<()> {
        kinds
            .iter()
            .try_for_each(|kind| self.program(*kind).map(drop))
    }

    /// Returns `None` for the null server, which is this executable.
    fn program(&self, kind: ServerKind) -> BenchResult<Option<Program>> {
        let program = match kind {
            ServerKind::Null => return Ok(None),
            ServerKind::Ours if self.ours.is_file() => Ok(Program::Ours(self.ours.clone())),
            ServerKind::Ours => Err(format!(
                "{} not found; build it with `cargo build -p zk-server-lite` in the same profile, \
                 or pass its path with --server",
                self.ours.display()
            )),
            ServerKind::Apache => {
                (self.apache()).map_err(|reason| format!("cannot run Apache ZooKeeper: {reason}"))
            }
        };
        program.map(Some).map_err(BenchError::Setup)
    }

    /// Unlike the tests, the benchmarks use the JVM's default JIT compiler and garbage collector.
    fn apache(&self) -> Result<Program, String> {
        let class_path = java::class_path(&self.jars.zookeeper(Logging::Off)?);
        Ok(Program::Apache {
            java: java::runtime()?,
            options: vec!["-Xmx2g".into(), "-cp".into(), class_path.into()],
        })
    }

    /// Returns a server's name in the results.
    pub(crate) fn name(&self, kind: ServerKind) -> BenchResult<String> {
        Ok(match kind {
            ServerKind::Ours => "zk-server".to_owned(),
            ServerKind::Apache => format!("ZooKeeper {}", self.version("zookeeper")?),
            ServerKind::Null => "null".to_owned(),
        })
    }

    /// Returns Curator's name in the results.
    pub(crate) fn curator_name(&self) -> BenchResult<String> {
        Ok(format!("Curator {}", self.version("curator-recipes")?))
    }

    fn version(&self, artifact: &str) -> BenchResult<String> {
        self.jars.version(artifact).map_err(BenchError::Setup)
    }
}

pub(crate) fn current_exe() -> BenchResult<PathBuf> {
    std::env::current_exe().with_context(|| "locate the current executable".into())
}

fn options(fsync: Fsync) -> Options {
    let options = Options::empty().set("tickTime", 2000);
    let options = options.set("maxClientCnxns", 0);
    let options = options.set("extendedTypesEnabled", true);
    match fsync {
        Fsync::On => options,
        Fsync::Off => options.set("forceSync", "no"),
    }
}

/// A standalone server or an ensemble under test. Dropping it kills the processes.
pub(crate) struct Server {
    pub(crate) name: String,
    /// The leader is last.
    pub(crate) members: Vec<process::Server>,
    kind: ServerKind,
    pids: Vec<u32>,
}

impl Server {
    /// Starts `size` members with their data in `dir`, and waits until they are serving. A single
    /// one is standalone.
    pub(crate) fn start(
        kind: ServerKind,
        size: usize,
        programs: &Programs,
        dir: &Path,
        fsync: Fsync,
    ) -> BenchResult<Self> {
        let (name, program) = (programs.name(kind)?, programs.program(kind)?);
        let members = if size == 1 {
            process::Server::new(&options(fsync), dir).map(|server| vec![server])
        } else {
            let options = options(fsync).set("initLimit", 10).set("syncLimit", 5);
            Cluster::new(&options, dir, size, 0).map(|cluster| cluster.members)
        };
        let mut members = members.map_err(BenchError::Setup)?;
        for member in &mut members {
            launch(program.as_ref(), member)?;
        }
        for member in &mut members {
            wait_until_serving(&name, member)?;
        }
        for index in 0..size - 1 {
            if status(&members[index], "Mode")? == "leader" {
                members.swap(index, size - 1);
            }
        }
        let pids = members.iter().filter_map(process::Server::pid).collect();
        Ok(Self {
            name,
            members,
            kind,
            pids,
        })
    }

    /// In an ensemble, the target is a follower, as it is for most clients.
    pub(crate) fn target(&self) -> Target<'_> {
        Target {
            addr: self.members[0].addr(),
            pids: &self.pids,
            has_data_tree: self.kind != ServerKind::Null,
        }
    }
}

/// Returns a field of a member's `srvr` output.
pub(crate) fn status(member: &process::Server, field: &str) -> BenchResult<String> {
    let addr = member.addr();
    let reply = four_letter(addr, "srvr").with_context(|| format!("send `srvr` to {addr}"))?;
    let mut lines = reply.lines();
    let value = lines.find_map(|line| line.strip_prefix(field)?.strip_prefix(": "));
    let missing = || BenchError::Validation(format!("{addr} reports no {field}: {reply}"));
    value.map(str::to_owned).ok_or_else(missing)
}

/// Spawns `program`, or else the null server, without waiting for it to start serving.
fn launch(program: Option<&Program>, process: &mut process::Server) -> BenchResult<()> {
    let mut command = if let Some(program) = program {
        process.command(program).map_err(BenchError::Setup)?
    } else {
        let mut command = Command::new(current_exe()?);
        command.args(["null", "--listen", &process.addr().to_string()]);
        command
    };
    command.env_remove("RUST_LOG");
    process.spawn(command).map_err(BenchError::Setup)
}

/// Waits until a session can be opened and the root can be read.
fn wait_until_serving(name: &str, process: &mut process::Server) -> BenchResult<()> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let served = match BlockingConn::try_open(process.addr(), CONNECT_TIMEOUT) {
            // The read can fail, because a server that is still starting may drop a new session.
            Ok(mut conn) => conn.call(wire::get_data("/")).map(|(err, _)| err),
            Err(error) => Err(BenchError::Io("failed to open a session".into(), error)),
        };
        match served {
            Ok(err) => {
                ensure!(
                    err == 0,
                    "reading / from {name} failed with error code {err}"
                );
                return Ok(());
            }
            Err(error) if Instant::now() > deadline => {
                return Err(BenchError::TimedOut(format!(
                    "{name} did not start serving ({error}):\n{}",
                    process.log_tail()
                )));
            }
            Err(_) => {}
        }
        if let Some(status) = process.exit_status() {
            return Err(BenchError::Setup(format!(
                "{name} exited during startup ({status}):\n{}",
                process.log_tail()
            )));
        }
        sleep_before_retry();
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the server process does not signal readiness, so its port is polled until a deadline"
)]
fn sleep_before_retry() {
    std::thread::sleep(RETRY_INTERVAL);
}
