//! The client handshake, which creates a session or reattaches to an existing one.

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::ConnectRequest;
use zk_proto::{SessionId, Xid};

use super::prep::Timestamp;
use super::prep::outstanding::ReplyTo;
use super::quorum::Quorum;
use super::replica::conn::{CloseReason, QueueItem};
use super::{ConnId, Engine, Mode};
use crate::state::Time;
use crate::state::session::password;

impl Engine {
    pub(super) fn handle_connect_request(&mut self, conn: ConnId, frame: &Bytes, at: Timestamp) {
        if !self.accepts_requests() {
            return self
                .replica
                .clients
                .close(conn, CloseReason::DedicatedLeader);
        }
        if self.quorum().is_some_and(Quorum::is_refusing_clients) {
            return self
                .replica
                .clients
                .close(conn, CloseReason::LeaderOverloaded);
        }
        let max_zxid = self.max_visible_zxid();
        let Ok(request) = ConnectRequest::decode(&mut Reader::new(frame, "ConnectRequest")) else {
            return self.replica.clients.close(conn, CloseReason::BadHandshake);
        };
        let (is_read_only, refusal) = (self.is_read_only(), self.read_only_refusal(&request));
        let (config, clients) = (&self.config, &mut self.replica.clients);
        clients.counters.connection_requests += 1;
        if let Some(reason) = refusal {
            return clients.close(conn, reason);
        }
        if request.last_zxid_seen > max_zxid {
            return clients.close(conn, CloseReason::ClientAhead);
        }
        let Some(state) = clients.conns.get_mut(&conn) else {
            return;
        };
        let timeout_ms = request
            .timeout
            .min(config.max_session_timeout)
            .max(config.min_session_timeout);
        state.timeout_ms = timeout_ms;
        state.wants_read_only = request.read_only.is_some();
        state.is_read_only = is_read_only;
        let mut session = request.session_id;
        if session == SessionId(0) {
            session = self.session_ids.next_id();
            state.set_session(session);
            clients.session_conns.insert(session, conn);
            match &mut self.mode {
                Mode::Standalone(standalone) => {
                    let reply_to = ReplyTo::Connect(conn);
                    let zxid =
                        standalone
                            .prep
                            .create_session(session, Xid(0), timeout_ms, reply_to, at);
                    state.queue.push_back(QueueItem::Write(zxid), 0);
                }
                Mode::Quorum(_) if is_read_only || config.local_sessions => {
                    clients.open_local_session(conn, session, at.now)
                }
                Mode::Quorum(quorum) => quorum.create_session(conn, state, session, at.now),
            }
            return;
        }
        clients.counters.revalidations += 1;
        // Check the password before closing the session's current connection. Session ids are
        // guessable, so a wrong password must not disconnect the legitimate client, as it does in
        // Apache ZooKeeper.
        if !password::verify(config.secret.as_ref(), session, request.passwd.as_bytes())
            || self.replica.sessions.is_revoked(session)
        {
            return clients.reject_handshake(conn);
        }
        state.last_zxid_seen = Some(request.last_zxid_seen);
        // Any password yields a digest identity, so waiting for one would protect nothing.
        if !state.needs_auth || config.access.requires("digest") {
            return self.reattach(conn, session, at.now);
        }
        state.set_session(session);
        state.is_attach_deferred = true;
        match &mut self.mode {
            Mode::Standalone(standalone) if standalone.prep.tracker.is_alive(session) => {
                clients.send_connect_response(conn, Some(session));
            }
            Mode::Standalone(_) => clients.reject_handshake(conn),
            Mode::Quorum(_) if clients.local_sessions.is_alive(session) => {
                clients.send_connect_response(conn, Some(session));
            }
            Mode::Quorum(_) if is_read_only => clients.reject_handshake(conn),
            Mode::Quorum(quorum) => quorum.sync_handshake(conn, state, at.now),
        }
    }

    /// Moves `session`, whose password the client has presented, to `conn`.
    pub(super) fn reattach(&mut self, conn: ConnId, session: SessionId, now: Time) {
        match &mut self.mode {
            Mode::Standalone(standalone) => {
                standalone.reattach(&mut self.replica, conn, session, now)
            }
            Mode::Quorum(quorum) => {
                quorum.revalidate(&mut self.replica.clients, conn, session, now)
            }
        }
    }
}
