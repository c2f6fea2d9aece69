//! Access control lists (ACLs): permissions, identities and ACL entries.

use std::borrow::Cow;
use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign};

use bytes::BytesMut;

use crate::error::DecodeError;
use crate::ids::newtype_field;
use crate::jute::{
    Decode, Encode, Field, Reader, Ustring, put_int, put_ustring, put_vector, record_is_field,
};

/// A set of ACL permissions.
///
/// Unknown permission bits are preserved, as they are by ZooKeeper servers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(transparent)
)]
pub struct Perms(pub i32);

impl Perms {
    /// Permission to read a node's data and list its children.
    ///
    /// Newer servers also require this permission for `exists`.
    pub const READ: Self = Self(1);
    /// Permission to set a node's data.
    pub const WRITE: Self = Self(2);
    /// Permission to create children.
    pub const CREATE: Self = Self(4);
    /// Permission to delete children.
    pub const DELETE: Self = Self(8);
    /// Permission to set a node's ACL.
    pub const ADMIN: Self = Self(16);
    /// All permissions.
    pub const ALL: Self = Self(31);

    /// Returns `true` if this set includes every permission in `other`.
    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns `true` if the two sets have at least one permission in common.
    #[must_use]
    pub fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for Perms {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for Perms {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl BitAnd for Perms {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl fmt::Debug for Perms {
    /// Formats the permissions as `zkCli.sh` does, for example `cdrwa`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.to_string();
        if self.0 & !Self::ALL.0 == 0 {
            write!(f, "{text:?}")
        } else {
            write!(f, "{text:?}|{:#x}", self.0)
        }
    }
}

newtype_field!(Perms, i32);

/// An identity within an authentication scheme, such as `user:hash` in the `digest` scheme.
///
/// The `Debug` output redacts the hash of a `digest` id and the password in `auth:user:password`.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Id {
    /// The scheme: `world`, `ip`, `digest`, `auth`, `x509`, `sasl`, or a custom one.
    pub scheme: Cow<'static, str>,
    /// The identifier, in a format defined by the scheme.
    pub id: Cow<'static, str>,
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = match (&*self.scheme, self.id.split_once(':')) {
            ("digest" | "auth", Some((user, _))) => &format!("{user}:<hidden>"),
            _ => &*self.id,
        };
        f.debug_struct("Id")
            .field("scheme", &self.scheme)
            .field("id", &id)
            .finish()
    }
}

impl Id {
    /// Creates an identity from a scheme and an identifier.
    #[must_use]
    pub fn new(scheme: impl Into<Cow<'static, str>>, id: impl Into<Cow<'static, str>>) -> Self {
        Self {
            scheme: scheme.into(),
            id: id.into(),
        }
    }

    /// Returns `world:anyone`, which matches every client.
    #[must_use]
    #[doc(alias = "ANYONE_ID_UNSAFE")]
    pub const fn anyone() -> Self {
        Self {
            scheme: Cow::Borrowed("world"),
            id: Cow::Borrowed("anyone"),
        }
    }

    /// Returns the special id `auth:`, which the server replaces with the authenticated identities
    /// of the client that creates the node.
    #[must_use]
    #[doc(alias = "AUTH_IDS")]
    pub const fn creator() -> Self {
        Self {
            scheme: Cow::Borrowed("auth"),
            id: Cow::Borrowed(""),
        }
    }
}

/// An ACL entry, which grants a set of permissions to an identity.
///
/// ```
/// # use zk_proto::{Acl, Id, Perms};
///
/// // Any client can read; only 10.1.2.3 can write.
/// let acl = [
///     Acl::read_unsafe(),
///     Acl { perms: Perms::READ | Perms::WRITE, id: Id::new("ip", "10.1.2.3") },
/// ];
/// assert!(acl[1].perms.contains(Perms::WRITE));
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Acl {
    /// The permissions granted.
    pub perms: Perms,
    /// The identity that receives the permissions.
    pub id: Id,
}

impl Acl {
    /// Returns an entry that grants all permissions to any client (`OPEN_ACL_UNSAFE`).
    #[must_use]
    #[doc(alias = "OPEN_ACL_UNSAFE")]
    pub const fn open_unsafe() -> Self {
        Self {
            perms: Perms::ALL,
            id: Id::anyone(),
        }
    }

    /// Returns an entry that grants read permission to any client (`READ_ACL_UNSAFE`).
    #[must_use]
    #[doc(alias = "READ_ACL_UNSAFE")]
    pub const fn read_unsafe() -> Self {
        Self {
            perms: Perms::READ,
            id: Id::anyone(),
        }
    }

    /// Returns an entry that grants all permissions to the node's creator (`CREATOR_ALL_ACL`).
    #[must_use]
    #[doc(alias = "CREATOR_ALL_ACL")]
    pub const fn creator_all() -> Self {
        Self {
            perms: Perms::ALL,
            id: Id::creator(),
        }
    }
}

/// Allows a single ACL entry to be passed to functions that take `impl Into<Vec<Acl>>`.
impl From<Acl> for Vec<Acl> {
    fn from(acl: Acl) -> Self {
        vec![acl]
    }
}

/// Maps common schemes and ids to static strings, so that decoding them does not allocate.
fn intern(text: Ustring<'_>) -> Cow<'static, str> {
    match text.as_str() {
        Some("world") => Cow::Borrowed("world"),
        Some("anyone") => Cow::Borrowed("anyone"),
        Some("digest") => Cow::Borrowed("digest"),
        Some("auth") => Cow::Borrowed("auth"),
        Some("ip") => Cow::Borrowed("ip"),
        Some("sasl") => Cow::Borrowed("sasl"),
        Some("x509") => Cow::Borrowed("x509"),
        // Treat null as an empty string, since servers reject either value.
        Some("") | None => Cow::Borrowed(""),
        Some(other) => Cow::Owned(other.to_owned()),
    }
}

impl<'a> Decode<'a> for Id {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self {
            scheme: intern(reader.ustring("scheme")?),
            id: intern(reader.ustring("id")?),
        })
    }
}

impl Encode for Id {
    fn encode(&self, out: &mut BytesMut) {
        put_ustring(out, Some(&self.scheme));
        put_ustring(out, Some(&self.id));
    }
}

record_is_field!(Id);

impl<'a> Decode<'a> for Acl {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let outer = reader.enter("ACL");
        let acl = Self {
            perms: Field::read(reader, "perms")?,
            id: Id::decode(reader)?,
        };
        reader.enter(outer);
        Ok(acl)
    }
}

impl Encode for Acl {
    fn encode(&self, out: &mut BytesMut) {
        put_int(out, self.perms.0);
        self.id.encode(out);
    }
}

/// The wire encoding of `OPEN_ACL_UNSAFE`, which almost every create request uses.
const ENCODED_OPEN_ACL: [u8; 27] = *b"\0\0\0\x01\0\0\0\x1f\0\0\0\x05world\0\0\0\x06anyone";

impl<'a> Field<'a> for Acl {
    fn read(reader: &mut Reader<'a>, _field: &'static str) -> Result<Self, DecodeError> {
        Self::decode(reader)
    }

    fn write(&self, out: &mut BytesMut) {
        self.encode(out);
    }

    fn read_vector(
        reader: &mut Reader<'a>,
        field: &'static str,
    ) -> Result<Option<Vec<Self>>, DecodeError> {
        if reader.skip_if(&ENCODED_OPEN_ACL) {
            return Ok(Some(vec![Self::open_unsafe()]));
        }
        reader.vector(field, Self::decode)
    }

    fn write_vector(items: Option<&[Self]>, out: &mut BytesMut) {
        match items {
            Some([acl]) if *acl == Self::open_unsafe() => out.extend_from_slice(&ENCODED_OPEN_ACL),
            _ => put_vector(out, items, |out, acl| acl.encode(out)),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn id_debug_output_omits_hash_and_password() {
        for (scheme, id, shown) in [
            ("digest", "bob:hash", "bob:<hidden>"),
            ("auth", "bob:password", "bob:<hidden>"),
            ("ip", "::1", "::1"),
        ] {
            let expected = format!("Id {{ scheme: {scheme:?}, id: {shown:?} }}");
            assert_eq!(format!("{:?}", Id::new(scheme, id)), expected);
        }
    }

    #[test]
    fn open_acl_fast_path_matches_generic_encoding() {
        let digest_acl = Acl {
            perms: Perms(31),
            id: Id::new("digest", "a:b"),
        };
        for list in [
            Some(vec![Acl::open_unsafe()]),
            Some(vec![Acl::open_unsafe(), digest_acl.clone()]),
            Some(vec![digest_acl, Acl::open_unsafe()]),
            Some(vec![Acl::read_unsafe()]),
            Some(vec![]),
            None,
        ] {
            let mut fast_path = BytesMut::new();
            Acl::write_vector(list.as_deref(), &mut fast_path);
            let mut generic = BytesMut::new();
            put_vector(&mut generic, list.as_deref(), |out, acl| acl.encode(out));
            assert_eq!(fast_path, generic);
            let bytes: Bytes = fast_path.freeze();
            for end in 0..bytes.len() {
                let truncated = bytes.slice(..end);
                let mut reader = Reader::new(&truncated, "List");
                assert!(Acl::read_vector(&mut reader, "acl").is_err());
            }
            let mut reader = Reader::new(&bytes, "List");
            assert_eq!(Acl::read_vector(&mut reader, "acl"), Ok(list));
            assert_eq!(reader.remaining(), 0);
        }
    }
}
