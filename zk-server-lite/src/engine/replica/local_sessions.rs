//! The lifetime of local sessions, which only this server knows (client-protocol, 9.4).
//!
//! `quorum::local_sessions` has the rules for their requests.

use zk_proto::{ErrorCode, SessionId, Xid};

use super::Clients;
use super::conn::{CloseReason, Conn, ImmediateReply, SessionScope};
use crate::engine::ConnId;
use crate::state::Time;
use crate::state::session::tracker::{Expiry, SessionTracker, TouchOutcome};

impl Clients {
    /// Creates a local session for `conn` and completes the handshake.
    pub(crate) fn open_local_session(&mut self, conn: ConnId, session: SessionId, now: Time) {
        if let Some(state) = self.conns.get_mut(&conn) {
            state.scope = SessionScope::Local;
            self.local_sessions.add(session, state.timeout_ms, now);
            self.send_connect_response(conn, Some(session));
        }
    }

    /// Attaches a local session to `conn`. Returns `false` if there is no such session.
    ///
    /// The caller must have closed the session's previous connection.
    pub(crate) fn attach_local_session(
        &mut self,
        conn: ConnId,
        session: SessionId,
        now: Time,
    ) -> bool {
        let Some(state) = self.conns.get_mut(&conn) else {
            return false;
        };
        if self.local_sessions.touch(session, state.timeout_ms, now) != TouchOutcome::Alive {
            return false;
        }
        state.set_session(session);
        state.scope = SessionScope::Local;
        self.session_conns.insert(session, conn);
        true
    }

    /// Removes a local session, for which no closeSession transaction will clean up.
    pub(super) fn remove_local_session(&mut self, session: SessionId) {
        self.local_sessions.remove(session);
        if let Some(audit) = &mut self.audit {
            audit.abandon_session(session);
        }
    }

    /// Expires a local session. Returns `false` if there is no such session.
    pub(crate) fn expire_local_session(&mut self, session: SessionId) -> bool {
        let exists = self.local_sessions.contains(session);
        if exists {
            self.counters.expired_sessions += 1;
            self.close_session(session, CloseReason::SessionExpired);
            self.remove_local_session(session);
        }
        exists
    }

    /// Handles the next local session whose deadline has passed. Returns `false` if there is none.
    pub(crate) fn expire_next_local_session(&mut self, now: Time) -> bool {
        let Some(expiry) = self.local_sessions.expire_next(now) else {
            return false;
        };
        self.work.add(1, 0);
        if let Expiry::Expired(session) = expiry {
            self.expire_local_session(session);
        }
        true
    }

    /// Restarts the timeout of every local session, as a new leader does for global sessions.
    pub(crate) fn renew_local_sessions(&mut self, now: Time) {
        let sessions: Vec<_> = self.local_sessions.timeouts(..).collect();
        self.work.add(sessions.len(), 0);
        for (session, timeout_ms) in sessions {
            self.local_sessions.touch(session, timeout_ms, now);
        }
    }

    /// Closes all connections and ends all local sessions.
    pub(crate) fn reset(&mut self, reason: CloseReason) {
        self.close_all(reason);
        let ended = std::mem::replace(
            &mut self.local_sessions,
            SessionTracker::new(self.config.tick),
        );
        if let Some(audit) = &mut self.audit {
            for (session, _) in ended.timeouts(..) {
                audit.abandon_session(session);
            }
        }
    }
}

impl Conn {
    /// Returns the reply to a local session's closeSession. The session ends with the connection.
    pub(crate) fn close_local_session(&mut self, xid: Xid) -> ImmediateReply {
        self.scope = SessionScope::LocalClosing;
        ImmediateReply {
            close: Some(CloseReason::SessionClosed),
            ..ImmediateReply::new(xid, ErrorCode::OK)
        }
    }
}
