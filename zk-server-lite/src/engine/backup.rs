//! Online backup and restore.
//!
//! A snapshot is fuzzy, so it is consistent only together with the log that follows it. A backup
//! must be consistent without a log, so it is a copy of the state as of the moment it starts.
//!
//! A restore replaces the state of the whole ensemble or of no member (rule H17).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Encode, put_count};
use zk_proto::quorum::ServerId;
use zk_proto::txn::{AclEntry, SessionEntry, SnapshotDigest};
use zk_proto::{Acl, SessionId, Zxid};
use zk_zab::{Epoch, EpochEnds, Role, Ticket, Write};

use super::prep::Timestamp;
use super::snapshot::END_MARKER;
use super::standalone::Standalone;
use super::{Budget, Command, Database, Engine, EngineConfig, Mode, Work};
use crate::state::Time;
use crate::state::tree::{CopyError, DataTree};

/// The latest epoch of a backup that leaves enough epochs for the future.
const MAX_BACKUP_EPOCH: u32 = Epoch::MAX.0 - (1 << 25);

/// A backup may buffer an eighth of the data, or this much if that is more.
const MIN_BACKUP_BUFFER_BYTES: u64 = 32 << 20;
const TABLE_CHUNK_BYTES: usize = 128 << 10;

/// The reason why a backup or restore failed. The state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BackupError {
    #[error("this server is not serving requests; retry when it has a leader")]
    NotServing,
    #[error("this server is not the leader; send the backup to server {0}")]
    NotLeader(ServerId),
    #[error(
        "the number of open sessions is {0}, including {1}, and their clients may hold locks that \
         the backup does not have; stop or block all clients, and retry after their sessions have \
         ended"
    )]
    HasSessions(usize, SessionId),
    #[error(
        "server {0} has local sessions; stop or block all clients, and retry after their sessions \
         have ended"
    )]
    HasLocalSessions(ServerId),
    #[error("a reconfiguration is in progress, or a member runs Apache ZooKeeper")]
    EnsembleNotReady,
    #[error("the backup has TTL nodes; set extendedTypesEnabled=true on all members")]
    HasTtlNodes,
    #[error("the backup has a node of {0} bytes; raise jute.maxbuffer on all members")]
    NodeTooLarge(usize),
    #[error("zxid {0} leaves too few zxids for new transactions")]
    ZxidExhausted(Zxid),
}

/// The parts of a backup other than its nodes, which [`Engine::continue_backup`] returns.
#[derive(Debug)]
pub(crate) struct Backup {
    sessions: Vec<(SessionId, i32)>,
    acls: Vec<(i64, Arc<[Acl]>)>,
    /// The encoded size of the nodes.
    pub(crate) node_bytes: u64,
    pub(crate) digest: SnapshotDigest,
}

impl Backup {
    fn start(tree: &mut DataTree, sessions: &BTreeMap<SessionId, i32>) -> Self {
        let acls = tree.acls().iter_stored();
        Self {
            sessions: sessions.iter().map(|(id, ms)| (*id, *ms)).collect(),
            acls: acls.map(|(id, list)| (id, Arc::clone(list))).collect(),
            node_bytes: tree.start_copy((tree.data_size() / 8).max(MIN_BACKUP_BUFFER_BYTES)),
            digest: tree.snapshot_digest(),
        }
    }

    /// Returns the session and ACL tables, which precede the nodes, in chunks.
    pub(crate) fn tables(&self) -> impl Iterator<Item = Bytes> {
        let (mut out, mut acls) = (BytesMut::new(), self.acls.iter());
        put_count(&mut out, self.sessions.len());
        for &(id, timeout) in &self.sessions {
            SessionEntry { id, timeout }.encode(&mut out);
        }
        put_count(&mut out, acls.len());
        std::iter::from_fn(move || {
            while out.len() < TABLE_CHUNK_BYTES
                && let Some((id, list)) = acls.next()
            {
                let (id, acl) = (*id, Some(list.to_vec()));
                AclEntry { id, acl }.encode(&mut out);
            }
            Some(out.split().freeze()).filter(|chunk| !chunk.is_empty())
        })
    }
}

/// A backup that has been checked and is ready to replace the state.
#[derive(Debug)]
pub(crate) struct Replacement {
    database: Box<Database>,
    min_epoch: Epoch,
}

impl Replacement {
    /// Removes the sessions and ephemeral nodes from a loaded backup. This is slow.
    ///
    /// New zxids will follow both the backup's and `min_zxid`.
    pub(crate) fn new(
        mut database: Database,
        config: &EngineConfig,
        min_zxid: Zxid,
    ) -> Result<Self, BackupError> {
        let tree = &mut database.tree;
        // Without extended types, these look like ephemeral nodes and would be dropped silently.
        if tree.has_disabled_ttl_nodes(|owner| database.sessions.contains_key(&owner)) {
            return Err(BackupError::HasTtlNodes);
        }
        if tree.max_data_len() > config.max_txn_bytes {
            return Err(BackupError::NodeTooLarge(tree.max_data_len()));
        }
        let zxid = database.snapshot_end_zxid().max(min_zxid);
        let tree = &mut database.tree;
        if zxid.epoch() > MAX_BACKUP_EPOCH {
            return Err(BackupError::ZxidExhausted(zxid));
        }
        let ephemerals = tree.all_ephemerals().flat_map(|(_, paths)| paths);
        for path in ephemerals.cloned().collect::<Vec<_>>() {
            tree.delete(&path, tree.last_zxid(), None);
        }
        tree.finish_restore(|_| false);
        tree.clear_config_node();
        database.sessions = Default::default();
        Ok(Self {
            database: Box::new(database),
            min_epoch: Epoch::of(zxid).after_rollback(),
        })
    }

    /// Passes the chunks that the driver must stage for [`Write::InstallSnapshot`] to `write`.
    pub(crate) fn encode<E>(
        &mut self,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let tree = &mut self.database.tree;
        (Backup::start(tree, &BTreeMap::new()).tables()).try_for_each(|chunk| write(&chunk))?;
        while let Some(chunk) = tree
            .continue_copy(Budget::DEFAULT_LIMIT)
            .expect("nothing changes")
        {
            write(&chunk)?;
        }
        write(&END_MARKER)
    }
}

impl Engine {
    pub(crate) fn config(&self) -> Arc<EngineConfig> {
        Arc::clone(&self.config)
    }

    /// Starts a backup of the current state, replacing any that is running.
    pub(crate) fn start_backup(&mut self) -> Result<Backup, BackupError> {
        // Otherwise the tree may be fuzzy, or contain uncommitted transactions.
        if !self.is_serving() && self.mode.prep().is_none() {
            return Err(BackupError::NotServing);
        }
        Ok(Backup::start(
            &mut self.replica.tree,
            &self.replica.sessions,
        ))
    }

    /// Returns the next nodes of the running backup, or `None` if it is complete.
    pub(crate) fn continue_backup(&mut self, limit: Work) -> Result<Option<Bytes>, CopyError> {
        self.replica.tree.continue_copy(limit)
    }

    pub(crate) fn cancel_backup(&mut self) {
        self.replica.tree.cancel_copy();
    }

    /// Checks the conditions for a restore that do not depend on the backup.
    pub(crate) fn check_restore(&self) -> Result<(), BackupError> {
        let prep = self.mode.prep().ok_or_else(|| match self.role() {
            Some(Role::Following { leader, .. }) => BackupError::NotLeader(leader),
            _ => BackupError::NotServing,
        })?;
        if let Some((first, _)) = prep.tracker.timeouts(..).next() {
            return Err(BackupError::HasSessions(prep.tracker.len(), first));
        }
        let member = self.member_with_local_sessions();
        member.map_or(Ok(()), |id| Err(BackupError::HasLocalSessions(id)))
    }

    /// Starts replacing the state, and returns the zxid of the new state.
    ///
    /// On success, the driver must stage the replacement's snapshot before it takes the commands.
    pub(crate) fn restore(
        &mut self,
        replacement: Replacement,
        now: Time,
        wall_ms: i64,
    ) -> Result<Zxid, BackupError> {
        self.check_restore()?;
        let Replacement {
            mut database,
            min_epoch,
        } = replacement;
        let zxid = match &mut self.mode {
            // With a backlog, the sessions just counted may be those of an earlier role.
            Mode::Quorum(quorum) if quorum.has_pending() => Err(BackupError::NotServing),
            Mode::Quorum(quorum) => {
                let zxid = quorum.restore(database, min_epoch, now);
                zxid.ok_or(BackupError::EnsembleNotReady)
            }
            Mode::Standalone(standalone) => {
                let zxid = Zxid(standalone.prep.last_zxid().0 + 1).max(min_epoch.zxid(1));
                database.tree.on_snapshot_loaded(zxid);
                let ticket = Ticket(zxid.0.cast_unsigned());
                // Keep the work counter from decreasing.
                self.replica.work = self.replica.work + standalone.prep.work;
                // Clients cannot see the state before it is durable, because each first needs a
                // session, whose transaction is logged after it.
                **standalone = Standalone {
                    restored_at: zxid,
                    is_restoring: true,
                    restore_command: Some(Command::Write(
                        ticket,
                        Write::InstallSnapshot(zxid, EpochEnds::default()),
                    )),
                    ..Standalone::new(Arc::clone(&self.config), &database, now)
                };
                self.replica.swap_state(&mut database);
                Ok(zxid)
            }
        }?;
        self.finish_call(Timestamp { now, wall_ms });
        Ok(zxid)
    }

    /// Returns whether the restore at `zxid` is durable on a quorum, or `None` if undecided.
    pub(crate) fn restore_outcome(&self, zxid: Zxid) -> Option<bool> {
        match &self.mode {
            _ if self.is_state_being_replaced() => None,
            Mode::Standalone(_) => Some(true),
            Mode::Quorum(quorum) => quorum.zab.restore_outcome(zxid),
        }
    }
}
