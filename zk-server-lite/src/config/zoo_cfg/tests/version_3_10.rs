//! Tests for the settings that ZooKeeper 3.10 has added or changed.

use super::*;

/// Parses the file of member 1, whose line ends in `fields`.
fn parse_member(fields: &str, lines: &str) -> Result<ServerConfig, String> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("myid"), "1").unwrap();
    let key = dir.path().join("key.pem");
    std::fs::write(&key, "").unwrap();
    let text = format!(
        "dataDir={}\ninitLimit=1\nsyncLimit=1\nserver.1=127.0.0.1:1:2{fields}\n\
         server.2=b:1:2;3;4\nserver.3=c:1:2;;4\n{}",
        config_path(&dir),
        lines.replace(
            "KEY",
            &format!("ssl.keyStore.location={}", config_path(key))
        )
    );
    parse(&text).config.map_err(|errors| errors.to_string())
}

#[test]
fn member_listens_on_the_client_addresses_of_its_line() {
    for (fields, lines, expected) in [
        (";3", "", (Some(3), None)),
        (";3;4", "KEY", (Some(3), Some(4))),
        (";;4", "KEY", (None, Some(4))),
        (";;4", "KEY\nclientPort=3", (Some(3), Some(4))),
        (";3;4", "KEY\nsecureClientPort=4", (Some(3), Some(4))),
        // Apache ZooKeeper starts too, and fails every TLS handshake.
        (";3;4", "", (Some(3), None)),
    ] {
        let config = parse_member(fields, lines).unwrap();
        let ports = ClientPorts::of(&config);
        let number = |address: Option<SocketAddr>| address.map(|address| address.port());
        let numbers = (number(ports.plaintext), number(ports.secure));
        assert_eq!(numbers, expected, "{fields} {lines}");
        assert!(config.security.access.x509_scheme);
    }
    for (fields, lines, cause) in [
        (
            ";3;4",
            "KEY\nsecureClientPort=5",
            "from secureClientPort and",
        ),
        (";3;2", "KEY", "reuses a port"),
        (";3;4;5", "", "securePort"),
    ] {
        let error = parse_member(fields, lines).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn purge_interval_may_have_a_unit() {
    let parse = |value| parse_with_base(&format!("autopurge.purgeInterval={value}"));
    for (value, millis) in [
        ("2", 7_200_000),
        ("500ms", 500),
        ("45s", 45_000),
        ("30m", 1_800_000),
        ("3H", 10_800_000),
        ("30d", 2_592_000_000),
        ("-1m", 0),
    ] {
        let interval = parse(value).unwrap().0.purge_interval;
        assert_eq!(interval, Duration::from_millis(millis), "{value}");
    }
    for value in ["m", "1w", "1.5h", "1h30m", ""] {
        assert!(parse(value).is_err(), "{value}");
    }
}

#[test]
fn malformed_tuning_value_is_a_warning() {
    let (config, warnings) = parse_with_base("preAllocSize=64M").unwrap();
    assert_eq!(config.pre_alloc_kb, ServerConfig::default().pre_alloc_kb);
    let expected = "line 4: preAllocSize=64M: expected a size in KiB; using the default";
    assert_eq!(warnings[0].to_string(), expected);
    for key in TUNING_KEYS {
        let (_, warnings) = parse_with_base(&format!("zookeeper.{key}=many")).unwrap();
        assert_eq!(warnings.len(), 1, "{key}");
    }
    for limit in ["maxCnxns", "jute.maxbuffer", "multiRead.maxOps"] {
        assert!(parse_with_base(&format!("{limit}=1k")).is_err(), "{limit}");
    }
}

#[test]
fn unknown_key_that_names_a_store_is_refused() {
    for key in [
        "ssl.client.trustStore.password",
        "ssl.quorum.server.keyStore.type",
        "ssl.server.trustStore",
        "ssl.server.truststore.file",
        "ssl.trust_store.path",
        "javax.net.ssl.trustStore",
        "metricsProvider.ssl.server.trustStore.location",
    ] {
        let error = parse_with_base(&format!("{key}=hunter2")).unwrap_err();
        let error = error.to_string();
        let expected = format!("line 4: {key} is not a known key");
        assert!(error.starts_with(&expected), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
    let (_, warnings) = parse_with_base("ssl.server.trustStore.type=PEM").unwrap();
    assert_eq!(warnings, []);
}
