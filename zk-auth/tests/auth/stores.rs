//! Key stores and trust stores in every supported format.

use std::fs;

use zk_auth::tls::{Setting, Store, StoreContents, TlsContext, TlsSettings};

use crate::support::{Handshake, anonymous, assert_contains, connect, data, load, run, settings};

const UNICODE: &str = "pässwörd€";
const ENCRYPTED_KEY_STORES: [(&str, &str); 9] = [
    ("p256-pbes2.pem", UNICODE),
    ("p256-3des.pem", UNICODE),
    ("p256-openssl.p12", UNICODE),
    ("p256-legacy.p12", UNICODE),
    ("p256-empty.p12", ""),
    ("p256.jks", UNICODE),
    ("rsa.jks", "changeit"),
    ("rsa-keytool.p12", "changeit"),
    ("p384-pkcs12.jks", "changeit"),
];

fn with_password(key_store: &str, password: &str) -> TlsSettings {
    let mut settings = settings(key_store);
    settings.key_store.password = Some(password.into());
    settings
}

#[test]
fn key_store_in_any_format_completes_a_handshake() {
    let plain = [
        "p256.pem",
        "p256-sec1.pem",
        "p384.pem",
        "rsa.pem",
        "rsa-pkcs1.pem",
    ];
    for (name, password) in plain
        .map(|name| (name, ""))
        .into_iter()
        .chain(ENCRYPTED_KEY_STORES)
    {
        let settings = with_password(name, password);
        assert!(connect(&settings, &settings).is_ok(), "{name}");
    }
}

#[test]
fn trust_store_in_any_format_trusts_only_its_ca() {
    for name in ["ca.pem", "ca.jks", "ca.p12"] {
        let mut client = settings("p256.pem");
        client.trust_store = Store::at(data(name));
        client.trust_store.password = Some("changeit".into());
        assert!(connect(&client, &settings("p256.pem")).is_ok(), "{name}");
        assert!(
            !connect(&client, &settings("foreign.pem")).is_ok(),
            "{name}"
        );
    }
}

#[test]
fn java_ec_key_without_a_public_point_is_loaded() {
    for name in ["java-p256.jks", "java-p384.jks"] {
        load(&with_password(name, "changeit"));
    }
}

#[test]
fn first_line_of_the_password_file_overrides_the_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut settings = with_password("p256.jks", "ignored");
    settings.key_store.password_file = Some(file.path().to_owned());
    for ending in ["", "\n", "\r\nsecond line\n"] {
        fs::write(&file, [UNICODE, ending].concat()).unwrap();
        load(&settings);
    }
    drop(file);
    let error = TlsContext::load(&settings).unwrap_err();
    assert!(error.io_cause.is_some());
    assert_contains(error, &["failed to read the password file"]);
}

#[test]
fn wrong_password_is_reported_without_disclosing_it() {
    for (name, password) in ENCRYPTED_KEY_STORES {
        let settings = with_password(name, "hunter2");
        let error = TlsContext::load(&settings).unwrap_err();
        assert_contains(&error, &[name, "password is wrong"]);
        assert!(!format!("{error:?} {settings:?}").contains("hunter2"));
        if !password.is_empty() {
            let error = TlsContext::load(&with_password(name, "")).unwrap_err();
            assert_contains(&error, &[name, "no password is set"]);
        }
    }
}

#[test]
fn unusable_store_is_reported_with_its_name_and_a_remedy() {
    for (setting, name, remedy) in [
        (Setting::KeyStore, "missing.pem", "check the path"),
        (
            Setting::KeyStore,
            "README.md",
            "not a PEM, PKCS12 or JKS file",
        ),
        (Setting::KeyStore, "ca.pem", "no private key"),
        (Setting::KeyStore, "ca.p12", "no private key"),
        (Setting::KeyStore, "two-keys.jks", "found 2 private keys"),
        (Setting::KeyStore, "key-password.jks", "keytool -keypasswd"),
        (
            Setting::KeyStore,
            "p256-proc-type.pem",
            "openssl pkcs8 -topk8",
        ),
        (
            Setting::TrustStore,
            "missing.pem",
            "failed to read the trust store",
        ),
        (Setting::TrustStore, "rsa.jks", "keytool -importcert"),
        (
            Setting::TrustStore,
            "rsa-keytool.p12",
            "keytool -importcert",
        ),
    ] {
        let mut settings = with_password(name, "changeit");
        if setting == Setting::TrustStore {
            settings.trust_store = std::mem::take(&mut settings.key_store);
        }
        let error = TlsContext::load(&settings).unwrap_err();
        assert_eq!(error.setting, setting);
        assert_contains(error, &[name, remedy]);
    }
}

#[test]
fn key_file_is_accepted_only_if_it_matches_the_certificate() {
    let mut settings = settings("p256.pem");
    settings.key_file = Some(data("p256-sec1.pem"));
    load(&settings);
    for (certificate, key) in [
        ("p256.pem", "foreign.pem"),
        ("p256.pem", "rsa.pem"),
        ("rsa.pem", "p256.pem"),
        ("localhost.pem", "p256.pem"),
        ("foreign.pem", "p256-sec1.pem"),
    ] {
        (settings.key_store, settings.key_file) = (Store::at(data(certificate)), Some(data(key)));
        assert_contains(
            TlsContext::load(&settings).unwrap_err(),
            &[key, "does not match"],
        );
    }
}

#[test]
fn truncated_store_yields_no_key_pair() {
    for (name, password) in ENCRYPTED_KEY_STORES.into_iter().chain([("p256.pem", "")]) {
        let bytes = fs::read(data(name)).unwrap();
        // A PEM file is complete without its final line break.
        for len in (0..bytes.len() - 1).rev().step_by(23) {
            let contents = StoreContents::parse(&bytes[..len], password).unwrap_or_default();
            assert!(
                contents.key.is_none() || contents.chain.is_empty(),
                "{name} at {len}"
            );
        }
    }
}

#[test]
#[ignore = "needs keytool"]
fn stores_made_as_in_the_administrator_guide_admit_only_the_listed_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let keytool = |arguments: String| run(dir.path(), &format!("keytool {arguments}"));
    let hosts = ["zk1.example.com", "zk2.example.com", "unlisted.example.com"];
    for host in hosts {
        keytool(format!(
            "-genkeypair -alias {host} -keyalg RSA -keysize 2048 -dname cn={host} \
             -keypass password -keystore {host}.jks -storepass password"
        ));
    }
    for host in &hosts[..2] {
        keytool(format!(
            "-exportcert -alias {host} -keystore {host}.jks -file {host}.cer -rfc \
             -storepass password"
        ));
        keytool(format!(
            "-importcert -alias {host} -file {host}.cer -keystore truststore.jks \
             -storepass password -noprompt"
        ));
    }
    let store = |name| Store {
        password: Some("password".into()),
        ..Store::at(dir.path().join(format!("{name}.jks")))
    };
    let [zk1, zk2, unlisted] = hosts.map(|host| {
        let mut settings = anonymous();
        (settings.key_store, settings.trust_store) = (store(host), store("truststore"));
        load(&settings)
    });
    assert!(Handshake::between(&zk2, &zk1, hosts[0]).is_ok());
    assert!(!Handshake::between(&zk2, &zk1, hosts[1]).is_ok());
    assert!(!Handshake::between(&unlisted, &zk1, hosts[0]).is_ok());
    assert!(!Handshake::between(&zk1, &unlisted, hosts[2]).is_ok());
    let end = Handshake::between(&zk1, &zk2, hosts[1]).server.unwrap();
    let chain = end.peer_certificates().unwrap();
    assert!(zk2.verify_client_host(chain, hosts[0]).is_ok());
    assert!(zk2.verify_client_host(chain, hosts[1]).is_err());
}
