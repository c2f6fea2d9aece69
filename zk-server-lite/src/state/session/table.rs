//! The replicated table of sessions.
//!
//! After a rollback, a client may believe in a lock that the history no longer has, so its session
//! must not resume. Closing the session would release its other locks before the client can notice.
//! It is therefore *revoked*: it keeps its ephemeral nodes until it times out.
//!
//! Apache ZooKeeper's formats have no field for this. In the log, the epoch skip of a rollback
//! revokes all earlier sessions. A snapshot lists a revoked session twice (disk-formats, 7.3).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use zk_proto::{SessionId, Zxid};
use zk_zab::Epoch;

/// The committed sessions. It dereferences to their timeouts in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionTable {
    timeouts: BTreeMap<SessionId, i32>,
    revoked: BTreeSet<SessionId>,
}

impl SessionTable {
    /// Applies a createSession transaction.
    pub(crate) fn create(&mut self, id: SessionId, timeout_ms: i32) {
        self.restore(id, timeout_ms);
        // A fuzzy snapshot from before a rollback can contain a later session.
        self.revoked.remove(&id);
    }

    /// Adds an entry of a snapshot.
    pub(crate) fn restore(&mut self, id: SessionId, timeout_ms: i32) {
        // Ignore session 0. Non-ephemeral nodes have 0 as their owner, so closing such a session
        // could delete them.
        if id != SessionId(0) && self.timeouts.insert(id, timeout_ms).is_some() {
            self.revoked.insert(id);
        }
    }

    pub(crate) fn remove(&mut self, id: SessionId) {
        self.timeouts.remove(&id);
        self.revoked.remove(&id);
    }

    /// Records that the history continues in `epoch` after `last`. Returns whether that marks a
    /// rollback.
    pub(crate) fn continue_in(&mut self, epoch: Epoch, last: Zxid) -> bool {
        let is_rollback = epoch >= Epoch::of(last).after_rollback();
        if is_rollback {
            self.revoke_all();
        }
        is_rollback
    }

    pub(crate) fn revoke_all(&mut self) {
        self.revoked = self.timeouts.keys().copied().collect();
    }

    /// Returns whether the session predates a rollback, so that no client may resume it.
    #[must_use]
    pub fn is_revoked(&self, id: SessionId) -> bool {
        self.revoked.contains(&id)
    }
}

impl Deref for SessionTable {
    type Target = BTreeMap<SessionId, i32>;

    fn deref(&self) -> &Self::Target {
        &self.timeouts
    }
}
