//! The statistics that `srvr`, `stat` and `mntr` report.

use zk_proto::Zxid;
use zk_zab::{LearnerStats, Role};

use crate::engine::Counters;
use crate::runtime::shared::{LockedState, Shared};
use crate::runtime::shutdown::ShuttingDown;

/// A copy of the server's statistics, which can be rendered without the engine lock.
pub(super) struct Status {
    pub(super) mode: &'static str,
    pub(super) is_read_only: bool,
    pub(super) zxid: Zxid,
    pub(super) counters: Counters,
    pub(super) connections: usize,
    pub(super) local_connections: usize,
    pub(super) outstanding: usize,
    pub(super) sessions: usize,
    pub(super) local_sessions: usize,
    pub(super) watches: usize,
    pub(super) nodes: usize,
    pub(super) ephemerals: usize,
    pub(super) data_bytes: u64,
    /// The number of voters and the ZAB counters, or `None` on a standalone server.
    pub(super) member: Option<(usize, zk_zab::Counters)>,
    /// `None` unless the server is a leader.
    pub(super) learners: Option<LearnerStats>,
}

impl Status {
    pub(super) fn read(shared: &Shared) -> Result<Self, ShuttingDown> {
        Ok(Self::of(&*shared.lock()?))
    }

    pub(super) fn of(locked: &LockedState) -> Self {
        let (engine, tree, zab) = (&locked.engine, locked.engine.tree(), locked.engine.zab());
        // Apache ZooKeeper's leader shows its new epoch even before the first transaction.
        let epoch_start = match zab.map(zk_zab::Member::role) {
            Some(Role::Leading(epoch)) => epoch.zxid(0),
            _ => Zxid(0),
        };
        Self {
            mode: engine.mode(),
            is_read_only: engine.is_read_only(),
            zxid: tree.last_zxid().max(epoch_start),
            counters: *engine.counters(),
            connections: locked.connection_count(),
            local_connections: locked.local_connection_count(),
            outstanding: engine.pending_requests(),
            sessions: engine.session_count(),
            local_sessions: engine.local_session_count(),
            watches: engine.watch_count(),
            // Apache ZooKeeper counts the root twice, as both `/` and the empty path.
            nodes: tree.node_count() + 1,
            ephemerals: tree.ephemeral_count(),
            data_bytes: tree.data_size() + 1,
            member: zab.map(|zab| (zab.membership().committed.voters().count(), zab.counters())),
            learners: zab.and_then(zk_zab::Member::learner_stats),
        }
    }
}
