//! A launcher that runs many Apache ZooKeeper servers, one after another, in a single JVM.
//!
//! Shrinking a failing differential test case needs hundreds of fresh servers, and starting a JVM
//! for each would be too slow. The Java side is `tests/testkit/java/ManyServers.java`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::apache::Distribution;
use crate::java;
use crate::line_process::LineProcess;
use crate::options::Options;
use crate::ports::reserve_loopback_port;
use crate::process::{system_properties, write_apache_config};
use crate::raw::is_serving;
use crate::wait::WAIT_TIMEOUT;

/// A JVM that runs one Apache ZooKeeper server at a time.
#[derive(Debug)]
pub struct ServerLauncher {
    process: LineProcess,
    options: Options,
    /// The address that clients connect to. Every server listens on the same address.
    addr: SocketAddr,
    current: Option<TempDir>,
    _classes: TempDir,
}

impl ServerLauncher {
    /// Starts the JVM without starting a server.
    ///
    /// # Errors
    /// If the launcher cannot be compiled or the JVM fails to start.
    pub fn start(distribution: &Distribution, options: &Options) -> Result<Self, String> {
        let classes = TempDir::new().map_err(|error| error.to_string())?;
        let jars = [distribution.class_path.clone().into()];
        java::compile(&java::source("ManyServers"), &jars, classes.path())?;
        let class_path = java::class_path(&[
            distribution.class_path.clone().into(),
            classes.path().to_owned(),
        ]);
        let mut command = Command::new(&distribution.java);
        command
            .args(java::FAST_STARTUP_FLAGS)
            .args(system_properties(options))
            .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=off")
            .args(["-cp", &class_path, "ManyServers"])
            .stderr(Stdio::null());
        let process = LineProcess::start("ManyServers", &mut command)?;
        Ok(Self {
            process,
            options: options.clone(),
            addr: reserve_loopback_port().map_err(|error| error.to_string())?,
            current: None,
            _classes: classes,
        })
    }

    /// Stops the current server, if any, then starts a new server with no data and blocks until it
    /// is serving.
    ///
    /// # Errors
    /// If the server fails to start.
    pub fn start_fresh(&mut self) -> Result<(), String> {
        let scratch = TempDir::new().map_err(|error| error.to_string())?;
        let config = write_apache_config(scratch.path(), self.addr, &self.options)?;
        self.run(&config)?;
        // The previous server has stopped, so its directory can be deleted.
        self.current = Some(scratch);
        Ok(())
    }

    /// Returns the address that clients connect to. Every server listens on the same address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Shuts the server down gracefully and restarts it with the same data.
    ///
    /// # Errors
    /// If no server has been started, or the restart fails.
    pub fn restart(&mut self) -> Result<(), String> {
        let config = match &self.current {
            Some(scratch) => scratch.path().join("zoo.cfg"),
            None => return Err("no server to restart; call `start_fresh` first".to_owned()),
        };
        self.run(&config)
    }

    /// Stops the current server, starts one with `config` and blocks until it is serving.
    fn run(&mut self, config: &Path) -> Result<(), String> {
        self.process.send(&format!("start {}", config.display()));
        // Skip lines that are not replies, because some distributions log to stdout.
        loop {
            let line = self.process.recv();
            if line == "started" {
                break;
            }
            if line.starts_with("failed ") {
                return Err(line);
            }
        }
        let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
        while !is_serving(self.addr) {
            let line = self.process.recv_timeout(Duration::from_millis(2));
            if let Some(failed) = line.filter(|line| line.starts_with("failed ")) {
                return Err(failed);
            }
            if std::time::Instant::now() > deadline {
                return Err(format!(
                    "server at {} did not start serving within {WAIT_TIMEOUT:?}",
                    self.addr
                ));
            }
        }
        Ok(())
    }
}
