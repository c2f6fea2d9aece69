//! The spelling of the keys in `zoo.cfg`.

use super::members::UNLISTED_KEY;
use super::security::JAAS_KEY;

/// Apache ZooKeeper's prefix for JVM properties.
const JVM_PROPERTY_PREFIX: &str = "zookeeper.";

/// The keys that take effect, apart from those for TLS. An entry that ends in `.` is a prefix.
const KEYS: &[&str] = &[
    "4lw.commands.whitelist",
    "admin.allowedHosts",
    "admin.commandURL",
    "admin.enableServer",
    "admin.forceHttps",
    "admin.idleTimeout",
    "admin.needClientAuth",
    "admin.portUnification",
    "admin.rateLimiterIntervalInMS",
    "admin.restore.enabled",
    "admin.serverAddress",
    "admin.serverPort",
    "admin.snapshot.enabled",
    "allowSaslFailedClients",
    "audit.enable",
    "authProvider.",
    "autopurge.purgeInterval",
    "autopurge.snapRetainCount",
    "client.certReload",
    "client.portUnification",
    "clientPort",
    "clientPortAddress",
    "clientPortListenBacklog",
    "clientTcpKeepAlive",
    "cnxTimeout",
    "com.sun.net.ssl.checkRevocation",
    "com.sun.security.enableCRLDP",
    "dataDir",
    "dataLogDir",
    "DigestAuthenticationProvider.enabled",
    "DigestAuthenticationProvider.superDigest",
    "dynamicConfigFile",
    "electionAlg",
    "electionPortBindRetry",
    "enforce.auth.enabled",
    "enforce.auth.schemes",
    "enforceQuota",
    "extendedTypesEnabled",
    "forceSync",
    "fsync.warningthresholdms",
    "globalOutstandingLimit",
    "group.",
    "initLimit",
    "java.security.krb5.conf",
    "jute.maxbuffer",
    "jute.maxbuffer.extrasize",
    "kerberos.removeHostFromPrincipal",
    "kerberos.removeRealmFromPrincipal",
    "leader.maxTimeToWaitForEpoch",
    "leaderServes",
    "letAnySaslUserDoX",
    "localSessionsEnabled",
    "localSessionsUpgradingEnabled",
    "maxClientCnxns",
    "maxCnxns",
    "maxSessionTimeout",
    "metricsProvider.className",
    "metricsProvider.httpHost",
    "metricsProvider.httpPort",
    "metricsProvider.httpsPort",
    "metricsProvider.ssl.need.client.auth",
    "metricsProvider.ssl.want.client.auth",
    "minSessionTimeout",
    "multiAddress.enabled",
    "multiRead.maxOps",
    "netty.server.outstandingHandshake.limit",
    "nio.sessionlessCnxnTimeout",
    "observerMasterPort",
    "ocsp.enable",
    "oraclePath",
    "peerType",
    "portUnification",
    "preAllocSize",
    "quorum.auth.enableSasl",
    "quorum.auth.kerberos.servicePrincipal",
    "quorum.auth.learner.saslLoginContext",
    "quorum.auth.learnerRequireSasl",
    "quorum.auth.server.saslLoginContext",
    "quorum.auth.serverRequireSasl",
    "quorumListenOnAllIPs",
    "readonlymode.enabled",
    "reconfigEnabled",
    "requireClientAuthScheme",
    "sasl.serverconfig",
    "SASLAuthenticationProvider.superPassword",
    "secureClientPort",
    "secureClientPortAddress",
    "security.auth_to_local",
    "server.",
    "sessionRequireClientSASLAuth",
    "skipACL",
    "snapCount",
    "snapshot.compression.method",
    "snapshot.trust.empty",
    "snapSizeLimitInKb",
    "sslQuorum",
    "sslQuorumReloadCertFiles",
    "standaloneEnabled",
    "superUser",
    "superUser.",
    "syncLimit",
    "tickTime",
    "txnLogSizeLimitInKb",
    "weight.",
    "X509AuthenticationProvider.superUser",
    "zkServerLite.maxTotalUnsentBytes",
    "zkServerLite.maxUnsentBytes",
    "zkServerLite.peerTimeout",
    "zkServerLite.scrubIntervalMs",
    "zkServerLite.sessionSecret",
    "zkServerLite.strictBootstrap",
    "znode.container.checkIntervalMs",
    "znode.container.maxNeverUsedIntervalMs",
    "znode.container.maxPerMinute",
    JAAS_KEY,
    UNLISTED_KEY,
];

/// The prefixes of the ports that have TLS settings.
const TLS_PREFIXES: [&str; 3] = ["ssl.", "ssl.quorum.", "metricsProvider.ssl."];

/// The keys under each of the [`TLS_PREFIXES`].
const TLS_KEYS: &[&str] = &[
    "authProvider",
    "ciphersuites",
    "clientAuth",
    "clientHostnameVerification",
    "context.supplier.class",
    "crl",
    "crl.location",
    "enabledProtocols",
    "hostnameVerification",
    "keyStore.location",
    "keyStore.password",
    "keyStore.passwordPath",
    "keyStore.type",
    "ocsp",
    "protocol",
    "trustStore.location",
    "trustStore.password",
    "trustStore.passwordPath",
    "trustStore.type",
];

/// The further keys under `ssl.` and `ssl.quorum.`, whose stores apply to one side of a connection.
const ONE_SIDED_TLS_KEYS: &[&str] = &[
    "client.keyStore.location",
    "client.keyStore.password",
    "client.keyStore.passwordPath",
    "client.keyStore.type",
    "server.trustStore.location",
    "server.trustStore.password",
    "server.trustStore.passwordPath",
    "server.trustStore.type",
];

/// Strips the optional `zookeeper.` prefix from a key.
pub(super) fn strip_jvm_prefix(key: &str) -> &str {
    key.trim_prefix(JVM_PROPERTY_PREFIX)
}

/// Strips the `zookeeper.` prefix in any letter case, and any non-ASCII characters around the key,
/// which are often invisible.
pub(super) fn bare(key: &str) -> &str {
    let key = key.trim_matches(|char: char| !char.is_ascii());
    strip_prefix_in_any_case(key, JVM_PROPERTY_PREFIX).unwrap_or(key)
}

/// Returns the spelling with which `key` takes effect, if it is known in some letter case.
pub(super) fn spelling(key: &str) -> Option<String> {
    let key = bare(key);
    let tls_key = |prefix: &&str| {
        let suffix = strip_prefix_in_any_case(key, prefix)?;
        let one_sided = || find(ONE_SIDED_TLS_KEYS, suffix).filter(|_| prefix.starts_with("ssl."));
        let suffix = find(TLS_KEYS, suffix).or_else(one_sided)?;
        Some(format!("{prefix}{suffix}"))
    };
    find(KEYS, key).or_else(|| TLS_PREFIXES.iter().find_map(tls_key))
}

fn find(known_keys: &[&str], key: &str) -> Option<String> {
    known_keys.iter().find_map(|known| {
        let rest = strip_prefix_in_any_case(key, known)?;
        (rest.is_empty() || known.ends_with('.')).then(|| format!("{known}{rest}"))
    })
}

fn strip_prefix_in_any_case<'a>(key: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = key.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}
