//! The server processes to measure: `zk-server`, Apache ZooKeeper from Debian's jars, and the null server of this
//! program.
//!
//! Each runs as a [`testkit::process::Server`] with default settings and `maxClientCnxns=0`.
//! A server counts as started when it has opened a session and replied to a read.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::process::{self, Cluster, Program};

use crate::conn::Plain;
use crate::failure::{Failure, Outcome, Tried, demand};
use crate::wire;
use crate::workload::Target;

/// How long a server may take until it serves; recovery of a million nodes on a busy machine included.
const START_PATIENCE: Duration = Duration::from_secs(60);

/// How long one attempt to open a session waits for an answer, so that one swallowed at start costs little.
const ATTEMPT_PATIENCE: Duration = Duration::from_millis(1_000);

/// Pause between attempts: the resolution of start and recovery times.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(1);

/// Where Debian puts its jars.
const JARS: &str = "/usr/share/java";

/// Where servers keep logs and snapshots, below their data directories.
pub(crate) const FILES: &str = "version-2";

/// The manifest of the first names its dependencies; the second is a logger that costs nothing.
const APACHE_JARS: [&str; 2] = ["zookeeper.jar", "slf4j-nop.jar"];

/// Who serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Ours,
    /// An earlier build of our server.
    Baseline,
    Apache,
    Null,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ours => "zk-server",
            Self::Baseline => "baseline",
            Self::Apache => "Apache 3.8.0",
            Self::Null => "null",
        })
    }
}

/// Whether transactions are forced to disk before they are answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Forcing {
    On,
    Off,
}

impl fmt::Display for Forcing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::On => "fsync on",
            Self::Off => "fsync off",
        })
    }
}

/// The programs that serve.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    ours: PathBuf,
    baseline: Option<PathBuf>,
}

impl Programs {
    /// `ours` is the path of `zk-server`; by default it lies next to this program.
    pub(crate) fn find(ours: Option<PathBuf>) -> Outcome<Self> {
        let this = this_program()?;
        let ours = ours.unwrap_or_else(|| this.with_file_name("zk-server"));
        let ours = std::path::absolute(&ours).tried(|| format!("resolve {}", ours.display()))?;
        Ok(Self {
            ours,
            baseline: None,
        })
    }

    /// Adds an earlier build of `zk-server`.
    pub(crate) fn with_baseline(mut self, path: &Path) -> Outcome<Self> {
        let path = std::path::absolute(path).tried(|| format!("resolve {}", path.display()))?;
        self.baseline = Some(path);
        Ok(self)
    }

    fn baseline(&self) -> Outcome<&Path> {
        let missing = || Failure::Missing("no earlier build was named with --baseline".into());
        self.baseline.as_deref().ok_or_else(missing)
    }

    /// Fails early, with what to do, when a program of these kinds is missing.
    pub(crate) fn require(&self, kinds: &[Kind]) -> Outcome<()> {
        for kind in kinds {
            match kind {
                Kind::Null => {}
                Kind::Ours => require_file(
                    &self.ours,
                    "build it with `cargo build -p zk-server-lite` in the same profile, or name it with --server",
                )?,
                Kind::Baseline => require_file(
                    self.baseline()?,
                    "build the commit to compare with, and keep its zk-server",
                )?,
                Kind::Apache => {
                    for jar in APACHE_JARS {
                        require_file(
                            &Path::new(JARS).join(jar),
                            "install Debian's package zookeeper, or leave Apache out with --without-apache",
                        )?;
                    }
                    let java = Command::new("java")
                        .arg("-version")
                        .stdout(Stdio::null())
                        .stderr(Stdio::null())
                        .status();
                    if !java.is_ok_and(|status| status.success()) {
                        return Err(Failure::Missing("no Java found: install default-jre-headless, or leave Apache out with --without-apache".into()));
                    }
                }
            }
        }
        Ok(())
    }
}

fn require_file(path: &Path, remedy: &str) -> Outcome<()> {
    if path.is_file() {
        Ok(())
    } else {
        Err(Failure::Missing(format!(
            "{} is missing: {remedy}",
            path.display()
        )))
    }
}

fn this_program() -> Outcome<PathBuf> {
    std::env::current_exe().tried(|| "find this program".into())
}

/// Prepares an ensemble in `dir`, without starting it. Among equal members the last one leads.
pub(crate) fn prepare_ensemble(
    kind: Kind,
    dir: &Path,
    forcing: Forcing,
    members: usize,
) -> Outcome<Vec<Server>> {
    let options = options(forcing).set("initLimit", 30).set("syncLimit", 5);
    let cluster = Cluster::new(&options, dir, members, 0).map_err(Failure::Missing)?;
    let members = cluster.members.into_iter();
    Ok(members.map(|process| Server { kind, process }).collect())
}

fn options(forcing: Forcing) -> Options {
    let options = Options::empty().set("tickTime", 2000);
    let options = options.set("maxClientCnxns", 0);
    match forcing {
        Forcing::On => options,
        Forcing::Off => options.set("forceSync", "no"),
    }
}

/// A server to measure. Dropping it kills the process.
pub(crate) struct Server {
    pub(crate) kind: Kind,
    process: process::Server,
}

impl Server {
    /// Starts a standalone server on `dir`, which may already hold data, without waiting for it.
    pub(crate) fn spawn(
        kind: Kind,
        programs: &Programs,
        dir: &Path,
        forcing: Forcing,
    ) -> Outcome<Self> {
        let process = process::Server::new(&options(forcing), dir).map_err(Failure::Missing)?;
        let mut server = Self { kind, process };
        server.launch(programs)?;
        Ok(server)
    }

    /// Spawns the process, without waiting for it to serve.
    pub(crate) fn launch(&mut self, programs: &Programs) -> Outcome<()> {
        let run = |program| self.process.command(&program).map_err(Failure::Missing);
        let mut command = match self.kind {
            Kind::Ours => run(Program::Ours(programs.ours.clone()))?,
            Kind::Baseline => run(Program::Ours(programs.baseline()?.to_owned()))?,
            Kind::Apache => {
                // Unlike in tests, the JIT compiler and garbage collector keep their defaults.
                let class_path = APACHE_JARS.map(|jar| format!("{JARS}/{jar}")).join(":");
                run(Program::Apache {
                    java: "java".into(),
                    options: vec!["-Xmx2g".into(), "-cp".into(), class_path.into()],
                })?
            }
            Kind::Null => {
                let mut command = Command::new(this_program()?);
                command.args(["null", "--listen", &self.process.addr().to_string()]);
                command
            }
        };
        command.env_remove("RUST_LOG");
        self.process.spawn(command).map_err(Failure::Missing)
    }

    /// Returns the directory of its logs and snapshots.
    pub(crate) fn files(&self) -> PathBuf {
        self.process.data_dir().join(FILES)
    }

    /// Starts and waits until it serves; the time from the start of the process to the first answered read.
    pub(crate) fn start(
        kind: Kind,
        programs: &Programs,
        dir: &Path,
        forcing: Forcing,
    ) -> Outcome<(Self, Duration)> {
        let begun = Instant::now();
        let mut server = Self::spawn(kind, programs, dir, forcing)?;
        server.serves("/")?;
        Ok((server, begun.elapsed()))
    }

    /// Waits until a read of this node is answered, for a recovering server too.
    pub(crate) fn serves(&mut self, path: &str) -> Outcome<()> {
        let deadline = Instant::now() + START_PATIENCE;
        loop {
            let served = match Plain::try_open(self.process.addr(), ATTEMPT_PATIENCE) {
                // A server that starts may still drop the session it has just opened.
                Ok(mut plain) => plain.call(wire::get_data(path, false)).map(|(err, _)| err),
                Err(error) => Err(Failure::Io("could not open a session".into(), error)),
            };
            match served {
                Ok(err) => {
                    demand!(
                        err == 0,
                        "{} answers a read of {path} with {err}",
                        self.kind
                    );
                    return Ok(());
                }
                Err(failure) if Instant::now() > deadline => {
                    return Err(Failure::TimedOut(format!(
                        "{} does not serve ({failure}):\n{}",
                        self.kind,
                        self.process.log_tail()
                    )));
                }
                Err(_) => {}
            }
            if let Some(status) = self.process.exit_status() {
                return Err(Failure::Missing(format!(
                    "{} ended with {status}:\n{}",
                    self.kind,
                    self.process.log_tail()
                )));
            }
            pause();
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.pid().expect("the server was launched")
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            addr: self.process.addr(),
            pid: Some(self.pid()),
            exact: self.kind != Kind::Null,
        }
    }

    /// Sends SIGKILL and reaps the process.
    pub(crate) fn kill(mut self) {
        self.process.kill();
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "another process offers nothing to wait for: its port is polled, with a deadline"
)]
fn pause() {
    std::thread::sleep(ATTEMPT_PAUSE);
}
