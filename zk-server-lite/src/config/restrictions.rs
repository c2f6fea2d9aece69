//! Detection of access restrictions that this server cannot enforce.
//!
//! The server refuses to start if the configuration contains such a restriction. Ignoring it would
//! make the server less secure than the operator intended. This module does not handle supported
//! restrictions.

use std::fs::File;

use zk_proto::properties::Property;

use super::diagnostics::ConfigError;
use super::value::Value;
use super::zoo_cfg::{strip_byte_order_mark, strip_jvm_prefix};

/// The Java package of Apache ZooKeeper's built-in authentication providers.
const PROVIDER_PACKAGE: &str = "org.apache.zookeeper.server.auth.";

/// Authentication providers that identify clients but do not restrict access.
///
/// These providers are safe to ignore. If a provider is missing, clients cannot authenticate with
/// its scheme, so ACLs that require that scheme deny access.
const GRANTING_PROVIDERS: [&str; 4] = [
    "SASLAuthenticationProvider",
    "X509AuthenticationProvider",
    "DigestAuthenticationProvider",
    "IPAuthenticationProvider",
];

/// Returns an error for each setting that cannot be enforced.
pub(super) fn check(properties: &[Property]) -> Vec<ConfigError> {
    // A later line overrides this one only if the keys are identical. Apache ZooKeeper treats
    // `zookeeper.X` and `X` as different keys.
    let is_overridden = |property: &Property| {
        let mut later = properties.iter().filter(|other| other.line > property.line);
        later.any(|other| other.key == property.key)
    };
    let enforcement_is_disabled = properties.iter().any(|property| {
        strip_jvm_prefix(&property.key) == "enforce.auth.enabled"
            && Value::new(property).boolean() == Ok(false)
    });
    let effective = properties
        .iter()
        .filter(|property| !is_overridden(property));
    effective
        .filter_map(|property| check_property(property, enforcement_is_disabled).err())
        .collect()
}

fn check_property(property: &Property, enforcement_is_disabled: bool) -> Result<(), ConfigError> {
    let raw_key = strip_byte_order_mark(&property.key).unwrap_or(&property.key);
    if raw_key.starts_with("-D") {
        return Err(ConfigError::Invalid(format!(
            "line {}: JVM flags have no effect in zoo.cfg; replace -Dzookeeper.KEY=VALUE with \
             KEY=VALUE",
            property.line
        )));
    }
    // Ignore case. Even if the key is capitalized incorrectly, the operator meant to restrict
    // access.
    let key = strip_jvm_prefix(raw_key).to_ascii_lowercase();
    let key = key.as_str();
    let text = property.value.trim();
    let is_true = || Value::new(property).boolean();
    let tls_key = key.strip_prefix("ssl.");
    let tls_key = tls_key.map(|rest| rest.strip_prefix("quorum.").unwrap_or(rest));
    let feature = match (key, tls_key) {
        ("sessionrequireclientsaslauth", _) if is_true()? => "SASL",
        ("enforce.auth.enabled", _) if is_true()? => "support for mandatory authentication",
        // Reject this key even if the file does not set `enforce.auth.enabled`, because the
        // operator may have passed that setting as a JVM flag.
        ("enforce.auth.schemes", _) if !text.is_empty() && !enforcement_is_disabled => {
            "support for mandatory authentication"
        }
        (
            "quorum.auth.enablesasl"
            | "quorum.auth.learnerrequiresasl"
            | "quorum.auth.serverrequiresasl",
            _,
        ) if is_true()? => "SASL between members",
        ("sslquorum", _) if is_true()? => "TLS between members",
        ("audit.enable", _) if is_true()? => "audit log",
        ("digestauthenticationprovider.digestalg", _)
            if !["SHA1", "SHA-1"].contains(&&*text.to_ascii_uppercase()) =>
        {
            "support for digest algorithms other than SHA1"
        }
        (_, Some("crl" | "ocsp")) if is_true()? => "TLS",
        (_, Some("ciphersuites")) if !text.is_empty() => "TLS",
        ("java.security.auth.login.config", _)
        | (_, Some("keystore.location" | "truststore.location"))
            if !text.is_empty() =>
        {
            return File::open(text).map(drop).map_err(|error| {
                let line = property.line;
                ConfigError::Invalid(format!(
                    "line {line}: {raw_key}: failed to read the file: {error}"
                ))
            });
        }
        _ if key.starts_with("authprovider.") && !is_granting_provider(text) => {
            "support for this authentication provider"
        }
        _ => return Ok(()),
    };
    Err(ConfigError::Unenforceable {
        line: property.line,
        key: raw_key.to_owned(),
        feature,
    })
}

fn is_granting_provider(class: &str) -> bool {
    let name = class.strip_prefix(PROVIDER_PACKAGE);
    name.is_some_and(|name| GRANTING_PROVIDERS.contains(&name))
}
