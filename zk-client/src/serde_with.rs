//! Serde representations of durations, node data, hosts and credentials.

use std::fmt;
use std::time::Duration;

use jiff::fmt::friendly::SpanPrinter;
use serde::de::{self, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Credentials, Host, Password};

/// An optional duration with a unit, such as `"1m 30s"`.
pub(crate) mod duration {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let text =
            duration.map(|duration| SpanPrinter::new().unsigned_duration_to_string(&duration));
        text.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        let parse = |text: String| {
            let parsed = crate::config::parse_duration(&text);
            parsed.map_err(|error| D::Error::custom(format!("invalid value {text:?}: {error}")))
        };
        Option::deserialize(deserializer)?.map(parse).transpose()
    }
}

/// A duration as a number of milliseconds.
pub(crate) mod millis {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        duration: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_millis)
    }
}

/// Node data, in the same form as a `Vec<u8>`.
pub(crate) mod bytes {
    use ::bytes::Bytes;

    use super::*;

    pub(crate) fn serialize<S: Serializer>(data: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(data)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
        Vec::deserialize(input).map(Bytes::from)
    }
}

/// Reads a list of credentials, or a single entry.
///
/// Rejecting a single entry would leak it, because serde's errors quote the unexpected value.
pub(crate) fn credentials<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Credentials>, D::Error> {
    struct Visitor;

    impl<'de> de::Visitor<'de> for Visitor {
        type Value = Vec<Credentials>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of SCHEME:CREDENTIALS strings")
        }

        fn visit_str<E: de::Error>(self, lines: &str) -> Result<Self::Value, E> {
            crate::config::parse_credentials(lines).map_err(E::custom)
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(de::value::SeqAccessDeserializer::new(list))
        }
    }

    deserializer.deserialize_any(Visitor)
}

impl<'de> Deserialize<'de> for Credentials {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

impl<'de> Deserialize<'de> for Password {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Replace serde's error, which quotes the unexpected value.
        let invalid = |_| D::Error::custom("expected the password as a quoted string");
        String::deserialize(deserializer)
            .map(Self::from)
            .map_err(invalid)
    }
}

impl Serialize for Host {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Host {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}
