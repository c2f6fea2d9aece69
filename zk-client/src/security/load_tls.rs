//! Builds a rustls configuration from the files that a [`TlsConfig`] names.

use tokio_rustls::rustls::ClientConfig;
use zk_auth::tls::{Store, TlsContext, TlsSettings, Version};

use super::{ConfigError, Password, TlsConfig, TlsVersion};

impl TlsConfig {
    /// Reads the files and returns the configuration for
    /// [`ClientBuilder::tls`](crate::ClientBuilder::tls).
    ///
    /// The files are read with blocking I/O, now and, with [`reload`](Self::reload), during each
    /// handshake.
    ///
    /// The configuration uses the process's [default crypto
    /// provider](crate::rustls::crypto::CryptoProvider::install_default) if one is installed, and
    /// `ring` otherwise. This method never installs a provider, and works whichever of rustls'
    /// features are enabled.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or decrypted, if it lacks the expected certificate or key, or
    /// if the key does not match the certificate. With only the `rustls-no-provider` feature, also
    /// fails if no provider is installed.
    pub fn load(&self) -> Result<ClientConfig, ConfigError> {
        let secret = |password: &Password| password.expose_secret().into();
        let versions = self.versions.iter().map(|version| match version {
            TlsVersion::Tls12 => Version::Tls12,
            TlsVersion::Tls13 => Version::Tls13,
        });
        let mut settings = TlsSettings::default();
        settings.trust_store = Store {
            location: Some(self.ca_file.clone()),
            password: self.ca_password.as_ref().map(secret),
            password_file: self.ca_password_file.clone(),
        };
        settings.crl_file.clone_from(&self.crl_file);
        settings.key_store = Store {
            location: self.cert_file.clone(),
            password: self.key_password.as_ref().map(secret),
            password_file: self.key_password_file.clone(),
        };
        settings.key_file = self.key_file.clone();
        settings
            .key_file
            .take_if(|file| self.cert_file.as_ref() == Some(file));
        settings.versions = versions.collect();
        settings.cipher_suites.clone_from(&self.cipher_suites);
        settings.verify_hostname = self.verify_hostname;
        settings.reload = self.reload;
        let config = TlsContext::load(&settings).and_then(|context| context.client_config());
        config.map_err(|error| ConfigError {
            message: error.to_string(),
            io_cause: error.io_cause,
        })
    }
}
