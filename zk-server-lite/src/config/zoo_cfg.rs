//! The keys of `zoo.cfg`: what each one sets, which ones have no effect, and which values prevent a start.
//!
//! A setting that Apache ZooKeeper takes only as the Java property `zookeeper.X` is the key `X` here, with or without
//! `zookeeper.`. A key of a feature that this server does not have causes a warning. A malformed value prevents the start, and so does the
//! configuration of an ensemble that needs what members of this kind cannot do, and any setting that restricts
//! access and cannot be enforced.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use super::ensemble::Settings;
use super::members::{self, Member, is_ensemble, standalone_address};
use super::no_effect::{ENSEMBLE, NO_SETTING, feature};
use super::value::{Value, kibibytes, resolve, unknown_words, whitelist};
use super::{ServerConfig, SnapshotCompression, literal, restrictions};
use zk_proto::properties::{self, Property};

pub use super::complaint::{ConfigError, ConfigErrors, ConfigWarning, Oddity};
pub use zk_proto::properties::MalformedEscape;

/// The result of reading a `zoo.cfg`. Look at the warnings too, above all when there is an error.
#[derive(Debug)]
#[must_use = "warnings are to be shown, whether or not the configuration can be used"]
pub struct Reading {
    /// The configuration. Errors when values are malformed, required keys are missing, or the file describes an ensemble that this server cannot join.
    pub config: Result<ServerConfig, ConfigErrors>,
    /// Settings that may not do what was meant.
    pub warnings: Vec<ConfigWarning>,
}

/// Reads a file as Java does: its bytes are ISO-8859-1.
///
/// # Errors
/// When the file cannot be read.
pub fn read(file: &Path) -> io::Result<Reading> {
    let bytes = std::fs::read(file)?;
    if bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]) {
        return Ok(Reading {
            config: Err(ConfigError::Utf16.into()),
            warnings: Vec::new(),
        });
    }
    let text: String = bytes.iter().copied().map(char::from).collect();
    Ok(parse_text(&text, true))
}

/// Takes the text of a `zoo.cfg` for a configuration. If there is a `server.N` line, the data directory's `myid` is read.
///
/// ```
/// let text = "tickTime=2000\ndataDir=/var/lib/zookeeper\nclientPort=2181\nadmin.serverPort=8080\n";
/// let reading = zk_server_lite::zoo_cfg::parse(text);
/// assert_eq!(reading.config?.max_timeout_ms(), 40_000);
/// assert_eq!(
///     reading.warnings[0].to_string(),
///     "line 4: admin.serverPort has no effect: this server has no admin server"
/// );
/// # Ok::<(), zk_server_lite::zoo_cfg::ConfigErrors>(())
/// ```
pub fn parse(text: &str) -> Reading {
    parse_text(text, false)
}

/// `latin1` is whether characters beyond ASCII are bytes that Java took for them.
fn parse_text(text: &str, latin1: bool) -> Reading {
    let mut warnings = Vec::new();
    let config = configuration(text, latin1, &mut warnings);
    Reading { config, warnings }
}

fn configuration(
    text: &str,
    latin1: bool,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<ServerConfig, ConfigErrors> {
    let lines: Vec<_> = text.lines().collect();
    let properties = properties::parse(text).map_err(ConfigError::from)?;
    let mut draft = Draft::default();
    let mut errors = restrictions::check(&properties);
    for (at, property) in properties.iter().enumerate() {
        if let Some(key) = without_byte_order_mark(&property.key) {
            if !key.is_empty() && !key.starts_with(['#', '!']) {
                warnings.push(ConfigWarning::ByteOrderMark {
                    line: property.line,
                    key: key.to_owned(),
                });
            }
            continue;
        }
        let key = plain(&property.key);
        // Java keeps the last value of a key, and looks at no other.
        let mut later = properties[at + 1..].iter();
        if let Some(last) = later.rfind(|later| plain(&later.key) == key) {
            warnings.push(ConfigWarning::SetAgain {
                line: property.line,
                key: property.key.clone(),
                again: last.line,
            });
            continue;
        }
        let beyond_ascii = latin1
            && lines
                .get(property.line - 1)
                .is_some_and(|line| !line.is_ascii());
        warnings.extend(literal::oddity(property, key, beyond_ascii));
        if let Err(error) = draft.take(property, key, warnings) {
            errors.push(error);
        }
    }
    // A refused line needs no warning that it has no effect.
    warnings.retain(|warning| {
        !errors.iter().any(|error| {
            matches!(error, ConfigError::Unenforceable { line, .. } if *line == warning.line())
        })
    });
    let config = draft.finish(&mut errors, warnings);
    match ConfigErrors::of(errors) {
        Some(errors) => Err(errors),
        None => Ok(config),
    }
}

/// A key without the prefix of JVM properties.
pub(super) fn plain(key: &str) -> &str {
    key.strip_prefix(PREFIX).unwrap_or(key)
}

/// Returns the rest of a key that starts with a byte order mark.
pub(super) fn without_byte_order_mark(key: &str) -> Option<&str> {
    let mut marks = BYTE_ORDER_MARKS.iter();
    marks.find_map(|mark| key.strip_prefix(mark))
}

/// Apache ZooKeeper's prefix for JVM properties.
const PREFIX: &str = "zookeeper.";

/// The mark as one character, and as Java reads its three bytes.
const BYTE_ORDER_MARKS: [&str; 2] = ["\u{feff}", "\u{ef}\u{bb}\u{bf}"];

/// What was read so far.
#[derive(Debug)]
struct Draft {
    config: ServerConfig,
    port: Option<u16>,
    address: Option<IpAddr>,
    secure_port_line: Option<usize>,
    members: Vec<Member>,
    standalone_enabled: bool,
    /// What counts only for a member of an ensemble.
    settings: Settings,
}

impl Default for Draft {
    fn default() -> Self {
        Self {
            config: ServerConfig::default(),
            port: None,
            address: None,
            secure_port_line: None,
            members: Vec::new(),
            standalone_enabled: true,
            settings: Settings::default(),
        }
    }
}

impl Draft {
    fn take(
        &mut self,
        property: &Property,
        key: &str,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<(), ConfigError> {
        let value = Value::new(property);
        let config = &mut self.config;
        if key == "secureClientPort" {
            self.secure_port_line = Some(property.line);
        }
        match key {
            "dataDir" => config.data_dir = Some(value.path()?),
            "dataLogDir" => config.data_log_dir = Some(value.path()?),
            "clientPort" => self.port = Some(value.number("a port from 0 to 65535")?),
            "clientPortAddress" => self.address = Some(resolve(&value)?),
            "clientPortListenBacklog" => {
                let backlog: i32 = value.number("a number, or -1")?;
                config.backlog = u32::try_from(backlog).ok();
            }
            "tickTime" => {
                config.tick_ms = value.number("milliseconds, at least 1")?;
                if config.tick_ms == 0 {
                    return Err(value.refuse("milliseconds, at least 1"));
                }
            }
            "minSessionTimeout" => config.min_session_timeout = value.timeout()?,
            "maxSessionTimeout" => config.max_session_timeout = value.timeout()?,
            "maxClientCnxns" => config.max_client_cnxns = value.count()?,
            "maxCnxns" => config.max_cnxns = value.count()?,
            "nio.sessionlessCnxnTimeout" => config.sessionless_timeout = value.millis()?,
            "jute.maxbuffer" => {
                config.jute_max_buffer = value.number("bytes")?;
                if i32::try_from(config.jute_max_buffer).is_err() {
                    return Err(value.refuse("bytes, below 2 GiB"));
                }
            }
            "jute.maxbuffer.extrasize" => config.jute_extra = Some(value.count()?),
            "clientTcpKeepAlive" => config.tcp_keep_alive = value.truth()?,
            "4lw.commands.whitelist" => {
                config.four_letter_words = whitelist(&property.value);
                let unknown = unknown_words(&config.four_letter_words);
                warnings.extend(unknown.map(|word| ConfigWarning::UnknownWord {
                    line: property.line,
                    word,
                }));
            }
            "snapCount" => config.snap_count = value.count()?,
            "snapSizeLimitInKb" => config.snap_size_limit_kb = kibibytes(&value)?,
            "preAllocSize" => config.pre_alloc_kb = kibibytes(&value)?,
            "txnLogSizeLimitInKb" => config.txn_log_size_limit_kb = kibibytes(&value)?,
            "forceSync" => config.force_sync = value.truth()?,
            "snapshot.trust.empty" => config.trust_empty = value.truth()?,
            "snapshot.compression.method" => {
                config.snapshot_compression = match property.value.trim() {
                    "" => SnapshotCompression::None,
                    "gz" => SnapshotCompression::Gzip,
                    "snappy" => SnapshotCompression::Snappy,
                    _ => return Err(value.refuse("gz, snappy or nothing")),
                }
            }
            "autopurge.snapRetainCount" => {
                config.purge_retain = value.or_zero::<usize>("a number")?.max(3)
            }
            "autopurge.purgeInterval" => {
                config.purge_interval_hours = value.or_zero("hours, 0 for never")?
            }
            "extendedTypesEnabled" => config.extended_types = value.truth()?,
            "enforceQuota" => config.enforce_quota = value.truth()?,
            // Apache ZooKeeper checks ACLs unless this is exactly "yes". Reading "true" as "yes"
            // would disable the checks of a server that this one replaces.
            "skipACL" => {
                config.skip_acl = value.truth()?;
                if config.skip_acl && property.value.trim() != "yes" {
                    return Err(value.refuse("yes or no"));
                }
            }
            "DigestAuthenticationProvider.superDigest" => {
                let digest = property.value.trim();
                config.super_digest = (!digest.is_empty()).then(|| digest.into());
            }
            // Apache ZooKeeper reads "yes" as false here.
            "DigestAuthenticationProvider.enabled" => {
                config.digest_auth = value.truth()?;
                if config.digest_auth && !property.value.trim().eq_ignore_ascii_case("true") {
                    return Err(value.refuse("true or false"));
                }
            }
            "requireClientAuthScheme" => {
                let line = property.line;
                warnings.push(ConfigWarning::RequireClientAuthScheme { line });
            }
            "globalOutstandingLimit" => config.global_outstanding_limit = value.count()?,
            "zkServerLite.maxUnsentBytes" => {
                config.max_unsent = value.number("bytes, at least 1")?;
                if config.max_unsent == 0 {
                    return Err(value.refuse("bytes, at least 1"));
                }
            }
            "znode.container.checkIntervalMs" => {
                config.container_check_interval = value.millis()?;
                if config.container_check_interval.is_zero() {
                    return Err(value.refuse("milliseconds, at least 1"));
                }
            }
            "znode.container.maxPerMinute" => config.container_max_per_minute = value.count()?,
            "znode.container.maxNeverUsedIntervalMs" => {
                config.container_max_never_used = value.millis()?
            }
            "dynamicConfigFile" => self.read_members(property)?,
            "standaloneEnabled" => self.standalone_enabled = value.truth()?,
            _ if key.starts_with("server.") => {
                let member = Member::read(property, &key["server.".len()..])?;
                members::add(&mut self.members, member)?;
            }
            _ if self.settings.take(property, key)? => {}
            _ => warnings.push(match feature(key) {
                Some(feature) => ConfigWarning::NoEffect {
                    line: property.line,
                    key: property.key.clone(),
                    feature,
                },
                None if property.value.is_empty() => ConfigWarning::NoValue {
                    line: property.line,
                },
                None => ConfigWarning::Unknown {
                    line: property.line,
                    key: property.key.clone(),
                },
            }),
        }
        Ok(())
    }

    /// The members can stand in a file of their own.
    fn read_members(&mut self, property: &Property) -> Result<(), ConfigError> {
        let file = Value::new(property).path()?;
        let unusable = |problem: String| {
            let (line, file) = (property.line, file.display());
            ConfigError::Contradiction(format!("line {line}: dynamicConfigFile: {file}: {problem}"))
        };
        let text = std::fs::read_to_string(&file).map_err(|error| unusable(error.to_string()))?;
        let properties = properties::parse(&text).map_err(|error| unusable(error.to_string()))?;
        if let Some(error) = restrictions::check(&properties).first() {
            return Err(unusable(error.to_string()));
        }
        for property in &properties {
            let taken = match property.key.strip_prefix("server.") {
                Some(id) => Member::read(property, id)
                    .and_then(|member| members::add(&mut self.members, member)),
                None if property.key == "version" => Ok(()),
                None => match self.settings.take(property, &property.key) {
                    Ok(false) => Err(ConfigError::Contradiction(format!(
                        "line {}: {} has no effect in this file; move it to zoo.cfg",
                        property.line, property.key
                    ))),
                    taken => taken.map(drop),
                },
            };
            taken.map_err(|error| unusable(error.to_string()))?;
        }
        Ok(())
    }

    /// Adds what no single line tells. What follows only from a value that was refused is not reported.
    fn finish(
        mut self,
        errors: &mut Vec<ConfigError>,
        warnings: &mut Vec<ConfigWarning>,
    ) -> ServerConfig {
        let refused = |errors: &[ConfigError], keys: &[&str]| {
            errors.iter().any(|error| {
                matches!(error, ConfigError::Value { key, .. } if keys.contains(&plain(key)))
            })
        };
        let config = &mut self.config;
        let any = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let given = self
            .port
            .map(|port| SocketAddr::new(self.address.unwrap_or(any), port));
        let port_is_refused = refused(errors, &["clientPort", "clientPortAddress"]);
        if given.is_none() && self.address.is_some() && !port_is_refused {
            errors.push(ConfigError::Contradiction(
                "clientPortAddress is set but clientPort is not".to_owned(),
            ));
        }
        let mut my_id = None;
        // A member whose line cannot be read may be this one.
        let members_are_refused = errors.iter().any(ConfigError::is_about_members);
        let is_member = members_are_refused || is_ensemble(&self.members, self.standalone_enabled);
        let own = match &config.data_dir {
            Some(_) if port_is_refused || members_are_refused => Ok(None),
            Some(data_dir) if is_ensemble(&self.members, self.standalone_enabled) => {
                members::own(&self.members, data_dir, given).map(|(id, own)| {
                    my_id = Some(id);
                    own
                })
            }
            Some(data_dir) => standalone_address(&self.members, data_dir, given),
            None => Ok(None),
        };
        if let Some(my_id) = my_id {
            if config.extended_types && my_id >= 255 {
                errors.push(ConfigError::Contradiction(format!(
                    "extendedTypesEnabled needs a myid below 255, and it is {my_id}: ephemeral nodes would be taken for such that have a TTL"
                )));
            }
            let members = members::configs(self.members);
            let ensemble = self.settings.finish(my_id, members, errors, warnings);
            config.ensemble = Some(ensemble);
            for warning in warnings.iter_mut() {
                if let ConfigWarning::NoEffect { feature, .. } = warning
                    && *feature == ENSEMBLE
                {
                    *feature = NO_SETTING;
                }
            }
        } else if !is_member {
            warnings.extend(self.settings.without_effect());
        }
        warnings.sort_by_key(ConfigWarning::line);
        if config.data_dir.is_none() && !refused(errors, &["dataDir"]) {
            errors.push(ConfigError::Missing("dataDir"));
        }
        match own {
            // Without TLS the plain port is the only way in.
            Ok(own) => config.client_address = own.or(given),
            Err(error) => {
                errors.push(error);
                config.client_address = given;
            }
        }
        let told = port_is_refused
            || self.address.is_some()
            || errors.iter().any(ConfigError::is_about_members);
        if config.client_address.is_none() && !told {
            errors.push(match self.secure_port_line {
                // As the only port, it admits TLS clients only.
                Some(line) => ConfigError::Unenforceable {
                    line,
                    key: "secureClientPort".to_owned(),
                    feature: "TLS",
                },
                None => ConfigError::Missing("clientPort"),
            });
        }
        let (least, greatest) = (config.min_timeout_ms(), config.max_timeout_ms());
        let limits = ["tickTime", "minSessionTimeout", "maxSessionTimeout"];
        if least > greatest && !refused(errors, &limits) {
            errors.push(ConfigError::Contradiction(format!(
                "minSessionTimeout {least} is above maxSessionTimeout {greatest}"
            )));
        }
        self.config
    }
}

#[cfg(test)]
mod tests;
