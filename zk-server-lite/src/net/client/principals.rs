//! The mapping from Kerberos principals to `sasl` identities.

#[cfg(feature = "kerberos")]
use zk_auth::sasl::{Principal, Rules, Users};

use crate::config::SecurityConfig;

/// Applies `security.auth_to_local`, and removes the host and realm if so configured.
#[derive(Debug, Default)]
pub(super) struct PrincipalMapper {
    /// The rules, and whether to keep the host and the realm. `None` unless Kerberos is in use.
    #[cfg(feature = "kerberos")]
    rules: Option<(Rules, [bool; 2])>,
}

#[cfg(feature = "kerberos")]
impl PrincipalMapper {
    pub(super) fn new(config: &SecurityConfig) -> Result<Self, String> {
        if !matches!(config.sasl_users, Some(Users::Kerberos(_))) {
            return Ok(Self::default());
        }
        let rules = Rules::for_default_realm(&config.auth_to_local);
        let rules = rules.map_err(|error| config.blame("security.auth_to_local", error))?;
        let keep = [
            !config.remove_principal_host,
            !config.remove_principal_realm,
        ];
        Ok(Self {
            rules: Some((rules, keep)),
        })
    }

    /// A principal that no rule covers stays whole, so it cannot pass for a local user.
    pub(super) fn shorten(&self, identity: &mut String) {
        if let Some((rules, keep)) = &self.rules
            && let Some(principal) = Principal::parse(identity)
            && let Some(mut name) = rules.short_name(principal)
        {
            let parts = [("/", principal.host), ("@", principal.realm)];
            for ((separator, part), is_kept) in parts.into_iter().zip(*keep) {
                name.extend(
                    part.filter(|_| is_kept)
                        .map(|part| [separator, part].concat()),
                );
            }
            *identity = name;
        }
    }
}

#[cfg(not(feature = "kerberos"))]
impl PrincipalMapper {
    pub(super) fn new(_: &SecurityConfig) -> Result<Self, String> {
        Ok(Self::default())
    }

    pub(super) fn shorten(&self, _: &mut String) {}
}
