//! Reads a [`ClientConfig`] from environment variables.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::path::PathBuf;

use super::{ClientConfig, TlsConfig, TlsVersion, parse_bool, parse_credentials, parse_list};
use crate::security::ConfigError;

impl ClientConfig {
    /// Reads the configuration from the environment, as the `zk` command does.
    ///
    /// A field's variable is its name in upper case with the prefix `ZK_`, such as `ZK_SERVERS` or
    /// `ZK_SESSION_TIMEOUT`. `ZK_AUTH` contains one entry per line. The fields of
    /// [`tls`](Self::tls) and [`sasl`](Self::sasl) have the prefixes `ZK_TLS_` and `ZK_SASL_`, as
    /// in `ZK_TLS_CA_FILE` and `ZK_SASL_USER`; lists are separated by commas. An empty variable
    /// counts as unset. A trailing carriage return is ignored.
    ///
    /// # Errors
    ///
    /// Fails if a value is invalid. Also fails if any variable starts with `ZK_TLS` but no trusted
    /// certificates are configured, so that a misspelled name cannot disable TLS. Likewise,
    /// any variable that starts with `ZK_SASL` enables SASL.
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
            .map(|(name, value)| (name, without_trailing_cr(value)))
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
        let duration = || parse(value, super::parse_duration).map(Some);
        let flag = || parse(value, parse_bool).map(Some);
        let number = || parse(value, str::parse::<usize>).map(Some);
        match name {
            "ZK_SERVERS" => self.servers = Some(parse(value, |text| text.trim().parse())?),
            "ZK_SESSION_TIMEOUT" => self.session_timeout = duration()?,
            "ZK_CONNECTION_TIMEOUT" => self.connection_timeout = duration()?,
            "ZK_AUTH" => self.auth = parse(value, parse_credentials)?,
            "ZK_ALLOW_READ_ONLY" => self.allow_read_only = flag()?,
            "ZK_FOLLOW_ENSEMBLE" => self.follow_ensemble = flag()?,
            "ZK_QUORUM_HEARTBEAT" => self.quorum_heartbeat = flag()?,
            "ZK_DEDICATED_THREAD" => self.dedicated_thread = flag()?,
            "ZK_WITHOUT_CONTAINERS" => self.without_containers = flag()?,
            "ZK_MAX_REQUEST_BYTES" => self.max_request_bytes = number()?,
            "ZK_MAX_EPHEMERAL_BYTES" => self.max_ephemeral_bytes = number()?,
            "ZK_MAX_REPLY_BYTES" => self.max_reply_bytes = number()?,
            "ZK_MAX_IN_FLIGHT" => self.max_in_flight = number()?,
            "ZK_CLIENT_CONFIGURATION" => self.client_configuration = Some(value.into()),
            _ if name.starts_with("ZK_TLS") => self.set_tls_var(name, value)?,
            _ if name.starts_with("ZK_SASL") => self.set_sasl_var(name, value)?,
            // Other programs use the prefix too.
            _ => {}
        }
        Ok(())
    }

    fn set_tls_var(&mut self, name: &str, value: &OsStr) -> Result<(), String> {
        let file = PathBuf::from(value);
        let text = || parse(value, str::parse::<String>);
        match (name, &mut self.tls) {
            ("ZK_TLS_CA_FILE", None) => self.tls = Some(TlsConfig::new(file)),
            (_, None) => {
                return Err(
                    "this variable has no effect without ZK_TLS_CA_FILE; set that to a file \
                     with the trusted certificates, or unset this variable"
                        .to_owned(),
                );
            }
            ("ZK_TLS_CA_FILE", Some(tls)) => tls.ca_file = file,
            ("ZK_TLS_CRL_FILE", Some(tls)) => tls.crl_file = Some(file),
            ("ZK_TLS_CERT_FILE", Some(tls)) => tls.cert_file = Some(file),
            ("ZK_TLS_KEY_FILE", Some(tls)) => tls.key_file = Some(file),
            ("ZK_TLS_CA_PASSWORD", Some(tls)) => tls.ca_password = Some(text()?.into()),
            ("ZK_TLS_CA_PASSWORD_FILE", Some(tls)) => tls.ca_password_file = Some(file),
            ("ZK_TLS_KEY_PASSWORD", Some(tls)) => tls.key_password = Some(text()?.into()),
            ("ZK_TLS_KEY_PASSWORD_FILE", Some(tls)) => tls.key_password_file = Some(file),
            ("ZK_TLS_VERSIONS", Some(tls)) => tls.versions = parse(value, TlsVersion::parse_list)?,
            ("ZK_TLS_CIPHER_SUITES", Some(tls)) => tls.cipher_suites = parse_list(&text()?),
            ("ZK_TLS_RELOAD", Some(tls)) => tls.reload = parse(value, parse_bool)?,
            ("ZK_TLS_VERIFY_HOSTNAME", Some(tls)) => {
                tls.verify_hostname = parse(value, parse_bool)?
            }
            _ if name.starts_with("ZK_TLS_CRL") || name.starts_with("ZK_TLS_OCSP") => {
                return Err("unknown variable; to check revocation, set ZK_TLS_CRL_FILE".to_owned());
            }
            // TLS is enabled, and Kubernetes sets such variables for a service named `zk-tls`.
            (_, Some(_)) => {}
        }
        Ok(())
    }

    fn set_sasl_var(&mut self, name: &str, value: &OsStr) -> Result<(), String> {
        let sasl = self.sasl.get_or_insert_default();
        let text = || parse(value, str::parse::<String>).map(Some);
        match name {
            "ZK_SASL_USER" => sasl.user = text()?,
            "ZK_SASL_PASSWORD" => sasl.password = text()?.map(Into::into),
            "ZK_SASL_KERBEROS" => sasl.kerberos = parse(value, parse_bool)?,
            "ZK_SASL_PRINCIPAL" => sasl.principal = text()?,
            "ZK_SASL_KEYTAB" => sasl.keytab = Some(value.into()),
            "ZK_SASL_TICKET_CACHE" => sasl.ticket_cache = text()?,
            "ZK_SASL_JAAS_FILE" => sasl.jaas_file = Some(value.into()),
            "ZK_SASL_JAAS_SECTION" => sasl.jaas_section = text()?,
            "ZK_SASL_SERVICE" => sasl.service = text()?,
            "ZK_SASL_SERVER_PRINCIPAL" => sasl.server_principal = text()?,
            // SASL is now enabled, so the client will not start without credentials.
            _ => {}
        }
        Ok(())
    }
}

/// Removes what a shell leaves at the end of each value if it reads a file with CRLF line endings.
fn without_trailing_cr(value: OsString) -> OsString {
    match value.to_str().and_then(|text| text.strip_suffix('\r')) {
        Some(text) => text.into(),
        None => value,
    }
}

fn parse<T, E: Display>(value: &OsStr, parse: impl Fn(&str) -> Result<T, E>) -> Result<T, String> {
    let text = value.to_str().ok_or("the value is not valid UTF-8")?;
    parse(text).map_err(|error| error.to_string())
}
