//! Tests for `zoo.cfg` parsing and its errors and warnings.

use std::assert_matches;

use testkit::options::config_path;

use super::*;

mod mistakes;
mod version_3_10;

const BASE: &str = "tickTime=2000\ndataDir=/data\nclientPort=2181\n";

/// Parses `BASE` followed by `lines`, which may override keys in `BASE`.
///
/// Warnings about duplicate keys are removed from the result.
fn parse_with_base(lines: &str) -> Result<(ServerConfig, Vec<ConfigWarning>), ConfigErrors> {
    let parsed = parse(&format!("{BASE}{lines}"));
    let warnings = parsed.warnings.into_iter();
    let warnings = warnings.filter(|warning| !warning.to_string().contains("overridden by"));
    parsed.config.map(|config| (config, warnings.collect()))
}

/// Writes `bytes` to a file and parses it, returning the result and the formatted warnings.
fn read_bytes(bytes: &[u8]) -> (Result<ServerConfig, ConfigErrors>, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("zoo.cfg");
    std::fs::write(&file, bytes).unwrap();
    let ParsedConfig { config, warnings } = read(&file).unwrap();
    (config, warnings.iter().map(ToString::to_string).collect())
}

#[test]
fn read_only_mode_and_local_sessions_warn_only_where_they_have_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("myid"), "1").unwrap();
    let member = format!(
        "dataDir={}\ninitLimit=10\nsyncLimit=5\nserver.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2\n",
        config_path(&dir)
    );
    let upgrading = "localSessionsUpgradingEnabled=true\n";
    let all = format!("readonlymode.enabled=true\nlocalSessionsEnabled=true\n{upgrading}");

    let (config, warnings) = parse_with_base(&format!("{member}{all}")).unwrap();
    assert!(config.read_only_mode && config.local_sessions && config.local_sessions_upgrading);
    assert!(warnings.is_empty(), "{warnings:?}");
    let (_, warnings) = parse_with_base(&format!("{member}{upgrading}")).unwrap();
    assert!(
        warnings[0]
            .to_string()
            .ends_with("localSessionsEnabled is not set")
    );
    assert_eq!(parse_with_base(&all).unwrap().1.len(), 3);
}

#[test]
fn debian_default_config_only_warns_about_ensemble_keys() {
    let (config, warnings) = parse_with_base(
        "initLimit=10\nsyncLimit=5\nmaxClientCnxns=60\nautopurge.snapRetainCount=1\n",
    )
    .unwrap();
    assert_eq!(config.tick_ms, 2000);
    assert_eq!(config.client_address, Some("0.0.0.0:2181".parse().unwrap()));
    assert_eq!(
        (config.min_timeout_ms(), config.max_timeout_ms()),
        (4000, 40_000)
    );
    assert_eq!(
        config.snap_retain_count, 3,
        "at least three snapshots should be retained"
    );
    assert_eq!(
        warnings.iter().map(ToString::to_string).collect::<Vec<_>>(),
        [
            "line 4: initLimit has no effect: this server is not part of an ensemble",
            "line 5: syncLimit has no effect: this server is not part of an ensemble"
        ]
    );
}

#[test]
fn jvm_properties_are_accepted_with_or_without_prefix() {
    for prefix in ["", "zookeeper."] {
        let lines = format!(
            "{prefix}znode.container.checkIntervalMs=50\n{prefix}DigestAuthenticationProvider.superDigest=super:x=\n\
             {prefix}skipACL=yes\n{prefix}forceSync=no\n{prefix}jute.maxbuffer=0x1000\n{prefix}4lw.commands.whitelist=ruok, mntr\n"
        );
        let (config, warnings) = parse_with_base(&lines).unwrap();
        assert_eq!(warnings, []);
        assert_eq!(config.container_check_interval, Duration::from_millis(50));
        assert_eq!(config.super_digest, Some("super:x=".into()));
        assert!(config.skip_acl && !config.force_sync);
        assert_eq!(config.jute_max_buffer, 4096);
        let allows = |word| config.four_letter_words.allows(word);
        assert!(allows("mntr") && allows("srvr") && !allows("conf"));
    }
}

#[test]
fn unsupported_and_unknown_keys_produce_warnings() {
    let (_, warnings) = parse_with_base("fips-mode=true\nadmin.idleTimeout=5\nfoo=1\n").unwrap();
    let texts: Vec<_> = warnings.iter().map(ToString::to_string).collect();
    assert!(texts[0].ends_with("no FIPS mode") && texts[1].contains("AdminServer is off"));
    assert_eq!(texts[2], "line 6: foo is not a known key");
}

#[test]
fn malformed_values_are_rejected_with_line_number() {
    for (line, expected) in [
        (
            "maxClientCnxns=many",
            "line 4: maxClientCnxns=many: expected a number",
        ),
        (
            "tickTime=0",
            "line 4: tickTime=0: expected a positive number of milliseconds",
        ),
        (
            "zkServerLite.maxUnsentBytes=0",
            "line 4: zkServerLite.maxUnsentBytes=0: expected a positive number of bytes",
        ),
        (
            "clientPort=70000",
            "line 4: clientPort=70000: expected a port from 0 to 65535",
        ),
        (
            "forceSync=perhaps",
            "line 4: forceSync=perhaps: expected true or false",
        ),
        (
            "snapshot.compression.method=zip",
            "line 4: snapshot.compression.method=zip: expected gz, snappy or an empty value",
        ),
        (
            "minSessionTimeout=soon",
            "line 4: minSessionTimeout=soon: expected a number of milliseconds, or -1",
        ),
    ] {
        assert_eq!(parse_with_base(line).unwrap_err().to_string(), expected);
    }
    assert_eq!(
        parse("tickTime=1\nclientPort=1")
            .config
            .unwrap_err()
            .errors(),
        [ConfigError::Missing("dataDir")]
    );
    // `tickTime` falls back to Apache ZooKeeper's default.
    let config = parse("dataDir=/d\nclientPort=1").config.unwrap();
    assert_eq!(config.tick_ms, 3000);
    assert!(parse_with_base("minSessionTimeout=50000").is_err());
}

#[test]
fn negative_numbers_are_clamped_as_in_java() {
    let (config, _) = parse_with_base(
        "autopurge.purgeInterval=-1\nautopurge.snapRetainCount=-1\npreAllocSize=-1\nmaxClientCnxns=-1\nmaxCnxns=-1\n\
         minSessionTimeout=0",
    )
    .unwrap();
    assert_eq!(config.purge_interval, Duration::ZERO);
    assert_eq!(config.snap_retain_count, 3);
    assert_eq!(config.pre_alloc_kb, 0);
    assert_eq!((config.max_client_cnxns, config.max_cnxns), (0, 0));
    assert_eq!(
        (config.min_timeout_ms(), config.max_timeout_ms()),
        (0, 40_000)
    );
}

/// Creates a data directory with the given `myid`.
///
/// Returns the directory and the beginning of a matching `zoo.cfg`, in the format generated by the
/// official container image.
fn container_config(my_id: Option<&str>) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    if let Some(my_id) = my_id {
        std::fs::write(dir.path().join("myid"), my_id).unwrap();
    }
    let text = format!(
        "dataDir={}\ntickTime=2000\nstandaloneEnabled=true\n",
        config_path(&dir)
    );
    (dir, text)
}

#[test]
fn server_is_standalone_if_config_has_one_server_line() {
    let address = |my_id: Option<&str>, lines: &str| {
        let (_dir, text) = container_config(my_id);
        let ParsedConfig { config, warnings } = parse(&format!("{text}{lines}"));
        assert_eq!(warnings, []);
        config.map(|config| config.client_address.unwrap().to_string())
    };
    for (lines, expected) in [
        ("server.1=localhost:2888:3888;2181", "0.0.0.0:2181"),
        (
            "server.1=localhost:2888:3888:participant;127.0.0.1:2181",
            "127.0.0.1:2181",
        ),
        ("server.1=[::1]:2888:3888;[::1]:2181", "[::1]:2181"),
        ("server.1=a:2888:3888|b:2888:3888;2181", "0.0.0.0:2181"),
        (
            "server.1=a:2888:3888;127.0.0.1:2181\nclientPort=2181",
            "127.0.0.1:2181",
        ),
        ("server.1=a:2888:3888\nclientPort=2182", "0.0.0.0:2182"),
        // As in Apache ZooKeeper, another server's line is ignored.
        ("server.2=a:2888:3888;2181\nclientPort=2182", "0.0.0.0:2182"),
    ] {
        assert_eq!(
            address(Some("1\n"), lines).as_deref(),
            Ok(expected),
            "{lines}"
        );
    }
    assert_eq!(
        address(None, "server.1=a:2888:3888;2181\nclientPort=2182").as_deref(),
        Ok("0.0.0.0:2182")
    );
    for (my_id, problem) in [
        (None, "does not exist"),
        (Some("2\n"), "contains 2"),
        (Some("one"), "contains \"one\", which is not a number"),
    ] {
        let error = address(my_id, "server.1=a:2888:3888;2181").unwrap_err();
        assert_matches!(
            error.errors(),
            [ConfigError::MyId { line: 4, .. }],
            "{error}"
        );
        assert!(error.to_string().contains(problem), "{error}");
    }
    let error = address(Some("1"), "server.1=a:2888:3888;2181\nclientPort=2182").unwrap_err();
    assert!(error.to_string().contains("0.0.0.0:2182"), "{error}");
}

/// Parses `lines` as the configuration of the ensemble member `my_id`.
///
/// The required `initLimit` and `syncLimit` settings are added automatically.
fn parse_as_member(my_id: &str, lines: &str) -> ParsedConfig {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("myid"), my_id).unwrap();
    let dir = config_path(&dir);
    parse(&format!(
        "dataDir={dir}\ninitLimit=10\nsyncLimit=5\n{lines}"
    ))
}

#[test]
fn server_is_ensemble_member_if_config_has_multiple_server_lines() {
    let lines = "server.1=a:2888:3888;2181\nserver.2=b:2888:3888:participant\nserver.3=[::1]:1:2:observer;c:3\nclientPort=2182";
    let parsed = parse_as_member("2\n", lines);
    assert_eq!(parsed.warnings, []);
    let config = parsed.config.unwrap();
    assert_eq!(config.client_address.unwrap().port(), 2182);
    let ensemble = config.ensemble.unwrap();
    assert_eq!(
        (
            ensemble.local.id.0,
            ensemble.init_limit,
            ensemble.sync_limit
        ),
        (2, 10, 5)
    );
    assert_eq!(
        ensemble.membership.committed.to_string(),
        "server.1=a:2888:3888:participant;0.0.0.0:2181\nserver.2=b:2888:3888:participant\n\
         server.3=[::1]:1:2:observer;c:3\nversion=0"
    );
    let single_server = parse_as_member("2", "server.2=a:2888:3888;5\nstandaloneEnabled=false");
    assert!(single_server.config.unwrap().ensemble.is_some());
    let no_voter = parse_as_member("2", "server.2=a:2888:3888:observer;5").config;
    assert!(
        no_voter
            .unwrap_err()
            .to_string()
            .contains("no leader can be elected")
    );
}

#[test]
fn invalid_ensemble_config_is_rejected_with_reason() {
    let two_servers = "server.1=a:1:2;5\nserver.2=b:1:2;5";
    for (my_id, extra, expected) in [
        ("", "", "contains \"\", which matches no server.N line"),
        ("3", "", "contains \"3\", which matches no server.N line"),
        ("1", "clientPort=7", "sets client address 0.0.0.0:5"),
        ("1", "oraclePath=/x", "does not support a quorum oracle"),
        ("1", "electionAlg=0", "3 (the only election algorithm"),
        (
            "1",
            "server.01=c:1:2",
            "server.01 has the same server id as server.1",
        ),
        ("1", "group.1=1", "check server.2"),
        (
            "1",
            "server.9=zk9:1:2:observer\ngroup.1=1:2:9\nweight.9=5",
            "set weight.N=0 for each observer",
        ),
        ("1", "group.1=1:x", "numeric server and group ids"),
        ("1", "zkServerLite.sessionSecret=short", "16 characters"),
        (
            "1",
            "dynamicConfigFile=/no/such/file",
            if cfg!(unix) {
                "/no/such/file: No such file"
            } else {
                "/no/such/file: "
            },
        ),
    ] {
        let error = parse_as_member(my_id, &format!("{two_servers}\n{extra}"))
            .config
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{extra}: {error}");
    }
    let high_id = "server.1=a:1:2;5\nserver.255=b:1:2;5";
    assert!(parse_as_member("255", high_id).config.is_ok());
    let error = parse_as_member("255", &format!("{high_id}\nextendedTypesEnabled=true"));
    let error = error.config.unwrap_err().to_string();
    assert!(error.contains("requires a myid below 255"), "{error}");
    let error = parse(&format!("dataDir=/no/such\nclientPort=1\n{two_servers}"));
    let error = error.config.unwrap_err().to_string();
    assert!(error.contains("/no/such/myid does not exist"), "{error}");
}

#[test]
fn members_are_read_from_dynamic_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("zoo.cfg.dynamic");
    std::fs::write(&file, "server.1=a:1:2;5\nserver.2=b:1:2;6\nversion=0\n").unwrap();
    let config = parse_as_member("2", &format!("dynamicConfigFile={}", config_path(&file)));
    let config = config.config.unwrap();
    assert_eq!(config.client_address.unwrap().port(), 6);
    assert_eq!(config.ensemble.unwrap().membership.members().count(), 2);
}

#[test]
fn committed_configuration_is_accepted_as_it_is_and_has_a_version_only_if_dynamic() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("zoo.cfg.dynamic.1a");
    let lines = "server.1=a:1:2;5\nserver.2=0.0.0.0:1:2:observer\nserver.3=0.0.0.0:1:2:observer";
    std::fs::write(&file, lines).unwrap();
    for (is_enabled, version) in [(true, 0x1a), (false, 0)] {
        let text = format!(
            "reconfigEnabled={is_enabled}\ndynamicConfigFile={}",
            config_path(&file)
        );
        let ensemble = parse_as_member("1", &text)
            .config
            .unwrap()
            .ensemble
            .unwrap();
        assert_eq!(ensemble.membership.committed.version().0, version);
    }
}

#[test]
fn failure_detection_settings_are_parsed() {
    let parse = |lines| {
        let lines = format!("clientPort=2181\nserver.1=a:1:2\nserver.2=b:1:2\n{lines}");
        let config = parse_as_member("1", &lines).config;
        let ensemble = config.ok()?.ensemble?;
        let max_epoch_wait = ensemble.max_epoch_wait.map(|wait| wait.as_millis());
        Some((ensemble.peer_timeout.as_millis(), max_epoch_wait))
    };
    assert_eq!(parse("leader.maxTimeToWaitForEpoch=-1"), Some((1200, None)));
    assert_eq!(
        parse("leader.maxTimeToWaitForEpoch=0"),
        Some((1200, Some(0)))
    );
    assert_eq!(parse("zkServerLite.peerTimeout=3000"), Some((3000, None)));
    assert_eq!(parse("zkServerLite.peerTimeout=0"), None);
}

#[test]
fn ensemble_settings_take_effect_only_on_ensemble_members() {
    let lines = "cnxTimeout=5000\nleaderServes=no\nreconfigEnabled=true\npeerType=observer\nsyncEnabled=false\nclientPort=2181";
    let warning_texts = |parsed: ParsedConfig| {
        let warnings = parsed.warnings.iter().map(ToString::to_string);
        warnings.collect::<Vec<_>>()
    };
    let standalone_warnings = [
        "line 2: initLimit has no effect: this server is not part of an ensemble",
        "line 3: syncLimit has no effect: this server is not part of an ensemble",
        "line 4: cnxTimeout has no effect: this server is not part of an ensemble",
        "line 5: leaderServes has no effect: this server is not part of an ensemble",
        "line 7: peerType has no effect: this server is not part of an ensemble",
        "line 8: syncEnabled has no effect: this server is not part of an ensemble",
    ];
    assert_eq!(
        warning_texts(parse_as_member("1", lines)),
        standalone_warnings
    );
    let ensemble_warnings = [
        "line 7: peerType has no effect: it conflicts with server.1, which takes precedence",
        "line 8: syncEnabled has no effect: this server has no equivalent setting",
    ];
    let lines = format!("{lines}\nserver.1=a:1:2\nserver.2=b:1:2");
    let parsed = parse_as_member("1", &lines);
    let config = parsed.config.as_ref().unwrap().ensemble.as_ref().unwrap();
    assert!(!config.leader_serves);
    assert_eq!(warning_texts(parsed), ensemble_warnings);
    // There is no warning when `peerType` matches the `server.N` line.
    assert!(
        warning_texts(parse_as_member(
            "1",
            &lines
                .replace("=b:1:2", "=b:1:2\nserver.3=c:1:2")
                .replace("=a:1:2", "=a:1:2:observer")
        ))
        .iter()
        .all(|warning| !warning.contains("peerType"))
    );
}

#[test]
fn malformed_server_lines_are_rejected() {
    for malformed in [
        "a",
        "a:1",
        "a:1:x",
        "a:1:2:leader",
        "a:1:2;3;4;5",
        "a:1:2;x",
    ] {
        let error = parse_with_base(&format!("server.1={malformed}")).unwrap_err();
        assert_matches!(
            error.errors(),
            [ConfigError::InvalidValue { line: 4, .. }],
            "{error}"
        );
    }
}

#[test]
fn all_errors_are_reported_together() {
    let parsed = parse(
        "foo=1\ntickTime=x\nbar=1\nmaxCnxns=many\ndataDir=data\nforceSync=perhaps\nserver.1=a",
    );
    assert_eq!(
        parsed.config.unwrap_err().to_string(),
        "line 2: tickTime=x: expected a positive number of milliseconds; line 4: maxCnxns=many: \
         expected a number; line 6: forceSync=perhaps: expected true or false; line 7: server.1=a: \
         expected host:port:port[:participant|observer][;[[host:]port][;[host:]securePort]]"
    );
    assert_eq!(parsed.warnings.len(), 3);
    // A key with an invalid value is not also reported as missing.
    let errors = |text| parse(text).config.unwrap_err().errors().len();
    assert_eq!(
        errors("dataDir=\nclientPort=x\nclientPortAddress=127.0.0.1"),
        2
    );
    assert_eq!(
        errors("minSessionTimeout=9\nmaxSessionTimeout=8"),
        3,
        "missing dataDir and clientPort should also be reported"
    );
    assert_eq!(errors("dataDir=/d"), 1);
    assert_eq!(errors("tickTime=5"), 2);
}

/// The first `tickTime` is invalid, but a later line overrides it. Apache ZooKeeper 3.8 also
/// accepts this file.
#[test]
fn duplicate_key_overrides_earlier_value_with_warning() {
    let (config, warnings) =
        read_bytes(b"tickTime=abc\nclientPort=1\nzookeeper.tickTime=7\ntickTime=2000\ndataDir=/d");
    assert_eq!(config.unwrap().tick_ms, 2000);
    assert_eq!(
        warnings,
        [
            "line 1: tickTime has no effect: overridden by line 4",
            "line 3: zookeeper.tickTime has no effect: overridden by line 4"
        ]
    );
}

#[test]
fn unknown_four_letter_words_in_whitelist_produce_warnings() {
    let (_, warnings) = parse_with_base("4lw.commands.whitelist=ruok, rouk,ok").unwrap();
    let texts: Vec<_> = warnings.iter().map(ToString::to_string).collect();
    assert_eq!(
        texts,
        [
            "line 4: 4lw.commands.whitelist contains unsupported four-letter word \"rouk\"",
            "line 4: 4lw.commands.whitelist contains unsupported four-letter word \"ok\""
        ]
    );
}

/// Asserts that `line` prevents both a standalone server and an ensemble member from starting.
#[track_caller]
fn assert_rejected(line: &str) {
    let key = strip_jvm_prefix(line.split('=').next().unwrap());
    let members = "server.1=a:1:2;5\nserver.2=b:1:2;5";
    let as_member = parse_as_member("1", &format!("{line}\n{members}")).config;
    for result in [parse_with_base(line).map(drop), as_member.map(drop)] {
        let error = result.expect_err(line).to_string();
        assert!(error.starts_with(&format!("line 4: {key}")), "{error}");
    }
}

#[test]
fn unenforceable_restrictions_prevent_startup() {
    for line in [
        "sessionRequireClientSASLAuth=true",
        "sessionRequireClientSASLAuth=TRUE ",
        "sessionRequireClientSaslAuth=true",
        "sessionRequireClientSASLAuth=\"true\"",
        "zookeeper.sessionRequireClientSASLAuth=true",
        // Apache ZooKeeper treats these as distinct keys, so the first one still takes effect.
        "sessionRequireClientSASLAuth=true\nzookeeper.sessionRequireClientSASLAuth=false",
        "enforce.auth.enabled=true",
        "enforce.auth.schemes=sasl",
        "enforce.auth.schemes=x509\nenforce.auth.enabled=true",
        "enforce.auth.schemes=other\nenforce.auth.enabled=true",
        "sslquorum=true",
        "Audit.enable=true",
        "audit.enabled=true",
        "enforce.auth.enable=true",
        "Zookeeper.sslQuorum=true",
        "sslQuorum\u{a0}=true",
        "SERVER_JVMFLAGS=-Dzookeeper.sessionRequireClientSASLAuth=true",
        "secureClientPortAddress=127.0.0.1",
        "ssl.crl=true",
        "ssl.ocsp=true",
        "ssl.quorum.crl=true",
        "ssl.quorum.ocsp=true",
        "ssl.crl.location=",
        "ssl.quorum.crl.location=/no/such/file",
        "ssl.crlFile=crl.pem",
        "ssl.revocationEnabled=true",
        "com.sun.net.ssl.checkRevocation=true",
        "ssl.cipherSuites=TLS_AES_256_GCM_SHA384",
        "ssl.quorum.protocol=TLSv1.1",
        "ssl.clientAuth=maybe",
        "ssl.keyStore.type=BCFKS",
        "ssl.context.supplier.class=com.example.Supplier",
        "ssl.keyStore.location=/no/such/file",
        "ssl.quorum.trustStore.location=/no/such/file",
        "java.security.auth.login.config=/no/such/file",
        "authProvider.1=com.example.Provider",
        "authProvider.e=org.apache.zookeeper.server.auth.EnsembleAuthenticationProvider",
        "DigestAuthenticationProvider.digestAlg=SHA-256",
        // This value is misleading, because Apache ZooKeeper treats it as false.
        "DigestAuthenticationProvider.enabled=yes",
        "allowSaslFailedClients=yes",
        "client.portUnification=yes",
        "portUnification=Yes",
        "admin.portUnification=yes",
        "snapshot.trust.empty=yes",
    ] {
        assert_rejected(line);
    }
}

#[test]
fn misplaced_password_is_not_printed() {
    for lines in [
        "ssl.keyStore.location=C:\\certs\\\nssl.keyStore.password=hunter2",
        "audit.enable=true -Dzookeeper.ssl.keyStore.password=hunter2",
        "ssl.keyStore.password=hunter2\\\nsessionRequireClientSASLAuth=true",
    ] {
        let parsed = parse(&format!("{BASE}\n{lines}\nhunter2+abc=="));
        let text = format!("{} {:?}", parsed.config.unwrap_err(), parsed.warnings);
        assert!(
            text.contains("contains another setting") && !text.contains("hunter2"),
            "{text}"
        );
    }
}

#[test]
fn secure_client_port_is_the_client_address_only_without_a_plaintext_port() {
    use crate::TlsMode;
    for (lines, port, mode, secure_port) in [
        ("", 2281, TlsMode::Required, None),
        ("client.portUnification=true", 2281, TlsMode::Required, None),
        ("clientPort=2181", 2181, TlsMode::Off, Some(2281)),
        (
            "clientPort=2181\nclient.portUnification=true",
            2181,
            TlsMode::Optional,
            Some(2281),
        ),
    ] {
        let config = parse(&format!("dataDir=/d\nsecureClientPort=2281\n{lines}"))
            .config
            .unwrap();
        assert_eq!(config.client_address.unwrap().port(), port, "{lines}");
        assert_eq!(config.security.client_tls, mode, "{lines}");
        assert_eq!(
            config.security.secure_address.map(|address| address.port()),
            secure_port
        );
    }
}

#[test]
fn cve_2018_8012_incomplete_quorum_auth_settings_prevent_startup() {
    for key in ["enableSasl", "learnerRequireSasl", "serverRequireSasl"] {
        assert_rejected(&format!("quorum.auth.{key}=true"));
    }
}

#[test]
fn quorum_tls_or_required_sasl_in_dynamic_config_file_is_rejected() {
    let dynamic = tempfile::NamedTempFile::new().unwrap();
    for key in ["sslQuorum", "sessionRequireClientSASLAuth"] {
        let text = format!("server.1=a:1:2;5\nserver.2=b:1:2;6\n{key}=true");
        std::fs::write(&dynamic, text).unwrap();
        let line = format!("dynamicConfigFile={}", config_path(&dynamic));
        let error = parse_as_member("1", &line).config.unwrap_err().to_string();
        assert!(error.contains(&format!("line 3: {key}")), "{error}");
    }
}

#[test]
fn unused_security_settings_only_produce_warnings() {
    let readable = tempfile::NamedTempFile::new().unwrap();
    for lines in [
        "superUser=admin",
        "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "enforce.auth.schemes=digest\nenforce.auth.enabled=true",
        "quorum.auth.enableSasl=false",
        "sslQuorum=false",
        "DigestAuthenticationProvider.digestAlg=SHA1",
        &format!("ssl.keyStore.location={}", config_path(&readable)),
    ] {
        let (_, warnings) = parse_with_base(lines).expect(lines);
        let no_effect = |warning: &ConfigWarning| warning.to_string().contains("has no effect");
        assert!(!warnings.is_empty(), "{lines}");
        assert!(warnings.iter().all(no_effect), "{warnings:?}");
    }
    let (_, warnings) = parse_with_base("requireClientAuthScheme=sasl").unwrap();
    let warning = warnings[0].to_string();
    assert!(
        warning.contains("anonymous clients can still connect")
            && warning.contains("sessionRequireClientSASLAuth"),
        "{warning}"
    );
}

#[test]
fn errors_and_warnings_do_not_leak_passwords() {
    let base = "dataDir=/data\nclientPort=2181\n";
    let flag = parse(&format!("{base}-Dzookeeper.ssl.keyStore.password=hunter2"));
    let error = flag.config.unwrap_err().to_string();
    assert!(
        error.contains("line 3: JVM flags") && !error.contains("hunter2"),
        "{error}"
    );

    let wrapped = parse(&format!("{base}ssl.trustStore.password=\nhunter2"));
    assert_eq!(
        wrapped.warnings.last(),
        Some(&ConfigWarning::new(4, "ignored: expected KEY=VALUE"))
    );
}

/// Interface 1 is `lo` on Linux.
#[cfg(target_os = "linux")]
#[test]
fn listen_addresses_accept_an_ipv6_zone() {
    for (host, expected) in [
        ("::1%lo", "[::1]"),
        ("[0:0:0:0:0:0:0:1%lo]", "[::1]"),
        ("fe80::1%lo", "[fe80::1%1]"),
    ] {
        let lines = format!(
            "clientPortAddress={host}\nadmin.enableServer=true\nadmin.serverAddress={host}"
        );
        let (config, _) = parse_with_base(&lines).unwrap();
        let client = config.client_address.unwrap();
        assert_eq!(client.to_string(), format!("{expected}:2181"));
        let admin = config.http.admin_address.unwrap();
        assert_eq!(admin.to_string(), format!("{expected}:8080"));
    }
}
