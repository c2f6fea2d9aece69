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
mod login;
mod peer;
mod reports;
mod response;
mod routes;
mod stream;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use self::routes::{Port, Router};
use self::tls::Https;
use crate::config::ServerConfig;
use crate::net::client::accept;
use crate::runtime::closed_port::Listener;
use crate::runtime::shared::Shared;
use crate::runtime::start_error::StartError;

/// Bound HTTP ports that are not being served yet.
pub(crate) struct HttpServer {
    listeners: Vec<(TcpListener, Port, Option<Https>)>,
    runtime: Runtime,
}

/// Checks the settings without binding a port.
pub(crate) fn check(config: &ServerConfig) -> Result<(), StartError> {
    load(config).map(drop).map_err(StartError::Security)
}

/// Checks the settings, and returns the TLS settings of the admin and metrics ports.
fn load(config: &ServerConfig) -> Result<[Option<Https>; 2], String> {
    let addresses = config.http.addresses();
    let keys = [
        "admin.serverPort",
        "metricsProvider.httpPort",
        "metricsProvider.httpsPort",
    ];
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        if let Some(address) =
            addresses[a].filter(|address| address.port() != 0 && addresses[b] == Some(*address))
        {
            let (a, b, port) = (keys[a], keys[b], address.port());
            return Err(format!("{a} and {b} are both {port}; change one of them"));
        }
    }
    let admin = addresses[0].map(|_| Https::for_admin(config)).transpose()?;
    let metrics = addresses[2]
        .map(|_| Https::for_metrics(config))
        .transpose()?;
    Ok([admin.flatten(), metrics])
}

impl HttpServer {
    /// Binds the configured ports, if any, and stores their actual addresses in `config`.
    ///
    /// `take_reserved` returns the socket that is already bound to an address, if there is one.
    pub(crate) fn bind(
        config: &mut ServerConfig,
        mut take_reserved: impl FnMut(SocketAddr) -> Option<std::net::TcpListener>,
    ) -> Result<Option<Self>, StartError> {
        let [admin, metrics] = load(config).map_err(StartError::Security)?;
        let config = &mut config.http;
        if !config.is_enabled() {
            return Ok(None);
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name("zk-http-worker")
            .build()
            .map_err(StartError::system("create the HTTP runtime"))?;
        let mut listeners = Vec::new();
        for (address, port, https) in [
            (&mut config.admin_address, Port::Admin, admin),
            (&mut config.metrics_address, Port::Metrics, None),
            (&mut config.metrics_tls_address, Port::Metrics, metrics),
        ] {
            let Some(address) = address else { continue };
            let _context = runtime.enter();
            let listener =
                listen(address, take_reserved(*address)).map_err(StartError::listen(*address))?;
            listeners.push((listener, port, https));
        }
        Ok(Some(Self { listeners, runtime }))
    }

    /// Serves until shutdown, then drops the listeners and connections and waits for running
    /// commands.
    pub(crate) fn run(self, shared: &Arc<Shared>) {
        let router = Arc::new(Router::new(Arc::clone(shared)));
        for (listener, port, https) in self.listeners {
            let listener = Listener(listener, shared.port_handover.clone());
            (self.runtime).spawn(listener::run(listener, port, https, Arc::clone(&router)));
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
