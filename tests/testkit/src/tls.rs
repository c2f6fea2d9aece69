//! Test certificates and a TLS-terminating proxy.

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

/// The DER encoding of `basicConstraints: CA:TRUE`.
///
/// These bytes are used as a certificate's serial number. This exposes code that scans a
/// certificate for the extension instead of parsing it.
const CA_TRUE_EXTENSION: [u8; 12] = [
    0x06, 0x03, 0x55, 0x1d, 0x13, 0x04, 0x05, 0x30, 0x03, 0x01, 0x01, 0xff,
];

/// A test CA and a set of certificates, stored as PEM files that are deleted on drop.
#[derive(Debug)]
pub struct Certificates(TempDir);

impl Certificates {
    /// Generates a CA and certificates with P-256 keys.
    ///
    /// # Panics
    /// If the files cannot be written.
    #[must_use]
    pub fn generate() -> Self {
        let this = Self(tempfile::tempdir().expect("failed to create a temporary directory"));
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

    /// Issues a certificate and writes two files: `NAME.pem` with the certificate, and
    /// `NAME-both.pem` with the certificate and its key.
    fn issue(
        &self,
        name: &str,
        is_ca: IsCa,
        hosts: &[&str],
        issuer: Option<&Issuer<'_, KeyPair>>,
    ) -> Issuer<'static, KeyPair> {
        let key = KeyPair::generate().expect("failed to generate a key pair");
        let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).expect("host names are valid");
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
        let certificate = certificate.expect("failed to sign the certificate").pem();
        let both = key.serialize_pem() + &certificate;
        for (suffix, text) in [("", certificate), ("-both", both)] {
            let written = std::fs::write(self.file(&format!("{name}{suffix}.pem")), text);
            written.expect("failed to write the PEM file");
        }
        Issuer::new(params, key)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the path of the CA certificate.
    #[must_use]
    pub fn ca(&self) -> PathBuf {
        self.file("authority.pem")
    }

    /// Returns the path of a PEM file with a server key and certificate. The certificate is valid
    /// for `localhost` and `127.0.0.1`.
    #[must_use]
    pub fn server(&self) -> PathBuf {
        self.file("server-both.pem")
    }

    /// Returns the path of a PEM file with a server key and certificate. The certificate is valid
    /// for `localhost`, but not for any IP address.
    #[must_use]
    pub fn server_without_ip(&self) -> PathBuf {
        self.file("localhost-both.pem")
    }

    /// Returns the path of a PEM file with a server key and certificate. The certificate is issued
    /// for a host other than `localhost`.
    ///
    /// The certificate is marked `CA:FALSE`, but its serial number contains the encoding of
    /// `CA:TRUE`.
    #[must_use]
    pub fn server_wrong_host(&self) -> PathBuf {
        self.file("elsewhere-both.pem")
    }

    /// Returns the path of a PEM file with a server key and a forged certificate for `localhost`.
    ///
    /// The certificate is signed by the [`server_wrong_host`](Self::server_wrong_host) certificate,
    /// which is not a CA, so clients must reject it.
    #[must_use]
    pub fn server_forged(&self) -> PathBuf {
        self.file("forged-both.pem")
    }

    /// Returns the path of a PEM file with the CA's key and certificate.
    ///
    /// Use this to test a server that presents the CA certificate as its own.
    #[must_use]
    pub fn ca_as_server(&self) -> PathBuf {
        self.file("authority-both.pem")
    }

    /// Returns the path of a PEM file with a client key and certificate.
    #[must_use]
    pub fn client(&self) -> PathBuf {
        self.file("client-both.pem")
    }
}

impl Certificates {
    /// Returns a client configuration that trusts the CA and presents the client certificate.
    ///
    /// # Panics
    /// If a PEM file is missing.
    #[must_use]
    pub fn client_config(&self) -> ClientConfig {
        let config = ClientConfig::builder_with_provider(provider());
        let config = config.with_safe_default_protocol_versions();
        let config = config.expect("provider supports the default TLS versions");
        let config = config.with_root_certificates(self.root_store());
        let (chain, key) = chain_and_key(&self.client());
        let config = config.with_client_auth_cert(chain, key);
        config.expect("key matches the certificate")
    }

    fn root_store(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.ca());
        let added = roots.add(ca.expect("failed to read the CA certificate"));
        added.expect("CA certificate is a valid trust anchor");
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
    let certificate = CertificateDer::from_pem_file(file).expect("PEM file contains a certificate");
    let key = PrivateKeyDer::from_pem_file(file).expect("PEM file contains a private key");
    (vec![certificate], key)
}

/// A proxy that terminates mutual TLS in front of a plaintext server.
///
/// Dropping it stops the listener.
#[derive(Debug)]
pub struct TlsProxy {
    addr: SocketAddr,
    task: JoinHandle<()>,
}

impl TlsProxy {
    /// Starts a proxy in front of `server`. The proxy uses the key and certificate in the PEM file
    /// `key_store`.
    ///
    /// # Panics
    /// If no port is available or a PEM file is missing.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn start(certificates: &Certificates, key_store: &Path, server: SocketAddr) -> Self {
        let provider = provider();
        let roots = Arc::new(certificates.root_store());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
        let (chain, key) = chain_and_key(key_store);
        let config = ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions();
        let config = config
            .expect("provider supports the default TLS versions")
            .with_client_cert_verifier(verifier.build().expect("root store is not empty"))
            .with_single_cert(chain, key);
        let acceptor = TlsAcceptor::from(Arc::new(config.expect("key matches the certificate")));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.expect("failed to bind a loopback port");
        let addr = listener.local_addr().expect("listener is bound");
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    // Errors are ignored here, because the client sees them as a failed handshake
                    // or a closed connection.
                    let mut client = acceptor.accept(stream).await?;
                    let mut server = TcpStream::connect(server).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Self { addr, task }
    }

    /// Returns the address that clients connect to.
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
