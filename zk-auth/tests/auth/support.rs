//! Fixtures, external tools and in-memory TLS handshakes.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use zk_auth::tls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use zk_auth::tls::rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use zk_auth::tls::rustls::{
    ClientConfig, ClientConnection, Connection, Error, ServerConfig, ServerConnection,
};
use zk_auth::tls::{Side, Store, TlsContext, TlsSettings, Version};

pub(crate) const VERSIONS: [Version; 2] = [Version::Tls12, Version::Tls13];

pub(crate) fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/data")
        .join(name)
}

#[track_caller]
pub(crate) fn assert_contains(message: impl Display, parts: &[&str]) {
    let message = message.to_string();
    for part in parts {
        assert!(message.contains(part), "{part:?} is not in {message:?}");
    }
}

/// Runs a command whose arguments contain no spaces.
pub(crate) fn try_run(dir: &Path, command: &str) -> Output {
    let mut words = command.split_whitespace();
    let mut command = Command::new(words.next().unwrap());
    command.args(words).current_dir(dir).output().unwrap()
}

pub(crate) fn run(dir: &Path, command: &str) -> Vec<u8> {
    let output = try_run(dir, command);
    assert!(output.status.success(), "{command}: {output:?}");
    output.stdout
}

/// Returns settings with a fixture as the key store and `ca.pem` as the trust store.
pub(crate) fn settings(key_store: &str) -> TlsSettings {
    let mut settings = anonymous();
    settings.key_store = Store::at(data(key_store));
    settings
}

pub(crate) fn anonymous() -> TlsSettings {
    let mut settings = TlsSettings::default();
    settings.trust_store = Store::at(data("ca.pem"));
    settings
}

pub(crate) fn load(settings: &TlsSettings) -> TlsContext {
    TlsContext::load(settings).unwrap()
}

pub(crate) fn chain(pem: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(pem)
        .unwrap()
        .map(Result::unwrap)
        .collect()
}

pub(crate) fn signing_key(pem: &Path) -> Arc<dyn SigningKey> {
    let config = load(&anonymous()).client_config().unwrap();
    let key = PrivateKeyDer::from_pem_file(pem).unwrap();
    config
        .crypto_provider()
        .key_provider
        .load_private_key(key)
        .unwrap()
}

/// Both ends of a connection after a handshake.
#[derive(Debug)]
pub(crate) struct Handshake {
    pub(crate) client: Result<Connection, Error>,
    pub(crate) server: Result<Connection, Error>,
}

impl Handshake {
    pub(crate) fn new(client: ClientConfig, server: ServerConfig, host: &str) -> Self {
        let host = host.to_owned().try_into().unwrap();
        let mut ends: [(Connection, _); 2] = [
            (
                ClientConnection::new(client.into(), host).unwrap().into(),
                None,
            ),
            (ServerConnection::new(server.into()).unwrap().into(), None),
        ];
        while ends.iter().any(|(end, _)| end.wants_write()) {
            for from in [0, 1] {
                let mut bytes = Vec::new();
                while ends[from].0.wants_write() {
                    ends[from].0.write_tls(&mut bytes).unwrap();
                }
                let (mut bytes, (to, error)) = (&bytes[..], &mut ends[1 - from]);
                while !bytes.is_empty() && error.is_none() {
                    to.read_tls(&mut bytes).unwrap();
                    *error = to.process_new_packets().err();
                }
            }
        }
        let [client, server] = ends.map(|(end, error)| {
            assert!(
                error.is_some() || !end.is_handshaking(),
                "the handshake stalled"
            );
            error.map_or(Ok(end), Err)
        });
        Self { client, server }
    }

    pub(crate) fn between(client: &TlsContext, server: &TlsContext, host: &str) -> Self {
        Self::new(
            client.client_config().unwrap(),
            server.server_config().unwrap(),
            host,
        )
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.client.is_ok() && self.server.is_ok()
    }
}

pub(crate) fn connect(client: &TlsSettings, server: &TlsSettings) -> Handshake {
    Handshake::between(&load(client), &load(server), "localhost")
}

/// Presents `key` from `side` without checking it, and returns the verdict of the other side.
pub(crate) fn present(
    key: &CertifiedKey,
    side: Side,
    version: Version,
    trust_store: &Path,
    host: &str,
) -> Result<(), Error> {
    let (mut verifier, mut presenter) = (settings("p384.pem"), settings("p384.pem"));
    verifier.trust_store = Store::at(trust_store);
    verifier.versions = vec![version];
    presenter.verify_hostname = false;
    let (verifier, presenter) = (load(&verifier), load(&presenter));
    let resolver = Arc::new(SingleCertAndKey::from(key.clone()));
    let end = if side == Side::Server {
        let mut server = presenter.server_config().unwrap();
        server.cert_resolver = resolver;
        Handshake::new(verifier.client_config().unwrap(), server, host).client
    } else {
        let mut client = presenter.client_config().unwrap();
        client.client_auth_cert_resolver = resolver;
        Handshake::new(client, verifier.server_config().unwrap(), host).server
    };
    end.map(drop)
}
