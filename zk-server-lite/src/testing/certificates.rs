//! A throwaway CA for tests.

use std::io::{self, Write as _};
use std::path::PathBuf;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
};
use tempfile::TempDir;

/// The PEM files that [`ZkServerBuilder::tls`](crate::ZkServerBuilder::tls) generates. They are
/// deleted with the server.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let server = zk_server_lite::ZkServer::builder().tls().start().await?;
/// let certificates = server.certificates().expect("TLS is enabled");
/// // A second client, which ACLs refer to as `x509:CN=bob`.
/// let bob = certificates.issue("bob")?;
/// assert!(bob.exists() && certificates.ca_file().exists());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TestCertificates {
    dir: TempDir,
    ca: CertifiedIssuer<'static, KeyPair>,
}

impl TestCertificates {
    pub(super) fn generate() -> io::Result<Self> {
        let mut ca = params("zk-server-lite test CA")?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        let ca = KeyPair::generate().and_then(|key| CertifiedIssuer::self_signed(ca, key));
        let this = Self {
            dir: TempDir::new()?,
            ca: ca.map_err(io::Error::other)?,
        };
        std::fs::write(this.ca_file(), this.ca.pem())?;
        std::fs::rename(this.issue("server")?, this.server_file())?;
        std::fs::rename(this.issue("client")?, this.client_file())?;
        Ok(this)
    }

    /// Returns the CA's certificate, which clients must trust.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Returns a file with the private key and certificate of the client `CN=client`.
    #[must_use]
    pub fn client_file(&self) -> PathBuf {
        self.dir.path().join("client.pem")
    }

    pub(super) fn server_file(&self) -> PathBuf {
        self.dir.path().join("server.pem")
    }

    /// Issues a certificate for `CN=<common_name>`, and returns a file with it and its key.
    ///
    /// The certificate is valid for `localhost`, `127.0.0.1` and `::1`.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be generated or the file cannot be written.
    pub fn issue(&self, common_name: &str) -> io::Result<PathBuf> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let certificate = params(common_name)?.signed_by(&key, &self.ca);
        let pem = key.serialize_pem() + &certificate.map_err(io::Error::other)?.pem();
        let file = tempfile::Builder::new()
            .suffix(".pem")
            .tempfile_in(&self.dir)?;
        let (mut file, path) = file.keep()?;
        file.write_all(pem.as_bytes()).map(|()| path)
    }
}

fn params(common_name: &str) -> io::Result<CertificateParams> {
    let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut params = CertificateParams::new(hosts).map_err(io::Error::other)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    // Python rejects certificates without this in its strict mode.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
