//! TLS handshakes: proof of key ownership, options, error messages and reloading.

use std::fs;

use zk_auth::tls::rustls::sign::CertifiedKey;
use zk_auth::tls::rustls::{CertificateError, CipherSuite, Error, ProtocolVersion};
use zk_auth::tls::{ClientAuth, Setting, Side, Store, TlsContext, Version, explain, subject};

use crate::support::{
    Handshake, VERSIONS, anonymous, assert_contains, chain, connect, data, load, present, settings,
    signing_key,
};

#[test]
fn valid_certificate_without_its_key_fails_the_handshake() {
    let bad_signature = Err(CertificateError::BadSignature.into());
    for owner in ["localhost.pem", "p256.pem"] {
        for (signer, expected) in [(owner, &Ok(())), ("foreign.pem", &bad_signature)] {
            let key = CertifiedKey::new(chain(&data(owner)), signing_key(&data(signer)));
            for side in [Side::Client, Side::Server] {
                for version in VERSIONS {
                    let result = present(&key, side, version, &data("ca.pem"), "localhost");
                    assert_eq!(result, *expected, "{owner} {signer} {side:?} {version:?}");
                }
            }
        }
    }
}

#[test]
fn failed_handshake_is_explained_with_cause_and_remedy_on_both_sides() {
    // Client, server and host, then parts of the client's and the server's message.
    #[rustfmt::skip]
    let cases = [
        ("p256 expired localhost", ["server certificate: it expired on 20", "renew"],
            ["server certificate as expired", "renew"]),
        ("expired p256 localhost", ["client certificate as expired", "renew"],
            ["client certificate: it expired on 20", "renew"]),
        ("p256 p256 zk1", ["for \"zk1\", only for [localhost", "subjectAltName"],
            ["rejected the server certificate", "lists the host name"]),
        ("p256 localhost zk1", ["not valid for \"zk1\", only for [CN=localhost]", "subjectAltName"],
            ["rejected the server certificate", "lists the host name"]),
        ("p256 foreign localhost", ["no trusted CA", "add its CA to the trust store"],
            ["UnknownCA", "client trusts its CA"]),
        ("foreign p256 localhost", ["UnknownCA", "server trusts its CA"],
            ["no trusted CA", "add its CA to the trust store"]),
        ("none p256 localhost", ["none was sent", "set a key store"],
            ["sent no certificate", "give it a key store"]),
    ];
    for (case, client_parts, server_parts) in cases {
        let case: Vec<_> = case.split(' ').collect();
        for version in VERSIONS {
            let [client, server] = [case[0], case[1]].map(|name| {
                let mut settings = match name {
                    "none" => anonymous(),
                    _ => settings(&format!("{name}.pem")),
                };
                settings.versions = vec![version];
                load(&settings)
            });
            let ends = Handshake::between(&client, &server, case[2]);
            assert_contains(
                explain(&ends.client.unwrap_err(), Side::Client),
                &client_parts,
            );
            assert_contains(
                explain(&ends.server.unwrap_err(), Side::Server),
                &server_parts,
            );
        }
    }
}

#[test]
fn disabled_hostname_verification_still_checks_the_chain() {
    let mut client = settings("p256.pem");
    client.verify_hostname = false;
    for (server, is_ok) in [
        ("p256.pem", true),
        ("foreign.pem", false),
        ("expired.pem", false),
    ] {
        let ends = Handshake::between(&load(&client), &load(&settings(server)), "zk1");
        assert_eq!(ends.is_ok(), is_ok, "{server}");
    }
}

#[test]
fn client_auth_mode_decides_which_clients_are_admitted_and_identified() {
    let (known, unknown, rejected) = (Some(Some("CN=p256")), Some(None), None);
    for (mode, outcomes) in [
        (ClientAuth::Need, [known, rejected, rejected]),
        (ClientAuth::Want, [known, rejected, unknown]),
        (ClientAuth::None, [unknown; 3]),
    ] {
        let clients = [settings("p256.pem"), settings("foreign.pem"), anonymous()];
        for (client, expected) in clients.iter().zip(outcomes) {
            for version in VERSIONS {
                let mut server = settings("localhost.pem");
                (server.client_auth, server.versions) = (mode, vec![version]);
                let end = connect(client, &server).server.ok();
                let identity = end.map(|end| subject(&end.peer_certificates()?[0]));
                assert_eq!(
                    identity.as_ref().map(Option::as_deref),
                    expected,
                    "{mode:?}"
                );
            }
        }
    }
}

#[test]
fn version_restrictions_select_the_highest_shared_version_or_fail() {
    let (old, new) = (&[Version::Tls12][..], &[Version::Tls13][..]);
    for (client_versions, server_versions, expected) in [
        (&VERSIONS[..], &VERSIONS[..], Some(ProtocolVersion::TLSv1_3)),
        (&VERSIONS, old, Some(ProtocolVersion::TLSv1_2)),
        (old, &VERSIONS, Some(ProtocolVersion::TLSv1_2)),
        (old, new, None),
        (new, old, None),
    ] {
        let (mut client, mut server) = (settings("p256.pem"), settings("p256.pem"));
        (client.versions, server.versions) = (client_versions.into(), server_versions.into());
        match connect(&client, &server).client {
            Ok(end) => assert_eq!(end.protocol_version(), expected),
            Err(error) => {
                assert_eq!(expected, None);
                assert_contains(explain(&error, Side::Client), &["share a protocol version"]);
            }
        }
    }
}

#[test]
fn cipher_suite_restrictions_select_a_listed_suite_or_fail() {
    let ecdsa = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    let chacha = "TLS_CHACHA20_POLY1305_SHA256";
    for (client_suites, server_suites, expected) in [
        (
            &[][..],
            &[chacha][..],
            Some(CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
        ),
        (
            &[],
            &["UNKNOWN", ecdsa],
            Some(CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ),
        (
            &[ecdsa],
            &[],
            Some(CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ),
        (&["TLS_AES_256_GCM_SHA384"], &[chacha], None),
    ] {
        let [client, server] = [client_suites, server_suites].map(|suites| {
            let mut settings = settings("p256.pem");
            settings.cipher_suites = suites.iter().map(ToString::to_string).collect();
            settings
        });
        let end = connect(&client, &server).client.ok();
        let suite = end.map(|end| end.negotiated_cipher_suite().unwrap().suite());
        assert_eq!(suite, expected, "{client_suites:?} {server_suites:?}");
    }
}

#[test]
fn unusable_algorithms_are_a_configuration_error() {
    for (versions, suite, message) in [
        (
            &VERSIONS[..],
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "choose from TLS_",
        ),
        (
            &[Version::Tls12],
            "TLS_AES_128_GCM_SHA256",
            "cannot use the TLS versions",
        ),
        (&[], "TLS_AES_128_GCM_SHA256", "cannot use the TLS versions"),
    ] {
        let mut settings = settings("p256.pem");
        (settings.versions, settings.cipher_suites) = (versions.into(), vec![suite.to_owned()]);
        let error = TlsContext::load(&settings)
            .and_then(|tls| tls.server_config())
            .unwrap_err();
        assert_eq!(error.setting, Setting::Algorithms);
        assert_contains(error, &[message]);
    }
}

#[test]
fn configuration_without_a_needed_store_is_an_error() {
    assert_eq!(
        load(&anonymous()).server_config().unwrap_err().setting,
        Setting::KeyStore
    );
    let mut settings = settings("p256.pem");
    settings.trust_store = Store::default();
    assert_eq!(
        load(&settings).client_config().unwrap_err().setting,
        Setting::TrustStore
    );
    assert_eq!(
        load(&settings).server_config().unwrap_err().setting,
        Setting::TrustStore
    );
    settings.client_auth = ClientAuth::None;
    assert!(connect(&anonymous(), &settings).is_ok());
}

#[test]
fn cve_2026_24281_certificate_for_localhost_is_not_valid_for_the_loopback_address() {
    let tls = load(&anonymous());
    for (certificate, host, is_ok) in [
        ("p256.pem", "localhost", true),
        ("p256.pem", "127.0.0.1", false),
        ("localhost.pem", "localhost", true),
        ("localhost.pem", "127.0.0.1", false),
        ("p384.pem", "127.0.0.1", true),
        ("p384.pem", "::1", false),
        ("p384.pem", "", false),
        ("foreign.pem", "localhost", false),
    ] {
        let result = tls.verify_client_host(&chain(&data(certificate)), host);
        assert_eq!(result.is_ok(), is_ok, "{certificate} {host}");
    }
    assert_eq!(
        tls.verify_client_host(&[], "localhost"),
        Err(Error::NoCertificatesPresented)
    );
}

/// Returns the subject that `tls` presents, after checking that both of its sides agree.
fn presented(tls: &TlsContext) -> String {
    let peer = load(&settings("p256.pem"));
    let as_client = Handshake::between(tls, &peer, "localhost").server;
    let as_server = Handshake::between(&peer, tls, "localhost").client;
    let [as_client, as_server] = [as_client, as_server]
        .map(|end| subject(&end.unwrap().peer_certificates().unwrap()[0]).unwrap());
    assert_eq!(as_client, as_server);
    as_server
}

#[test]
fn changed_key_store_is_used_only_if_it_is_valid_and_reloading_is_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let mut settings = anonymous();
    let path = dir.path().join("key.pem");
    settings.key_store = Store::at(&path);
    fs::copy(data("p256.pem"), &path).unwrap();
    let fixed = load(&settings);
    settings.reload = true;
    let reloading = load(&settings);
    for (replacement, expected) in [
        (Some("localhost.pem"), "CN=localhost"),
        (Some("README.md"), "CN=localhost"),
        (Some("ca.pem"), "CN=localhost"),
        (Some("expired.pem"), "CN=localhost"),
        (None, "CN=localhost"),
        (Some("rsa.pem"), "CN=rsa"),
    ] {
        fs::remove_file(&path).ok();
        if let Some(name) = replacement {
            fs::copy(data(name), &path).unwrap();
        }
        assert_eq!(presented(&reloading), expected, "{replacement:?}");
        assert_eq!(presented(&fixed), "CN=p256");
    }
}

#[test]
fn certificate_of_another_context_is_checked_against_own_trust_store() {
    let own = load(&settings("p256.pem"));
    for side in [Side::Client, Side::Server] {
        let verify = |name| own.verify_certificate_of(&load(&settings(name)), side);
        assert_eq!(verify("p256.pem"), Ok(()));
        assert!(verify("foreign.pem").unwrap_err().contains("no trusted CA"));
    }
}

#[cfg(unix)]
#[test]
fn replaced_symbolic_link_is_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let [link, next] = ["key.pem", "next"].map(|name| dir.path().join(name));
    std::os::unix::fs::symlink(data("p256.pem"), &link).unwrap();
    let mut settings = anonymous();
    (settings.key_store, settings.reload) = (Store::at(&link), true);
    let tls = load(&settings);
    std::os::unix::fs::symlink(data("localhost.pem"), &next).unwrap();
    assert_eq!(presented(&tls), "CN=p256");
    fs::rename(next, link).unwrap();
    assert_eq!(presented(&tls), "CN=localhost");
}

#[test]
fn changed_trust_store_applies_to_existing_configurations_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("trust.pem");
    fs::copy(data("ca.pem"), &path).unwrap();
    let mut own = settings("p256.pem");
    (own.trust_store, own.reload) = (Store::at(&path), true);
    let configs = |own| {
        (
            load(own).client_config().unwrap(),
            load(own).server_config().unwrap(),
        )
    };
    let (client, server) = configs(&own);
    let peers = [settings("p256.pem"), settings("foreign.pem")];
    let peers = peers.each_ref().map(configs);
    for (replacement, expected) in [
        ("ca.pem", [true, false]),
        ("other-ca.pem", [false, true]),
        ("README.md", [false, true]),
    ] {
        fs::copy(data(replacement), &path).unwrap();
        for ((peer_client, peer_server), is_ok) in peers.clone().into_iter().zip(expected) {
            assert_eq!(
                Handshake::new(client.clone(), peer_server, "localhost").is_ok(),
                is_ok
            );
            assert_eq!(
                Handshake::new(peer_client, server.clone(), "localhost").is_ok(),
                is_ok
            );
        }
    }
}
