//! Chooses the ids of new sessions, so that no id is ever used twice.
//!
//! If an id were used twice, the end of one session would delete the ephemeral nodes of the other, and the former client
//! could take the session over, because its password belongs to the id. Each start of a server begins at a random id among
//! 2^55, so two starts do not meet. As in Apache ZooKeeper, the top byte is the number of the server, so the members of an
//! ensemble do not meet either.

use std::collections::BTreeSet;

use zk_proto::{EphemeralOwner, SessionId};

/// The bits that are drawn. One more is left to count into without reaching the top byte.
const SEED_MASK: u64 = (1 << 55) - 1;
/// More sessions than a server begins between two starts.
const MAX_IDS_PER_RUN: i64 = 1 << 40;

/// The ids that one start of a server gives, in order.
#[derive(Debug)]
pub(crate) struct SessionIdGenerator {
    next: i64,
}

impl SessionIdGenerator {
    /// Begins at a place drawn at random, far from all ids that are known to have been given.
    pub(crate) fn new(server_id: u8, seed: u64, known: &BTreeSet<SessionId>) -> Self {
        let mut next = ((u64::from(server_id) << 56) | (seed & SEED_MASK)) as i64;
        let last_conflict = |from: i64| {
            let range = SessionId(from)..=SessionId(from.saturating_add(MAX_IDS_PER_RUN));
            known.range(range).next_back()
        };
        while let Some(SessionId(used)) = last_conflict(next) {
            next = used.wrapping_add(1);
        }
        Self { next }
    }

    /// The id of a new session.
    pub(crate) fn next_id(&mut self) -> SessionId {
        loop {
            let id = self.next;
            self.next = id.wrapping_add(1);
            // 0 and the mark of containers are nobody's: a node with such an owner would not be ephemeral.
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
    fn id_has_server_id_in_top_byte_and_seed_below() {
        let first_id = |server, seed| {
            SessionIdGenerator::new(server, seed, &BTreeSet::new())
                .next_id()
                .0
        };
        assert_eq!(first_id(1, 0x14_242a_0000), 0x0100_0014_242a_0000);
        assert_eq!(first_id(1, u64::MAX), 0x017f_ffff_ffff_ffff);
        assert_eq!(first_id(0, 0), 1);
        assert_eq!(first_id(0x80, 0), i64::MIN + 1);
    }

    #[test]
    fn known_ids_are_not_reused_with_same_seed() {
        let mut known = BTreeSet::new();
        for _ in 0..50 {
            let mut ids = SessionIdGenerator::new(1, 7, &known);
            for _ in 0..50 {
                assert!(known.insert(ids.next_id()));
            }
        }
        // Ids at the end of the range, which only another server can have given, do no harm.
        known.extend([i64::MAX, i64::MAX - 1, 0, i64::MIN].map(SessionId));
        let id = SessionIdGenerator::new(0x7f, u64::MAX, &known).next_id();
        assert!(!known.contains(&id));
    }
}
