//! Starts SASL logins, which the core then completes.

use tokio::sync::oneshot;
use zk_auth::jaas::JaasFile;
use zk_auth::sasl::{ClientExchange, Initiator, Kerberos, Login, Port, SaslError, Service};

use crate::core::{Exchange, LoginError, SaslLogin};
use crate::security::{ConfigError, SaslConfig};

/// The SASL credentials shared by all connections of a client.
#[derive(Clone, Debug)]
pub(crate) struct Sasl(Initiator);

impl Sasl {
    /// Reads the JAAS file and checks the keytab, with blocking I/O.
    pub(crate) fn new(config: &SaslConfig) -> Result<Self, ConfigError> {
        let service = match (config.server_principal.clone(), config.service.clone()) {
            (Some(principal), _) => Service::Principal(principal),
            (None, service) => service.map(Service::HostBased).unwrap_or_default(),
        };
        let initiator = Initiator::new(&login(config)?, Port::Client, service);
        Ok(Self(
            initiator.map_err(|error| ConfigError::new(error.to_string()))?,
        ))
    }

    /// Returns the first token for `host`. With Kerberos, this may wait for the KDC.
    pub(crate) async fn start(&self, host: &str) -> Result<SaslLogin, LoginError> {
        let (started_tx, started_rx) = oneshot::channel();
        self.0.start(host, |started| drop(started_tx.send(started)));
        let panicked = |_| LoginError::Unavailable("the Kerberos library panicked".to_owned());
        let (exchange, token) = started_rx.await.map_err(panicked)??;
        Ok(SaslLogin::new(Box::new(exchange), token))
    }
}

fn login(config: &SaslConfig) -> Result<Login, ConfigError> {
    let kerberos = Kerberos {
        principal: config.principal.clone(),
        keytab: config.keytab.clone(),
        ticket_cache: config.ticket_cache.clone(),
    };
    let is_kerberos = config.kerberos || kerberos != Kerberos::default();
    match (&config.user, &config.password, &config.jaas_file) {
        (None, None, None) if is_kerberos => Ok(Login::Kerberos(kerberos)),
        (Some(user), Some(password), None) if !is_kerberos => Ok(Login::DigestMd5 {
            user: user.clone(),
            password: password.expose_secret().into(),
        }),
        (None, None, Some(file)) if !is_kerberos => {
            let section = config.jaas_section.as_deref().unwrap_or("Client");
            let login = JaasFile::read(file).and_then(|jaas| jaas.login(section));
            login.map_err(|error| ConfigError::in_file(file, error))
        }
        _ => Err(ConfigError::new(
            "SASL needs exactly one kind of credentials: a user and password (ZK_SASL_USER and \
             ZK_SASL_PASSWORD), Kerberos (ZK_SASL_KEYTAB or ZK_SASL_KERBEROS=true), or a JAAS file \
             (ZK_SASL_JAAS_FILE)",
        )),
    }
}

impl Exchange for Box<dyn ClientExchange> {
    fn step(&mut self, token: Option<&[u8]>) -> Result<Option<Vec<u8>>, LoginError> {
        Ok(ClientExchange::step(&mut **self, token)?)
    }
}

impl From<SaslError> for LoginError {
    fn from(error: SaslError) -> Self {
        match error {
            SaslError::Rejected(reason) => Self::Rejected(reason),
            other => Self::Unavailable(other.to_string()),
        }
    }
}
