//! Parsing and validation of `zoo.cfg` files.
//!
//! **Experimental:** any release may change this module's API.
//!
//! Apache ZooKeeper accepts some settings only as JVM properties named `zookeeper.X`. This server
//! reads them from `zoo.cfg`, where they can be written as either `X` or `zookeeper.X`.
//!
//! Keys for unsupported features produce a warning. The following are errors that prevent startup:
//!
//! * A malformed value, unless Apache ZooKeeper would use the default of that tuning setting.
//! * A known key in the wrong letter case.
//! * A new directory whose name looks like a mistake.
//! * An ensemble configuration that requires an unsupported feature.
//! * An access restriction that this server cannot enforce.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use super::address::with_port;
use super::ensemble::EnsembleSettings;
use super::http::HttpKeys;
use super::key::{spelling, strip_jvm_prefix};
use super::members::{self, ServerLine, UNLISTED_KEY, is_ensemble, standalone_ports};
use super::no_effect::{feature_of, is_ignored_ensemble_key};
use super::security_keys::SecurityKeys;
use super::value::{Value, kibibytes, purge_interval, resolve, unknown_words, whitelist};
use super::{ClientPorts, ServerConfig, SnapshotCompression, latin1, restrictions, suspicious};
use zk_auth::text_file;
use zk_proto::properties::{self, Property};

pub use super::diagnostics::{ConfigError, ConfigErrors, ConfigWarning};
pub use zk_proto::properties::MalformedEscape;

/// The line number of the first flag passed to [`read_with`].
#[doc(hidden)]
pub const FIRST_FLAG_LINE: usize = 1_000_000;

/// The result of parsing a `zoo.cfg`.
///
/// Always report the warnings, even if parsing failed. They may help to explain the errors.
#[derive(Debug)]
#[must_use = "warnings should be reported whether or not the configuration is valid"]
#[non_exhaustive]
pub struct ParsedConfig {
    /// The parsed configuration, or a list of errors if it is invalid.
    ///
    /// Errors include malformed values, missing required keys and unsupported ensemble
    /// configurations.
    pub config: Result<ServerConfig, ConfigErrors>,
    /// Warnings about settings that may not work as intended.
    pub warnings: Vec<ConfigWarning>,
}

/// Reads and parses a `zoo.cfg` file.
///
/// As in Java, the bytes are read as ISO-8859-1. A byte order mark is removed first, and UTF-16 is
/// converted to UTF-8.
///
/// # Errors
///
/// Returns an error if the file cannot be read.
pub fn read(file: &Path) -> io::Result<ParsedConfig> {
    read_with(file, &[])
}

/// Like [`read`], with `(key, value)` settings that Apache ZooKeeper would receive as JVM flags.
///
/// Errors and warnings number them as lines from [`FIRST_FLAG_LINE`] on.
///
/// # Errors
///
/// Returns an error if the file cannot be read.
#[doc(hidden)]
pub fn read_with(file: &Path, flags: &[(String, String)]) -> io::Result<ParsedConfig> {
    let text = latin1(&text_file::read(file)?);
    let mut parsed = parse_text(ConfigBuilder::default(), &text, true, flags);
    if let Ok(config) = &mut parsed.config {
        // Rewrite the target of a symlink. A pipe has no canonical path.
        config.config_file = Some(file.canonicalize().unwrap_or_else(|_| file.to_owned()));
    }
    Ok(parsed)
}

/// Applies `flags` to a standalone server without a `zoo.cfg`, which purges hourly by default.
///
/// The client ports listen on the host of `address` unless a flag names another.
#[doc(hidden)]
pub fn from_flags(
    data_dir: &Path,
    address: SocketAddr,
    flags: &[(String, String)],
) -> ParsedConfig {
    if let Err(problem) = suspicious::check_data_dir_option(data_dir) {
        return ParsedConfig {
            config: Err(ConfigError::Invalid(problem).into()),
            warnings: Vec::new(),
        };
    }
    let builder = ConfigBuilder {
        config: ServerConfig {
            data_dir: Some(data_dir.to_owned()),
            purge_interval: Duration::from_hours(1),
            ..ServerConfig::default()
        },
        port: Some(address.port()),
        default_host: Some(address),
        ..ConfigBuilder::default()
    };
    parse_text(builder, "", false, flags)
}

/// Parses the contents of a `zoo.cfg`.
///
/// If the text contains a `server.N` line, this also reads the `myid` file in the data directory.
///
/// ```
/// let text = "tickTime=2000\ndataDir=/data\nclientPort=2181\nfips-mode=true\n";
/// let parsed = zk_server_lite::zoo_cfg::parse(text);
/// assert_eq!(parsed.config?.max_timeout_ms(), 40_000);
/// assert_eq!(
///     parsed.warnings[0].to_string(),
///     "line 4: fips-mode has no effect: this server has no FIPS mode"
/// );
/// # Ok::<(), zk_server_lite::zoo_cfg::ConfigErrors>(())
/// ```
pub fn parse(text: &str) -> ParsedConfig {
    parse_text(ConfigBuilder::default(), text, false, &[])
}

/// Parses the contents of a `zoo.cfg` file. Set `is_latin1` if `text` was decoded as ISO-8859-1.
fn parse_text(
    builder: ConfigBuilder,
    text: &str,
    is_latin1: bool,
    flags: &[(String, String)],
) -> ParsedConfig {
    let mut warnings = Vec::new();
    let config = build_config(builder, text, is_latin1, flags, &mut warnings);
    ParsedConfig { config, warnings }
}

fn build_config(
    mut builder: ConfigBuilder,
    text: &str,
    is_latin1: bool,
    flags: &[(String, String)],
    warnings: &mut Vec<ConfigWarning>,
) -> Result<ServerConfig, ConfigErrors> {
    let lines: Vec<_> = properties::lines(text).collect();
    let mut properties = properties::parse(text).map_err(ConfigError::from)?;
    let flags = (FIRST_FLAG_LINE..).zip(flags.iter().cloned());
    properties.extend(flags.map(|(line, (key, value))| Property { line, key, value }));
    let mut errors = restrictions::check(&properties);
    for (index, property) in properties.iter().enumerate() {
        if restrictions::contains_setting(property) {
            continue;
        }
        let key = strip_jvm_prefix(&property.key);
        // As in Java, only the last value of a key is used, so earlier ones are not validated.
        let mut later = properties[index + 1..].iter();
        if let Some(last) = later.rfind(|later| strip_jvm_prefix(&later.key) == key) {
            let reason = format!("overridden by line {}", last.line);
            warnings.push(ConfigWarning::no_effect(property, &reason));
            continue;
        }
        let source = lines.get(property.line - 1).copied().unwrap_or_default();
        match suspicious::check(property, key, source, is_latin1) {
            Ok(warning) => warnings.extend(warning),
            Err(error) => errors.push(error),
        }
        match builder.apply(property, key, warnings) {
            Ok(()) => {}
            Err(ConfigError::InvalidValue { expected, .. }) if TUNING_KEYS.contains(&key) => {
                warnings.push(ConfigWarning::uses_default(property, expected));
            }
            Err(error) => errors.push(error),
        }
    }
    // Drop the warnings for lines that already have an `Unenforceable` error.
    warnings.retain(|warning| {
        !errors.iter().any(|error| {
            matches!(error, ConfigError::Unenforceable { line, .. } if *line == warning.line())
        })
    });
    let config = builder.build(&mut errors, warnings);
    match ConfigErrors::from_vec(errors) {
        Some(errors) => Err(errors),
        None => Ok(config),
    }
}

/// Returns the value of `key` as it may be shown to anyone.
fn redact<'a>(key: &str, value: &'a str) -> &'a str {
    let key = key.to_ascii_lowercase();
    let secrets = ["password", "passwd", "secret", "superdigest"];
    if secrets.iter().any(|word| key.contains(word)) {
        "<redacted>"
    } else {
        value.trim()
    }
}

/// The keys that only tune performance, and whose default Apache ZooKeeper uses if it cannot parse
/// their value.
const TUNING_KEYS: [&str; 7] = [
    "fsync.warningthresholdms",
    "globalOutstandingLimit",
    "nio.sessionlessCnxnTimeout",
    "preAllocSize",
    "snapCount",
    "snapSizeLimitInKb",
    "txnLogSizeLimitInKb",
];

const UPGRADING_KEY: &str = "localSessionsUpgradingEnabled";

/// The settings accumulated while parsing a file.
#[derive(Debug, Default)]
struct ConfigBuilder {
    config: ServerConfig,
    port: Option<u16>,
    address: Option<SocketAddr>,
    /// Where the client ports listen without an address. `None` means on all interfaces.
    default_host: Option<SocketAddr>,
    security: SecurityKeys,
    http: HttpKeys,
    /// The lines that enable read-only mode or local sessions.
    member_features: Vec<Property>,
    members: Vec<ServerLine>,
    unlisted: Option<ServerLine>,
    ensemble_settings: EnsembleSettings,
}

impl ConfigBuilder {
    fn apply(
        &mut self,
        property: &Property,
        key: &str,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<(), ConfigError> {
        let value = Value::new(property);
        let config = &mut self.config;
        match key {
            "dataDir" => config.data_dir = Some(value.path()?),
            "dataLogDir" => config.data_log_dir = Some(value.path()?),
            "clientPort" => self.port = Some(value.number("a port from 0 to 65535")?),
            "clientPortAddress" => self.address = Some(resolve(&value)?),
            "clientPortListenBacklog" => {
                let backlog: i32 = value.number("a number, or -1")?;
                config.backlog = u32::try_from(backlog).ok();
            }
            "tickTime" => config.tick_ms = value.positive("a positive number of milliseconds")?,
            "minSessionTimeout" => config.min_session_timeout = value.session_timeout()?,
            "maxSessionTimeout" => config.max_session_timeout = value.session_timeout()?,
            "maxClientCnxns" => config.max_client_cnxns = value.non_negative()?,
            "maxCnxns" => config.max_cnxns = value.non_negative()?,
            "nio.sessionlessCnxnTimeout" => config.sessionless_timeout = value.millis()?,
            "jute.maxbuffer" => {
                config.jute_max_buffer = value.number("a size in bytes")?;
                if i32::try_from(config.jute_max_buffer).is_err() {
                    return Err(value.invalid("a size in bytes below 2 GiB"));
                }
            }
            "jute.maxbuffer.extrasize" => config.jute_extra_size = Some(value.non_negative()?),
            "clientTcpKeepAlive" => config.tcp_keep_alive = value.boolean()?,
            "4lw.commands.whitelist" => {
                config.four_letter_words = whitelist(&property.value);
                let unknown = unknown_words(&config.four_letter_words);
                warnings.extend(unknown.map(|word| {
                    let message = format!("{key} contains unsupported four-letter word {word:?}");
                    ConfigWarning::new(property.line, message)
                }));
            }
            "snapCount" => config.snap_count = value.non_negative()?,
            "snapSizeLimitInKb" => config.snap_size_limit_kb = kibibytes(&value)?,
            "preAllocSize" => config.pre_alloc_kb = kibibytes(&value)?,
            "txnLogSizeLimitInKb" => config.txn_log_size_limit_kb = kibibytes(&value)?,
            // As in Apache ZooKeeper, "false" leaves fsync enabled. It causes a warning.
            "forceSync" => config.force_sync = value.boolean()? || property.value.trim() != "no",
            "fsync.warningthresholdms" => config.fsync_warning_threshold = value.millis()?,
            "snapshot.trust.empty" => config.trust_empty = value.strict_boolean()?,
            "snapshot.compression.method" => {
                config.snapshot_compression = match property.value.trim() {
                    "" => SnapshotCompression::None,
                    "gz" => SnapshotCompression::Gzip,
                    "snappy" => SnapshotCompression::Snappy,
                    _ => return Err(value.invalid("gz, snappy or an empty value")),
                }
            }
            "autopurge.snapRetainCount" => {
                config.snap_retain_count = value.non_negative::<usize>()?.max(3)
            }
            "autopurge.purgeInterval" => config.purge_interval = purge_interval(&value)?,
            "zkServerLite.scrubIntervalMs" => {
                let millis: u32 = value.positive("a positive number of milliseconds")?;
                config.scrub_interval = Duration::from_millis(millis.into());
            }
            "extendedTypesEnabled" => config.extended_types = value.boolean()?,
            "readonlymode.enabled" | "localSessionsEnabled" | UPGRADING_KEY => {
                let is_enabled = value.boolean()?;
                *match key {
                    "readonlymode.enabled" => &mut config.read_only_mode,
                    "localSessionsEnabled" => &mut config.local_sessions,
                    _ => &mut config.local_sessions_upgrading,
                } = is_enabled;
                self.member_features
                    .extend(is_enabled.then(|| property.clone()));
            }
            "enforceQuota" => config.enforce_quota = value.boolean()?,
            // As in Apache ZooKeeper, "true" leaves the checks enabled. It causes a warning.
            "skipACL" => config.skip_acl = value.boolean()? && property.value.trim() == "yes",
            "DigestAuthenticationProvider.superDigest" => {
                let digest = property.value.trim();
                config.super_digest = (!digest.is_empty()).then(|| digest.into());
            }
            "DigestAuthenticationProvider.enabled" => {
                config.digest_auth = value.strict_boolean()?
            }
            // Many guides recommend this key, but no ZooKeeper server reads it.
            "requireClientAuthScheme" => warnings.push(ConfigWarning::new(
                property.line,
                "requireClientAuthScheme is ignored by both this server and Apache ZooKeeper, so \
                 anonymous clients can still connect; the correct key is \
                 sessionRequireClientSASLAuth",
            )),
            "globalOutstandingLimit" => config.global_outstanding_limit = value.non_negative()?,
            "multiRead.maxOps" => config.multi_read_max_ops = value.non_negative()?,
            "zkServerLite.maxUnsentBytes" => {
                config.max_unsent_bytes = value.positive("a positive number of bytes")?
            }
            "zkServerLite.maxTotalUnsentBytes" => {
                config.max_total_unsent_bytes = value.positive("a positive number of bytes")?
            }
            "znode.container.checkIntervalMs" => {
                let millis = value.positive("a positive number of milliseconds")?;
                config.container_check_interval = Duration::from_millis(millis);
            }
            "znode.container.maxPerMinute" => {
                config.container_max_per_minute = value.non_negative()?
            }
            "znode.container.maxNeverUsedIntervalMs" => {
                config.container_max_never_used = value.millis()?
            }
            "dynamicConfigFile" => self.read_dynamic_config(property)?,
            "standaloneEnabled" => config.standalone_enabled = value.boolean()?,
            "reconfigEnabled" => config.reconfig_enabled = value.boolean()?,
            _ if key.starts_with(UNLISTED_KEY) => {
                self.unlisted = Some(ServerLine::parse(property, &key[UNLISTED_KEY.len()..])?);
            }
            _ if key.starts_with("server.") => {
                let member = ServerLine::parse(property, &key["server.".len()..])?;
                members::add(&mut self.members, member)?;
            }
            _ if self.http.apply(property, key)? => {}
            _ if self.security.apply(property, key)? => {}
            _ if self.ensemble_settings.apply(property, key)? => {}
            _ => {
                warnings.push(match feature_of(key) {
                    Some(feature) => {
                        ConfigWarning::no_effect(property, &format!("this server has no {feature}"))
                    }
                    // These are errors.
                    None if spelling(key).is_some() || restrictions::names_store(property) => {
                        return Ok(());
                    }
                    // Omit the key, which may be a password that belongs on the previous line.
                    None if property.value.trim_matches('=').is_empty() => {
                        ConfigWarning::new(property.line, "ignored: expected KEY=VALUE")
                    }
                    None => ConfigWarning::new(
                        property.line,
                        format!("{} is not a known key", property.key),
                    ),
                });
                return Ok(());
            }
        }
        debug_assert!(
            spelling(key).is_some() || is_ignored_ensemble_key(key),
            "{key} must be listed in `key::KEYS`"
        );
        let setting = (key.to_owned(), redact(key, &property.value).to_owned());
        self.config.redacted_settings.push(setting);
        Ok(())
    }

    /// Reads the ensemble membership from the file named by `dynamicConfigFile`.
    fn read_dynamic_config(&mut self, property: &Property) -> Result<(), ConfigError> {
        let file = Value::new(property).path()?;
        let file_error = |problem: String| {
            let (line, file) = (property.line, file.display());
            ConfigError::Invalid(format!("line {line}: dynamicConfigFile: {file}: {problem}"))
        };
        let text = text_file::read_lossy(&file).map_err(|error| file_error(error.to_string()))?;
        let properties = properties::parse(&text).map_err(|error| file_error(error.to_string()))?;
        if let Some(error) = restrictions::check(&properties).first() {
            return Err(file_error(error.to_string()));
        }
        self.ensemble_settings.version = members::version_of(&file);
        for property in &properties {
            let result = match property.key.strip_prefix("server.") {
                // The leader has accepted a versioned file, so it must not prevent a restart.
                Some(id) if self.ensemble_settings.version.0 > 0 => {
                    ServerLine::parse(property, id).map(|member| self.members.push(member))
                }
                Some(id) => ServerLine::parse(property, id)
                    .and_then(|member| members::add(&mut self.members, member)),
                None if property.key == "version" => Ok(()),
                None => match self.ensemble_settings.apply(property, &property.key) {
                    Ok(false) => Err(ConfigError::Invalid(format!(
                        "line {}: {} has no effect in this file; move it to zoo.cfg",
                        property.line, property.key
                    ))),
                    applied => applied.map(drop),
                },
            };
            result.map_err(|error| file_error(error.to_string()))?;
        }
        // The server would otherwise run on its own.
        let is_member = |property: &Property| property.key.starts_with("server.");
        if !properties.iter().any(is_member) {
            let problem = "the file has no server.N line; list the members in it";
            return Err(file_error(problem.to_owned()));
        }
        Ok(())
    }

    /// Checks that the settings are consistent with each other and returns the configuration.
    ///
    /// Errors caused by an earlier error are not reported. For example, a key with an invalid value
    /// is not also reported as missing.
    fn build(
        mut self,
        errors: &mut Vec<ConfigError>,
        warnings: &mut Vec<ConfigWarning>,
    ) -> ServerConfig {
        let has_invalid_value = |errors: &[ConfigError], keys: &[&str]| {
            let mut bad_keys = errors.iter().filter_map(ConfigError::key_with_bad_value);
            bad_keys.any(|key| keys.contains(&strip_jvm_prefix(key)))
        };
        let config = &mut self.config;
        let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let default_host = self.default_host.unwrap_or(wildcard);
        let host = self.address.unwrap_or(default_host);
        let configured = ClientPorts {
            plaintext: self.port.map(|port| with_port(host, port)),
            secure: self.security.secure_address(default_host),
        };
        let has_port_error = has_invalid_value(
            errors,
            &["clientPort", "clientPortAddress", "secureClientPort"],
        );
        if configured.plaintext.is_none() && self.address.is_some() && !has_port_error {
            errors.push(ConfigError::Invalid(
                "clientPortAddress is set but clientPort is not".to_owned(),
            ));
        }
        let mut local = None;
        // If a `server.N` line is malformed, do not look for the local member, because the
        // malformed line might be the one that describes it.
        let has_server_line_error = errors.iter().any(ConfigError::is_server_line_error);
        // A versioned configuration comes from an ensemble, even if it has shrunk to one member.
        let must_be_member = !config.standalone_enabled || self.ensemble_settings.version.0 > 0;
        let is_member = has_server_line_error || is_ensemble(&self.members, must_be_member);
        let ports = match &config.data_dir {
            Some(_) if has_port_error || has_server_line_error => Ok(configured),
            Some(data_dir) if is_member => members::find_local_member(
                &self.members,
                self.unlisted.as_ref(),
                data_dir,
                configured,
            )
            .map(|(member, ports)| {
                local = Some(member);
                ports
            }),
            Some(data_dir) => standalone_ports(&self.members, data_dir, configured),
            None => Ok(configured),
        };
        if let Some(local) = local {
            let my_id = local.id.0;
            if config.extended_types && my_id >= 255 {
                errors.push(ConfigError::Invalid(format!(
                    "extendedTypesEnabled requires a myid below 255, but myid is {my_id}; \
                     ephemeral nodes would be mistaken for TTL nodes"
                )));
            }
            let members = self.members.into_iter().map(|line| line.config).collect();
            let ensemble = self.ensemble_settings.build(
                local,
                members,
                config.reconfig_enabled,
                errors,
                warnings,
            );
            config.ensemble = Some(ensemble);
        } else if !is_member {
            warnings.extend(self.ensemble_settings.into_standalone_warnings());
        }
        for property in &self.member_features {
            let reason = if !is_member {
                "this server is not part of an ensemble"
            } else if strip_jvm_prefix(&property.key) == UPGRADING_KEY && !config.local_sessions {
                "localSessionsEnabled is not set"
            } else {
                continue;
            };
            warnings.push(ConfigWarning::no_effect(property, reason));
        }
        if config.data_dir.is_none() && !has_invalid_value(errors, &["dataDir"]) {
            errors.push(ConfigError::Missing("dataDir"));
        }
        let ports = ports.unwrap_or_else(|error| {
            errors.push(error);
            configured
        });
        config.http = self.http.build(errors, warnings);
        self.security.build(ports, config, errors, warnings);
        warnings.sort_by_key(ConfigWarning::line);
        let already_reported = has_port_error
            || self.address.is_some()
            || ports.secure.is_some()
            || errors.iter().any(ConfigError::is_server_line_error);
        if config.client_address.is_none() && !already_reported {
            errors.push(ConfigError::Missing("clientPort"));
        }
        let (min, max) = (config.min_timeout_ms(), config.max_timeout_ms());
        let timeout_keys = ["tickTime", "minSessionTimeout", "maxSessionTimeout"];
        if min > max && !has_invalid_value(errors, &timeout_keys) {
            errors.push(ConfigError::Invalid(format!(
                "minSessionTimeout {min} is greater than maxSessionTimeout {max}"
            )));
        }
        self.config
    }
}

#[cfg(test)]
mod tests;
