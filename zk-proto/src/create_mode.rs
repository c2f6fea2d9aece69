//! Node creation modes and their encoding in a node's stored `ephemeralOwner` field.

use std::time::Duration;

use crate::ids::SessionId;

/// The kind of node to create. The mode determines the node's lifetime and whether a sequence
/// number is appended to its name.
///
/// ```
/// # use zk_proto::CreateMode;
///
/// assert!(CreateMode::EphemeralSequential.is_ephemeral());
/// assert_eq!(CreateMode::default(), CreateMode::Persistent);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum CreateMode {
    /// A node that exists until it is explicitly deleted.
    #[default]
    Persistent,
    /// A node that is deleted when the session that created it expires or is closed.
    Ephemeral,
    /// A persistent node with a sequence number appended to its name.
    PersistentSequential,
    /// An ephemeral node with a sequence number appended to its name.
    EphemeralSequential,
    /// A node that the server deletes some time after its last child is deleted.
    Container,
    /// A persistent node with a time to live (TTL). The server deletes the node if it has no
    /// children and has not been modified within the TTL.
    PersistentWithTtl,
    /// A TTL node with a sequence number appended to its name.
    PersistentSequentialWithTtl,
}

impl CreateMode {
    /// Returns the value of the `flags` field in a create request.
    #[must_use]
    pub const fn flags(self) -> i32 {
        match self {
            Self::Persistent => 0,
            Self::Ephemeral => 1,
            Self::PersistentSequential => 2,
            Self::EphemeralSequential => 3,
            Self::Container => 4,
            Self::PersistentWithTtl => 5,
            Self::PersistentSequentialWithTtl => 6,
        }
    }

    /// Returns the mode for a create request's `flags` field, or `None` if the value is invalid.
    #[must_use]
    pub const fn from_flags(flags: i32) -> Option<Self> {
        Some(match flags {
            0 => Self::Persistent,
            1 => Self::Ephemeral,
            2 => Self::PersistentSequential,
            3 => Self::EphemeralSequential,
            4 => Self::Container,
            5 => Self::PersistentWithTtl,
            6 => Self::PersistentSequentialWithTtl,
            _ => return None,
        })
    }

    /// Returns `true` if the node is deleted when its session expires or is closed.
    #[must_use]
    pub const fn is_ephemeral(self) -> bool {
        matches!(self, Self::Ephemeral | Self::EphemeralSequential)
    }

    /// Returns `true` if the server appends a sequence number to the node's name.
    #[must_use]
    pub const fn is_sequential(self) -> bool {
        matches!(
            self,
            Self::PersistentSequential
                | Self::EphemeralSequential
                | Self::PersistentSequentialWithTtl
        )
    }

    /// Returns `true` if the mode requires a TTL.
    #[must_use]
    pub const fn is_ttl(self) -> bool {
        matches!(
            self,
            Self::PersistentWithTtl | Self::PersistentSequentialWithTtl
        )
    }
}

/// The maximum TTL in milliseconds. TTLs are stored in 40 bits.
pub const MAX_TTL_MS: i64 = (1 << 40) - 1;

/// The kind of a node, as encoded in its stored `ephemeralOwner` field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EphemeralOwner {
    /// A persistent node.
    None,
    /// An ephemeral node owned by the given session.
    Session(SessionId),
    /// A container node.
    Container,
    /// A TTL node, with its TTL in milliseconds.
    Ttl(i64),
}

impl EphemeralOwner {
    const CONTAINER: i64 = i64::MIN;
    const EXTENDED: i64 = 0xff << 56;

    /// Decodes a stored `ephemeralOwner` value.
    ///
    /// If `extended_types` is `false`, TTL values are not recognized and are treated as session
    /// ids. This matches the behavior of a server with extended types disabled.
    #[must_use]
    pub const fn from_stored(owner: i64, extended_types: bool) -> Self {
        match owner {
            0 => Self::None,
            Self::CONTAINER => Self::Container,
            // A top byte of 0xff marks an extended node type, and bits 40 to 55 identify the type.
            // The only extended type defined is TTL (0).
            _ if extended_types && (owner as u64) >> 40 == 0xff_0000 => {
                Self::Ttl(owner & MAX_TTL_MS)
            }
            _ => Self::Session(SessionId(owner)),
        }
    }

    /// Returns the value to store in the `ephemeralOwner` field.
    #[must_use]
    pub const fn to_stored(self) -> i64 {
        match self {
            Self::None => 0,
            Self::Session(SessionId(id)) => id,
            Self::Container => Self::CONTAINER,
            Self::Ttl(ms) => Self::EXTENDED | (ms & MAX_TTL_MS),
        }
    }

    /// Returns the owner reported to clients: the session id for an ephemeral node, otherwise 0.
    #[must_use]
    pub const fn client_visible(self) -> SessionId {
        match self {
            Self::Session(session) => session,
            Self::None | Self::Container | Self::Ttl(_) => SessionId(0),
        }
    }
}

/// Converts a TTL to milliseconds, rounding up.
///
/// Returns `None` if the TTL is zero or exceeds [`MAX_TTL_MS`].
#[must_use]
pub fn ttl_ms(ttl: Duration) -> Option<i64> {
    let ms = i64::try_from(ttl.as_nanos().div_ceil(1_000_000)).ok()?;
    (1..=MAX_TTL_MS).contains(&ms).then_some(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ephemeral_owner_round_trips() {
        for owner in [
            EphemeralOwner::None,
            EphemeralOwner::Session(SessionId(0x0100_0014_242a_0000)),
            EphemeralOwner::Container,
            EphemeralOwner::Ttl(3_600_000),
            EphemeralOwner::Ttl(MAX_TTL_MS),
        ] {
            assert_eq!(EphemeralOwner::from_stored(owner.to_stored(), true), owner);
        }
        // A one-hour TTL is stored as 0xff0000000036ee80 (disk-formats, 5).
        assert_eq!(
            EphemeralOwner::Ttl(3_600_000).to_stored() as u64,
            0xff00_0000_0036_ee80
        );
    }

    #[test]
    fn create_mode_round_trips() {
        for flags in -2..9 {
            assert_eq!(
                CreateMode::from_flags(flags)
                    .map(CreateMode::flags)
                    .unwrap_or(flags),
                flags
            );
        }
    }

    #[test]
    fn ttl_ms_rounds_up_and_rejects_out_of_range_values() {
        assert_eq!(ttl_ms(Duration::ZERO), None);
        assert_eq!(ttl_ms(Duration::from_nanos(1)), Some(1));
        assert_eq!(
            ttl_ms(Duration::from_millis(MAX_TTL_MS as u64)),
            Some(MAX_TTL_MS)
        );
        assert_eq!(ttl_ms(Duration::from_millis(MAX_TTL_MS as u64 + 1)), None);
    }
}
