//! The part of the engine that runs only on a standalone server.
//!
//! A write is prepared as soon as it arrives, and commits once it is durable in the local log.

use std::sync::Arc;

use zk_proto::{SessionId, Zxid};
use zk_zab::{Ticket, Write};

use super::audit::TxnId;
use super::prep::Prep;
use super::prep::outstanding::PendingTxn;
use super::replica::Replica;
use super::replica::conn::QueueItem;
use super::{Command, ConnId, Database, EngineConfig};
use crate::state::Time;
use crate::state::session::tracker::TouchOutcome;

/// Engine state that is specific to a standalone server.
#[derive(Debug)]
pub(super) struct Standalone {
    pub(super) prep: Prep,
    /// The zxid of the last transaction that has been durably written to the log.
    pub(super) last_durable_zxid: Zxid,
    /// The zxid of the last restore, which also identifies the generation of the state.
    pub(super) restored_at: Zxid,
    /// Whether the last restore is not durable yet.
    pub(super) is_restoring: bool,
    /// The write for a restore, until the driver takes it.
    pub(super) restore_command: Option<Command>,
}

impl Standalone {
    pub(super) fn new(config: Arc<EngineConfig>, database: &Database, now: Time) -> Self {
        let prep = Prep::new(config, &database.tree, &database.sessions, now);
        Self {
            prep,
            last_durable_zxid: database.tree.last_zxid(),
            restored_at: Zxid(0),
            is_restoring: false,
            restore_command: None,
        }
    }

    /// Drains the disk writes. The ticket of each is its zxid.
    pub(super) fn drain_commands(&mut self) -> impl Iterator<Item = Command> {
        let appends = self.prep.drain_appends();
        let appends = appends
            .map(|txn| Command::Write(Ticket(txn.zxid.0.cast_unsigned()), Write::Append(txn)));
        self.restore_command.take().into_iter().chain(appends)
    }

    pub(super) fn on_persisted(&mut self, ticket: Ticket) {
        let zxid = Zxid(ticket.0.cast_signed());
        self.last_durable_zxid = self.last_durable_zxid.max(zxid);
        self.is_restoring &= zxid < self.restored_at;
    }

    /// Returns the oldest outstanding transaction if it is ready to be applied.
    pub(super) fn next_committed(&self, replica: &Replica) -> Option<&PendingTxn> {
        let next = self.prep.peek_next()?;
        (next.header.zxid <= self.last_durable_zxid && !replica.clients.notifications.is_full())
            .then_some(next)
    }

    /// Applies the oldest outstanding transaction. Returns `false` if none is ready.
    pub(super) fn apply_next(&mut self, replica: &mut Replica, now: Time) -> bool {
        let Some(next) = self.next_committed(replica) else {
            return false;
        };
        // If the writer's connection has an earlier setWatches request in progress, finish that
        // request first so that it does not observe this write.
        if !replica.resume_set_watches_before(&next.payload) {
            replica.apply_prepared(&mut self.prep, now);
        }
        true
    }

    /// Attaches `conn` to an existing session, whose password the client has presented.
    pub(super) fn reattach(
        &mut self,
        replica: &mut Replica,
        conn: ConnId,
        session: SessionId,
        now: Time,
    ) {
        let clients = &mut replica.clients;
        let Some(timeout_ms) = clients.conns.get(&conn).map(|state| state.timeout_ms) else {
            return;
        };
        if self.prep.tracker.touch(session, timeout_ms, now) != TouchOutcome::Alive {
            return clients.reject_handshake(conn);
        }
        clients.fence(session);
        clients.session_conns.insert(session, conn);
        if let Some(state) = clients.conns.get_mut(&conn) {
            state.set_session(session);
            // Preserve read-your-writes across connections by waiting for the session's last write.
            if let Some(&TxnId::Prepared(zxid)) = clients.detached_writes.get(&session) {
                state.queue.push_back(QueueItem::Write(zxid), 0);
            }
        }
        clients.send_connect_response(conn, Some(session));
    }
}
