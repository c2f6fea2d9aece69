//! TLS and SASL settings from a Java properties file, as used by `zkCli.sh -client-configuration`.
//!
//! Unsupported properties are rejected, because ignoring one could make the connection less secure
//! than the file specifies.

// Without TLS and SASL, no setting in the file can take effect, however it is encoded.
#[cfg(not(any(feature = "rustls-no-provider", feature = "sasl")))]
use std::fs::read as read_file;
use std::path::{Path, PathBuf};

#[cfg(any(feature = "rustls-no-provider", feature = "sasl"))]
use zk_auth::text_file::read as read_file;
use zk_proto::properties::{Property, parse};

use super::{SaslConfig, TlsConfig, TlsVersion, parse_bool, parse_list};
use crate::security::{ConfigError, Password};

/// The settings parsed from a properties file.
#[derive(Debug)]
struct Settings {
    is_secure: Option<bool>,
    /// Whether the file sets any `zookeeper.ssl.*` property.
    has_ssl_properties: bool,
    tls: TlsConfig,
    /// The `zookeeper.ssl.client.keyStore.*` properties, which take precedence if they name a file.
    client_key_store: KeyStore,
    require_crl: bool,
    enabled_protocols: Option<Vec<TlsVersion>>,
    is_sasl_enabled: Option<bool>,
    sasl: SaslConfig,
    server_realm: Option<String>,
    canonicalize_host: bool,
}

#[derive(Debug, Default)]
struct KeyStore {
    location: Option<PathBuf>,
    password: Option<Password>,
    password_file: Option<PathBuf>,
}

/// Reads `file`, and returns its TLS settings and its SASL settings merged into `sasl`.
pub(super) fn read(
    file: &Path,
    sasl: Option<SaslConfig>,
) -> Result<(Option<TlsConfig>, Option<SaslConfig>), ConfigError> {
    let invalid = |reason: &str| ConfigError::in_file(file, reason);
    let bytes = read_file(file)
        .map_err(|error| ConfigError::io(file, "the client configuration", error))?;
    let text = String::from_utf8_lossy(&bytes);
    let mut settings = Settings {
        is_secure: None,
        has_ssl_properties: false,
        tls: TlsConfig::new(""),
        client_key_store: KeyStore::default(),
        require_crl: false,
        enabled_protocols: None,
        is_sasl_enabled: None,
        sasl: SaslConfig::default(),
        server_realm: None,
        canonicalize_host: true,
    };
    for property in parse(&text).map_err(|error| invalid(&error.to_string()))? {
        settings.apply(&property).map_err(|reason| {
            // Omit the value, which may be a password.
            invalid(&format!(
                "line {}: {}: {reason}",
                property.line, property.key
            ))
        })?;
    }
    let sasl = settings.merge_sasl(sasl).map_err(invalid)?;
    Ok((settings.into_tls_config().map_err(invalid)?, sasl))
}

impl Settings {
    fn apply(&mut self, property: &Property) -> Result<(), &'static str> {
        let value = property.value.trim();
        if value.contains(char::REPLACEMENT_CHARACTER) {
            return Err("the value is not valid UTF-8; write other characters as \\uXXXX escapes");
        }
        let text = Some(value.to_owned()).filter(|value| !value.is_empty());
        let path = text.clone().map(PathBuf::from);
        let password = text.clone().map(Password::from);
        let key = property.key.as_str();
        let tls = &mut self.tls;
        let sasl = &mut self.sasl;
        self.has_ssl_properties |= key.starts_with("zookeeper.ssl.");
        match key {
            "zookeeper.client.secure" => self.is_secure = Some(parse_bool(value)?),
            "zookeeper.ssl.keyStore.location" => tls.cert_file = path,
            "zookeeper.ssl.keyStore.password" => tls.key_password = password,
            "zookeeper.ssl.keyStore.passwordPath" => tls.key_password_file = path,
            "zookeeper.ssl.trustStore.location" => tls.ca_file = value.into(),
            "zookeeper.ssl.trustStore.password" => tls.ca_password = password,
            "zookeeper.ssl.trustStore.passwordPath" => tls.ca_password_file = path,
            "zookeeper.ssl.client.keyStore.location" => self.client_key_store.location = path,
            "zookeeper.ssl.client.keyStore.password" => self.client_key_store.password = password,
            "zookeeper.ssl.client.keyStore.passwordPath" => {
                self.client_key_store.password_file = path;
            }
            // These only verify incoming connections, so the Java client ignores them too.
            "zookeeper.ssl.server.trustStore.location"
            | "zookeeper.ssl.server.trustStore.password"
            | "zookeeper.ssl.server.trustStore.passwordPath"
            | "zookeeper.ssl.server.trustStore.type" => {}
            // The format is detected from the contents.
            "zookeeper.ssl.keyStore.type"
            | "zookeeper.ssl.client.keyStore.type"
            | "zookeeper.ssl.trustStore.type" => {
                if !["", "JKS", "PKCS12", "PEM"].contains(&&*value.to_ascii_uppercase()) {
                    return Err("unsupported store type; expected JKS, PKCS12 or PEM");
                }
            }
            "zookeeper.ssl.hostnameVerification" => tls.verify_hostname = parse_bool(value)?,
            "zookeeper.ssl.protocol" => tls.versions = TlsVersion::parse_list(value)?,
            "zookeeper.ssl.enabledProtocols" => {
                self.enabled_protocols = Some(TlsVersion::parse_list(value)?);
            }
            "zookeeper.ssl.ciphersuites" => tls.cipher_suites = parse_list(value),
            // Selects the Java client's socket implementation, which is irrelevant here.
            "zookeeper.clientCnxnSocket" => {}
            "zookeeper.ssl.crl" => self.require_crl = parse_bool(value)?,
            "zookeeper.ssl.crl.location" => tls.crl_file = Some(path.ok_or("expected a path")?),
            "zookeeper.ssl.ocsp" | "zookeeper.fips-mode" if !parse_bool(value)? => {}
            "zookeeper.ssl.ocsp" => {
                return Err("OCSP is not supported; set zookeeper.ssl.crl.location instead");
            }
            "zookeeper.sasl.client" => self.is_sasl_enabled = Some(parse_bool(value)?),
            "java.security.auth.login.config" => sasl.jaas_file = path,
            "zookeeper.sasl.clientconfig" => sasl.jaas_section = text,
            "zookeeper.sasl.client.username" => sasl.service = text,
            "zookeeper.server.principal" => sasl.server_principal = text,
            "zookeeper.server.realm" => self.server_realm = text,
            "zookeeper.sasl.client.canonicalize.hostname" => {
                self.canonicalize_host = parse_bool(value)?;
            }
            "java.security.krb5.conf" => return Err("set the variable KRB5_CONFIG instead"),
            _ => return Err("unsupported property; check its letter case, or remove this line"),
        }
        Ok(())
    }

    fn merge_sasl(&self, given: Option<SaslConfig>) -> Result<Option<SaslConfig>, &'static str> {
        let own = self.sasl.clone();
        let mut sasl = match (self.is_sasl_enabled, given) {
            (Some(false), Some(_)) => {
                return Err(
                    "zookeeper.sasl.client=false contradicts the other SASL settings; \
                    remove one of them",
                );
            }
            (Some(false), None) => return Ok(None),
            (None, None) if own == SaslConfig::default() => return Ok(None),
            (_, None) => own,
            (_, Some(given)) => SaslConfig {
                jaas_file: given.jaas_file.or(own.jaas_file),
                jaas_section: given.jaas_section.or(own.jaas_section),
                service: given.service.or(own.service),
                server_principal: given.server_principal.or(own.server_principal),
                ..given
            },
        };
        if self.server_realm.is_some() || !self.canonicalize_host {
            let service = sasl.service.as_deref().unwrap_or("zookeeper");
            let principal = sasl
                .server_principal
                .get_or_insert_with(|| format!("{service}/_HOST"));
            if let Some(realm) = self
                .server_realm
                .as_ref()
                .filter(|_| !principal.contains('@'))
            {
                *principal = format!("{principal}@{realm}");
            }
        }
        Ok(Some(sasl))
    }

    fn into_tls_config(mut self) -> Result<Option<TlsConfig>, &'static str> {
        if self.client_key_store.location.is_some() {
            self.tls.cert_file = self.client_key_store.location;
            self.tls.key_password = self.client_key_store.password;
            self.tls.key_password_file = self.client_key_store.password_file;
        }
        match self.is_secure {
            None if self.has_ssl_properties => Err(
                "zookeeper.ssl.* properties are set, but TLS is not enabled; add \
                 zookeeper.client.secure=true",
            ),
            None | Some(false) => Ok(None),
            Some(true) if self.tls.ca_file.as_os_str().is_empty() => Err(
                "no trust store configured; set zookeeper.ssl.trustStore.location, for example to \
                 the system CA bundle (/etc/ssl/certs/ca-certificates.crt on Debian)",
            ),
            Some(true) if self.require_crl && self.tls.crl_file.is_none() => Err(
                "zookeeper.ssl.crl: CRLs are not downloaded; set zookeeper.ssl.crl.location to a \
                 file",
            ),
            Some(true) => Ok(Some(TlsConfig {
                versions: self.enabled_protocols.unwrap_or(self.tls.versions),
                ..self.tls
            })),
        }
    }
}
