//! Reads a [`ClientConfig`] from environment variables.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::path::PathBuf;

use super::{ClientConfig, ConfigError, Credentials, TlsConfig, parse_bool};

impl ClientConfig {
    /// Reads the configuration from the environment, as the `zk` command does.
    ///
    /// A field's variable is its name in upper case with the prefix `ZK_`, such as `ZK_SERVERS` or
    /// `ZK_SESSION_TIMEOUT`. `ZK_AUTH` contains one entry per line. The variables for
    /// [`tls`](Self::tls) are `ZK_TLS_CA_FILE`, `ZK_TLS_CERT_FILE`, `ZK_TLS_KEY_FILE` and
    /// `ZK_TLS_VERIFY_HOSTNAME`. An empty variable counts as unset.
    ///
    /// # Errors
    ///
    /// Fails if a value is invalid. Also fails if any variable starts with `ZK_TLS` but no trusted
    /// certificates are configured, so that a misspelled name cannot disable TLS.
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::default().with_env()
    }

    /// Overrides this configuration with the environment variables that are set.
    ///
    /// # Errors
    ///
    /// Same as [`from_env`](Self::from_env).
    pub fn with_env(self) -> Result<Self, ConfigError> {
        self.with_vars(std::env::vars_os())
    }

    /// Like [`with_env`](Self::with_env), but takes the variables as `(name, value)` pairs.
    ///
    /// # Errors
    ///
    /// Same as [`from_env`](Self::from_env).
    pub fn with_vars(
        mut self,
        vars: impl IntoIterator<Item = (impl AsRef<OsStr>, impl Into<OsString>)>,
    ) -> Result<Self, ConfigError> {
        let mut vars: Vec<_> = vars
            .into_iter()
            .filter_map(|(name, value)| Some((name.as_ref().to_str()?.to_owned(), value.into())))
            .filter(|(name, value)| name.starts_with("ZK_") && !value.is_empty())
            .collect();
        // The other TLS variables modify the settings that this one creates.
        vars.sort_by_key(|(name, _)| name != "ZK_TLS_CA_FILE");
        for (name, value) in vars {
            // Omit the value, which may be a password.
            let invalid = |reason| ConfigError::new(format!("{name}: {reason}"));
            self.set_var(&name, &value).map_err(invalid)?;
        }
        Ok(self)
    }

    fn set_var(&mut self, name: &str, value: &OsStr) -> Result<(), String> {
        let duration = || parse(value, Self::parse_duration).map(Some);
        let flag = || parse(value, parse_bool).map(Some);
        let number = || parse(value, str::parse::<usize>).map(Some);
        match name {
            "ZK_SERVERS" => self.servers = Some(parse(value, str::parse)?),
            "ZK_SESSION_TIMEOUT" => self.session_timeout = duration()?,
            "ZK_CONNECTION_TIMEOUT" => self.connection_timeout = duration()?,
            "ZK_RECONNECT_JITTER" => self.reconnect_jitter = duration()?,
            "ZK_AUTH" => self.auth = parse(value, Credentials::parse_lines)?,
            "ZK_ALLOW_READ_ONLY" => self.allow_read_only = flag()?,
            "ZK_FOLLOW_ENSEMBLE" => self.follow_ensemble = flag()?,
            "ZK_QUORUM_HEARTBEAT" => self.quorum_heartbeat = flag()?,
            "ZK_DEDICATED_THREAD" => self.dedicated_thread = flag()?,
            "ZK_WITHOUT_CONTAINERS" => self.without_containers = flag()?,
            "ZK_MAX_REQUEST_BYTES" => self.max_request_bytes = number()?,
            "ZK_MAX_REPLY_BYTES" => self.max_reply_bytes = number()?,
            "ZK_MAX_IN_FLIGHT" => self.max_in_flight = number()?,
            "ZK_CLIENT_CONFIGURATION" => self.client_configuration = Some(value.into()),
            _ if name.starts_with("ZK_TLS") => self.set_tls_var(name, value)?,
            // Other programs use the prefix too.
            _ => {}
        }
        Ok(())
    }

    fn set_tls_var(&mut self, name: &str, value: &OsStr) -> Result<(), String> {
        let file = PathBuf::from(value);
        match (name, &mut self.tls) {
            ("ZK_TLS_CA_FILE", None) => self.tls = Some(TlsConfig::new(file)),
            (_, None) => {
                return Err(
                    "this variable has no effect without ZK_TLS_CA_FILE; set that to a PEM file \
                     with the trusted certificates, or unset this variable"
                        .to_owned(),
                );
            }
            ("ZK_TLS_CA_FILE", Some(tls)) => tls.ca_file = file,
            ("ZK_TLS_CERT_FILE", Some(tls)) => tls.cert_file = Some(file),
            ("ZK_TLS_KEY_FILE", Some(tls)) => tls.key_file = Some(file),
            ("ZK_TLS_VERIFY_HOSTNAME", Some(tls)) => {
                tls.verify_hostname = parse(value, parse_bool)?
            }
            // TLS is enabled, and Kubernetes sets such variables for a service named `zk-tls`.
            (_, Some(_)) => {}
        }
        Ok(())
    }
}

fn parse<T, E: Display>(value: &OsStr, parse: impl Fn(&str) -> Result<T, E>) -> Result<T, String> {
    let text = value.to_str().ok_or("the value is not valid UTF-8")?;
    parse(text).map_err(|error| error.to_string())
}
