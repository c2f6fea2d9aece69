//! The text forms of ids, ACLs and create modes, as people write them in commands and files.

use std::fmt::{self, Write as _};
use std::str::FromStr;

use crate::{Acl, CreateMode, Id, Perms, SessionId, Zxid};

/// An error from parsing an id, an ACL entry or a create mode.
///
/// The message does not quote the input, because an ACL entry may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParseError {
    expected: &'static str,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected {}", self.expected)
    }
}

impl std::error::Error for ParseError {}

macro_rules! hex_id {
    ($name:ident, $expected:literal) => {
        /// Parses a hexadecimal number that starts with `0x`, or a decimal number.
        impl FromStr for $name {
            type Err = ParseError;

            fn from_str(text: &str) -> Result<Self, ParseError> {
                let parsed = match text.strip_prefix("0x") {
                    // Negative ids are displayed in two's complement.
                    Some(digits) => u64::from_str_radix(digits, 16).map(u64::cast_signed),
                    None => text.parse(),
                };
                parsed.map(Self).map_err(|_| ParseError {
                    expected: $expected,
                })
            }
        }

        impl fmt::LowerHex for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::LowerHex::fmt(&self.0, f)
            }
        }

        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    serializer.serialize_i64(self.0)
                }
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                // Inside a tagged enum, serde reports every format as human-readable, so accept
                // both forms there.
                let id = if input.is_human_readable() {
                    input.deserialize_any(IdVisitor($expected))
                } else {
                    input.deserialize_i64(IdVisitor($expected))
                };
                id.map(Self)
            }
        }
    };
}

hex_id!(Zxid, "a zxid such as 0x100000002");
hex_id!(SessionId, "a session id such as 0x1000a2b3c4d0001");

/// Reads a zxid or a session id from a string or a number. Contains the expected form.
#[cfg(feature = "serde")]
struct IdVisitor(&'static str);

#[cfg(feature = "serde")]
impl serde::de::Visitor<'_> for IdVisitor {
    type Value = i64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_i64<E>(self, id: i64) -> Result<i64, E> {
        Ok(id)
    }

    fn visit_u64<E>(self, id: u64) -> Result<i64, E> {
        Ok(id.cast_signed())
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<i64, E> {
        let id = text.parse().map(|Zxid(id)| id);
        id.map_err(|_| E::invalid_value(serde::de::Unexpected::Str(text), &self))
    }
}

const PERM_LETTERS: [(Perms, char); 5] = [
    (Perms::CREATE, 'c'),
    (Perms::DELETE, 'd'),
    (Perms::READ, 'r'),
    (Perms::WRITE, 'w'),
    (Perms::ADMIN, 'a'),
];

/// Formats the permissions as `zkCli.sh` does, for example as `cdrwa`. Unknown bits are omitted.
impl fmt::Display for Perms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut granted = PERM_LETTERS.iter().filter(|(perm, _)| self.contains(*perm));
        granted.try_for_each(|(_, letter)| f.write_char(*letter))
    }
}

/// Parses any of the letters `cdrwa`, in any order.
impl FromStr for Perms {
    type Err = ParseError;

    fn from_str(letters: &str) -> Result<Self, ParseError> {
        letters.chars().try_fold(Self(0), |perms, letter| {
            let found = PERM_LETTERS.iter().find(|(_, known)| *known == letter);
            let expected = "permissions made of the letters c, d, r, w and a";
            Ok(perms | found.ok_or(ParseError { expected })?.0)
        })
    }
}

/// Formats the identity as `scheme:id`. Unlike `Debug`, this includes a digest's password hash.
impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.scheme, self.id)
    }
}

/// Parses `scheme:id`.
impl FromStr for Id {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let parts = text
            .split_once(':')
            .filter(|(scheme, _)| !scheme.is_empty());
        let expected = "an identity such as world:anyone";
        let (scheme, id) = parts.ok_or(ParseError { expected })?;
        Ok(Self::new(scheme.to_owned(), id.to_owned()))
    }
}

/// Formats the entry as `scheme:id:perms`. Unlike `Debug`, this includes a digest's password hash.
impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.id, self.perms)
    }
}

/// Parses `scheme:id:perms`, as `zkCli.sh` does.
impl FromStr for Acl {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let expected = "an ACL entry such as world:anyone:cdrwa";
        let (id, perms) = text.rsplit_once(':').ok_or(ParseError { expected })?;
        Ok(Self {
            id: id.parse().map_err(|_| ParseError { expected })?,
            perms: perms.parse()?,
        })
    }
}

impl CreateMode {
    fn name(self) -> &'static str {
        match self {
            Self::Persistent => "persistent",
            Self::Ephemeral => "ephemeral",
            Self::PersistentSequential => "persistent_sequential",
            Self::EphemeralSequential => "ephemeral_sequential",
            Self::Container => "container",
            Self::PersistentWithTtl => "persistent_with_ttl",
            Self::PersistentSequentialWithTtl => "persistent_sequential_with_ttl",
        }
    }
}

/// Formats the mode in snake case, for example as `ephemeral_sequential`.
impl fmt::Display for CreateMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Parses the mode's name in snake case. Ignores case, so Java's names are accepted too.
impl FromStr for CreateMode {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut modes = (0..).map_while(Self::from_flags);
        let expected = "a create mode such as persistent or ephemeral_sequential";
        let found = modes.find(|mode| mode.name().eq_ignore_ascii_case(text));
        found.ok_or(ParseError { expected })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_values_parse_back() {
        for id in [0, 1, -1, i64::MIN, i64::MAX] {
            assert_eq!(Zxid(id).to_string().parse(), Ok(Zxid(id)));
            assert_eq!(id.to_string().parse(), Ok(SessionId(id)));
        }
        for mode in (0..).map_while(CreateMode::from_flags) {
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        for text in [
            "world:anyone:cdrwa",
            "auth::r",
            "digest:bob:aGFzaA==:",
            "ip:::1:dw",
        ] {
            assert_eq!(text.parse::<Acl>().unwrap().to_string(), text);
        }
        assert_eq!("world:anyone:r".parse(), Ok(Acl::read_unsafe()));
    }

    #[test]
    fn malformed_text_is_rejected_without_being_quoted() {
        for text in ["", "world:r", ":anyone:r", "digest:bob:hunter2"] {
            let error = text.parse::<Acl>().unwrap_err();
            assert!(!error.to_string().contains("hunter2"));
        }
        for text in ["", "0x", "0x-1", "ff", "0x10000000000000000"] {
            assert!(text.parse::<Zxid>().is_err(), "{text}");
        }
        assert!("sequential".parse::<CreateMode>().is_err());
    }

    #[cfg(feature = "serde")]
    #[test]
    fn json_round_trips_and_validates_paths() {
        use serde_json::{from_value, json, to_value};

        use crate::{Stat, ZPathBuf};

        let stat = Stat {
            czxid: Zxid::new(1, 2),
            ephemeral_owner: SessionId(-2),
            ..Stat::default()
        };
        let path = ZPathBuf::new("/a").unwrap();
        let value = (
            stat,
            Acl::creator_all(),
            CreateMode::PersistentWithTtl,
            path,
        );
        let json = to_value(&value).unwrap();
        assert_eq!(json[0]["czxid"], "0x100000002");
        assert_eq!(json[2], value.2.to_string());
        assert_eq!(json[3], "/a");
        assert_eq!(value, from_value(json).unwrap());
        assert_eq!(from_value::<Zxid>(json!(7)).unwrap(), Zxid(7));
        assert!(from_value::<ZPathBuf>(json!("a/")).is_err());
    }
}
