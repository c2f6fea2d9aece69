//! TLS settings from a Java client properties file, as used by `zkCli.sh -client-configuration`.
//!
//! Unsupported properties are rejected, because ignoring one could make the connection less secure
//! than the file specifies.

use std::path::{Path, PathBuf};

use zk_proto::properties::{Property, parse};

use super::{ConfigError, TlsConfig, TlsVersion, parse_bool};

/// The location and optional type of a key store or trust store.
#[derive(Debug, Default)]
struct Store {
    location: Option<PathBuf>,
    kind: Option<String>,
}

/// The TLS settings parsed from a properties file.
#[derive(Debug, Default)]
struct TlsSettings {
    is_secure: Option<bool>,
    /// Whether the file sets any `zookeeper.ssl.*` property.
    has_ssl_properties: bool,
    key_store: Store,
    trust_store: Store,
    skip_hostname_verification: bool,
    protocol: Option<Vec<TlsVersion>>,
    enabled_protocols: Option<Vec<TlsVersion>>,
}

/// Reads the TLS settings from `file`. Returns `None` if the file does not enable TLS.
pub(super) fn read(file: &Path) -> Result<Option<TlsConfig>, ConfigError> {
    let invalid = |reason: String| ConfigError::in_file(file, reason);
    let bytes = std::fs::read(file)
        .map_err(|error| ConfigError::io(file, "the client configuration", error))?;
    // Fall back to ISO 8859-1, the encoding in which Java writes properties files.
    let text = String::from_utf8(bytes)
        .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect());
    let mut settings = TlsSettings::default();
    for property in parse(&text).map_err(|error| invalid(error.to_string()))? {
        settings.apply_property(&property).map_err(|reason| {
            // Omit the value, which may be a password.
            invalid(format!(
                "line {}: {}: {reason}",
                property.line, property.key
            ))
        })?;
    }
    settings.into_tls_config().map_err(invalid)
}

impl TlsSettings {
    fn apply_property(&mut self, property: &Property) -> Result<(), String> {
        let value = property.value.trim();
        let non_empty = || Some(value).filter(|value| !value.is_empty());
        let key = property.key.as_str();
        self.has_ssl_properties |= key.starts_with("zookeeper.ssl.");
        match key {
            "zookeeper.client.secure" => self.is_secure = Some(parse_bool(value)?),
            "zookeeper.ssl.keyStore.location" => {
                self.key_store.location = non_empty().map(PathBuf::from)
            }
            "zookeeper.ssl.keyStore.type" => {
                self.key_store.kind = non_empty().map(str::to_uppercase)
            }
            "zookeeper.ssl.trustStore.location" => {
                self.trust_store.location = non_empty().map(PathBuf::from)
            }
            "zookeeper.ssl.trustStore.type" => {
                self.trust_store.kind = non_empty().map(str::to_uppercase)
            }
            "zookeeper.ssl.hostnameVerification" => {
                self.skip_hostname_verification = !parse_bool(value)?
            }
            "zookeeper.ssl.protocol" => self.protocol = Some(parse_versions(value)?),
            "zookeeper.ssl.enabledProtocols" => {
                let parsed = value.split(',').map(|name| parse_versions(name.trim()));
                self.enabled_protocols = Some(parsed.collect::<Result<Vec<_>, _>>()?.concat());
            }
            // Selects the Java client's socket implementation, which is irrelevant here.
            "zookeeper.clientCnxnSocket" => {}
            "zookeeper.sasl.client" if !parse_bool(value)? => {}
            "zookeeper.sasl.client" => return Err("SASL is not supported".to_owned()),
            // Ignore passwords, because only unencrypted PEM files are supported. Other store types
            // are rejected at load time.
            "zookeeper.ssl.keyStore.password"
            | "zookeeper.ssl.keyStore.passwordPath"
            | "zookeeper.ssl.trustStore.password"
            | "zookeeper.ssl.trustStore.passwordPath" => {}
            _ => return Err("unsupported property; remove this line".to_owned()),
        }
        Ok(())
    }

    fn into_tls_config(self) -> Result<Option<TlsConfig>, String> {
        match self.is_secure {
            Some(true) => {}
            None if self.has_ssl_properties => {
                let message = "zookeeper.ssl.* properties are set, but TLS is not enabled; add \
                    zookeeper.client.secure=true";
                return Err(message.to_owned());
            }
            _ => return Ok(None),
        }
        let Some(trust_file) = self.trust_store.into_pem_file()? else {
            return Err(
                "no trust store configured; set zookeeper.ssl.trustStore.location to a PEM file, \
                 such as the system CA bundle (/etc/ssl/certs/ca-certificates.crt on Debian)"
                    .to_owned(),
            );
        };
        let key_store = self.key_store.into_pem_file()?;
        let versions = self.enabled_protocols.or(self.protocol);
        Ok(Some(TlsConfig {
            ca_file: trust_file,
            cert_file: key_store,
            key_file: None,
            verify_hostname: !self.skip_hostname_verification,
            versions: versions.unwrap_or_else(TlsVersion::all),
        }))
    }
}

impl Store {
    /// Returns the path of the store's PEM file, or `None` if no location is set.
    ///
    /// Fails if the store uses a format other than PEM.
    fn into_pem_file(self) -> Result<Option<PathBuf>, String> {
        let Some(file) = self.location else {
            return Ok(None);
        };
        // Like the Java client, infer the type from the file extension unless it is set explicitly.
        let extension = file.extension().unwrap_or_default().to_string_lossy();
        let kind = match (self.kind, &*extension.to_ascii_lowercase()) {
            (Some(kind), _) => kind,
            (None, "jks") => "JKS".to_owned(),
            (None, "p12" | "pfx" | "pkcs12") => "PKCS12".to_owned(),
            (None, _) => "PEM".to_owned(),
        };
        let conversion = match kind.as_str() {
            "PEM" => return Ok(Some(file)),
            "PKCS12" => "",
            _ => {
                "`keytool -importkeystore -srckeystore STORE -destkeystore NEW.p12 -deststoretype \
                 PKCS12` followed by "
            }
        };
        Err(format!(
            "{} is a Java keystore ({kind}), but only PEM files can be read; to export \
             certificates, run `keytool -list -rfc -keystore STORE > FILE.pem`; to export a key \
             and its certificates, run {conversion}`openssl pkcs12 -nodes -in NEW.p12 -out \
             FILE.pem`",
            file.display()
        ))
    }
}

fn parse_versions(name: &str) -> Result<Vec<TlsVersion>, String> {
    match name {
        "TLS" => Ok(TlsVersion::all()),
        "TLSv1.2" => Ok(vec![TlsVersion::Tls12]),
        "TLSv1.3" => Ok(vec![TlsVersion::Tls13]),
        _ => Err("unsupported protocol; expected TLS, TLSv1.2 or TLSv1.3".to_owned()),
    }
}
