//! Routes requests to the health probes, the metrics and the commands.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode};
use serde_json::json;

use super::backup::{self, Backups};
use super::commands::{self, Commands};
use super::job_queue::JobQueue;
use super::peer::Peer;
use super::response::{self, Budget, Response};
use crate::admin::metrics;
use crate::config::ServerConfig;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;

/// How long a probe waits for the engine lock before it reports the server as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(5);
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The port on which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Admin,
    Metrics,
}

#[derive(Clone, Copy)]
enum Probe {
    Live,
    Ready,
}

/// The state shared by all HTTP connections. Each kind of request has its own queue, so that a flood
/// of one kind does not delay the others.
pub(super) struct Router {
    pub(super) shared: Arc<Shared>,
    budget: Budget,
    probes: JobQueue,
    metrics: JobQueue,
    commands: Commands,
    backups: Backups,
}

impl Router {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            budget: Budget::new(),
            probes: JobQueue::new(&shared),
            metrics: JobQueue::new(&shared),
            commands: Commands::new(&shared),
            backups: Backups::new(&shared),
            shared,
        }
    }

    pub(super) async fn handle(
        &self,
        port: Port,
        peer: &Peer,
        request: Request<Incoming>,
    ) -> Response {
        let response = self.route(port, peer, request).await;
        let mut response = response.unwrap_or_else(|ShuttingDown| response::shutting_down());
        for (name, value) in [
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ] {
            (response.headers_mut()).insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(
        &self,
        port: Port,
        peer: &Peer,
        request: Request<Incoming>,
    ) -> Result<Response, ShuttingDown> {
        let (config, uri) = (&self.shared.config.http, request.uri().clone());
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        match uri.path() {
            "/health/live" if is_read => return self.probe(Probe::Live).await,
            "/health/ready" if is_read => return self.probe(Probe::Ready).await,
            _ => {}
        }
        // Monitoring systems scrape under any name, and HTTPS has verified the name already.
        let is_exposed = config
            .metrics_address
            .is_some_and(|address| !address.ip().is_loopback());
        let allows_any_host = peer.tls.is_some() || port == Port::Metrics && is_exposed;
        if is_cross_site(request.headers()) {
            let reason = "cross-site requests are not allowed";
            return Ok(response::error(StatusCode::FORBIDDEN, reason));
        }
        let mut hosts = request.headers().get_all(header::HOST).iter();
        if !allows_any_host && !hosts.all(|host| is_own_host(&self.shared.config, host)) {
            let reason = "unknown Host; use an IP address, or add the name to admin.allowedHosts";
            return Ok(response::error(StatusCode::FORBIDDEN, reason));
        }
        let command = (uri.path().strip_prefix(config.command_url.as_str()))
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))
            .map(|rest| rest.trim_matches('/'));
        match (port, command) {
            (Port::Metrics, _) if uri.path() == "/metrics" && is_read => self.metrics().await,
            (Port::Admin, Some(name)) => self.command(name, peer, request).await,
            (Port::Admin, _) if uri.path() == "/metrics" => {
                let message = "not found; /metrics is on metricsProvider.httpPort";
                Ok(response::error(StatusCode::NOT_FOUND, message))
            }
            _ => Ok(response::error(StatusCode::NOT_FOUND, "not found")),
        }
    }

    async fn probe(&self, probe: Probe) -> Result<Response, ShuttingDown> {
        if self.shared.disk_watchdog.is_overdue() {
            let body = json!({ "status": "disk stuck" });
            return Ok(response::json(StatusCode::SERVICE_UNAVAILABLE, &body));
        }
        let state = self.probes.run(|shared| {
            let engine = &shared.lock()?.engine;
            // With `leaderServes=no`, a leader accepts no requests.
            let is_leader = matches!(engine.role(), Some(zk_zab::Role::Leading(_)));
            let mode = (is_leader || engine.accepts_requests()).then(|| engine.mode());
            Ok((engine.is_serving(), mode.unwrap_or("looking")))
        });
        let Ok(state) = tokio::time::timeout(STUCK_AFTER, state).await else {
            let body = json!({ "status": "stuck" });
            return Ok(response::json(StatusCode::SERVICE_UNAVAILABLE, &body));
        };
        let (is_serving, mode) = state?;
        let (code, status) = match probe {
            Probe::Live => (StatusCode::OK, "live"),
            Probe::Ready if is_serving => (StatusCode::OK, "ready"),
            Probe::Ready => (StatusCode::SERVICE_UNAVAILABLE, "not ready"),
        };
        let body = json!({ "status": status, "mode": mode });
        Ok(response::json(code, &body))
    }

    async fn metrics(&self) -> Result<Response, ShuttingDown> {
        let render = |shared: &Shared| Ok(metrics::collect(shared)?.to_prometheus());
        let text = self.metrics.run(render).await?;
        Ok(self.budget.respond(PROMETHEUS_TEXT, text))
    }

    /// Handles a request for the command `name`, which is empty for the index page.
    async fn command(
        &self,
        name: &str,
        peer: &Peer,
        request: Request<Incoming>,
    ) -> Result<Response, ShuttingDown> {
        let (address, method) = (peer.address, request.method());
        tracing::debug!(peer = %address, %method, name, "received an admin command");
        let backup = backup::Command::parse(name);
        let method = match backup {
            Some(backup::Command::Restore) => "POST",
            _ => "GET",
        };
        // Health checks such as `wget --spider` use HEAD.
        if request.method() != method && (backup.is_some() || request.method() != Method::HEAD) {
            let message = format!("Use {method}");
            let mut response = commands::error(StatusCode::METHOD_NOT_ALLOWED, name, &message);
            (response.headers_mut()).insert(header::ALLOW, HeaderValue::from_static(method));
            return Ok(response);
        }
        if let Some(command) = backup {
            return Ok(self.backups.run(command, peer, request).await);
        }
        if name.is_empty() {
            return Ok(commands::index(&self.shared.config.http.command_url));
        }
        let query = request.uri().query().unwrap_or_default();
        self.commands.run(&self.shared, name, query).await
    }
}

/// Returns whether a web page has made the request through the operator's browser.
///
/// Some commands change state on a GET, so even a response that the page cannot read does harm.
fn is_cross_site(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    // Browsers send `Origin` only for scripts and forms, and this server serves neither.
    site.is_some_and(|site| site != "none" && site != "same-origin")
        || headers.contains_key(header::ORIGIN)
}

/// Returns whether `host` is configured, or is not a name that an attacker can register.
///
/// With DNS rebinding a page appears to have the same origin, but `Host` still has its name.
fn is_own_host(config: &ServerConfig, host: &HeaderValue) -> bool {
    let Ok(authority) = Authority::try_from(host.as_bytes()) else {
        return false;
    };
    let host = authority.host().trim_matches(['[', ']']);
    let members = config
        .ensemble
        .iter()
        .flat_map(|ensemble| ensemble.membership.members());
    let mut names = members
        .map(|member| &member.host)
        .chain(&config.http.allowed_hosts);
    !host.contains('.')
        || host.parse::<IpAddr>().is_ok()
        || names.any(|name| name == "*" || name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn liveness_fails_while_the_engine_lock_is_stuck() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let _context = runtime.enter();
        let router = Router::new(Arc::new(crate::runtime::shared::tests::shared()));
        let probe = || async { router.probe(Probe::Live).await.unwrap().status() };

        let locked = router.shared.lock().unwrap();
        let timeout = tokio::time::advance(STUCK_AFTER * 2);
        let (status, ()) = runtime.block_on(async { tokio::join!(probe(), timeout) });
        drop(locked);
        assert_eq!(status, 503);
        assert_eq!(runtime.block_on(probe()), 200);
    }
}
