//! Parsing of the security keys in `zoo.cfg`, and of the JAAS file.

use std::net::SocketAddr;
use std::path::PathBuf;

use zk_auth::Secret;
use zk_auth::jaas::{JaasError, JaasFile};
use zk_auth::sasl::Users;
use zk_auth::tls::ClientAuth;
use zk_proto::properties::Property;

use super::address::with_port;
use super::diagnostics::{ConfigError, ConfigWarning};
use super::security::{JAAS_KEY, OneSidedStores, SecurityConfig, TlsMode};
use super::tls_keys::{TlsKeys, refuse_revocation, set_store};
use super::value::{Value, list, resolve};
use super::{ClientPorts, HttpConfig, ServerConfig};

const PROVIDER_PACKAGE: &str = "org.apache.zookeeper.server.auth.";
const ENABLE_SASL: &str = "quorum.auth.enableSasl";
const LEARNER_REQUIRE_SASL: &str = "quorum.auth.learnerRequireSasl";
const SERVER_REQUIRE_SASL: &str = "quorum.auth.serverRequireSasl";

/// The security settings accumulated while parsing a file.
#[derive(Debug, Default)]
pub(super) struct SecurityKeys {
    config: SecurityConfig,
    secure_port: Option<u16>,
    secure_host: Option<SocketAddr>,
    client_tls: TlsKeys,
    quorum_tls: TlsKeys,
    quorum_unification: bool,
    enforce: Option<bool>,
    enforced_schemes: Vec<String>,
    require_client_sasl: bool,
    sasl_provider_key: Option<String>,
    jaas_file: Option<PathBuf>,
    super_password: Option<Secret>,
    /// The JAAS sections for clients, for accepting peers and for connecting to peers.
    sections: [Option<String>; 3],
    quorum_sasl: bool,
    learner_sasl: bool,
}

impl SecurityKeys {
    /// Applies `property` if it is a security setting. Returns `false` for any other setting.
    pub(super) fn apply(&mut self, property: &Property, key: &str) -> Result<bool, ConfigError> {
        let (value, text) = (Value::new(property), property.value.trim());
        let optional = || Some(text.to_owned()).filter(|text| !text.is_empty());
        let config = &mut self.config;
        let (access, quorum) = (&mut config.access, &mut config.quorum);
        match key {
            "secureClientPort" => self.secure_port = Some(value.number("a port from 0 to 65535")?),
            "secureClientPortAddress" => self.secure_host = Some(resolve(&value)?),
            "client.portUnification" if value.strict_boolean()? => {
                config.client_tls = TlsMode::Optional
            }
            "client.portUnification" => {}
            "client.certReload" => self.client_tls.settings.reload = value.boolean()?,
            "netty.server.outstandingHandshake.limit" => {
                // Apache ZooKeeper's "no limit" keeps the default, so that memory stays bounded.
                let limit = Some(value.non_negative()?).filter(|limit| *limit > 0);
                config.max_tls_handshakes = limit.unwrap_or(config.max_tls_handshakes);
            }
            "X509AuthenticationProvider.superUser" => access.x509_super_user = optional(),
            JAAS_KEY => self.jaas_file = optional().map(PathBuf::from),
            "java.security.krb5.conf" => config.krb5_conf = optional().map(PathBuf::from),
            "sasl.serverconfig" => self.sections[0] = optional(),
            "SASLAuthenticationProvider.superPassword" => {
                self.super_password = optional().map(Secret::from);
            }
            "enforce.auth.enabled" => self.enforce = Some(value.boolean()?),
            "enforce.auth.schemes" => self.enforced_schemes = list(text),
            "sessionRequireClientSASLAuth" => self.require_client_sasl = value.boolean()?,
            "allowSaslFailedClients" => access.allow_failed_sasl = value.strict_boolean()?,
            "letAnySaslUserDoX" => access.any_sasl_user = optional(),
            "kerberos.removeHostFromPrincipal" => config.remove_principal_host = value.boolean()?,
            "kerberos.removeRealmFromPrincipal" => {
                config.remove_principal_realm = value.boolean()?
            }
            "security.auth_to_local" => config.auth_to_local = text.to_owned(),
            "com.sun.net.ssl.checkRevocation" | "com.sun.security.enableCRLDP" | "ocsp.enable" => {
                refuse_revocation(&value)?;
            }
            "audit.enable" => access.audit = value.boolean()?,
            "sslQuorum" => quorum.connect_with_tls = value.boolean()?,
            "portUnification" => self.quorum_unification = value.strict_boolean()?,
            "sslQuorumReloadCertFiles" => self.quorum_tls.settings.reload = value.boolean()?,
            ENABLE_SASL => self.quorum_sasl = value.boolean()?,
            LEARNER_REQUIRE_SASL => self.learner_sasl = value.boolean()?,
            SERVER_REQUIRE_SASL => quorum.require_sasl = value.boolean()?,
            "quorum.auth.server.saslLoginContext" => self.sections[1] = optional(),
            "quorum.auth.learner.saslLoginContext" => self.sections[2] = optional(),
            "quorum.auth.kerberos.servicePrincipal" => quorum.service_principal = text.to_owned(),
            _ if key == "superUser" || key.starts_with("superUser.") => {
                access.sasl_super_users.extend(optional());
            }
            _ if key.starts_with("authProvider.") => match text.strip_prefix(PROVIDER_PACKAGE) {
                Some("SASLAuthenticationProvider") => {
                    access.sasl_scheme = true;
                    self.sasl_provider_key = Some(key.to_owned());
                }
                Some("X509AuthenticationProvider") => access.x509_scheme = true,
                Some("DigestAuthenticationProvider" | "IPAuthenticationProvider") => {}
                _ => return Err(value.unenforceable("support for this authentication provider")),
            },
            _ => {
                let is_known = match (key.strip_prefix("ssl.quorum."), key.strip_prefix("ssl.")) {
                    (Some(suffix), _) => {
                        self.quorum_tls.apply(&value, suffix, text)?
                            || set_one_sided(&mut quorum.one_sided_stores, &value, suffix, text)?
                    }
                    (_, Some(suffix)) => {
                        self.client_tls.apply(&value, suffix, text)?
                            || set_one_sided(&mut config.one_sided_stores, &value, suffix, text)?
                    }
                    _ => false,
                };
                if !is_known {
                    refuse_misspelled_revocation(key, &value)?;
                    return Ok(false);
                }
            }
        }
        config.lines.insert(key.to_owned(), property.line);
        Ok(true)
    }

    /// Returns the address in `secureClientPort` and `secureClientPortAddress`.
    pub(super) fn secure_address(&self, default_host: SocketAddr) -> Option<SocketAddr> {
        let host = self.secure_host.unwrap_or(default_host);
        self.secure_port.map(|port| with_port(host, port))
    }

    /// Checks the settings against each other, and stores them and the `ports` in `server`.
    pub(super) fn build(
        mut self,
        mut ports: ClientPorts,
        server: &mut ServerConfig,
        errors: &mut Vec<ConfigError>,
        warnings: &mut Vec<ConfigWarning>,
    ) {
        let config = &mut self.config;
        config.quorum.accept_tls = match (self.quorum_unification, config.quorum.connect_with_tls) {
            (true, _) => TlsMode::Optional,
            (false, true) => TlsMode::Required,
            (false, false) => TlsMode::Off,
        };
        (config.tls, config.verify_client_address) = self.client_tls.resolve(false);
        (config.quorum.tls, config.quorum.verify_client_address) = self.quorum_tls.resolve(true);

        if let Some(ensemble) = &server.ensemble {
            let has_key = config.tls.key_store.location.is_some();
            config.may_gain_secure_port = has_key && server.reconfig_enabled;
            // Like Apache ZooKeeper, start without a key for the secure address of a `server.N`
            // line. The leader may have accepted that line, so it must not prevent a restart.
            let is_reconfigured = ensemble.membership.committed.version().0 > 0;
            let can_do_without = ports.plaintext.is_some() || is_reconfigured;
            if self.secure_port.is_none() && !has_key && can_do_without {
                ports.secure = None;
            }
        }
        server.client_address = ports.main();
        config.set_ports(ports);
        let mut members =
            (server.ensemble.iter()).flat_map(|ensemble| ensemble.membership.members());
        config.access.x509_scheme |= config.has_client_tls()
            || config.may_gain_secure_port
            || members.any(|member| member.secure_client_address.is_some());

        let is_member = server.ensemble.is_some();
        let results = [
            (self.secure_host.is_some() && self.secure_port.is_none()).then(|| {
                self.config
                    .blame("secureClientPortAddress", "secureClientPort is not set")
            }),
            self.client_tls.check_crl("ssl.", &self.config).err(),
            self.quorum_tls.check_crl("ssl.quorum.", &self.config).err(),
            self.check_quorum_switches().err(),
            (self
                .read_jaas(is_member)
                .and_then(|()| self.enforce(server.digest_auth)))
            .err(),
        ];
        errors.extend(results.into_iter().flatten().map(ConfigError::Invalid));
        self.warn_about_unused_keys(server, warnings);
        server.security = self.config;
    }

    fn check_quorum_switches(&self) -> Result<(), String> {
        let (key, missing) = match (self.quorum_sasl, self.learner_sasl) {
            (false, true) => (LEARNER_REQUIRE_SASL, ENABLE_SASL),
            (_, false) if self.config.quorum.require_sasl => {
                (SERVER_REQUIRE_SASL, LEARNER_REQUIRE_SASL)
            }
            _ => return Ok(()),
        };
        Err(self.config.blame(key, format!("requires {missing}=true")))
    }

    fn read_jaas(&mut self, is_member: bool) -> Result<(), String> {
        let Some(path) = &self.jaas_file else {
            return if self.quorum_sasl {
                Err(self.config.blame(ENABLE_SASL, needs_jaas("QuorumServer")))
            } else {
                Ok(())
            };
        };
        let [clients, acceptor, learner] = self.sections.each_ref().map(Option::as_deref);
        let config = &mut self.config;
        let result = JaasFile::read(path).and_then(|jaas| {
            // A file without the default section may be meant for the members only.
            if clients.is_some() || jaas.has_section("Server") {
                config.sasl_users = Some(jaas.users(clients.unwrap_or("Server"))?);
            }
            if is_member && self.quorum_sasl {
                config.quorum.sasl_users = Some(jaas.users(acceptor.unwrap_or("QuorumServer"))?);
            }
            if is_member && self.learner_sasl {
                config.quorum.sasl_login = Some(jaas.login(learner.unwrap_or("QuorumLearner"))?);
            }
            Ok::<_, JaasError>(())
        });
        if let (Some(Users::DigestMd5(users)), Some(password)) =
            (&mut config.sasl_users, self.super_password.take())
        {
            users.insert("super".to_owned(), password);
        }
        result.map_err(|error| config.blame(JAAS_KEY, format!("{}: {error}", path.display())))
    }

    /// Sets the required schemes, provided that a client could satisfy each of them.
    fn enforce(&mut self, digest_auth: bool) -> Result<(), String> {
        let config = &self.config;
        let (key, schemes) = match (self.enforce, &self.enforced_schemes[..]) {
            _ if self.require_client_sasl => ("sessionRequireClientSASLAuth", vec!["sasl".into()]),
            (Some(false), _) | (None, []) => return Ok(()),
            (Some(true), []) => {
                return Err(config.blame("enforce.auth.enabled", "set enforce.auth.schemes too"));
            }
            (Some(true), schemes) => ("enforce.auth.schemes", schemes.to_vec()),
            // Apache ZooKeeper may have received the switch as a JVM flag.
            (None, _) => {
                let problem = "set enforce.auth.enabled to true or false";
                return Err(config.blame("enforce.auth.schemes", problem));
            }
        };
        for scheme in &schemes {
            let problem = match scheme.as_str() {
                "sasl" if !config.access.sasl_scheme => {
                    format!("add authProvider.1={PROVIDER_PACKAGE}SASLAuthenticationProvider")
                }
                "sasl" if config.sasl_users.is_none() => needs_jaas("Server"),
                "x509" if !config.has_client_tls() => "x509 needs secureClientPort".to_owned(),
                "digest" if !digest_auth => "digest authentication is disabled".to_owned(),
                "sasl" | "x509" | "digest" | "ip" => continue,
                _ => format!("unknown scheme {scheme:?}; expected sasl, x509, digest or ip"),
            };
            return Err(config.blame(key, problem));
        }
        self.config.access.required_schemes = schemes;
        Ok(())
    }

    fn warn_about_unused_keys(&self, server: &ServerConfig, warnings: &mut Vec<ConfigWarning>) {
        let (config, is_member) = (&self.config, server.ensemble.is_some());
        for (key, line) in &config.lines {
            let is_quorum_tls = key.starts_with("ssl.quorum.");
            let is_quorum = ["sslQuorum", "quorum.auth.", "portUnification"];
            let is_quorum = is_quorum_tls || is_quorum.iter().any(|start| key.starts_with(start));
            let needs_logins =
                key.starts_with("superUser") || self.sasl_provider_key.as_ref() == Some(key);
            let reason = match key.as_str() {
                _ if is_quorum_tls && applies_to_admin_port(key, &server.http) => continue,
                _ if is_quorum && !is_member => "this server is not part of an ensemble",
                "ssl.quorum.keyStore.location" if config.quorum.accept_tls == TlsMode::Off => {
                    "set sslQuorum=true to use TLS between members"
                }
                "ssl.client.keyStore.location" => "a server opens no client connections",
                "ssl.keyStore.location"
                    if !config.has_client_tls() && !config.may_gain_secure_port =>
                {
                    "set secureClientPort to accept TLS"
                }
                "ssl.crl.location" | "ssl.server.trustStore.location"
                    if config.tls.client_auth == ClientAuth::None =>
                {
                    "ssl.clientAuth is none"
                }
                "enforce.auth.schemes" if config.access.requires("digest") => {
                    "any password yields a digest identity, so only ACLs keep clients out"
                }
                _ if needs_logins && config.sasl_users.is_none() => {
                    "no JAAS file with a Server section is configured"
                }
                _ => continue,
            };
            warnings.push(ConfigWarning::new(
                *line,
                format!("{key} has no effect: {reason}"),
            ));
        }
    }
}

/// Applies the `suffix` of a key if it belongs to one of the `stores`. Returns `false` otherwise.
fn set_one_sided(
    stores: &mut OneSidedStores,
    value: &Value<'_>,
    suffix: &str,
    text: &str,
) -> Result<bool, ConfigError> {
    if let Some(field) = suffix.strip_prefix("client.keyStore.") {
        set_store(&mut stores.client_key_store, field, value, text)
    } else if let Some(field) = suffix.strip_prefix("server.trustStore.") {
        set_store(&mut stores.server_trust_store, field, value, text)
    } else {
        Ok(false)
    }
}

/// Returns whether the admin port uses a key under `ssl.quorum.`.
fn applies_to_admin_port(key: &str, http: &HttpConfig) -> bool {
    let is_one_sided = key.contains(".client.keyStore.") || key.contains(".server.trustStore.");
    let is_for_peers =
        is_one_sided || key.ends_with(".clientAuth") || key.ends_with("Verification");
    let verifies = key.contains(".crl") || key.contains(".trustStore.");
    http.admin_tls != TlsMode::Off && !is_for_peers && (http.admin_needs_certificate || !verifies)
}

/// Keeps a misspelled or misplaced key from disabling a revocation check.
fn refuse_misspelled_revocation(key: &str, value: &Value<'_>) -> Result<(), ConfigError> {
    let key = key.to_lowercase();
    if key.contains('.')
        && ["crl", "ocsp", "revoc"]
            .iter()
            .any(|word| key.contains(word))
    {
        refuse_revocation(value)
    } else {
        Ok(())
    }
}

fn needs_jaas(section: &str) -> String {
    format!("needs a JAAS file with a {section} section; set {JAAS_KEY}=FILE in zoo.cfg or with -D")
}
