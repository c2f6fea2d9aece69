//! The settings of the AdminServer (`admin.*`) and the Prometheus endpoint (`metricsProvider.*`).

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use zk_auth::tls::{ClientAuth, TlsSettings};
use zk_proto::properties::Property;

use super::address::with_port;
use super::diagnostics::{ConfigError, ConfigWarning};
use super::security::{SecurityConfig, TlsMode};
use super::tls_keys::TlsKeys;
use super::value::{Value, list, resolve};

const PROMETHEUS_PROVIDER: &str =
    "org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider";
/// Providers that open no port.
const BUILT_IN_PROVIDERS: [&str; 2] = [
    "org.apache.zookeeper.metrics.impl.DefaultMetricsProvider",
    "org.apache.zookeeper.metrics.impl.NullMetricsProvider",
];
const METRICS_TLS_PREFIX: &str = "metricsProvider.ssl.";
const DEFAULT_ADMIN_PORT: u16 = 8080;
const DEFAULT_METRICS_PORT: u16 = 7000;

/// The settings of the HTTP ports, which need the `http` feature. All are closed by default.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpConfig {
    /// The address for commands and health probes (`admin.serverAddress` and `admin.serverPort`).
    pub admin_address: Option<SocketAddr>,
    /// Whether the admin port accepts HTTPS (`admin.portUnification` and `admin.forceHttps`). It
    /// uses the stores of [`QuorumSecurity::tls`](crate::QuorumSecurity::tls).
    pub admin_tls: TlsMode,
    /// Whether the admin port requires a client certificate (`admin.needClientAuth`).
    pub admin_needs_certificate: bool,
    /// The domain names that a plaintext request may have in `Host` besides the members' own, or
    /// `*` for any (`admin.allowedHosts`).
    pub allowed_hosts: Vec<String>,
    /// The address for `/metrics` and health probes (`metricsProvider.httpHost` and
    /// `metricsProvider.httpPort`).
    pub metrics_address: Option<SocketAddr>,
    /// The same over HTTPS (`metricsProvider.httpHost` and `metricsProvider.httpsPort`).
    pub metrics_tls_address: Option<SocketAddr>,
    /// The TLS settings of that address (`metricsProvider.ssl.*`).
    pub metrics_tls: TlsSettings,
    /// The path under which commands are served (`admin.commandURL`), without a trailing slash.
    pub command_url: String,
    /// How long a client may take to send a request's headers, or leave a response unread
    /// (`admin.idleTimeout`).
    pub idle_timeout: Duration,
    /// Whether the `snapshot` command is enabled (`admin.snapshot.enabled`).
    pub snapshot_enabled: bool,
    /// Whether the `restore` command is enabled (`admin.restore.enabled`).
    pub restore_enabled: bool,
    /// The minimum time between two successful snapshots, and between two successful restores
    /// (`admin.rateLimiterIntervalInMS`).
    pub rate_limit_interval: Duration,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            admin_address: None,
            admin_tls: TlsMode::Off,
            admin_needs_certificate: false,
            allowed_hosts: Vec::new(),
            metrics_address: None,
            metrics_tls_address: None,
            metrics_tls: TlsSettings::default(),
            command_url: "/commands".to_owned(),
            idle_timeout: Duration::from_secs(30),
            snapshot_enabled: true,
            restore_enabled: true,
            rate_limit_interval: Duration::from_secs(300),
        }
    }
}

impl HttpConfig {
    /// Returns whether any HTTP port is configured.
    pub(crate) fn is_enabled(&self) -> bool {
        self.addresses().iter().any(Option::is_some)
    }

    pub(crate) fn addresses(&self) -> [Option<SocketAddr>; 3] {
        [
            self.admin_address,
            self.metrics_address,
            self.metrics_tls_address,
        ]
    }
}

/// The keys of one port.
#[derive(Debug, Default)]
struct PortKeys {
    /// Set by the key that turns the port on or off.
    is_enabled: Option<bool>,
    host: Option<SocketAddr>,
    port: Option<u16>,
    /// The lines that matter only if the port is open.
    lines: Vec<Property>,
}

impl PortKeys {
    fn build(
        self,
        default_port: u16,
        reason_if_closed: &str,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Option<SocketAddr> {
        if self.is_enabled != Some(true) {
            let lines = self.lines.iter();
            warnings.extend(lines.map(|line| ConfigWarning::no_effect(line, reason_if_closed)));
            return None;
        }
        let host = self.host.unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into());
        Some(with_port(host, self.port.unwrap_or(default_port)))
    }
}

/// The HTTP settings accumulated while parsing a file.
#[derive(Debug, Default)]
pub(super) struct HttpKeys {
    config: HttpConfig,
    admin: PortKeys,
    metrics: PortKeys,
    force_https: bool,
    port_unification: bool,
    https_port: Option<u16>,
    metrics_tls: TlsKeys,
    /// `metricsProvider.ssl.need.client.auth` and `want.client.auth`, which default to `true`.
    metrics_client_auth: [Option<bool>; 2],
}

impl HttpKeys {
    /// Applies `property` if it is an HTTP setting. Returns `false` for any other setting.
    pub(super) fn apply(&mut self, property: &Property, key: &str) -> Result<bool, ConfigError> {
        let (value, text) = (Value::new(property), property.value.trim());
        let port = if key.starts_with("admin.") {
            &mut self.admin
        } else {
            &mut self.metrics
        };
        match key {
            "admin.enableServer" => {
                port.is_enabled = Some(value.boolean()?);
                return Ok(true);
            }
            "metricsProvider.className" => {
                if text != PROMETHEUS_PROVIDER && !BUILT_IN_PROVIDERS.contains(&text) {
                    return Err(value.invalid(PROMETHEUS_PROVIDER));
                }
                port.is_enabled = Some(text == PROMETHEUS_PROVIDER);
                return Ok(true);
            }
            "admin.serverAddress" | "metricsProvider.httpHost" => {
                port.host = Some(resolve(&value)?)
            }
            "admin.serverPort" | "metricsProvider.httpPort" => {
                port.port = Some(value.number("a port from 0 to 65535")?);
            }
            "admin.commandURL" => {
                let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~".contains(c);
                if !text.starts_with('/') || !text.chars().all(is_plain) {
                    return Err(value.invalid("a path such as /commands"));
                }
                text.trim_end_matches('/')
                    .clone_into(&mut self.config.command_url);
            }
            "admin.idleTimeout" => {
                let millis: u32 = value.positive("a positive number of milliseconds")?;
                self.config.idle_timeout = Duration::from_millis(millis.into());
            }
            "admin.snapshot.enabled" => self.config.snapshot_enabled = value.boolean()?,
            "admin.restore.enabled" => self.config.restore_enabled = value.boolean()?,
            "admin.rateLimiterIntervalInMS" => {
                let millis: u32 = value.number("a number of milliseconds")?;
                self.config.rate_limit_interval = Duration::from_millis(millis.into());
            }
            "admin.forceHttps" => self.force_https = value.boolean()?,
            "admin.portUnification" => self.port_unification = value.strict_boolean()?,
            "admin.needClientAuth" => self.config.admin_needs_certificate = value.boolean()?,
            "admin.allowedHosts" => self.config.allowed_hosts.extend(list(text)),
            "metricsProvider.httpsPort" => {
                self.https_port = Some(value.number("a port from 0 to 65535")?);
            }
            _ => match key.strip_prefix(METRICS_TLS_PREFIX) {
                Some("need.client.auth") => self.metrics_client_auth[0] = Some(value.boolean()?),
                Some("want.client.auth") => self.metrics_client_auth[1] = Some(value.boolean()?),
                // Ignoring a misspelled key could weaken the port's security.
                Some(suffix)
                    if suffix == "clientAuth"
                        || suffix.ends_with("ostnameVerification")
                        || !self.metrics_tls.apply(&value, suffix, text)? =>
                {
                    return Err(value.unenforceable("support for this key"));
                }
                Some(_) => {}
                None => return Ok(false),
            },
        }
        // Drop the value, which may be a password.
        port.lines.push(Property {
            value: String::new(),
            ..property.clone()
        });
        Ok(true)
    }

    pub(super) fn build(
        mut self,
        errors: &mut Vec<ConfigError>,
        warnings: &mut Vec<ConfigWarning>,
    ) -> HttpConfig {
        let has_address = self.admin.host.is_some() || self.admin.port.is_some();
        let reason = match self.admin.is_enabled {
            Some(_) => "admin.enableServer is false",
            None => "the AdminServer is off; set admin.serverPort",
        };
        self.admin.is_enabled.get_or_insert(has_address);
        let admin_address = (self.admin).build(DEFAULT_ADMIN_PORT, reason, warnings);
        let admin_tls = match (self.force_https, self.port_unification) {
            (true, _) => TlsMode::Required,
            (false, true) => TlsMode::Optional,
            (false, false) => TlsMode::Off,
        };

        let has_http_port = self.metrics.port.is_some() || self.https_port.is_none();
        let mut lines = self.metrics.lines.iter();
        let tls_line = lines
            .find(|line| line.key.contains(METRICS_TLS_PREFIX))
            .cloned();
        let reason = format!("metricsProvider.className is not {PROMETHEUS_PROVIDER}");
        let metrics = (self.metrics).build(DEFAULT_METRICS_PORT, &reason, warnings);
        if let (Some(Property { line, key, .. }), Some(_), None) =
            (tls_line, metrics, self.https_port)
        {
            let problem = format!("line {line}: {key} needs metricsProvider.httpsPort");
            errors.push(ConfigError::Invalid(problem));
        }
        let crl = (self.metrics_tls).check_crl(METRICS_TLS_PREFIX, &SecurityConfig::default());
        errors.extend(crl.err().map(ConfigError::Invalid));
        let mut metrics_tls = self.metrics_tls.resolve(false).0;
        metrics_tls.reload = true;
        metrics_tls.client_auth = match self.metrics_client_auth.map(|flag| flag.unwrap_or(true)) {
            [true, _] => ClientAuth::Need,
            // Without a trust store, no certificate could be verified.
            [false, true] if metrics_tls.trust_store.location.is_some() => ClientAuth::Want,
            [false, _] => ClientAuth::None,
        };
        if metrics_tls.crl_file.is_some() && metrics_tls.client_auth == ClientAuth::None {
            let problem = "crl.location needs a trust store and client authentication";
            errors.push(ConfigError::Invalid(format!(
                "{METRICS_TLS_PREFIX}{problem}"
            )));
        }
        HttpConfig {
            admin_address,
            admin_tls,
            metrics_address: metrics.filter(|_| has_http_port),
            metrics_tls_address: (metrics.zip(self.https_port))
                .map(|(address, port)| with_port(address, port)),
            metrics_tls,
            ..self.config
        }
    }
}
