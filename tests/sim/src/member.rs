//! The state of a running member in the simulation: its engine, its storage and its queued disk
//! operations.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::ServerId;
use zk_server_lite::ServerConfig;
use zk_server_lite::engine::{Budget, ConnId, Database, Engine, EngineConfig, Work};
use zk_server_lite::state::Time;
use zk_server_lite::storage::format::{Disk, StorageError};
use zk_server_lite::storage::store::{Job, SnapshotJob, Store};
use zk_zab::{Member, Membership, RecoveredState, Ticket, Timeouts, Write};

use super::checks::DiskState;
use crate::DATA_DIR;

/// The `tickTime` of every member.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// How much snapshot data to write in each step.
const SNAPSHOT_CHUNK: Work = Work {
    items: 20,
    bytes: 1 << 20,
};

/// An operation queued for a member's disk.
#[derive(Debug)]
pub(super) enum DiskJob {
    Run(Job),
    /// A write that is reported as persisted but never performed. Used only by injected bugs.
    Skip(Ticket),
}

/// A learner's progress in syncing with its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncPhase {
    Idle,
    /// DIFF, TRUNC or SNAP has arrived.
    Syncing,
    /// NEWLEADER has arrived, which ends the sync.
    NewLeaderReceived,
}

#[derive(Debug)]
pub(super) struct RunningMember {
    pub(super) engine: Engine,
    pub(super) store: Store,
    /// The state recovered from disk at startup.
    pub(super) initial_state: DiskState,
    /// Disk operations that have not run yet.
    pub(super) jobs: VecDeque<DiskJob>,
    /// Whether disk I/O is in progress.
    pub(super) is_writing: bool,
    /// The time of the next scheduled engine tick.
    pub(super) next_wakeup: Option<Time>,
    pub(super) last_conn_id: u64,
    /// The snapshot in progress, and whether it has a chunk to write.
    pub(super) snapshot: Option<(SnapshotJob, bool)>,
    pub(super) sync_phase: SyncPhase,
    /// Extra state used only by injected bugs.
    pub(super) bug_state: BugState,
}

impl RunningMember {
    /// Opens the store on `disk` and recovers its state.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
    ) -> Result<(Store, Database, RecoveredState), StorageError> {
        Self::open_with(disk, true)
    }

    fn open_with(
        disk: Arc<dyn Disk>,
        extended_types: bool,
    ) -> Result<(Store, Database, RecoveredState), StorageError> {
        let mut config = ServerConfig::default();
        (config.pre_alloc_kb, config.extended_types) = (0, extended_types);
        Store::open_member(disk, Path::new(DATA_DIR), &config)
    }

    /// Starts a member from the contents of `disk`, recovering from any earlier crash.
    ///
    /// # Errors
    ///
    /// Returns an error if a disk operation fails.
    pub(super) fn start(
        id: ServerId,
        membership: Membership,
        disk: Arc<dyn Disk>,
        now: Time,
        session_id_seed: u64,
        extended_types: bool,
    ) -> Result<Self, StorageError> {
        let (mut store, database, mut recovered) = Self::open_with(disk, extended_types)?;
        let membership = store.open_config(Path::new(DATA_DIR).join("zoo.cfg"), id, membership)?;
        recovered.ensemble_id_seed = session_id_seed;
        let initial_state = DiskState {
            accepted_epoch: recovered.accepted_epoch,
            current_epoch: recovered.current_epoch,
            last_zxid: database.tree.last_zxid(),
            committed_config: membership.committed.version(),
            latest_config: membership.latest().version(),
        };
        let timeouts = Timeouts::new(TICK, 10, 5);
        let zab = Member::start(
            now.since(Time::default()),
            id,
            membership,
            timeouts,
            recovered,
        );
        let config = EngineConfig {
            tick: TICK,
            min_session_timeout: 1000,
            max_session_timeout: 10_000,
            server_id: u8::try_from(id.0).expect("simulated server ids fit in a u8"),
            session_id_seed,
            extended_types,
            standalone_enabled: false,
            secret: Some([7; 32].into()),
            // Keep the limit small, so that a SNAP sync needs several chunks.
            work_limit: Work {
                items: 40,
                ..Budget::DEFAULT_LIMIT
            },
            ..EngineConfig::default()
        };
        Ok(Self {
            engine: Engine::join_quorum(config, database, zab, now),
            store,
            initial_state,
            jobs: VecDeque::new(),
            is_writing: false,
            next_wakeup: None,
            last_conn_id: 0,
            snapshot: None,
            sync_phase: SyncPhase::Idle,
            bug_state: BugState::default(),
        })
    }

    /// Performs one step of the snapshot. Returns `true` if more steps remain.
    ///
    /// Encoding a chunk and writing it are separate steps, so that the log thread's jobs can run in
    /// between, as they do in a real server.
    pub(super) fn advance_snapshot(&mut self) -> bool {
        let Some((job, is_encoded)) = &mut self.snapshot else {
            return false;
        };
        *is_encoded = !*is_encoded;
        let has_more = match is_encoded {
            true => job.encode(&self.engine, SNAPSHOT_CHUNK),
            false => job.write(),
        };
        if !has_more {
            self.snapshot = None;
        }
        has_more
    }

    pub(super) fn next_conn_id(&mut self) -> ConnId {
        self.last_conn_id += 1;
        ConnId(self.last_conn_id)
    }
}

/// Per-member state used by the injected bugs.
#[derive(Debug, Default)]
pub(crate) struct BugState {
    /// Writes held back until NEWLEADER arrives.
    pub(super) deferred: Vec<(Ticket, Write)>,
    /// Whether the log was truncated or replaced during the current sync.
    pub(super) is_truncated: bool,
    /// The database as it was before the log was truncated.
    pub(super) stale_database: Option<Database>,
    /// The most recently appended transaction.
    pub(super) last_append: Option<(Zxid, Write)>,
    /// The zxids committed during a sync, before NEWLEADER.
    pub(super) synced: BTreeSet<Zxid>,
}
