//! Entry points that feed untrusted bytes to the crate's parsers.
//!
//! Both the fuzz targets in `zk-proto/fuzz` and the corpus tests use these functions. The parsers
//! must never panic, and no input may authenticate without a key or password.

use std::sync::LazyLock;

use zk_auth::jaas::JaasFile;
use zk_auth::sasl::{Acceptor, Initiator, Login, Port, Service, Users};
use zk_auth::tls::{Side, Store, StoreContents, TlsContext, TlsSettings, explain, subject};

pub(crate) type EntryPoint = fn(&[u8]);

pub(crate) const ALL: &[(&str, EntryPoint)] = &[
    ("jaas", jaas),
    ("digest_challenge", digest_challenge),
    ("digest_response", digest_response),
    ("store", store),
    ("certificate", certificate),
    #[cfg(feature = "kerberos")]
    ("auth_to_local", auth_to_local),
];

/// Parses a JAAS file and interprets its usual sections.
pub(crate) fn jaas(data: &[u8]) {
    if let Ok(file) = JaasFile::parse(&String::from_utf8_lossy(data)) {
        drop((file.login("Client"), file.users("Server")));
    }
}

/// Sends the input to a client as the challenge and as the server's proof.
pub(crate) fn digest_challenge(data: &[u8]) {
    let (user, password) = ("bob".to_owned(), "secret".into());
    let login = Login::DigestMd5 { user, password };
    let client = Initiator::new(&login, Port::Client, Service::default()).unwrap();
    for challenge in [data, b"nonce=n"] {
        let (mut client, _) = client.start_blocking("zk1").unwrap();
        if let Ok(response) = client.step(Some(challenge)) {
            assert!(response.is_some() && client.step(Some(data)).is_err());
        }
    }
}

/// Sends the input to a server in both rounds.
pub(crate) fn digest_response(data: &[u8]) {
    let users = Users::DigestMd5([("bob".to_owned(), "secret".into())].into());
    let mut server = Acceptor::new(&users, Port::Client).unwrap().start();
    assert!(!server.step(data).is_ok_and(|step| step.identity.is_some()));
    let error = server.step(data).unwrap_err().to_string();
    assert!(!error.contains(char::is_control), "{error:?}");
}

/// Parses a JKS, PKCS12 or PEM store.
pub(crate) fn store(data: &[u8]) {
    for password in ["changeit", "pässwörd€"] {
        drop(StoreContents::parse(data, password));
    }
}

/// Formats and verifies a DER certificate, which is also presented as its own issuer.
pub(crate) fn certificate(data: &[u8]) {
    static TLS: LazyLock<TlsContext> = LazyLock::new(|| {
        // The fuzz crate is nested one level deeper than `zk-auth`.
        let ancestors = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
        let mut paths = ancestors.map(|dir| dir.join("zk-auth/tests/data/ca.pem"));
        let mut settings = TlsSettings::default();
        settings.trust_store = Store::at(paths.find(|path| path.exists()).unwrap());
        TlsContext::load(&settings).unwrap()
    });
    let name = subject(data);
    for host in ["localhost", "127.0.0.1"] {
        match TLS.verify_client_host(&[data.into(), data.into()], host) {
            Ok(()) => {
                let issued = ["CN=localhost", "CN=p256", "CN=p384", "CN=rsa"];
                assert!(issued.contains(&name.as_deref().unwrap()), "{name:?}");
            }
            Err(error) => assert!(!explain(&error, Side::Server).contains(char::is_control)),
        }
    }
}

/// Applies the rules after the first line to the principal on the first line.
#[cfg(feature = "kerberos")]
pub(crate) fn auth_to_local(data: &[u8]) {
    use zk_auth::sasl::{Principal, Rules};

    let text = String::from_utf8_lossy(data);
    let (principal, rules) = text.split_once('\n').unwrap_or(("a/h@R", &text));
    if let (Some(principal), Ok(rules)) = (Principal::parse(principal), Rules::parse(rules, "R")) {
        assert!(
            !rules
                .short_name(principal)
                .is_some_and(|name| name.contains(['/', '@']))
        );
    }
}
