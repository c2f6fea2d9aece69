//! Starts `zk-server-lite` in this process, with the same `zoo.cfg` text as Apache ZooKeeper.
//!
//! The functions block, so that tests with and without a runtime can use them. The server and its start have threads of
//! their own; so the functions can be called inside a runtime.

use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;

use zk_server_lite::{ServerConfig, StoppedServer, ZkServer, ZkServerBuilder, zoo_cfg};

use testkit::options::Options;

/// A server that runs, or has been ended and can be started again.
#[derive(Debug)]
pub struct Server {
    addr: SocketAddr,
    state: State,
}

#[derive(Debug)]
enum State {
    Running(ZkServer),
    Stopped(Box<StoppedServer>),
    /// A start failed; there is nothing to start again.
    Failed,
}

impl Server {
    /// Starts a server whose data lie in `directory`, on a free port.
    ///
    /// # Errors
    /// When a setting is refused or only warned about, or the server does not start.
    pub fn start(options: &Options, directory: &Path) -> Result<Self, String> {
        let config = parse_config(options, &directory.join("data"))?;
        let server = block_on(async { ZkServerBuilder::from_config(config).start().await })?;
        let server = server.map_err(|error| error.to_string())?;
        let addr = server.addr().ok_or("the server has no port")?;
        Ok(Self {
            addr,
            state: State::Running(server),
        })
    }

    /// Where it listens.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The server itself, for the faults that it can be asked for; `None` while it does not run.
    #[must_use]
    pub fn server(&self) -> Option<&ZkServer> {
        match &self.state {
            State::Running(server) => Some(server),
            State::Stopped(_) | State::Failed => None,
        }
    }

    /// Ends it as a crash would.
    ///
    /// # Errors
    /// When there is no thread to be had.
    pub fn kill(&mut self) -> Result<(), String> {
        match std::mem::replace(&mut self.state, State::Failed) {
            State::Running(server) => {
                self.state = State::Stopped(Box::new(block_on(async { server.crash().await })?));
            }
            other => self.state = other,
        }
        Ok(())
    }

    /// Starts it again on the same data and port.
    ///
    /// # Errors
    /// When it does not start.
    pub fn restart(&mut self) -> Result<(), String> {
        self.kill()?;
        let State::Stopped(stopped) = std::mem::replace(&mut self.state, State::Failed) else {
            return Err("an earlier start failed".to_owned());
        };
        let server =
            block_on(async { stopped.restart().await })?.map_err(|error| error.to_string())?;
        self.state = State::Running(server);
        Ok(())
    }
}

/// The settings of a test as our server reads them.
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
            "settings of a test that the server does not take: {:?}",
            parsed.warnings
        ));
    }
    parsed.config.map_err(|error| error.to_string())
}

/// Runs a future to its end on a thread and a runtime of its own.
pub(crate) fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> Result<T, String> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.map(|runtime| runtime.block_on(future))
        });
        match thread.join() {
            Ok(result) => result.map_err(|error| format!("no runtime: {error}")),
            Err(_) => Err("the server's start panicked".to_owned()),
        }
    })
}
