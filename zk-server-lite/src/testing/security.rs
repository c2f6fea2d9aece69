//! TLS and SASL for tests, with generated certificates and ready-made client settings.

use std::ffi::OsString;

use zk_auth::sasl::Users;

#[cfg(feature = "test-certs")]
use super::TestCertificates;
use crate::server::{ClientCredentials, ZkServer, ZkServerBuilder};

impl ClientCredentials {
    #[cfg(feature = "test-certs")]
    pub(super) fn certificates(&self) -> Option<&TestCertificates> {
        self.certificates.as_ref()?.downcast_ref()
    }

    pub(super) fn client_env(&self, servers: String) -> Vec<(&'static str, OsString)> {
        let mut vars = vec![("ZK_SERVERS", servers.into())];
        #[cfg(feature = "test-certs")]
        if let Some(certificates) = self.certificates() {
            vars.push(("ZK_TLS_CA_FILE", certificates.ca_file().into()));
            vars.push(("ZK_TLS_CERT_FILE", certificates.client_file().into()));
        }
        if let Some((user, password)) = &self.user {
            let password = String::from_utf8_lossy(password.expose()).into_owned();
            vars.extend([
                ("ZK_SASL_USER", user.into()),
                ("ZK_SASL_PASSWORD", password.into()),
            ]);
        }
        vars
    }
}

impl ZkServerBuilder {
    /// Requires mutual TLS on the client port, with certificates that are generated at startup.
    ///
    /// [`ZkServer::client_env`] returns the matching client settings, and
    /// [`ZkServer::certificates`] the files. In-process connections stay plaintext. This method
    /// needs the `test-certs` feature.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let server = zk_server_lite::ZkServer::builder().tls().start().await?;
    /// // With `zk-client`: `ClientConfig::default().with_vars(server.client_env())?.connect()`
    /// assert!(server.client_env().iter().any(|(name, _)| *name == "ZK_TLS_CA_FILE"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "test-certs")]
    pub fn tls(mut self) -> Self {
        self.setup = Some(|builder| {
            let certificates = TestCertificates::generate()
                .map_err(crate::StartError::system("generate certificates"))?;
            let tls = &mut builder.config.security.tls;
            tls.key_store = zk_auth::tls::Store::at(certificates.server_file());
            tls.trust_store = zk_auth::tls::Store::at(certificates.ca_file());
            builder.credentials.certificates = Some(std::sync::Arc::new(certificates));
            Ok(())
        });
        self.configure(|config| {
            config.security.client_tls = crate::TlsMode::Required;
            config.security.access.x509_scheme = true;
        })
    }

    /// Adds a DIGEST-MD5 user, and requires every client to log in with SASL.
    ///
    /// [`ZkServer::client_env`] returns the credentials of the first user. Starting the server
    /// requires the `sasl` feature.
    pub fn sasl_user(
        mut self,
        user: impl Into<String>,
        password: impl Into<crate::Secret>,
    ) -> Self {
        let (user, password) = (user.into(), password.into());
        (self.credentials.user).get_or_insert_with(|| (user.clone(), password.clone()));
        self.configure(|config| {
            let security = &mut config.security;
            match &mut security.sasl_users {
                Some(Users::DigestMd5(users)) => drop(users.insert(user, password)),
                users => *users = Some(Users::DigestMd5([(user, password)].into())),
            }
            security.access.sasl_scheme = true;
            security.access.required_schemes = vec!["sasl".to_owned()];
        })
    }
}

impl ZkServer {
    /// Returns the variables with which a client connects to this server: `ZK_SERVERS`, and the
    /// settings for the builder's `tls` and [`sasl_user`](ZkServerBuilder::sasl_user).
    ///
    /// Pass them to `ClientConfig::with_vars` in `zk-client`, or to
    /// [`Command::envs`](std::process::Command::envs) for `zk` or a service under test.
    #[must_use]
    pub fn client_env(&self) -> Vec<(&'static str, OsString)> {
        self.credentials.client_env(self.connect_string())
    }

    /// Returns the certificates that [`ZkServerBuilder::tls`] generated.
    #[cfg(feature = "test-certs")]
    #[must_use]
    pub fn certificates(&self) -> Option<&TestCertificates> {
        self.credentials.certificates()
    }
}
