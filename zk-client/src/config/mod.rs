//! Client settings as plain data, for reading from the environment or a configuration file.

mod duration;
mod env;
mod properties;

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

pub use self::duration::parse_duration;
use crate::builder::ClientBuilder;
use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::security::{ConfigError, SaslConfig, TlsConfig, TlsVersion};

/// The settings of a [`Client`] that vary between deployments.
///
/// Read them with [`from_env`](Self::from_env), or from any file format with the `serde` feature.
/// A field that is `None` keeps the default of [`ClientBuilder`]. Options that the application's
/// logic depends on, such as the retry policy, are set on the [`builder`](Self::builder).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let hosts = server.connect_string();
/// use zk_client::ClientConfig;
///
/// // Connects to `hosts` unless `ZK_SERVERS` is set.
/// let client = ClientConfig::new(hosts).with_env()?.connect().await?;
/// # client.close().await?;
/// # Ok(()) }
/// ```
///
/// # Serialized form
///
/// Durations are strings with a unit. Unknown keys are rejected, unless the configuration is
/// embedded with `#[serde(flatten)]`. Credentials are read but never written.
///
/// ```toml
/// servers = "zk1:2281,zk2:2281,zk3:2281/app"
/// session_timeout = "30s"
/// sasl = { user = "app", password = "secret" }
/// tls = { ca_file = "ca.pem", cert_file = "client.pem", key_file = "client.key" }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
#[non_exhaustive]
pub struct ClientConfig {
    /// The connect string, such as `zk1:2181,zk2:2181/app`. Required. See [`Client::connect`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub servers: Option<String>,
    /// See [`ClientBuilder::session_timeout`].
    #[cfg_attr(
        feature = "serde",
        serde(
            skip_serializing_if = "Option::is_none",
            with = "crate::serde_with::duration"
        )
    )]
    pub session_timeout: Option<Duration>,
    /// See [`ClientBuilder::connection_timeout`].
    #[cfg_attr(
        feature = "serde",
        serde(
            skip_serializing_if = "Option::is_none",
            with = "crate::serde_with::duration"
        )
    )]
    pub connection_timeout: Option<Duration>,
    /// The credentials to send on every connection. They are never serialized.
    #[cfg_attr(
        feature = "serde",
        serde(skip_serializing, deserialize_with = "crate::serde_with::credentials")
    )]
    pub auth: Vec<Credentials>,
    /// The TLS settings. Without these or a `client_configuration`, connections use plaintext.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub tls: Option<TlsConfig>,
    /// The SASL credentials. See [`ClientBuilder::sasl`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub sasl: Option<SaslConfig>,
    /// A Java client properties file, as an alternative to [`tls`](Self::tls). Its SASL properties
    /// fill in what [`sasl`](Self::sasl) leaves unset.
    ///
    /// This is the file that `zkCli.sh -client-configuration` reads. Unsupported properties are
    /// rejected.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub client_configuration: Option<PathBuf>,
    /// See [`ClientBuilder::allow_read_only`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub allow_read_only: Option<bool>,
    /// See [`ClientBuilder::follow_ensemble`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub follow_ensemble: Option<bool>,
    /// If `false`, see [`ClientBuilder::without_quorum_heartbeat`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub quorum_heartbeat: Option<bool>,
    /// See [`ClientBuilder::dedicated_thread`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub dedicated_thread: Option<bool>,
    /// See [`ClientBuilder::without_containers`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub without_containers: Option<bool>,
    /// See [`ClientBuilder::max_request_bytes`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub max_request_bytes: Option<usize>,
    /// See [`ClientBuilder::max_reply_bytes`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub max_reply_bytes: Option<usize>,
    /// See [`ClientBuilder::max_ephemeral_bytes`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub max_ephemeral_bytes: Option<usize>,
    /// See [`ClientBuilder::max_in_flight`].
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub max_in_flight: Option<usize>,
}

impl ClientConfig {
    /// Creates a configuration with the given connect string and default options.
    #[must_use]
    pub fn new(servers: impl Into<String>) -> Self {
        Self {
            servers: Some(servers.into()),
            ..Self::default()
        }
    }

    /// Returns a builder with these settings. Reads the files that they name, with blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the connect string is missing or malformed, or if the TLS or SASL settings are
    /// invalid. Requesting either without its cargo feature is an error; the client never falls
    /// back to a plaintext or anonymous connection.
    pub fn builder(&self) -> Result<ClientBuilder, ConfigError> {
        // Destructure, so that a field that is not applied causes a warning.
        let Self {
            servers,
            session_timeout,
            connection_timeout,
            auth,
            tls,
            sasl,
            client_configuration,
            allow_read_only,
            follow_ensemble,
            quorum_heartbeat,
            dedicated_thread,
            without_containers,
            max_request_bytes,
            max_reply_bytes,
            max_ephemeral_bytes,
            max_in_flight,
        } = self;
        let servers = servers.as_ref().ok_or_else(|| {
            ConfigError::new(
                "no servers specified; set ZK_SERVERS or `servers` to a connect string, such as \
                 zk1:2181,zk2:2181",
            )
        })?;
        let mut builder = Client::builder(servers).map_err(|error| match error.kind() {
            ErrorKind::BadHosts(error) => ConfigError::new(error.to_string()),
            _ => ConfigError::new(error.to_string()),
        })?;
        macro_rules! apply {
            ($($option:ident),*) => {
                $(if let Some(value) = *$option {
                    builder = builder.$option(value);
                })*
            };
        }
        apply!(session_timeout, connection_timeout);
        apply!(max_request_bytes, max_reply_bytes);
        apply!(max_ephemeral_bytes, max_in_flight);
        macro_rules! apply_flags {
            ($($flag:ident),*) => {
                $(if *$flag == Some(true) {
                    builder = builder.$flag();
                })*
            };
        }
        apply_flags!(allow_read_only, follow_ensemble);
        apply_flags!(dedicated_thread, without_containers);
        if *quorum_heartbeat == Some(false) {
            builder = builder.without_quorum_heartbeat();
        }
        for Credentials { scheme, secret } in auth {
            builder = builder.auth(scheme, secret.clone());
        }
        let mut tls = tls.clone();
        let mut sasl = sasl.clone();
        if let Some(file) = client_configuration {
            if tls.is_some() {
                return Err(ConfigError::new(
                    "TLS is configured twice; set either `tls` (ZK_TLS_CA_FILE) or \
                     `client_configuration` (ZK_CLIENT_CONFIGURATION)",
                ));
            }
            (tls, sasl) = properties::read(file, sasl)?;
        }
        if let Some(sasl) = sasl {
            builder = builder.try_sasl(&sasl)?;
        }
        match tls {
            Some(tls) => with_tls(builder, &tls),
            None => Ok(builder),
        }
    }

    /// Starts a client with these settings and waits until it is connected.
    ///
    /// # Errors
    ///
    /// Fails for any reason listed under [`builder`](Self::builder) or [`ClientBuilder::connect`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If a session was already established, it is closed in the background.
    pub async fn connect(&self) -> Result<Client, Error> {
        self.builder()?.connect().await
    }
}

#[cfg(feature = "rustls-no-provider")]
fn with_tls(builder: ClientBuilder, tls: &TlsConfig) -> Result<ClientBuilder, ConfigError> {
    Ok(builder.tls(tls.load()?))
}

#[cfg(not(feature = "rustls-no-provider"))]
fn with_tls(_: ClientBuilder, _: &TlsConfig) -> Result<ClientBuilder, ConfigError> {
    Err(ConfigError::new(
        "TLS is configured, but this program was built without it; enable the `rustls` feature of \
         zk-client",
    ))
}

fn parse_list(text: &str) -> Vec<String> {
    let items = text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    items.map(str::to_owned).collect()
}

fn parse_bool(text: &str) -> Result<bool, &'static str> {
    text.to_ascii_lowercase()
        .parse()
        .map_err(|_| "expected true or false")
}

/// An authentication scheme and its secret, written as `scheme:secret`.
///
/// `Debug` shows only the scheme, and the type cannot be serialized.
///
/// ```
/// let credentials: zk_client::Credentials = "digest:bob:hunter2".parse()?;
/// assert_eq!(credentials.scheme(), "digest");
/// assert!(!format!("{credentials:?}").contains("hunter2"));
/// # Ok::<(), zk_client::ConfigError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
#[doc(alias = "AuthInfo")]
pub struct Credentials {
    scheme: String,
    secret: String,
}

impl Credentials {
    /// Creates credentials. For the `digest` scheme, `secret` is `user:password`.
    #[must_use]
    pub fn new(scheme: impl Into<String>, secret: impl Into<String>) -> Self {
        Self {
            scheme: scheme.into(),
            secret: secret.into(),
        }
    }

    /// Returns the scheme, such as `digest`.
    #[must_use]
    pub fn scheme(&self) -> &str {
        &self.scheme
    }

    /// Returns the secret. Do not log it.
    #[must_use]
    pub fn expose_secret(&self) -> &str {
        &self.secret
    }
}

/// Parses one entry of credentials per line, and skips blank lines.
///
/// # Errors
///
/// Fails if an entry has no scheme.
pub fn parse_credentials(text: &str) -> Result<Vec<Credentials>, ConfigError> {
    let lines = text.split(['\r', '\n']).filter(|line| !line.is_empty());
    lines.map(str::parse).collect()
}

impl FromStr for Credentials {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        match text.split_once(':') {
            Some((scheme, secret)) => Ok(Self::new(scheme, secret)),
            None => Err(ConfigError::new(
                "credentials are missing a scheme; expected SCHEME:CREDENTIALS, such as \
                 digest:user:password",
            )),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("scheme", &self.scheme)
            .finish_non_exhaustive()
    }
}
