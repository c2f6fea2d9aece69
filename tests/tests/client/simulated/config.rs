//! Tests of `ClientConfig`: environment variables, serialization and secrets.

use std::assert_matches;
use std::io;
use std::time::Duration;

use zk_client::{Client, ClientConfig, ConfigError, Credentials, ErrorKind, OpCode, TlsConfig};

use super::embedded;

const ALL_VARS: [(&str, &str); 18] = [
    ("ZK_SERVERS", "zk1,zk2/app"),
    ("ZK_SESSION_TIMEOUT", "1m30s"),
    ("ZK_CONNECTION_TIMEOUT", "2s"),
    ("ZK_AUTH", "digest:bob:hunter2\ndigest:eve:hunter3\n"),
    ("ZK_TLS_KEY_FILE", "client.key"),
    ("ZK_TLS_CERT_FILE", "client.pem"),
    ("ZK_TLS_VERIFY_HOSTNAME", "false"),
    ("ZK_TLS_CA_FILE", "ca.pem"),
    ("ZK_TLS_CRL_FILE", "crl.pem"),
    ("ZK_ALLOW_READ_ONLY", "true"),
    ("ZK_FOLLOW_ENSEMBLE", "TRUE"),
    ("ZK_QUORUM_HEARTBEAT", "false"),
    ("ZK_DEDICATED_THREAD", "false"),
    ("ZK_WITHOUT_CONTAINERS", "true"),
    ("ZK_MAX_REQUEST_BYTES", "1000"),
    ("ZK_MAX_EPHEMERAL_BYTES", "500"),
    ("ZK_MAX_REPLY_BYTES", "2000"),
    ("ZK_MAX_IN_FLIGHT", "3"),
];

fn from_vars(vars: &[(&str, &str)]) -> Result<ClientConfig, ConfigError> {
    ClientConfig::default().with_vars(vars.iter().copied())
}

#[test]
fn every_variable_sets_its_field() {
    let mut expected = ClientConfig::new("zk1,zk2/app");
    expected.session_timeout = Some(Duration::from_secs(90));
    expected.connection_timeout = Some(Duration::from_secs(2));
    let secrets = ["bob:hunter2", "eve:hunter3"];
    expected.auth = secrets
        .map(|secret| Credentials::new("digest", secret))
        .into();
    let mut tls = TlsConfig::new("ca.pem").identity("client.pem", "client.key");
    (tls.verify_hostname, tls.crl_file) = (false, Some("crl.pem".into()));
    expected.tls = Some(tls);
    (expected.allow_read_only, expected.follow_ensemble) = (Some(true), Some(true));
    (expected.quorum_heartbeat, expected.dedicated_thread) = (Some(false), Some(false));
    expected.max_ephemeral_bytes = Some(500);
    (expected.max_request_bytes, expected.max_reply_bytes) = (Some(1000), Some(2000));
    expected.without_containers = Some(true);
    expected.max_in_flight = Some(3);
    assert_eq!(from_vars(&ALL_VARS).unwrap(), expected);
    assert!(!format!("{expected:#?}").contains("hunter"));

    let ignored = [
        ("ZK_SERVERS", ""),
        ("ZK_TLS_CA_FILE", ""),
        ("ZK_HOME", "/opt"),
    ];
    assert_eq!(expected.clone().with_vars(ignored).unwrap(), expected);
}

#[test]
fn variables_from_a_file_with_crlf_line_endings_are_the_same() {
    let vars = [
        ("ZK_SERVERS", "zk1,zk2/app"),
        ("ZK_AUTH", "digest:bob:hunter2 \n\ndigest:eve:hunter3"),
        ("ZK_MAX_IN_FLIGHT", "7"),
        ("ZK_TLS_CA_FILE", "ca.pem"),
        ("ZK_SASL_PASSWORD", "hunter4 "),
        ("ZK_CLIENT_CONFIGURATION", ""),
    ];
    let expected = from_vars(&vars).unwrap();
    assert_eq!(expected.auth[0].expose_secret(), "bob:hunter2 ");
    let with_cr = vars.map(|(name, value)| (name, value.replace('\n', "\r\n") + "\r"));
    assert_eq!(
        ClientConfig::default().with_vars(with_cr).unwrap(),
        expected
    );
    let spaced = from_vars(&[("ZK_SERVERS", "zk1,zk2/app ")]).unwrap();
    assert_eq!(spaced.servers, expected.servers);
}

#[test]
fn invalid_variable_is_named_but_its_value_is_not() {
    for (name, value, expected) in [
        ("ZK_SESSION_TIMEOUT", "30000", "expected a duration"),
        ("ZK_ALLOW_READ_ONLY", "yes", "expected true or false"),
        ("ZK_MAX_IN_FLIGHT", "-7", "invalid digit"),
        ("ZK_AUTH", "hunter2", "missing a scheme"),
        // Ignoring any of these would connect in plaintext.
        ("ZK_TLS", "true", "without ZK_TLS_CA_FILE"),
        ("ZK_TLS_CA", "ca.pem", "without ZK_TLS_CA_FILE"),
        ("ZK_TLS_CERT_FILE", "client.pem", "without ZK_TLS_CA_FILE"),
    ] {
        let message = from_vars(&[(name, value)]).unwrap_err().to_string();
        assert!(message.starts_with(&format!("{name}: ")), "{message}");
        assert!(
            message.contains(expected) && !message.contains(value),
            "{message}"
        );
    }
}

#[cfg(unix)]
#[test]
fn variable_that_is_not_utf8_is_not_ignored() {
    use std::os::unix::ffi::OsStrExt as _;

    let value = std::ffi::OsStr::from_bytes(b"/missing/\xff");
    let with = |name| ClientConfig::new("zk1").with_vars([(name, value)]);
    assert!(with("ZK_AUTH").is_err());
    assert!(with("ZK_CLIENT_CONFIGURATION").unwrap().builder().is_err());
}

#[tokio::test]
async fn settings_reach_the_client() {
    let server = embedded();
    let proxy = server.proxy();
    let config = from_vars(&[
        ("ZK_SERVERS", &proxy.addr().to_string()),
        ("ZK_SESSION_TIMEOUT", "7s"),
        ("ZK_MAX_REQUEST_BYTES", "1000"),
        ("ZK_AUTH", "digest:bob:hunter2"),
    ]);
    let client = config.unwrap().connect().await.unwrap();
    assert_eq!(client.session_timeout(), Duration::from_secs(7));
    assert_eq!(proxy.request_count(OpCode::AUTH), 1);
    let error = client.create("/a", vec![0; 1000]).await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::RequestTooLarge { limit: 1000, .. });
}

#[tokio::test]
async fn unusable_settings_fail_before_connecting() {
    assert!(Client::connect("").await.is_err());
    let builder = Client::builder("zk1").unwrap();
    let no_timeout = builder.session_timeout(Duration::ZERO);
    assert!(no_timeout.connect().await.is_err());
    let error = ClientConfig::default().connect().await.unwrap_err();
    assert!(error.to_string().contains("set ZK_SERVERS"), "{error}");

    let mut config = ClientConfig::new("zk1");
    config.client_configuration = Some("/missing.properties".into());
    let error = config.connect().await.unwrap_err();
    let cause = error.io_error();
    assert_eq!(cause.unwrap().kind(), io::ErrorKind::NotFound);

    config.tls = Some(TlsConfig::new("/missing.pem"));
    let error = config.builder().unwrap_err();
    assert!(error.to_string().contains("configured twice"), "{error}");

    config.client_configuration = None;
    let expected = "/missing.pem: failed to read the trust store";
    let error = config.builder().unwrap_err();
    assert!(error.to_string().contains(expected), "{error}");
}

#[test]
fn serialized_form_round_trips_without_credentials() {
    use serde_json::{from_value, json, to_value};

    let mut config = from_vars(&ALL_VARS).unwrap();
    config.connection_timeout = Some(Duration::from_millis(100 * 86_400_000 - 1));
    let mut json = to_value(&config).unwrap();
    assert!(!json.to_string().contains("hunter"), "{json}");
    assert_eq!(json["session_timeout"], "1m 30s");
    json["auth"] = json!(["digest:bob:hunter2", "digest:eve:hunter3"]);
    assert_eq!(from_value::<ClientConfig>(json).unwrap(), config);

    let json = json!({"auth": "digest:bob:hunter2", "tls": {"ca_file": "ca.pem"}});
    let minimal: ClientConfig = from_value(json).unwrap();
    assert_eq!(minimal.auth, config.auth[..1]);
    assert_eq!(minimal.tls, Some(TlsConfig::new("ca.pem")));

    for (json, expected) in [
        (json!({"tsl": {}}), "unknown field `tsl`"),
        (json!({"tls": {}}), "missing field `ca_file`"),
        (
            json!({"tls": {"ca_file": "a", "crl": "b"}}),
            "unknown field `crl`",
        ),
        (json!({"session_timeout": "30"}), "expected a duration"),
        (json!({"auth": ["hunter2"]}), "missing a scheme"),
    ] {
        let message = from_value::<ClientConfig>(json).unwrap_err().to_string();
        assert!(
            message.contains(expected) && !message.contains("hunter"),
            "{message}"
        );
    }
}
