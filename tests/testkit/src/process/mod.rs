//! Runs `zk-server` and Apache ZooKeeper as child processes, standalone or as a [`Cluster`].
//!
//! ```no_run
//! use testkit::apache::Distribution;
//! use testkit::options::Options;
//! use testkit::process::Server;
//!
//! let directory = tempfile::tempdir().unwrap();
//! let apache = Distribution::from_env()?.program();
//! let mut server = Server::start(&apache, &Options::default(), directory.path())?;
//! server.kill();
//! server.restart(&apache)?; // same data, same port
//! # Ok::<(), String>(())
//! ```

mod cluster;
mod isolate;

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

pub use self::cluster::Cluster;
pub use self::isolate::isolate;
use crate::options::{Options, config_path};
use crate::ports::reserve_loopback_port;
use crate::raw::is_serving;
pub use crate::sys::{Signal, send_signal, unignore_signals};
use crate::wait::{self, wait_until};

/// How long to wait for a server to start serving. A JVM starts in about a second on an idle
/// machine, but can take much longer under load.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of bytes of the server's log to include in an error message.
const LOG_TAIL_BYTES: usize = 10_000;

/// Settings that Apache ZooKeeper reads only as system properties. `zk-server` reads them from
/// `zoo.cfg`.
const SYSTEM_PROPERTIES: [&str; 7] = [
    "java.security.auth.login.config",
    "java.security.krb5.conf",
    "znode.container.checkIntervalMs",
    "znode.container.maxPerMinute",
    "znode.container.maxNeverUsedIntervalMs",
    "jute.maxbuffer",
    "readonlymode.enabled",
];

/// A server implementation.
#[derive(Debug, Clone)]
pub enum Program {
    /// This project's server. Holds the path of the `zk-server` binary.
    Ours(PathBuf),
    /// Apache ZooKeeper. See [`Distribution::program`](crate::apache::Distribution::program).
    Apache {
        /// The `java` binary.
        java: PathBuf,
        /// JVM options, including the class path.
        options: Vec<OsString>,
    },
}

impl Program {
    /// Locates the `zk-server` binary in the same build directory as the current executable.
    ///
    /// # Errors
    /// If `zk-server` has not been built.
    pub fn built() -> Result<Self, String> {
        let this = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut directories = this.ancestors().skip(1);
        // Programs are in the profile's directory, and test binaries are below its `build`.
        let directory = directories.find(|directory| directory.join("build").is_dir());
        let name = format!("zk-server{}", std::env::consts::EXE_SUFFIX);
        let path = directory.unwrap_or(&this).join(name);
        if !path.is_file() {
            return Err(format!(
                "{} not found; run `cargo build --workspace --bins` with the same profile",
                path.display()
            ));
        }
        Ok(Self::Ours(path))
    }
}

/// A ZooKeeper server that runs as a child process, with its own directory, port and configuration.
///
/// The directory contains `zoo.cfg`, `data/` and `server.log`. The server can be restarted with a
/// different [`Program`], and each run appends its output to the log. Dropping the `Server` kills
/// the process but keeps the files.
#[derive(Debug)]
pub struct Server {
    /// The settings to write to `zoo.cfg` before each start. They are written after the `dataDir`
    /// and client port settings, unless a reconfiguration has rewritten the file.
    pub options: Options,
    directory: PathBuf,
    addr: SocketAddr,
    child: Option<Child>,
    /// The offset in `server.log` at which the output of the most recent run starts.
    log_offset: u64,
}

impl Server {
    /// Creates the server's directory and reserves a loopback port, but does not start the server.
    ///
    /// # Errors
    /// If the directory cannot be created or no port is available.
    pub fn new(options: &Options, directory: &Path) -> Result<Self, String> {
        let server = Self {
            options: options.clone(),
            directory: directory.to_owned(),
            addr: reserve_port()?,
            child: None,
            log_offset: 0,
        };
        let data = server.data_dir();
        fs::create_dir_all(&data).map_err(error_context("create", &data))?;
        Ok(server)
    }

    /// Starts a standalone server and blocks until it is serving.
    ///
    /// # Errors
    /// Same as [`new`](Self::new) and [`restart`](Self::restart).
    pub fn start(program: &Program, options: &Options, directory: &Path) -> Result<Self, String> {
        let mut server = Self::new(options, directory)?;
        server.restart(program)?;
        Ok(server)
    }

    /// Starts `program` and blocks until it is serving. If a process is already running, it is
    /// killed first.
    ///
    /// # Errors
    /// If the process cannot be spawned, exits, or is not serving within a minute.
    pub fn restart(&mut self, program: &Program) -> Result<(), String> {
        self.kill();
        self.spawn(self.command(program)?)?;
        self.wait_until_serving()
    }

    /// Writes `zoo.cfg` and returns its path. Use this to configure a server that runs inside the
    /// test process.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_config(&self) -> Result<PathBuf, String> {
        match self.reconfigured_file() {
            Some(path) => Ok(path),
            None => write_config(&self.directory, self.addr, self.options.iter()),
        }
    }

    /// Returns the path of `zoo.cfg` if the server has rewritten it, in which case it must be kept.
    fn reconfigured_file(&self) -> Option<PathBuf> {
        let path = self.directory.join("zoo.cfg");
        let text = fs::read_to_string(&path).ok()?;
        text.contains("zoo.cfg.dynamic.").then_some(path)
    }

    /// Writes `zoo.cfg` and returns a command that runs `program` with that configuration.
    ///
    /// Callers can customize the command before passing it to [`spawn`](Self::spawn).
    ///
    /// # Errors
    /// If the directory cannot be prepared.
    pub fn command(&self, program: &Program) -> Result<Command, String> {
        match program {
            Program::Ours(path) => {
                let mut command = Command::new(path);
                command.arg(self.write_config()?);
                Ok(command)
            }
            Program::Apache { java, options } => {
                let logs = self.data_dir().join("version-2");
                remove_empty_logs(&logs).map_err(error_context("remove empty logs from", &logs))?;
                let config = match self.reconfigured_file() {
                    Some(path) => path,
                    None => write_apache_config(&self.directory, self.addr, &self.options)?,
                };
                let mut command = Command::new(java);
                command
                    .args(options)
                    .args(system_properties(&self.options))
                    .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
                    .arg(config);
                Ok(command)
            }
        }
    }

    /// Spawns `command` without waiting for the server to be ready. If a process is already
    /// running, it is killed first.
    ///
    /// # Errors
    /// If the log cannot be opened or the process cannot be spawned.
    pub fn spawn(&mut self, mut command: Command) -> Result<(), String> {
        self.kill();
        unignore_signals();
        let path = self.directory.join("server.log");
        let log = File::options().create(true).append(true).open(&path);
        let log = log.map_err(error_context("open", &path))?;
        self.log_offset = log.metadata().map_err(error_context("stat", &path))?.len();
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(error_context("open", &path))?)
            .stderr(log);
        let child = command.spawn();
        self.child = Some(child.map_err(error_context("spawn", command.get_program().as_ref()))?);
        Ok(())
    }

    /// Blocks until the server is serving, that is, until `srvr` reports a mode.
    ///
    /// # Errors
    /// If the process exits or is not serving within a minute. The error includes the end of its
    /// log.
    pub fn wait_until_serving(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + START_TIMEOUT;
        while !is_serving(self.addr) {
            if let Some(status) = self.exit_status() {
                return Err(format!("server exited with {status}:\n{}", self.log_tail()));
            }
            if Instant::now() >= deadline {
                let log = self.log_tail();
                return Err(format!(
                    "server did not start serving within {START_TIMEOUT:?}:\n{log}"
                ));
            }
            wait::sleep_poll_interval();
        }
        Ok(())
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the path of the server's data directory (`dataDir`).
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Returns the process id, or `None` if the server has not been started or was stopped with
    /// [`kill`](Self::kill).
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the exit status of the process.
    ///
    /// Returns `None` if the process was never started, is still running, or was stopped with
    /// [`kill`](Self::kill).
    ///
    /// # Panics
    /// If `waitpid` fails.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("waitpid failed")
    }

    /// Blocks until the process exits.
    ///
    /// # Panics
    /// If the process does not exit in time.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        wait_until("the server exits", || self.exit_status().is_some());
        self.exit_status().expect("the process has exited")
    }

    /// Sends SIGKILL and reaps the process. Does nothing if the process is not running.
    ///
    /// # Panics
    /// If `kill` or `waitpid` fails. Neither call fails if the process has already exited.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("failed to kill the server");
            child.wait().expect("waitpid failed");
        }
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    /// If the process is not running.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        send_signal(self.pid().expect("the server is running"), signal);
    }

    /// Sends SIGSTOP and blocks until every thread has stopped.
    ///
    /// Signals are delivered asynchronously, so without the wait the server could still process
    /// requests after this method returns.
    ///
    /// # Panics
    /// If the process is not running.
    #[track_caller]
    pub fn pause(&self) {
        let pid = self.pid().expect("the server is running");
        send_signal(pid, Signal::SIGSTOP);
        wait_until("all threads have stopped", || crate::sys::is_stopped(pid));
    }

    /// Resumes a paused server by sending SIGCONT.
    ///
    /// # Panics
    /// If the process is not running.
    #[track_caller]
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// Returns the combined stdout and stderr of the most recent run.
    ///
    /// # Panics
    /// If the server has never been started.
    #[must_use]
    pub fn log(&self) -> String {
        self.read_log(u64::MAX)
    }

    /// Returns the last part of the [`log`](Self::log), for use in error messages.
    ///
    /// # Panics
    /// If the server has never been started.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.read_log(LOG_TAIL_BYTES as u64)
    }

    fn read_log(&self, max_bytes: u64) -> String {
        let mut bytes = Vec::new();
        let read = File::open(self.directory.join("server.log")).and_then(|mut log| {
            let start = log.metadata()?.len().saturating_sub(max_bytes);
            log.seek(io::SeekFrom::Start(start.max(self.log_offset)))?;
            log.read_to_end(&mut bytes)
        });
        read.expect("server.log is readable");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn reserve_port() -> Result<SocketAddr, String> {
    reserve_loopback_port().map_err(|error| format!("failed to reserve a port: {error}"))
}

fn error_context<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> String + 'a {
    move |error| format!("failed to {action} {}: {error}", path.display())
}

fn write_config<'a>(
    directory: &Path,
    addr: SocketAddr,
    settings: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<PathBuf, String> {
    let mut text = format!(
        "dataDir={}\nclientPortAddress={}\nclientPort={}\nadmin.enableServer=false\n",
        config_path(directory.join("data")),
        addr.ip(),
        addr.port(),
    );
    for (key, value) in settings {
        writeln!(text, "{key}={value}").expect("writing to a String cannot fail");
    }
    let path = directory.join("zoo.cfg");
    fs::write(&path, text).map_err(error_context("write", &path))?;
    Ok(path)
}

/// Writes a `zoo.cfg` for Apache ZooKeeper, omitting the options that are passed as
/// [`system_properties`].
pub(crate) fn write_apache_config(
    directory: &Path,
    addr: SocketAddr,
    options: &Options,
) -> Result<PathBuf, String> {
    let is_in_file = |(key, _): &(&str, &str)| !SYSTEM_PROPERTIES.contains(key);
    write_config(directory, addr, options.iter().filter(is_in_file))
}

/// Returns the `-D` arguments for the options that Apache ZooKeeper does not read from `zoo.cfg`.
pub(crate) fn system_properties(options: &Options) -> impl Iterator<Item = String> {
    let properties = options.iter();
    properties
        .filter(|(key, _)| SYSTEM_PROPERTIES.contains(key))
        .chain([("zookeeper.jmx.log4j.disable", "true")])
        .map(|(key, value)| format!("-D{key}={value}"))
}

/// Removes empty transaction log files. They cannot contain acknowledged writes, so no data is
/// lost.
///
/// Apache ZooKeeper leaves an empty log behind if it is killed just after creating the file, and
/// then refuses to start (ZOOKEEPER-2332).
fn remove_empty_logs(directory: &Path) -> io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    for file in fs::read_dir(directory)? {
        let file = file?;
        let is_log = file.file_name().to_string_lossy().starts_with("log.");
        if is_log && file.metadata()?.len() == 0 {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}
