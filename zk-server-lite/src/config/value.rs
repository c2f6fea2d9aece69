//! Values of `zoo.cfg` as types. What Java would trim is trimmed; what is malformed is refused with its line.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::Whitelist;
use super::diagnostics::ConfigError;
use crate::four_letter::Word;
use zk_proto::properties::Property;

/// A property whose value is being read.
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

    /// Java trims numbers.
    pub(super) fn number<T: FromStr>(&self, expected: &'static str) -> Result<T, ConfigError> {
        let text = self.0.value.trim();
        // JVM properties may be hexadecimal, as jute.maxbuffer often is.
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

    /// How many of something: any integer, as in Java, where less than none is none (which often means "no limit").
    pub(super) fn non_negative<T: TryFrom<i32> + Default>(&self) -> Result<T, ConfigError> {
        self.non_negative_with_hint("a number")
    }

    /// As [`non_negative`](Self::non_negative), of something with a unit.
    pub(super) fn non_negative_with_hint<T: TryFrom<i32> + Default>(
        &self,
        expected: &'static str,
    ) -> Result<T, ConfigError> {
        let number: i32 = self.number(expected)?;
        Ok(T::try_from(number).unwrap_or_default())
    }

    /// `-1` stands for the default. A session without any time ends at the next tick, and Apache ZooKeeper takes that.
    pub(super) fn session_timeout(&self) -> Result<Option<i32>, ConfigError> {
        let ms: i32 = self.number("milliseconds, or -1")?;
        Ok((ms != -1).then_some(ms.max(0)))
    }

    pub(super) fn millis(&self) -> Result<Duration, ConfigError> {
        self.number("milliseconds").map(Duration::from_millis)
    }

    pub(super) fn boolean(&self) -> Result<bool, ConfigError> {
        match self.0.value.trim().to_ascii_lowercase().as_str() {
            "true" | "yes" => Ok(true),
            "false" | "no" => Ok(false),
            _ => Err(self.invalid("true or false")),
        }
    }

    pub(super) fn path(&self) -> Result<PathBuf, ConfigError> {
        match self.0.value.trim() {
            "" => Err(self.invalid("a directory")),
            path => Ok(PathBuf::from(path)),
        }
    }
}

/// −1 and less switch a size off.
pub(super) fn kibibytes(value: &Value<'_>) -> Result<u64, ConfigError> {
    let size: i64 = value.number("kibibytes")?;
    match u64::try_from(size).unwrap_or(0) {
        size if size.checked_mul(1024).is_some() => Ok(size),
        _ => Err(value.invalid("kibibytes")),
    }
}

/// Words, separated by commas; `*` stands for all. `srvr` is always among them, as in Apache ZooKeeper, whose scripts need it.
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

/// The words of a list that nobody can say to this server.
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

/// A name or an address, in brackets or not.
pub(super) fn resolve(value: &Value<'_>) -> Result<IpAddr, ConfigError> {
    resolve_host(&value.0.value)
        .ok_or_else(|| value.invalid("an address of this machine, or a name that resolves to one"))
}

/// As [`resolve`], without a key to name in an error.
pub(super) fn resolve_host(host: &str) -> Option<IpAddr> {
    let host = host.trim().trim_start_matches('[').trim_end_matches(']');
    let mut addresses = (host, 0).to_socket_addrs().ok()?;
    addresses.next().map(|address| address.ip())
}
