//! Tracks each session's reconnects (moves) as recorded in the transaction log.
//!
//! Handshakes carry no sequence number, so a delayed handshake looks like the newest one. The only
//! evidence of its age is `lastZxidSeen`. If that zxid is older than the session's previous
//! reconnect, the handshake may be a leftover from an attempt that the client abandoned.

use std::collections::BTreeMap;

use zk_proto::{SessionId, Xid, Zxid};

/// The cxid of the `SessionMoved` error transaction that our leader logs when a session attaches to
/// a new connection. No client request uses this xid.
pub(crate) const SESSION_MOVE_CXID: Xid = Xid::NOTIFICATION;

/// The last two moves of each session that has reconnected.
#[derive(Debug, Default)]
pub(crate) struct SessionMoves {
    /// The epoch that this member last joined, or `None` if that epoch's leader does not log
    /// session moves.
    ///
    /// Only leaders with the `zk-zab` protocol extensions log moves. In any other epoch, each
    /// transaction of a session may have come from a new connection.
    pub(crate) logged_epoch: Option<u32>,
    /// The zxid at which the state was loaded from a snapshot or from disk. Moves up to this zxid
    /// are unknown.
    floor: Zxid,
    latest: BTreeMap<SessionId, [Zxid; 2]>,
}

impl SessionMoves {
    /// Records a move, or a possible move, of `session` at `zxid`.
    pub(crate) fn record(&mut self, session: SessionId, zxid: Zxid) {
        let moves = self.latest.entry(session).or_default();
        *moves = [moves[1], zxid];
    }

    /// Returns the lowest `lastZxidSeen` that the current handshake must carry to be trusted as the
    /// session's newest.
    pub(crate) fn min_zxid_seen(&self, session: SessionId) -> Zxid {
        let [previous, last] = self.latest.get(&session).copied().unwrap_or_default();
        // If moves are logged, the last move belongs to this handshake, so use the one before it.
        self.floor.max(self.logged_epoch.map_or(last, |_| previous))
    }

    pub(super) fn remove(&mut self, session: SessionId) {
        self.latest.remove(&session);
    }

    /// Forgets all recorded moves. Called after loading a state whose last transaction is
    /// `last_zxid`.
    pub(crate) fn reset(&mut self, last_zxid: Zxid) {
        self.floor = last_zxid;
        self.latest.clear();
    }
}
