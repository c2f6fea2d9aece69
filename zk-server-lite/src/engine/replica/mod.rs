//! The server's copy of the data tree, together with its client connections and their watches.
//!
//! Every server has a replica. It serves reads and applies committed transactions in order,
//! regardless of which server prepared them. Writes are validated by [`Prep`](super::prep::Prep),
//! not here.

mod apply;
mod clients;
pub(crate) mod conn;
mod events;
mod local_sessions;
mod notifications;
mod read;
pub(crate) mod reply;
mod set_watches;
mod unsent;
mod watch_ops;
mod write_reply;

use std::collections::BTreeMap;
use std::mem::swap;
use std::sync::Arc;

use zk_proto::{SessionId, Stat, Zxid};

use super::{Database, EngineConfig, Work};
use crate::state::session::table::SessionTable;
use crate::state::tree::{Change, DataTree};
pub(crate) use clients::Clients;
use conn::CloseReason;

/// One server's copy of the replicated state, and the clients that it serves from that state.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) config: Arc<EngineConfig>,
    pub(crate) tree: DataTree,
    pub(crate) sessions: SessionTable,
    /// The zxid of each session's last write after `loaded_zxid`. Only used under an Apache leader,
    /// to recognize a handshake that the client has abandoned.
    pub(crate) last_writes: BTreeMap<SessionId, Zxid>,
    /// The last zxid of the state that was loaded from disk or from a leader.
    pub(crate) loaded_zxid: Zxid,
    /// The tree digest that the leader sent with the last transaction.
    ///
    /// This is `None` if the transaction had no digest, or if this server is the leader.
    pub(crate) leader_digest: Option<u64>,
    pub(crate) clients: Clients,
    pub(crate) work: Work,
    /// Scratch buffer for the changes made by the transaction being applied.
    changes_buf: Vec<Change>,
    stats_buf: Vec<Option<Stat>>,
}

impl Replica {
    pub(crate) fn new(config: Arc<EngineConfig>, database: Database) -> Self {
        let mut clients = Clients::new(Arc::clone(&config));
        clients.counters.digest_mismatches = database.digest_mismatch().is_some().into();
        Self {
            config,
            last_writes: BTreeMap::new(),
            loaded_zxid: database.tree.last_zxid(),
            tree: database.tree,
            sessions: database.sessions,
            leader_digest: None,
            clients,
            work: Work::default(),
            changes_buf: Vec::new(),
            stats_buf: Vec::new(),
        }
    }

    /// Exchanges the replicated state for the state in `database`.
    pub(crate) fn swap_state(&mut self, database: &mut Database) {
        // The new state may hide the upgrade and expiry of a local session.
        self.clients.reset(CloseReason::StateReplaced);
        if let Some(audit) = &mut self.clients.audit {
            audit.abandon_all();
        }
        self.last_writes.clear();
        self.loaded_zxid = database.tree.last_zxid();
        self.leader_digest = None;
        swap(&mut self.tree, &mut database.tree);
        swap(&mut self.sessions, &mut database.sessions);
    }

    /// Returns the work done so far by the replica and on its connections.
    pub(crate) fn total_work(&self) -> Work {
        self.work + self.clients.work
    }

    /// Returns the maximum reply size for a read request.
    fn max_reply_bytes(&self) -> usize {
        self.config.max_unsent_bytes.min(i32::MAX as usize / 2)
    }
}
