//! The server processes under test: `zk-server`, Apache ZooKeeper (from Debian's jars) and the
//! built-in null server.
//!
//! Each one runs as a [`testkit::process::Server`] with default settings, no connection limit and
//! TTL nodes enabled. A server is considered ready once a client can open a session and complete a
//! read.

pub(crate) mod null;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::process::{self, Program};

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

/// Debian's directory for Java libraries.
const JAR_DIR: &str = "/usr/share/java";

/// The jars on Apache ZooKeeper's class path. The manifest of `zookeeper.jar` pulls in its
/// dependencies except parts of Netty, and `slf4j-nop.jar` disables logging.
const APACHE_JARS: [&str; 5] = [
    "zookeeper.jar",
    "slf4j-nop.jar",
    "netty-codec.jar",
    "netty-resolver.jar",
    "netty-transport-native-unix-common.jar",
];

/// A server implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServerKind {
    Ours,
    Apache,
    Null,
}

impl fmt::Display for ServerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ours => "zk-server",
            Self::Apache => "Apache 3.8.0",
            Self::Null => "null",
        })
    }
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

/// The location of the `zk-server` binary.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    ours: PathBuf,
}

impl Programs {
    /// Resolves the path of `zk-server`. By default, the binary is expected next to this
    /// executable.
    pub(crate) fn find(ours: Option<PathBuf>) -> BenchResult<Self> {
        let exe = current_exe()?;
        let ours = ours.unwrap_or_else(|| exe.with_file_name("zk-server"));
        let ours =
            std::path::absolute(&ours).with_context(|| format!("resolve {}", ours.display()))?;
        Ok(Self { ours })
    }

    /// Checks that every server in `kinds` is available. If one is missing, the error explains how
    /// to build or install it.
    pub(crate) fn require(&self, kinds: &[ServerKind]) -> BenchResult<()> {
        for kind in kinds {
            match kind {
                ServerKind::Null => {}
                ServerKind::Ours => require_file(
                    &self.ours,
                    "build it with `cargo build -p zk-server-lite` in the same profile, or pass \
                     its path with --server",
                )?,
                ServerKind::Apache => {
                    for jar in APACHE_JARS {
                        require_file(
                            &Path::new(JAR_DIR).join(jar),
                            "install the Debian package `zookeeper`, or skip Apache ZooKeeper with \
                             --without-apache",
                        )?;
                    }
                    let java = Command::new("java")
                        .arg("-version")
                        .stdout(Stdio::null())
                        .stderr(Stdio::null())
                        .status();
                    if !java.is_ok_and(|status| status.success()) {
                        return Err(BenchError::Setup(
                            "failed to run `java`; install `default-jre-headless`, or skip Apache \
                             ZooKeeper with --without-apache"
                                .into(),
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

fn require_file(path: &Path, hint: &str) -> BenchResult<()> {
    if path.is_file() {
        Ok(())
    } else {
        Err(BenchError::Setup(format!(
            "{} not found; {hint}",
            path.display()
        )))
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

/// A server under test. Dropping it kills the process.
pub(crate) struct Server {
    kind: ServerKind,
    process: process::Server,
}

impl Server {
    /// Starts a standalone server with its data in `dir`, and waits until it is serving.
    pub(crate) fn start(
        kind: ServerKind,
        programs: &Programs,
        dir: &Path,
        fsync: Fsync,
    ) -> BenchResult<Self> {
        let process = process::Server::new(&options(fsync), dir).map_err(BenchError::Setup)?;
        let mut server = Self { kind, process };
        server.launch(programs)?;
        server.wait_until_serving()?;
        Ok(server)
    }

    /// Spawns the server process without waiting for it to start serving.
    fn launch(&mut self, programs: &Programs) -> BenchResult<()> {
        let command_for = |program| self.process.command(&program).map_err(BenchError::Setup);
        let mut command = match self.kind {
            ServerKind::Ours => command_for(Program::Ours(programs.ours.clone()))?,
            ServerKind::Apache => {
                // Unlike the tests, the benchmarks use the JVM's default JIT compiler and garbage
                // collector settings.
                let class_path = APACHE_JARS.map(|jar| format!("{JAR_DIR}/{jar}")).join(":");
                command_for(Program::Apache {
                    java: "java".into(),
                    options: vec!["-Xmx2g".into(), "-cp".into(), class_path.into()],
                })?
            }
            ServerKind::Null => {
                let mut command = Command::new(current_exe()?);
                command.args(["null", "--listen", &self.process.addr().to_string()]);
                command
            }
        };
        command.env_remove("RUST_LOG");
        self.process.spawn(command).map_err(BenchError::Setup)
    }

    /// Waits until a session can be opened and the root can be read.
    fn wait_until_serving(&mut self) -> BenchResult<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            let served = match BlockingConn::try_open(self.process.addr(), CONNECT_TIMEOUT) {
                // The read can fail, because a server that is still starting may drop a new
                // session.
                Ok(mut conn) => conn.call(wire::get_data("/")).map(|(err, _)| err),
                Err(error) => Err(BenchError::Io("failed to open a session".into(), error)),
            };
            match served {
                Ok(err) => {
                    ensure!(
                        err == 0,
                        "reading / from {} failed with error code {err}",
                        self.kind
                    );
                    return Ok(());
                }
                Err(error) if Instant::now() > deadline => {
                    return Err(BenchError::TimedOut(format!(
                        "{} did not start serving ({error}):\n{}",
                        self.kind,
                        self.process.log_tail()
                    )));
                }
                Err(_) => {}
            }
            if let Some(status) = self.process.exit_status() {
                return Err(BenchError::Setup(format!(
                    "{} exited during startup ({status}):\n{}",
                    self.kind,
                    self.process.log_tail()
                )));
            }
            sleep_before_retry();
        }
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            addr: self.process.addr(),
            pid: self.process.pid(),
            has_data_tree: self.kind != ServerKind::Null,
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the server process does not signal readiness, so its port is polled until a deadline"
)]
fn sleep_before_retry() {
    std::thread::sleep(RETRY_INTERVAL);
}
