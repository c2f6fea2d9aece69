//! Stands in for the HTTP server when the `http` feature is off.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use crate::config::ServerConfig;
use crate::runtime::shared::Shared;
use crate::runtime::start_error::StartError;

/// A type without values, because the server cannot be created.
pub(crate) enum HttpServer {}

/// Fails if an HTTP port is configured.
pub(crate) fn check(config: &ServerConfig) -> Result<(), StartError> {
    if !config.http.is_enabled() {
        return Ok(());
    }
    Err(StartError::Security(
        "this build has no HTTP support; enable the `http` feature of zk-server-lite, or remove \
         the admin.* and metricsProvider.* settings"
            .to_owned(),
    ))
}

impl HttpServer {
    pub(crate) fn bind(
        config: &mut ServerConfig,
        _: impl FnMut(SocketAddr) -> Option<TcpListener>,
    ) -> Result<Option<Self>, StartError> {
        check(config).map(|()| None)
    }

    pub(crate) fn run(self, _: &Arc<Shared>) {
        match self {}
    }
}
