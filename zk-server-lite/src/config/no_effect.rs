//! Apache ZooKeeper keys that this server ignores, grouped by feature for use in warnings.

/// The ignored keys, grouped by feature. Entries that end in `.` or `_` are key prefixes.
const IGNORED_KEYS_BY_FEATURE: &[(&str, &[&str])] = &[
    ("FIPS mode", &["fips-mode"]),
    ("pluggable authentication", &["ensembleAuthName"]),
    (
        "equivalent setting",
        &[
            "metricsProvider.",
            "emulate353TTLNodes",
            "maxResponseCacheSize",
            "maxGetChildrenResponseCacheSize",
            "multiRead.maxResponseBytes",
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
            "ssl.handshakeDetectionTimeoutMillis",
            "ssl.quorum.handshakeDetectionTimeoutMillis",
            "ssl.sslProvider",
            "netty.",
            "quorum.cnxn.threads.size",
            "jaasLoginRenew",
            "audit.impl.class",
            "DigestAuthenticationProvider.digestAlg",
            "test.",
        ],
    ),
];

/// The ignored keys that tune an ensemble.
const IGNORED_ENSEMBLE_KEYS: &[&str] = &[
    "connectToLearnerMasterLimit",
    "syncEnabled",
    "observer.",
    "multiAddress.",
    "commitLogCount",
    "learner.",
    "leader.",
    "closeSessionTxn.enabled",
    "snapshotSizeFactor",
];

fn contains(names: &[&str], key: &str) -> bool {
    let is_prefix = |name: &str| name.ends_with(['.', '_']) && key.starts_with(name);
    names.iter().any(|name| *name == key || is_prefix(name))
}

pub(super) fn is_ignored_ensemble_key(key: &str) -> bool {
    contains(IGNORED_ENSEMBLE_KEYS, key)
}

/// Returns the feature that an ignored key belongs to, or `None` if the key is not listed.
pub(super) fn feature_of(key: &str) -> Option<&'static str> {
    IGNORED_KEYS_BY_FEATURE
        .iter()
        .find(|(_, keys)| contains(keys, key))
        .map(|(feature, _)| *feature)
}
