//! The keys of Apache ZooKeeper that have no effect here, with the feature that each belongs to, for warnings.

/// What keys belong to that mean nothing to a server which runs alone.
pub(super) const ENSEMBLE: &str = "ensemble";

/// What keys belong to that are about how Apache ZooKeeper does something.
pub(super) const TUNING: &str = "setting of its own for it";

/// Keys of what this server does not have, by feature. A name ending in `.` stands for all that begin with it.
const IGNORED_KEYS_BY_FEATURE: &[(&str, &[&str])] = &[
    (
        "TLS",
        &[
            "secureClientPort",
            "secureClientPortAddress",
            "ssl.",
            "sslQuorum",
            "sslQuorumReloadCertFiles",
            "client.certReload",
            "client.portUnification",
            "portUnification",
            "X509AuthenticationProvider.",
            "fips-mode",
            "outstandingHandshake.limit",
            "netty.",
        ],
    ),
    (
        "SASL and no pluggable authentication",
        &[
            "authProvider.",
            "quorum.auth.",
            "quorum.cnxn.threads.size",
            "sessionRequireClientSASLAuth",
            "allowSaslFailedClients",
            "java.security.",
            "kerberos.",
            "sasl.",
            "enforce.auth.",
            "DigestAuthenticationProvider.digestAlg",
            "ensembleAuthName",
            "letAnySaslUserDoX",
        ],
    ),
    ("audit log", &["audit."]),
    ("admin server", &["admin."]),
    ("reconfiguration", &["reconfigEnabled"]),
    (
        "local sessions",
        &["localSessionsEnabled", "localSessionsUpgradingEnabled"],
    ),
    ("read-only mode", &["readonlymode.enabled"]),
    ("metrics provider", &["metricsProvider."]),
    (
        ENSEMBLE,
        &[
            "connectToLearnerMasterLimit",
            "electionPortBindRetry",
            "syncEnabled",
            "observer.",
            "multiAddress.",
            "commitLogCount",
            "learner.",
            "leader.",
            "closeSessionTxn.enabled",
            "snapshotSizeFactor",
        ],
    ),
    (
        TUNING,
        &[
            "emulate353TTLNodes",
            "maxResponseCacheSize",
            "maxGetChildrenResponseCacheSize",
            "watchManagerName",
            "flushDelay",
            "maxWriteQueuePollTime",
            "maxBatchSize",
            "tcpKeepAlive",
            "serverCnxnFactory",
            "jvm.pause.",
            "nio.",
            "commitProcessor.",
            "digest.enabled",
            "compressedTransactionLog",
            "fsync.warningthresholdms",
            "warnThresholdMs",
            "request_throttle_",
            "request.throttle.",
            "throttled_op_wait_time",
            "connection_throttle_",
            "connectionMaxTokens",
            "connectionTokenFillTime",
            "connectionTokenFillCount",
            "connectionFreezeTime",
            "connectionDropIncrease",
            "connectionDropDecrease",
            "connectionDecreaseRatio",
            "connection_throttle_weight_enabled",
            "requestThrottleLimit",
            "requestThrottleStallTime",
            "requestThrottleDropStale",
            "requestStaleLatencyCheck",
            "requestStaleConnectionCheck",
            "largeRequestThreshold",
            "largeRequestMaxBytes",
            "db.autocreate",
            "globalOutstandingLimit.enabled",
            "intBufferStartingSizeBytes",
            "maxDelayedObserverRequests",
            "serializeLastProcessedZxid.enabled",
            "superUser",
            "test.",
        ],
    ),
];

/// What a key without effect belongs to.
pub(super) fn feature_of(key: &str) -> Option<&'static str> {
    let matches_key =
        |name: &&str| *name == key || (name.ends_with(['.', '_']) && key.starts_with(name));
    IGNORED_KEYS_BY_FEATURE
        .iter()
        .find(|(_, keys)| keys.iter().any(&matches_key))
        .map(|(feature, _)| *feature)
}
