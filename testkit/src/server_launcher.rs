//! Starts hundreds of Apache ZooKeepers, one after the other in one JVM (`testkit/java/ManyServers.java`). The search for
//! the smallest failing history needs this, because a process for each attempt takes too long.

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

/// The JVM, and the server that runs in it.
#[derive(Debug)]
pub struct ServerLauncher {
    process: LineProcess,
    options: Options,
    /// Where each server listens.
    addr: SocketAddr,
    current: Option<TempDir>,
    _classes: TempDir,
}

impl ServerLauncher {
    /// Starts the JVM, without a server.
    ///
    /// # Errors
    /// When there is no compiler, or the JVM does not start.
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

    /// Ends the server there was and starts an empty one; returns when it serves.
    ///
    /// # Errors
    /// When it does not.
    pub fn start_fresh(&mut self) -> Result<(), String> {
        let scratch = TempDir::new().map_err(|error| error.to_string())?;
        let config = write_apache_config(scratch.path(), self.addr, &self.options)?;
        self.run(&config)?;
        // The one before has ended: its directory may go.
        self.current = Some(scratch);
        Ok(())
    }

    /// Where the server listens, if one runs.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Ends the server in order, not as a crash would, and starts it again on its data.
    ///
    /// # Errors
    /// When there is none, or it does not come up.
    pub fn restart(&mut self) -> Result<(), String> {
        let config = match &self.current {
            Some(scratch) => scratch.path().join("zoo.cfg"),
            None => return Err("there is no server".to_owned()),
        };
        self.run(&config)
    }

    /// Ends the server there was, runs one on `config` and waits until it serves.
    fn run(&mut self, config: &Path) -> Result<(), String> {
        self.process.send(&format!("start {}", config.display()));
        // Some distributions log to the standard output.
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
                    "nobody serves at {} within {WAIT_TIMEOUT:?}",
                    self.addr
                ));
            }
        }
        Ok(())
    }
}
