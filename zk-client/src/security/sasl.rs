//! SASL settings. They exist without the `sasl` feature, so that requesting SASL can be an error.

use std::path::PathBuf;

use super::Password;

/// The credentials for logging in with SASL: a password, Kerberos, or a JAAS file with either.
///
/// Set it as `ClientConfig::sasl`, or pass it to
/// [`ClientBuilder::sasl`](crate::ClientBuilder::sasl). Connecting requires the `sasl` feature, and
/// Kerberos the `kerberos` feature. ZooKeeper does not negotiate a mechanism, so use the one in the
/// `Server` section of the servers' JAAS file.
///
/// ```
/// use zk_client::SaslConfig;
///
/// let password = SaslConfig::digest_md5("app", "secret");
/// let keytab = SaslConfig::kerberos_keytab("app@EXAMPLE.ORG", "/etc/app/app.keytab");
/// let java = SaslConfig::jaas("/etc/app/jaas.conf");
/// assert!(!format!("{password:?}").contains("secret"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
#[non_exhaustive]
#[doc(alias("JAAS", "Kerberos", "GSSAPI", "sasl_options"))]
pub struct SaslConfig {
    /// The user name for DIGEST-MD5.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub user: Option<String>,
    /// The password for DIGEST-MD5. It is never serialized.
    #[cfg_attr(feature = "serde", serde(skip_serializing))]
    pub password: Option<Password>,
    /// Whether to use Kerberos. Implied by `principal`, `keytab` and `ticket_cache`.
    pub kerberos: bool,
    /// The client's Kerberos principal. Defaults to the one in the keytab or ticket cache.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub principal: Option<String>,
    /// The keytab with which the client obtains and renews its tickets.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub keytab: Option<PathBuf>,
    /// The ticket cache to use if there is no keytab. Defaults to the one that `kinit` fills.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub ticket_cache: Option<String>,
    /// A JAAS file with the credentials, instead of the fields above.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub jaas_file: Option<PathBuf>,
    /// The section of the JAAS file (`zookeeper.sasl.clientconfig`). Defaults to `Client`.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub jaas_section: Option<String>,
    /// The first component of the servers' principals (`zookeeper.sasl.client.username`). Defaults
    /// to `zookeeper`. The host comes from the connect string, canonicalized as `krb5.conf` says.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub service: Option<String>,
    /// The servers' principal (`zookeeper.server.principal`), which overrides `service`. `_HOST`
    /// stands for the host in the connect string, as in `zookeeper/_HOST@EXAMPLE.ORG`.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub server_principal: Option<String>,
}

impl SaslConfig {
    /// Logs in with a user name and password.
    ///
    /// The password is not sent, but an eavesdropper can test guesses offline unless TLS is used.
    #[must_use]
    pub fn digest_md5(user: impl Into<String>, password: impl Into<Password>) -> Self {
        Self {
            user: Some(user.into()),
            password: Some(password.into()),
            ..Self::default()
        }
    }

    /// Logs in with Kerberos and a keytab. Expired tickets are renewed automatically.
    #[must_use]
    pub fn kerberos_keytab(principal: impl Into<String>, keytab: impl Into<PathBuf>) -> Self {
        Self {
            principal: Some(principal.into()),
            keytab: Some(keytab.into()),
            ..Self::kerberos_ticket_cache()
        }
    }

    /// Logs in with Kerberos and the default ticket cache, which is read on every connection.
    #[must_use]
    pub fn kerberos_ticket_cache() -> Self {
        Self {
            kerberos: true,
            ..Self::default()
        }
    }

    /// Logs in as the `Client` section of a JAAS file specifies.
    #[must_use]
    pub fn jaas(file: impl Into<PathBuf>) -> Self {
        Self {
            jaas_file: Some(file.into()),
            ..Self::default()
        }
    }
}
