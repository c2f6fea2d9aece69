//! Generation of unique session ids.
//!
//! If two sessions shared an id, closing one would delete the other's ephemeral nodes. The earlier
//! client could also hijack the new session, because the password is derived from the id. To avoid
//! collisions across restarts, the server picks its first id at random from 2^55 values each time
//! it starts. As in Apache ZooKeeper, the top byte is the server id, so ids issued by different
//! ensemble members cannot collide.

use std::collections::BTreeSet;

use zk_proto::{EphemeralOwner, SessionId};

/// The mask for the random bits of the first session id.
///
/// Bit 55 is left clear so that incrementing the id cannot overflow into the server id.
const SEED_MASK: u64 = (1 << 55) - 1;
/// An upper bound on the number of sessions that a server creates between restarts.
const MAX_IDS_PER_RUN: i64 = 1 << 40;

/// A generator of sequential session ids. The server creates a new one each time it starts.
#[derive(Debug)]
pub(crate) struct SessionIdGenerator {
    next: i64,
}

impl SessionIdGenerator {
    /// Creates a generator whose first id is derived from the random `seed`.
    ///
    /// `known` contains the ids that are already in use. If the generated ids could collide with
    /// one of them, the generator starts after that id instead.
    pub(crate) fn new(server_id: u8, seed: u64, known: &BTreeSet<SessionId>) -> Self {
        let mut next = ((u64::from(server_id) << 56) | (seed & SEED_MASK)) as i64;
        // A member with extended types would take such a session's ephemeral nodes for TTL nodes.
        if let EphemeralOwner::Ttl(_) = EphemeralOwner::from_stored(next, true) {
            next |= MAX_IDS_PER_RUN;
        }
        let last_conflict = |from: i64| {
            let range = SessionId(from)..=SessionId(from.saturating_add(MAX_IDS_PER_RUN));
            known.range(range).next_back()
        };
        while let Some(SessionId(used)) = last_conflict(next) {
            next = used.wrapping_add(1);
        }
        Self { next }
    }

    /// Returns the id for a new session.
    pub(crate) fn next_id(&mut self) -> SessionId {
        loop {
            let id = self.next;
            self.next = id.wrapping_add(1);
            // Skip 0 and the value that marks container nodes. A node with either value as its
            // `ephemeralOwner` would not be treated as ephemeral.
            if let EphemeralOwner::Session(session) = EphemeralOwner::from_stored(id, false) {
                return session;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_session_id_combines_server_id_and_seed() {
        let first_id = |server, seed| {
            SessionIdGenerator::new(server, seed, &BTreeSet::new())
                .next_id()
                .0
        };
        assert_eq!(first_id(1, 0x14_242a_0000), 0x0100_0014_242a_0000);
        assert_eq!(first_id(1, u64::MAX), 0x017f_ffff_ffff_ffff);
        assert_eq!(first_id(0, 0), 1);
        assert_eq!(first_id(0xff, 7).cast_unsigned(), 0xff00_0100_0000_0007);
        assert_eq!(first_id(0x80, 0), i64::MIN + 1);
    }

    #[test]
    fn generator_skips_known_ids_when_seed_repeats() {
        let mut known = BTreeSet::new();
        for _ in 0..50 {
            let mut ids = SessionIdGenerator::new(1, 7, &known);
            for _ in 0..50 {
                assert!(known.insert(ids.next_id()));
            }
        }
        // The generator must also cope with known ids at the extremes of the `i64` range, which
        // only another server could have issued.
        known.extend([i64::MAX, i64::MAX - 1, 0, i64::MIN].map(SessionId));
        let id = SessionIdGenerator::new(0x7f, u64::MAX, &known).next_id();
        assert!(!known.contains(&id));
    }
}
