//! An in-process `zk-server-lite` server. It is configured with the same `zoo.cfg` settings as
//! Apache ZooKeeper.
//!
//! The functions in this module block, so tests without a runtime can use them. They are also safe
//! to call inside a runtime, because the server starts and runs on dedicated threads.

use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;

use zk_server_lite::{ServerConfig, StoppedServer, ZkServer, ZkServerBuilder, zoo_cfg};

use testkit::options::Options;

/// A standalone server that can be killed and restarted.
#[derive(Debug)]
pub struct Server {
    addr: SocketAddr,
    state: State,
}

#[derive(Debug)]
enum State {
    Running(ZkServer),
    Stopped(Box<StoppedServer>),
    /// A restart failed, so the server cannot be started again.
    Failed,
}

impl Server {
    /// Starts a server on a free port, with its data in `directory`.
    ///
    /// # Errors
    /// If an option causes an error or a warning, or the server fails to start.
    pub fn start(options: &Options, directory: &Path) -> Result<Self, String> {
        let config = parse_config(options, &directory.join("data"))?;
        let server = block_on(async { ZkServerBuilder::from_config(config).start().await })?;
        let server = server.map_err(|error| error.to_string())?;
        let addr = server.addr().ok_or("the server has no client port")?;
        Ok(Self {
            addr,
            state: State::Running(server),
        })
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the underlying server for fault injection, or `None` if it is not running.
    #[must_use]
    pub fn server(&self) -> Option<&ZkServer> {
        match &self.state {
            State::Running(server) => Some(server),
            State::Stopped(_) | State::Failed => None,
        }
    }

    /// Simulates a server crash.
    ///
    /// # Errors
    /// If the helper thread or its runtime fails.
    pub fn kill(&mut self) -> Result<(), String> {
        match std::mem::replace(&mut self.state, State::Failed) {
            State::Running(server) => {
                self.state = State::Stopped(Box::new(block_on(async { server.crash().await })?));
            }
            other => self.state = other,
        }
        Ok(())
    }

    /// Crashes the server if it is running, then restarts it with the same data and port.
    ///
    /// # Errors
    /// If the server fails to start.
    pub fn restart(&mut self) -> Result<(), String> {
        self.kill()?;
        let State::Stopped(stopped) = std::mem::replace(&mut self.state, State::Failed) else {
            return Err("cannot restart the server: an earlier restart failed".to_owned());
        };
        let server =
            block_on(async { stopped.restart().await })?.map_err(|error| error.to_string())?;
        self.state = State::Running(server);
        Ok(())
    }
}

/// Parses test options as `zoo.cfg` text, treating warnings as errors.
pub(crate) fn parse_config(options: &Options, data: &Path) -> Result<ServerConfig, String> {
    let mut text = format!(
        "dataDir={}\nclientPortAddress=127.0.0.1\nclientPort=0\n",
        data.display()
    );
    for (key, value) in options.iter() {
        text.push_str(&format!("{key}={value}\n"));
    }
    let parsed = zoo_cfg::parse(&text);
    if !parsed.warnings.is_empty() {
        return Err(format!(
            "test options caused configuration warnings: {:?}",
            parsed.warnings
        ));
    }
    parsed.config.map_err(|error| error.to_string())
}

/// Runs a future to completion on a dedicated thread and runtime.
pub(crate) fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> Result<T, String> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.map(|runtime| runtime.block_on(future))
        });
        match thread.join() {
            Ok(result) => result.map_err(|error| format!("failed to create a runtime: {error}")),
            Err(_) => Err("the thread that starts or stops the server panicked".to_owned()),
        }
    })
}
