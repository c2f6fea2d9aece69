//! SASL authentication with DIGEST-MD5 (RFC 2831) or GSSAPI (RFC 4752).
//!
//! ZooKeeper does not negotiate a mechanism: both sides must be configured for the same one. It
//! also uses no security layer, so only TLS protects the connection after the login.
//!
//! ```
//! # #[cfg(feature = "digest-md5")] {
//! use zk_auth::sasl::{Acceptor, Initiator, Login, Port, Service, Users};
//!
//! let users = Users::DigestMd5([("app".to_owned(), "secret".into())].into());
//! let mut server = Acceptor::new(&users, Port::Client)?.start();
//! let login = Login::DigestMd5 { user: "app".to_owned(), password: "secret".into() };
//! let client = Initiator::new(&login, Port::Client, Service::default())?;
//!
//! let (mut client, mut token) = client.start_blocking("zk1.example.com")?;
//! let user = loop {
//!     let step = server.step(&token)?;
//!     match client.step(step.token.as_deref())? {
//!         Some(next) => token = next,
//!         None => break step.identity,
//!     }
//! };
//! assert_eq!(user.as_deref(), Some("app"));
//! # }
//! # Ok::<(), zk_auth::sasl::SaslError>(())
//! ```

#[cfg(feature = "digest-md5")]
mod digest;
#[cfg(feature = "kerberos")]
mod gssapi;
mod principal;
#[cfg(feature = "kerberos")]
mod rules;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

pub use principal::Principal;
#[cfg(feature = "kerberos")]
pub use rules::Rules;

use crate::Secret;

/// The maximum size of a token.
pub const MAX_TOKEN_BYTES: usize = 64 << 10;
/// The maximum number of logins that may wait for the KDC at once. Each occupies a thread.
const MAX_BLOCKED_LOGINS: usize = 64;

/// The credentials of the connecting side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Login {
    /// A user name and password.
    DigestMd5 {
        /// The user name.
        user: String,
        /// The password.
        password: Secret,
    },
    /// A keytab or ticket cache.
    Kerberos(Kerberos),
}

/// The users that the accepting side admits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Users {
    /// The password of each user.
    DigestMd5(BTreeMap<String, Secret>),
    /// Every principal with a ticket for the service whose keytab this is.
    Kerberos(Kerberos),
}

/// The location of Kerberos credentials. The default is the default ticket cache or keytab.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kerberos {
    /// The principal to act as. Defaults to the one in the ticket cache or keytab.
    pub principal: Option<String>,
    /// The keytab. Tickets obtained with it are kept in memory and renewed as needed.
    pub keytab: Option<PathBuf>,
    /// The ticket cache, such as `FILE:/tmp/krb5cc_1000`, which another program keeps fresh.
    pub ticket_cache: Option<String>,
}

/// The kind of connection, which selects the realm and URI of DIGEST-MD5.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// A client's connection to a server.
    Client,
    /// A connection between ensemble members.
    Quorum,
}

/// The Kerberos name of the accepting side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Service {
    /// A service name. `krb5.conf` decides how the host is canonicalized and mapped to a realm.
    HostBased(String),
    /// A principal, in which `_HOST` stands for the host name.
    Principal(String),
}

impl Default for Service {
    fn default() -> Self {
        Self::HostBased("zookeeper".to_owned())
    }
}

/// A failed login. The message states the cause and the remedy, and contains no secret.
///
/// Text from the peer is escaped and truncated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SaslError {
    /// The credentials or settings are wrong, so retrying will not help.
    #[error("{0}")]
    Rejected(String),
    /// The login may succeed later or with another peer, for example once the KDC is back.
    #[error("{0}")]
    Unavailable(String),
}

/// The connecting side of one login.
pub trait ClientExchange: Debug + Send {
    /// Handles the peer's token, which may be null. Returns the next token to send, or `None` once
    /// both sides are authenticated. Does not block.
    ///
    /// # Errors
    ///
    /// Fails if the peer rejects the login, does not use this mechanism, or is an impostor.
    fn step(&mut self, token: Option<&[u8]>) -> Result<Option<Vec<u8>>, SaslError>;
}

/// The accepting side of one login.
pub trait ServerExchange: Debug + Send {
    /// Handles the peer's token. Reads files if [`Acceptor::may_block`] is true.
    ///
    /// # Errors
    ///
    /// Fails if the peer is not authenticated. Every later step fails too, which bounds the number
    /// of rounds.
    fn step(&mut self, token: &[u8]) -> Result<ServerStep, SaslError>;
}

/// The accepting side's reply in one round.
#[derive(Debug)]
pub struct ServerStep {
    /// The token to send. `None` must be sent as null, or Java's client waits forever.
    pub token: Option<Vec<u8>>,
    /// The authenticated user or principal, once the login is complete.
    pub identity: Option<String>,
}

/// A new exchange and its first token.
pub type Started = (Box<dyn ClientExchange>, Vec<u8>);

trait ClientMechanism: Debug + Send + Sync {
    fn start(&self, host: &str) -> Result<Started, SaslError>;
}

trait ServerMechanism: Debug + Send + Sync {
    fn start(self: Arc<Self>) -> Box<dyn ServerExchange>;
}

/// Starts logins with one set of credentials. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Initiator {
    mechanism: Arc<dyn ClientMechanism>,
    /// The number of logins that are waiting for the KDC, or `None` if starting never blocks.
    blocked: Option<Arc<AtomicUsize>>,
}

impl Initiator {
    /// Checks the credentials as far as possible without contacting a KDC.
    ///
    /// # Errors
    ///
    /// Fails if the mechanism is compiled out or the keytab is unreadable.
    #[allow(unused_variables, reason = "a mechanism may be compiled out")]
    pub fn new(login: &Login, port: Port, service: Service) -> Result<Self, SaslError> {
        let is_kerberos = matches!(login, Login::Kerberos(_));
        let mechanism: Option<Arc<dyn ClientMechanism>> = match login {
            #[cfg(feature = "digest-md5")]
            Login::DigestMd5 { user, password } => {
                Some(Arc::new(digest::Client::new(user, password, port)))
            }
            #[cfg(feature = "kerberos")]
            Login::Kerberos(kerberos) => Some(Arc::new(gssapi::Client::new(kerberos, service)?)),
            #[allow(unreachable_patterns, reason = "a mechanism may be compiled out")]
            _ => None,
        };
        Ok(Self {
            mechanism: mechanism.ok_or_else(|| compiled_out(is_kerberos))?,
            blocked: is_kerberos.then(Arc::default),
        })
    }

    /// Starts a login to `host` and passes the result to `done`, without blocking.
    ///
    /// Kerberos obtains its ticket on a detached thread, so that an unresponsive KDC delays neither
    /// the caller nor the exit of the process. No later step contacts the KDC.
    pub fn start<F>(&self, host: &str, done: F)
    where
        F: FnOnce(Result<Started, SaslError>) + Send + 'static,
    {
        let Some(blocked) = &self.blocked else {
            return done(self.start_blocking(host));
        };
        // The thread receives `done` only once it exists, so that a failure can still be reported.
        let (done_tx, done_rx) = mpsc::channel::<F>();
        let (this, host, counter) = (self.clone(), host.to_owned(), Arc::clone(blocked));
        let run = move || {
            let result = this.start_blocking(&host);
            counter.fetch_sub(1, Ordering::Relaxed);
            done_rx.recv().map(|done| done(result))
        };
        let thread = std::thread::Builder::new().name("zk-kerberos".to_owned());
        let reason = match blocked.fetch_add(1, Ordering::Relaxed) {
            MAX_BLOCKED_LOGINS.. => {
                "too many logins are waiting for the KDC; check that it is reachable".to_owned()
            }
            _ => match thread.spawn(run) {
                Ok(_) => return drop(done_tx.send(done)),
                Err(error) => format!("failed to spawn a thread for the Kerberos login: {error}"),
            },
        };
        blocked.fetch_sub(1, Ordering::Relaxed);
        done(Err(SaslError::Unavailable(reason)));
    }

    /// Starts a login to `host`, and blocks while Kerberos contacts the KDC.
    ///
    /// # Errors
    ///
    /// Fails if no ticket can be obtained.
    pub fn start_blocking(&self, host: &str) -> Result<Started, SaslError> {
        self.mechanism.start(host)
    }
}

/// Accepts logins from one set of users. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Acceptor {
    mechanism: Arc<dyn ServerMechanism>,
    is_kerberos: bool,
}

impl Acceptor {
    /// Prepares to accept `users`.
    ///
    /// # Errors
    ///
    /// Fails if the mechanism is compiled out, or the keytab has no key for the principal.
    #[allow(unused_variables, reason = "a mechanism may be compiled out")]
    pub fn new(users: &Users, port: Port) -> Result<Self, SaslError> {
        let is_kerberos = matches!(users, Users::Kerberos(_));
        let mechanism: Option<Arc<dyn ServerMechanism>> = match users {
            #[cfg(feature = "digest-md5")]
            Users::DigestMd5(users) => Some(Arc::new(digest::Server::new(users, port))),
            #[cfg(feature = "kerberos")]
            Users::Kerberos(kerberos) => Some(Arc::new(gssapi::Server::new(kerberos)?)),
            #[allow(unreachable_patterns, reason = "a mechanism may be compiled out")]
            _ => None,
        };
        Ok(Self {
            mechanism: mechanism.ok_or_else(|| compiled_out(is_kerberos))?,
            is_kerberos,
        })
    }

    /// Starts a login.
    #[must_use]
    pub fn start(&self) -> Box<dyn ServerExchange> {
        Arc::clone(&self.mechanism).start()
    }

    /// Returns whether a step may block on the keytab or the replay cache.
    #[must_use]
    pub fn may_block(&self) -> bool {
        self.is_kerberos
    }
}

fn compiled_out(is_kerberos: bool) -> SaslError {
    let (mechanism, feature) = if is_kerberos {
        ("Kerberos", "kerberos")
    } else {
        ("SASL DIGEST-MD5", "sasl")
    };
    SaslError::Rejected(format!(
        "{mechanism} is configured, but this program was built without it; enable the `{feature}` \
         cargo feature"
    ))
}

#[cfg(any(feature = "digest-md5", feature = "kerberos"))]
impl SaslError {
    /// The error for a null token in the first round.
    fn no_login() -> Self {
        Self::Unavailable(
            "the server did not start a SASL login; check that its JAAS file has a Server section, \
             or remove the client's SASL settings"
                .to_owned(),
        )
    }

    fn finished() -> Self {
        Self::Rejected("received a SASL token after the end of the login".to_owned())
    }

    /// The error for a request to act as another user (CVE-2026-100252).
    fn foreign_authzid(user: &str, authzid: &[u8]) -> Self {
        Self::Rejected(format!(
            "user {} may not act as {}; remove the client's authorization id",
            quote(user.as_bytes()),
            quote(authzid)
        ))
    }
}

/// Quotes text from the peer for use in a log message.
#[cfg(any(feature = "digest-md5", feature = "kerberos"))]
fn quote(text: &[u8]) -> String {
    format!(
        "{:?}",
        String::from_utf8_lossy(&text[..text.len().min(128)])
    )
}
