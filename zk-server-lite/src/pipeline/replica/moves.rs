//! Tracks each session's reconnects (moves) as recorded in the transaction log.
//!
//! Handshakes carry no sequence number, so a delayed one looks like the newest. Its `lastZxidSeen`
//! is the only evidence of its age: if that predates the session's previous reconnect, the client
//! may have abandoned the handshake before that reconnect.

use std::collections::BTreeMap;

use zk_proto::{SessionId, Xid, Zxid};

/// The cxid of the `SessionMoved` error transaction that our leader logs when a session attaches to
/// a new connection. No client request uses this xid.
pub(crate) const SESSION_MOVE_CXID: Xid = Xid::NOTIFICATION;

/// The last two moves of each session that has reconnected.
#[derive(Debug, Default)]
pub(crate) struct SessionMoves {
    /// The epoch of this member's latest role, if that epoch's leader supports our extensions and
    /// so logs moves. In other epochs, any transaction of a session may have come from a new
    /// connection.
    pub(crate) logged_epoch: Option<u32>,
    /// Moves up to this zxid are unknown, because the state came from a snapshot or from disk.
    floor: Zxid,
    latest: BTreeMap<SessionId, [Zxid; 2]>,
}

impl SessionMoves {
    /// Records that a session moved at `zxid`, or may have.
    pub(crate) fn record(&mut self, session: SessionId, zxid: Zxid) {
        let moves = self.latest.entry(session).or_default();
        *moves = [moves[1], zxid];
    }

    /// Returns the lowest `lastZxidSeen` that proves a completing handshake to be the session's
    /// newest.
    pub(crate) fn min_zxid_seen(&self, session: SessionId) -> Zxid {
        let [previous, last] = self.latest.get(&session).copied().unwrap_or_default();
        // If moves are logged, the last move belongs to this handshake, so use the one before it.
        self.floor.max(self.logged_epoch.map_or(last, |_| previous))
    }

    pub(super) fn remove(&mut self, session: SessionId) {
        self.latest.remove(&session);
    }

    /// Forgets all moves after the state was loaded up to `last_zxid`.
    pub(crate) fn reset(&mut self, last_zxid: Zxid) {
        self.floor = last_zxid;
        self.latest.clear();
    }
}
