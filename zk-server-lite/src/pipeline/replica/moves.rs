//! What the log shows of each session's reconnects.
//!
//! A handshake does not number its connection, so a delayed one looks like the newest. Its
//! `lastZxidSeen` is the only evidence of age: if that predates the session's previous reconnect,
//! the client may have abandoned the handshake before that reconnect.

use std::collections::BTreeMap;

use zk_proto::{SessionId, Xid, Zxid};

/// The cxid of the `SessionMoved` error transaction by which our leader logs that a session has
/// attached to a new connection. No request has this xid.
pub(crate) const SESSION_MOVE_CXID: Xid = Xid::NOTIFICATION;

/// The last two moves of each session that has reconnected.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// The epoch of this member's latest role, if its leader was ours and so logged moves. In other
    /// epochs, any transaction of a session may have come from a new connection.
    pub(crate) logged_epoch: Option<u32>,
    latest: BTreeMap<SessionId, [Zxid; 2]>,
}

impl Moves {
    /// Records that a session moved at `zxid`, or may have.
    pub(super) fn record(&mut self, session: SessionId, zxid: Zxid) {
        let moves = self.latest.entry(session).or_default();
        *moves = [moves[1], zxid];
    }

    /// Returns the move before that of the handshake that is completing, or 0 if there is none.
    pub(crate) fn previous(&self, session: SessionId) -> Zxid {
        let [previous, last] = self.latest.get(&session).copied().unwrap_or_default();
        match self.logged_epoch {
            Some(_) => previous,
            None => last,
        }
    }

    pub(super) fn remove(&mut self, session: SessionId) {
        self.latest.remove(&session);
    }

    /// Drops the moves of a history that has been replaced.
    pub(crate) fn clear(&mut self) {
        self.latest.clear();
    }
}
