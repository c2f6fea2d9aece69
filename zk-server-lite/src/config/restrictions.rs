//! Detection of access restrictions and other settings that would not take effect as written.
//!
//! The server refuses to start if the configuration contains one. Ignoring it could make the server
//! less secure than the operator intended.

use zk_proto::properties::Property;

use super::diagnostics::ConfigError;
use super::key::{bare, spelling, strip_jvm_prefix};
use super::security::JAAS_KEY;
use super::value::Value;

const DIGEST_ALGORITHM: &str = "DigestAuthenticationProvider.digestAlg";

/// The keys whose absence would weaken security.
const RESTRICTING_KEYS: [&str; 20] = [
    "admin.enableServer",
    "admin.forceHttps",
    "admin.needClientAuth",
    "admin.portUnification",
    "admin.restore.enabled",
    "admin.snapshot.enabled",
    "metricsProvider.httpsPort",
    "sessionRequireClientSASLAuth",
    "enforce.auth.enabled",
    "enforce.auth.schemes",
    "quorum.auth.enableSasl",
    "quorum.auth.learnerRequireSasl",
    "quorum.auth.serverRequireSasl",
    "sslQuorum",
    "audit.enable",
    "secureClientPort",
    "secureClientPortAddress",
    "authProvider.",
    JAAS_KEY,
    DIGEST_ALGORITHM,
];

/// The same for the keys under `ssl.` and `ssl.quorum.`.
const RESTRICTING_TLS_KEYS: [&str; 12] = [
    "keyStore.location",
    "trustStore.location",
    "client.keyStore.location",
    "server.trustStore.location",
    "crl",
    "crl.location",
    "ocsp",
    "ciphersuites",
    "protocol",
    "enabledProtocols",
    "clientAuth",
    "clientHostnameVerification",
];

/// Returns an error for each such setting.
pub(super) fn check(properties: &[Property]) -> Vec<ConfigError> {
    let is_effective = |property: &&Property| {
        let mut later = properties.iter().filter(|other| other.line > property.line);
        !later.any(|other| other.key == property.key)
    };
    let is_checked = |property: &&Property| is_effective(property) || contains_setting(property);
    let effective: Vec<_> = properties.iter().filter(is_checked).collect();
    let errors = effective
        .iter()
        .map(|property| check_property(property, &effective).err());
    errors.flatten().collect()
}

fn restricting_keys() -> impl Iterator<Item = String> {
    let tls_keys = ["ssl.", "ssl.quorum."].into_iter();
    let tls_keys =
        tls_keys.flat_map(|prefix| RESTRICTING_TLS_KEYS.map(|key| [prefix, key].concat()));
    RESTRICTING_KEYS
        .map(str::to_owned)
        .into_iter()
        .chain(tls_keys)
}

/// Returns the correct spelling of `key` if it is a restricting key, ignoring case, surrounding
/// non-ASCII characters, and one missing or extra letter at the end.
fn correct_spelling(key: &str) -> Option<String> {
    let key = bare(key);
    let lowercase = &key.to_ascii_lowercase();
    let mut completed = restricting_keys().map(|known| match key.get(known.len()..) {
        Some(suffix) if known.ends_with('.') => known + suffix,
        _ => known,
    });
    completed.find(|known| {
        let known = known.to_ascii_lowercase();
        let rest = (known.strip_prefix(lowercase)).or_else(|| lowercase.strip_prefix(&known));
        rest.is_some_and(|rest| rest.len() <= 1)
    })
}

/// Returns whether a value has swallowed a restriction or a secret, and so must not be printed.
///
/// A trailing backslash joins two lines, and a quoted `"$JVMFLAGS"` joins several flags.
pub(super) fn contains_setting(property: &Property) -> bool {
    let value = property.value.to_ascii_lowercase();
    let mut keys = restricting_keys().chain(["password", "secret"].map(str::to_owned));
    value.contains('=') && keys.any(|key| value.contains(&(key.to_ascii_lowercase() + "=")))
}

/// Returns whether `property` gives a value to a key that mentions a trust store or a key store.
pub(super) fn names_store(property: &Property) -> bool {
    let key = property
        .key
        .to_ascii_lowercase()
        .replace(['.', '-', '_'], "");
    // Without a value, the key may be a password that belongs on the previous line.
    let has_value = !property.value.trim().trim_matches('=').is_empty();
    has_value && (key.contains("truststore") || key.contains("keystore"))
}

fn check_property(property: &Property, all: &[&Property]) -> Result<(), ConfigError> {
    let invalid = |problem: String| {
        Err(ConfigError::Invalid(format!(
            "line {}: {problem}",
            property.line
        )))
    };
    let raw_key = &property.key;
    if raw_key.starts_with("-D") {
        return invalid(
            "JVM flags have no effect in zoo.cfg; replace -Dzookeeper.KEY=VALUE with KEY=VALUE"
                .to_owned(),
        );
    }
    if contains_setting(property) {
        return invalid(format!(
            "{raw_key}: the value contains another setting; put each on a separate line without \
             a trailing backslash, or in a separate -D argument"
        ));
    }
    let (key, text) = (strip_jvm_prefix(raw_key), property.value.trim());
    // A store is checked even if no port uses it, because the port's key may be what is missing.
    let is_store = key.ends_with("Store.location") || key.ends_with(".crl.location");
    let is_store = is_store && key.starts_with("ssl.") && !text.is_empty();
    if is_store && let Err(error) = std::fs::File::open(text) {
        return invalid(format!(
            "{raw_key}: failed to read {text}: {error}; check the path and its permissions"
        ));
    }
    let restricting_key = correct_spelling(key);
    if let Some(correct) = spelling(key).or_else(|| restricting_key.clone())
        && correct != key
    {
        return invalid(format!("{raw_key} is not a known key; spell it {correct}"));
    }
    if names_store(property) && spelling(key).is_none() {
        return invalid(format!(
            "{raw_key} is not a known key, and without its store this server may trust the wrong \
             certificates; correct the key, or remove the line"
        ));
    }
    if restricting_key.is_none() {
        return Ok(());
    }
    // Apache ZooKeeper treats `zookeeper.X` and `X` as different keys, so neither overrides the
    // other.
    let conflict = all.iter().find(|other| {
        other.line > property.line
            && strip_jvm_prefix(&other.key) == key
            && other.value.trim() != text
    });
    if let Some(other) = conflict {
        invalid(format!(
            "{raw_key} conflicts with line {}; remove one of them",
            other.line
        ))
    } else if key == DIGEST_ALGORITHM && !["SHA1", "SHA-1"].contains(&&*text.to_ascii_uppercase()) {
        Err(Value::new(property).unenforceable("support for digest algorithms other than SHA1"))
    } else {
        Ok(())
    }
}
