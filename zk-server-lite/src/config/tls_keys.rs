//! The `ssl.*` keys, which the client, quorum and metrics ports each have under their own prefix.

use std::path::PathBuf;

use zk_auth::Secret;
use zk_auth::tls::{ClientAuth, Store, TlsSettings, Version};

use super::diagnostics::ConfigError;
use super::security::SecurityConfig;
use super::value::{Value, list};

/// The keys under `ssl.`, `ssl.quorum.` or `metricsProvider.ssl.`.
#[derive(Debug, Default)]
pub(super) struct TlsKeys {
    pub(super) settings: TlsSettings,
    enabled_protocols: Option<Vec<Version>>,
    verify_client_address: Option<bool>,
    require_crl: bool,
}

impl TlsKeys {
    pub(super) fn apply(
        &mut self,
        value: &Value<'_>,
        suffix: &str,
        text: &str,
    ) -> Result<bool, ConfigError> {
        let settings = &mut self.settings;
        match suffix {
            "protocol" => settings.versions = versions(value, text)?,
            "enabledProtocols" => self.enabled_protocols = Some(versions(value, text)?),
            "ciphersuites" => settings.cipher_suites = list(text),
            "hostnameVerification" => settings.verify_hostname = value.boolean()?,
            "clientHostnameVerification" => self.verify_client_address = Some(value.boolean()?),
            "clientAuth" => {
                settings.client_auth = match &*text.to_ascii_lowercase() {
                    "need" | "" => ClientAuth::Need,
                    "want" => ClientAuth::Want,
                    "none" => ClientAuth::None,
                    _ => return Err(value.invalid("need, want or none")),
                }
            }
            "crl" => self.require_crl = value.boolean()?,
            "crl.location" if text.is_empty() => return Err(value.invalid("a file")),
            "crl.location" => settings.crl_file = Some(text.into()),
            "ocsp" => refuse_revocation(value)?,
            "authProvider" if text == "x509" => {}
            "authProvider" | "context.supplier.class" => {
                return Err(value.unenforceable("support for Java classes"));
            }
            _ => {
                return match suffix.split_once('.') {
                    Some(("keyStore", field)) => {
                        set_store(&mut settings.key_store, field, value, text)
                    }
                    Some(("trustStore", field)) => {
                        set_store(&mut settings.trust_store, field, value, text)
                    }
                    _ => Ok(false),
                };
            }
        }
        Ok(true)
    }

    /// Java downloads CRLs from the addresses in certificates, but this server reads only a file.
    pub(super) fn check_crl(&self, prefix: &str, config: &SecurityConfig) -> Result<(), String> {
        if self.require_crl && self.settings.crl_file.is_none() {
            let problem = format!("CRLs are not downloaded; set {prefix}crl.location to a file");
            return Err(config.blame(&format!("{prefix}crl"), problem));
        }
        Ok(())
    }

    /// Returns the settings, and whether to check the address of a connecting peer.
    pub(super) fn resolve(&self, verifies_by_default: bool) -> (TlsSettings, bool) {
        let mut settings = self.settings.clone();
        settings.versions = self.enabled_protocols.clone().unwrap_or(settings.versions);
        // As in Apache ZooKeeper, `hostnameVerification=false` disables both directions.
        let default = verifies_by_default && settings.verify_hostname;
        (settings, self.verify_client_address.unwrap_or(default))
    }
}

/// Sets one `field` of a store, such as `location`. Returns `false` if there is no such field.
pub(super) fn set_store(
    store: &mut Store,
    field: &str,
    value: &Value<'_>,
    text: &str,
) -> Result<bool, ConfigError> {
    let optional = Some(text).filter(|text| !text.is_empty());
    match field {
        "location" => store.location = optional.map(PathBuf::from),
        "password" => store.password = optional.map(Secret::from),
        "passwordPath" => store.password_file = optional.map(PathBuf::from),
        // The format is detected from the contents.
        "type" if ["", "JKS", "PKCS12", "PEM"].contains(&&*text.to_ascii_uppercase()) => {}
        "type" => return Err(value.invalid("JKS, PKCS12 or PEM")),
        _ => return Ok(false),
    }
    Ok(true)
}

/// Parses Java's protocol names. Obsolete versions are skipped if another one is listed.
fn versions(value: &Value<'_>, text: &str) -> Result<Vec<Version>, ConfigError> {
    let invalid = || value.invalid("TLSv1.2 or TLSv1.3");
    let mut versions = Vec::new();
    for name in list(text) {
        match &*name {
            "TLS" => versions.extend([Version::Tls13, Version::Tls12]),
            "TLSv1.2" => versions.push(Version::Tls12),
            "TLSv1.3" => versions.push(Version::Tls13),
            "TLSv1" | "TLSv1.1" => {}
            _ => return Err(invalid()),
        }
    }
    Some(versions)
        .filter(|versions| !versions.is_empty())
        .ok_or_else(invalid)
}

/// Fails unless `value` turns off a kind of revocation check that this server lacks.
pub(super) fn refuse_revocation(value: &Value<'_>) -> Result<(), ConfigError> {
    match value.boolean() {
        Ok(false) => Ok(()),
        _ => Err(value.unenforceable("revocation checks other than ssl.[quorum.]crl.location")),
    }
}
