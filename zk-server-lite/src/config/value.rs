//! Parsing of `zoo.cfg` values into Rust types.
//!
//! Whitespace is trimmed in the same way as in Apache ZooKeeper. Errors include the line number.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::diagnostics::ConfigError;
use super::{Whitelist, resolve_host};
use crate::config::Word;
use zk_proto::properties::Property;

/// A parser for the value of a single property.
pub(super) struct Value<'a>(&'a Property);

impl<'a> Value<'a> {
    pub(super) fn new(property: &'a Property) -> Self {
        Self(property)
    }

    pub(super) fn invalid(&self, expected: &'static str) -> ConfigError {
        let Property { line, key, value } = self.0;
        ConfigError::InvalidValue {
            line: *line,
            key: key.clone(),
            value: value.clone(),
            expected,
        }
    }

    /// Returns the error for a restriction that needs a `feature` that this server lacks.
    pub(super) fn unenforceable(&self, feature: &'static str) -> ConfigError {
        let (line, key) = (self.0.line, self.0.key.clone());
        ConfigError::Unenforceable { line, key, feature }
    }

    /// Parses a decimal or hexadecimal number, ignoring surrounding whitespace.
    pub(super) fn number<T: FromStr>(&self, expected: &'static str) -> Result<T, ConfigError> {
        let text = self.0.value.trim();
        // JVM properties may be hexadecimal, which is common for `jute.maxbuffer`.
        let hexadecimal = text
            .strip_prefix("0x")
            .or_else(|| text.strip_prefix("0X"))
            .and_then(|digits| i64::from_str_radix(digits, 16).ok());
        let parsed = match hexadecimal {
            Some(number) => number.to_string().parse(),
            None => text.parse(),
        };
        parsed.map_err(|_| self.invalid(expected))
    }

    /// Parses an unsigned number other than 0.
    pub(super) fn positive<T: FromStr + Default + Eq>(
        &self,
        expected: &'static str,
    ) -> Result<T, ConfigError> {
        let number = Some(self.number(expected)?).filter(|number| *number != T::default());
        number.ok_or_else(|| self.invalid(expected))
    }

    /// Parses a non-negative integer.
    ///
    /// Like Apache ZooKeeper, this accepts any `i32` and treats negative values as 0. For many
    /// settings, 0 means "no limit".
    pub(super) fn non_negative<T: TryFrom<i32> + Default>(&self) -> Result<T, ConfigError> {
        let number: i32 = self.number("a number")?;
        Ok(T::try_from(number).unwrap_or_default())
    }

    /// Parses a session timeout in milliseconds. Returns `None` for `-1`, which selects the
    /// default.
    ///
    /// As in Apache ZooKeeper, 0 is accepted and makes a session expire at the next tick.
    pub(super) fn session_timeout(&self) -> Result<Option<i32>, ConfigError> {
        let ms: i32 = self.number("a number of milliseconds, or -1")?;
        Ok((ms != -1).then_some(ms.max(0)))
    }

    pub(super) fn millis(&self) -> Result<Duration, ConfigError> {
        self.number("a number of milliseconds")
            .map(Duration::from_millis)
    }

    pub(super) fn boolean(&self) -> Result<bool, ConfigError> {
        match self.0.value.trim().to_ascii_lowercase().as_str() {
            "true" | "yes" => Ok(true),
            "false" | "no" => Ok(false),
            _ => Err(self.invalid("true or false")),
        }
    }

    /// Like [`boolean`](Self::boolean), but rejects `yes`, which Apache ZooKeeper reads as false.
    ///
    /// This is for switches that would otherwise make a migrated server less safe.
    pub(super) fn strict_boolean(&self) -> Result<bool, ConfigError> {
        if self.0.value.trim().eq_ignore_ascii_case("yes") {
            return Err(self.invalid("true or false"));
        }
        self.boolean()
    }

    pub(super) fn path(&self) -> Result<PathBuf, ConfigError> {
        match self.0.value.trim() {
            "" => Err(self.invalid("a directory")),
            path => Ok(PathBuf::from(path)),
        }
    }
}

/// Parses a size in KiB. Negative values become 0, which disables the setting.
pub(super) fn kibibytes(value: &Value<'_>) -> Result<u64, ConfigError> {
    let size: i64 = value.number("a size in KiB")?;
    match u64::try_from(size).unwrap_or(0) {
        size if size.checked_mul(1024).is_some() => Ok(size),
        _ => Err(value.invalid("a size in KiB")),
    }
}

/// Parses a number of hours, or a number with one of ZooKeeper 3.10's units. Negative values become
/// 0, which disables purging.
pub(super) fn purge_interval(value: &Value<'_>) -> Result<Duration, ConfigError> {
    const EXPECTED: &str =
        "a number of hours, a number with the unit ms, s, m, h or d, or 0 to disable purging";
    const UNITS: [(&str, Duration); 5] = [
        ("ms", Duration::from_millis(1)),
        ("s", Duration::from_secs(1)),
        ("m", Duration::from_mins(1)),
        ("h", Duration::from_hours(1)),
        ("d", Duration::from_hours(24)),
    ];
    let text = value.0.value.trim().to_ascii_lowercase();
    let with_unit = UNITS
        .iter()
        .find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?.parse::<i32>().ok()?, *unit)));
    let (count, unit) = match with_unit {
        Some(interval) => interval,
        None => (value.number(EXPECTED)?, Duration::from_hours(1)),
    };
    Ok(unit * u32::try_from(count).unwrap_or(0))
}

/// Parses a comma-separated list of four-letter words, where `*` enables all of them.
///
/// `srvr` is always enabled, as in Apache ZooKeeper, because the ZooKeeper shell scripts depend on
/// it.
pub(super) fn whitelist(value: &str) -> Whitelist {
    let words = value.split(',').map(str::trim);
    let mut words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    if words.contains(&"*") {
        return Whitelist::All;
    }
    if !words.contains(&"srvr") {
        words.push("srvr");
    }
    Whitelist::Only(words.into_iter().map(str::to_owned).collect())
}

/// Returns the four-letter words in the whitelist that this server does not support.
pub(super) fn unknown_words(allowed: &Whitelist) -> impl Iterator<Item = String> + use<> {
    let words = match allowed {
        Whitelist::All => Vec::new(),
        Whitelist::Only(words) => words.clone(),
    };
    let is_known = |word: &str| {
        let bytes = word.as_bytes().try_into();
        bytes.is_ok_and(|bytes| Word::parse(bytes).is_some())
    };
    words.into_iter().filter(move |word| !is_known(word))
}

/// Resolves a host name or IP address, which may be enclosed in brackets. The port is 0.
pub(super) fn resolve(value: &Value<'_>) -> Result<SocketAddr, ConfigError> {
    let host = value.0.value.trim();
    let is_name_char = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
    resolve_host(host, 0).ok_or_else(|| {
        if host.is_empty() || !host.chars().all(is_name_char) {
            return value.invalid("a local IP address or host name");
        }
        ConfigError::Unresolved {
            line: value.0.line,
            key: value.0.key.clone(),
            host: host.to_owned(),
        }
    })
}

pub(super) fn list(text: &str) -> Vec<String> {
    let items = text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    items.map(str::to_owned).collect()
}
