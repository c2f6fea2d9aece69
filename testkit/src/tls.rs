//! Certificates for tests, and TLS in front of a server that has none.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

/// The DER of `basicConstraints: CA:TRUE`. As a serial number it fools code that searches for it.
const CA_TRUE_EXTENSION: [u8; 12] = [
    0x06, 0x03, 0x55, 0x1d, 0x13, 0x04, 0x05, 0x30, 0x03, 0x01, 0x01, 0xff,
];

/// An authority, and what it has certified, as files in the PEM format. They are gone with this value.
#[derive(Debug)]
pub struct Certificates(TempDir);

impl Certificates {
    /// Generates a CA and certificates with P-256 keys.
    ///
    /// # Panics
    /// If the files cannot be written.
    #[must_use]
    pub fn generate() -> Self {
        let this = Self(tempfile::tempdir().expect("a temporary directory"));
        let (ca, leaf) = (
            IsCa::Ca(BasicConstraints::Unconstrained),
            IsCa::ExplicitNoCa,
        );
        let local = ["localhost", "127.0.0.1"];
        let ca_issuer = this.issue("authority", ca, &[], None);
        let issuer = Some(&ca_issuer);
        this.issue("server", leaf, &local, issuer);
        this.issue("client", leaf, &["client.example.com"], issuer);
        let wrong_host = this.issue("elsewhere", leaf, &["elsewhere.example.com"], issuer);
        this.issue("forged", leaf, &local, Some(&wrong_host));
        this.issue("localhost", leaf, &["localhost"], issuer);
        this
    }

    /// Writes `NAME.pem` with a certificate, and `NAME-both.pem` with its key as well.
    fn issue(
        &self,
        name: &str,
        is_ca: IsCa,
        hosts: &[&str],
        issuer: Option<&Issuer<'_, KeyPair>>,
    ) -> Issuer<'static, KeyPair> {
        let key = KeyPair::generate().expect("a key");
        let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).expect("valid host names");
        params.is_ca = is_ca;
        if name == "elsewhere" {
            params.serial_number = Some(CA_TRUE_EXTENSION.to_vec().into());
        }
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        let certificate = match issuer {
            Some(issuer) => params.signed_by(&key, issuer),
            None => params.self_signed(&key),
        };
        let certificate = certificate.expect("a certificate").pem();
        let both = key.serialize_pem() + &certificate;
        for (suffix, text) in [("", certificate), ("-both", both)] {
            let written = std::fs::write(self.file(&format!("{name}{suffix}.pem")), text);
            written.expect("a writable directory");
        }
        Issuer::new(params, key)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The certificate by which the others are trusted.
    #[must_use]
    pub fn ca(&self) -> PathBuf {
        self.file("authority.pem")
    }

    /// Key and certificate of a server at `localhost`.
    #[must_use]
    pub fn server(&self) -> PathBuf {
        self.file("server-both.pem")
    }

    /// Returns the key and certificate of a server that names `localhost` but no IP address.
    #[must_use]
    pub fn server_without_ip(&self) -> PathBuf {
        self.file("localhost-both.pem")
    }

    /// Those of a server with another name. The certificate is `CA:FALSE`, and its serial number
    /// looks like the extension `CA:TRUE`.
    #[must_use]
    pub fn server_wrong_host(&self) -> PathBuf {
        self.file("elsewhere-both.pem")
    }

    /// Those of a server at `localhost`, certified with the key of the server with another name.
    #[must_use]
    pub fn server_forged(&self) -> PathBuf {
        self.file("forged-both.pem")
    }

    /// Key and certificate of the authority, which some servers have as their own.
    #[must_use]
    pub fn ca_as_server(&self) -> PathBuf {
        self.file("authority-both.pem")
    }

    /// Key and certificate of a client.
    #[must_use]
    pub fn client(&self) -> PathBuf {
        self.file("client-both.pem")
    }
}

impl Certificates {
    /// What a client needs that has its certificate and trusts the authority.
    ///
    /// # Panics
    /// When a file is missing.
    #[must_use]
    pub fn client_config(&self) -> ClientConfig {
        let config = ClientConfig::builder_with_provider(provider());
        let config = config.with_safe_default_protocol_versions();
        let config = config.expect("the versions of the provider");
        let config = config.with_root_certificates(self.root_store());
        let (chain, key) = chain_and_key(&self.client());
        let config = config.with_client_auth_cert(chain, key);
        config.expect("a certificate and its key")
    }

    fn root_store(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.ca());
        let added = roots.add(ca.expect("a certificate"));
        added.expect("a certificate");
        roots
    }
}

#[allow(
    deprecated,
    reason = "tests need no post-quantum key exchange, and `ring` builds quickly"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn chain_and_key(file: &Path) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let certificate = CertificateDer::from_pem_file(file).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(file).expect("a key");
    (vec![certificate], key)
}

/// Takes connections with TLS from clients that have a certificate, and passes on what they say. Ends when it is dropped.
#[derive(Debug)]
pub struct TlsProxy {
    addr: SocketAddr,
    task: JoinHandle<()>,
}

impl TlsProxy {
    /// Listens in front of `server`, with the certificate and the key in the file `key_store`.
    ///
    /// # Panics
    /// When there is no port, or a file is missing.
    ///
    /// # Cancellation
    /// Nothing is left.
    pub async fn start(certificates: &Certificates, key_store: &Path, server: SocketAddr) -> Self {
        let provider = provider();
        let roots = Arc::new(certificates.root_store());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
        let (chain, key) = chain_and_key(key_store);
        let config = ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions();
        let config = config
            .expect("the versions of the provider")
            .with_client_cert_verifier(verifier.build().expect("an authority"))
            .with_single_cert(chain, key);
        let acceptor = TlsAcceptor::from(Arc::new(config.expect("a certificate and its key")));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.expect("a port");
        let addr = listener.local_addr().expect("it listens");
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    // Whoever fails at the handshake is told so, and a connection that ends has no more to say.
                    let mut client = acceptor.accept(stream).await?;
                    let mut server = TcpStream::connect(server).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Self { addr, task }
    }

    /// Where it listens.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for TlsProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}
