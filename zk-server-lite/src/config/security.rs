//! TLS, SASL, access control and audit settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use zk_auth::sasl::{Login, Users};
use zk_auth::tls::{Store, TlsSettings};

use super::{ClientPort, ClientPorts};

/// The security settings of a server. By default, everything is disabled.
///
/// They are usually read from a [`zoo.cfg`](crate::zoo_cfg). In tests, use the builder's `tls` and
/// `sasl_user` methods.
///
/// ```
/// let text = "dataDir=/data\nclientPort=2181\naudit.enable=true\nsuperUser=admin";
/// let security = zk_server_lite::zoo_cfg::parse(text).config?.security;
/// assert!(security.access.audit && security.access.sasl_super_users == ["admin"]);
/// # Ok::<(), zk_server_lite::zoo_cfg::ConfigErrors>(())
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SecurityConfig {
    /// Whether [`client_address`](super::ServerConfig::client_address) accepts TLS.
    ///
    /// `client.portUnification` makes it optional. If `secureClientPort` is the only client port,
    /// it is the client address and TLS is required.
    pub client_tls: TlsMode,
    /// A second client address, which requires TLS (`secureClientPort`).
    pub secure_address: Option<SocketAddr>,
    /// Whether this member has a key for a secure address that a reconfiguration may give it.
    pub(crate) may_gain_secure_port: bool,
    /// The TLS settings of the client ports (`ssl.*` and `client.certReload`).
    pub tls: TlsSettings,
    /// The stores that replace those in `tls` on one side of a connection.
    pub(crate) one_sided_stores: OneSidedStores,
    /// Whether a client's certificate must list its IP address (`ssl.clientHostnameVerification`).
    pub verify_client_address: bool,
    /// The maximum number of unfinished TLS handshakes (`netty.server.outstandingHandshake.limit`).
    pub max_tls_handshakes: usize,
    /// The users that can log in with SASL (the JAAS section `Server`).
    pub sasl_users: Option<Users>,
    /// The rules that shorten Kerberos principals (`security.auth_to_local`).
    pub auth_to_local: String,
    /// Whether Kerberos identities omit the host (`kerberos.removeHostFromPrincipal`).
    pub remove_principal_host: bool,
    /// Whether Kerberos identities omit the realm (`kerberos.removeRealmFromPrincipal`).
    pub remove_principal_realm: bool,
    /// The Kerberos configuration file (`java.security.krb5.conf`).
    ///
    /// The system library reads only the variable `KRB5_CONFIG`, so the two must match. The
    /// `zk-server` binary sets the variable itself.
    pub krb5_conf: Option<PathBuf>,
    /// What authenticated and anonymous clients may do.
    pub access: AccessPolicy,
    /// The settings for the election and quorum ports.
    pub quorum: QuorumSecurity,
    /// The `zoo.cfg` line of each key, for errors that are found at startup.
    pub(crate) lines: BTreeMap<String, usize>,
}

impl Default for SecurityConfig {
    fn default() -> Self {
        Self {
            client_tls: TlsMode::Off,
            secure_address: None,
            may_gain_secure_port: false,
            tls: TlsSettings::default(),
            one_sided_stores: OneSidedStores::default(),
            verify_client_address: false,
            max_tls_handshakes: 512,
            sasl_users: None,
            auth_to_local: "DEFAULT".to_owned(),
            remove_principal_host: false,
            remove_principal_realm: false,
            krb5_conf: None,
            access: AccessPolicy::default(),
            quorum: QuorumSecurity::default(),
            lines: BTreeMap::new(),
        }
    }
}

impl SecurityConfig {
    pub(crate) fn has_client_tls(&self) -> bool {
        self.client_tls != TlsMode::Off || self.secure_address.is_some()
    }

    /// Sets the fields that describe `ports` together with [`ClientPorts::main`].
    pub(crate) fn set_ports(&mut self, ports: ClientPorts) {
        self.secure_address = ports.plaintext.and(ports.secure);
        self.client_tls = self.tls_mode(match (ports.plaintext, ports.secure) {
            (None, Some(_)) => ClientPort::Secure,
            _ => ClientPort::Plaintext,
        });
    }

    pub(crate) fn tls_mode(&self, port: ClientPort) -> TlsMode {
        match (port, self.client_tls) {
            (ClientPort::Secure, _) => TlsMode::Required,
            (ClientPort::Plaintext, TlsMode::Optional) => TlsMode::Optional,
            (ClientPort::Plaintext, _) => TlsMode::Off,
        }
    }

    /// Prefixes `problem` with `key` and its line.
    pub(crate) fn blame(&self, key: &str, problem: impl std::fmt::Display) -> String {
        match self.lines.get(key) {
            Some(line) => format!("line {line}: {key}: {problem}"),
            None => format!("{key}: {problem}"),
        }
    }
}

/// The stores that ZooKeeper 3.10 added for certificates with a single purpose. Each takes effect
/// if it has a location.
#[derive(Debug, Clone, Default)]
pub(crate) struct OneSidedStores {
    /// The certificate for outgoing connections (`client.keyStore.*`).
    pub(crate) client_key_store: Store,
    /// The certificates that vouch for incoming connections (`server.trustStore.*`).
    pub(crate) server_trust_store: Store,
}

/// Whether a port accepts TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TlsMode {
    /// Plaintext only.
    #[default]
    Off,
    /// Both plaintext and TLS ("port unification").
    Optional,
    /// TLS only.
    Required,
}

/// What authenticated and anonymous clients may do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessPolicy {
    /// Whether ACLs may use the `sasl` scheme (`SASLAuthenticationProvider`).
    pub sasl_scheme: bool,
    /// Whether ACLs may use the `x509` scheme (`X509AuthenticationProvider`, or any TLS port).
    pub x509_scheme: bool,
    /// The schemes of which a client needs one identity to be served (`enforce.auth.schemes`,
    /// `sessionRequireClientSASLAuth`). If empty, anonymous clients are served.
    pub required_schemes: Vec<String>,
    /// Whether a client continues anonymously after a failed SASL login, unless SASL is required
    /// (`allowSaslFailedClients`).
    pub allow_failed_sasl: bool,
    /// The SASL identities that bypass ACLs (`superUser`, `superUser.*`).
    pub sasl_super_users: Vec<String>,
    /// The certificate subject that bypasses ACLs (`X509AuthenticationProvider.superUser`).
    pub x509_super_user: Option<String>,
    /// The name in a `sasl` ACL entry that matches every SASL user (`letAnySaslUserDoX`).
    pub any_sasl_user: Option<String>,
    /// Whether to log every write and failed login with the target `audit` (`audit.enable`).
    pub audit: bool,
}

impl AccessPolicy {
    pub(crate) fn requires(&self, scheme: &str) -> bool {
        self.required_schemes
            .iter()
            .any(|required| required == scheme)
    }
}

/// TLS and SASL on the election and quorum ports.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct QuorumSecurity {
    /// Whether this member connects to its peers over TLS (`sslQuorum`).
    pub connect_with_tls: bool,
    /// Whether this member accepts TLS (`sslQuorum` and `portUnification`).
    pub accept_tls: TlsMode,
    /// The TLS settings (`ssl.quorum.*` and `sslQuorumReloadCertFiles`).
    pub tls: TlsSettings,
    /// The stores that replace those in `tls` on one side of a connection.
    pub(crate) one_sided_stores: OneSidedStores,
    /// Whether a connecting peer's certificate must match its address
    /// (`ssl.quorum.clientHostnameVerification`).
    pub verify_client_address: bool,
    /// The peers that can log in (`quorum.auth.enableSasl` and the JAAS section `QuorumServer`).
    pub sasl_users: Option<Users>,
    /// Whether peers must log in (`quorum.auth.serverRequireSasl`).
    pub require_sasl: bool,
    /// This member's own login (`quorum.auth.learnerRequireSasl` and the section `QuorumLearner`).
    pub sasl_login: Option<Login>,
    /// The peers' Kerberos principal, in which `_HOST` stands for the host of a `server.N` line
    /// (`quorum.auth.kerberos.servicePrincipal`).
    pub service_principal: String,
}

impl Default for QuorumSecurity {
    fn default() -> Self {
        Self {
            connect_with_tls: false,
            accept_tls: TlsMode::Off,
            tls: TlsSettings::default(),
            one_sided_stores: OneSidedStores::default(),
            verify_client_address: true,
            sasl_users: None,
            require_sasl: false,
            sasl_login: None,
            service_principal: "zkquorum/localhost".to_owned(),
        }
    }
}

/// The key that names the JAAS file, to which SASL errors are attributed.
pub(crate) const JAAS_KEY: &str = "java.security.auth.login.config";
