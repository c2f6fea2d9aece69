//! The HTTP ports: the AdminServer's commands, Prometheus metrics and health probes.
//!
//! They have their own thread and runtime, so HTTP clients share only the engine lock with
//! ZooKeeper clients. [`listener`] bounds connections, [`job_queue`] bounds the work that
//! requests cause, and [`response`] bounds the memory held for slow readers.

mod backup;
mod commands;
mod ensemble;
mod job_queue;
mod listener;
mod reports;
mod response;
mod routes;
mod stream;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use self::routes::{Port, Router};
use crate::config::HttpConfig;
use crate::net::client::accept;
use crate::runtime::shared::Shared;
use crate::runtime::start_error::StartError;

/// Bound HTTP ports that are not being served yet.
pub(crate) struct HttpServer {
    listeners: Vec<(TcpListener, Port)>,
    runtime: Runtime,
}

/// Checks the settings without binding a port.
pub(crate) fn check(config: &HttpConfig) -> Result<(), StartError> {
    match config.admin_address {
        Some(address) if address.port() != 0 && config.metrics_address == Some(address) => {
            Err(StartError::Security(format!(
                "admin.serverPort and metricsProvider.httpPort are both {}; change one of them",
                address.port()
            )))
        }
        _ => Ok(()),
    }
}

impl HttpServer {
    /// Binds the configured ports, if any, and stores their actual addresses in `config`.
    ///
    /// `take_reserved` returns the socket that is already bound to an address, if there is one.
    pub(crate) fn bind(
        config: &mut HttpConfig,
        mut take_reserved: impl FnMut(SocketAddr) -> Option<std::net::TcpListener>,
    ) -> Result<Option<Self>, StartError> {
        check(config)?;
        if !config.is_enabled() {
            return Ok(None);
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name("zk-http-worker")
            .build()
            .map_err(StartError::system("create the HTTP runtime"))?;
        let mut listeners = Vec::new();
        for (address, port) in [
            (&mut config.admin_address, Port::Admin),
            (&mut config.metrics_address, Port::Metrics),
        ] {
            let Some(address) = address else { continue };
            let _context = runtime.enter();
            let listener =
                listen(address, take_reserved(*address)).map_err(StartError::listen(*address))?;
            listeners.push((listener, port));
        }
        Ok(Some(Self { listeners, runtime }))
    }

    /// Serves until shutdown, then closes the ports and connections and waits for running commands.
    pub(crate) fn run(self, shared: &Arc<Shared>) {
        let router = Arc::new(Router::new(Arc::clone(shared)));
        for (listener, port) in self.listeners {
            (self.runtime).spawn(listener::run(listener, port, Arc::clone(&router)));
        }
        self.runtime.block_on(shared.shutdown.token().cancelled());
    }
}

fn listen(
    address: &mut SocketAddr,
    reserved: Option<std::net::TcpListener>,
) -> std::io::Result<TcpListener> {
    let listener = reserved.map_or_else(|| accept::listen(*address, None), Ok)?;
    address.set_port(listener.local_addr()?.port());
    TcpListener::from_std(listener)
}
