//! Implementations of the injectable bugs in the simulated disks and network.
//!
//! `World::bug_triggers` counts how often a bug actually changes the simulation's behavior. A bug
//! that is never triggered cannot be detected.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::{Notification, QuorumMessage};
use zk_server_lite::engine::PeerEvent;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, DiskFile, StorageError, VERSION_DIR};
use zk_server_lite::storage::store::Job;
use zk_zab::{QuorumConnId, Ticket, Write};

use super::{Event, MemberIndex, World};
use crate::DATA_DIR;
use crate::bugs::Bug;
use crate::member::{DiskJob, RunningMember, SyncPhase};

impl World {
    fn count_bug_trigger(&mut self) {
        self.bug_triggers += 1;
    }

    fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Makes the leader commit a reconfig with only one quorum, by forging the other's ACKs.
    pub(super) fn on_proposal_with_bug(
        &mut self,
        leader: MemberIndex,
        conn_id: QuorumConnId,
        zxid: Zxid,
    ) {
        let Some(membership) = self
            .membership(leader)
            .filter(|it| it.latest().version() == zxid)
        else {
            return;
        };
        let counted = match self.bug {
            Some(Bug::CommitWithOldQuorum) => &membership.committed,
            Some(Bug::CommitWithNewQuorum) => membership.latest(),
            _ => return,
        };
        if let Some((learner, ..)) = self.other_end(leader, conn_id)
            && !counted.is_voter(self.hosts[learner].id)
        {
            let ack = PeerEvent::Message(conn_id, QuorumMessage::Ack(zxid));
            self.schedule(
                Duration::ZERO,
                Event::Peer(leader, self.hosts[leader].incarnation, ack),
            );
            self.count_bug_trigger();
        }
    }

    pub(super) fn on_start_with_bug(&mut self, member: MemberIndex) {
        let pending = Path::new(DATA_DIR).join("zoo.cfg.dynamic.next");
        if self.has_bug(Bug::PendingConfigForgotten)
            && self.hosts[member].disk.remove(&pending).is_ok()
        {
            self.count_bug_trigger();
        }
    }

    pub(super) fn on_send_vote_with_bug(
        &mut self,
        member: MemberIndex,
        notification: &mut Notification,
    ) {
        if self.has_bug(Bug::PendingConfigGossiped)
            && let Some(pending) = self.membership(member).and_then(|it| it.pending.as_ref())
        {
            notification.config = Some(pending.to_string().into());
            self.count_bug_trigger();
        }
    }

    /// Queues a write, applying the effects of `bug`.
    ///
    /// Depending on the bug, the write may be deferred or acknowledged early. A stale transaction
    /// may also be appended after a truncation.
    pub(super) fn queue_write_with_bug(
        &mut self,
        bug: Bug,
        member: MemberIndex,
        ticket: Ticket,
        write: Write,
    ) {
        let incarnation = self.hosts[member].incarnation;
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        let state = &mut running.bug_state;
        let is_history = matches!(
            write,
            Write::Append(_)
                | Write::CurrentEpoch(_)
                | Write::MayHaveLostLog(_)
                | Write::EnsembleId(_)
        );
        let defer = match bug {
            Bug::EpochBeforeHistory => is_history,
            Bug::HistoryNotPersisted => is_history && state.is_truncated,
            Bug::SnapshotNotPersisted => {
                matches!(write, Write::InstallSnapshot(..)) || !state.deferred.is_empty()
            }
            _ => false,
        };
        if defer && running.sync_phase != SyncPhase::Idle {
            state.deferred.push((ticket, write));
            return;
        }
        let truncated_to = match &write {
            Write::Truncate(last) | Write::InstallSnapshot(last, _) => Some(*last),
            Write::Append(txn) => {
                state.last_append = Some((txn.zxid, write.clone()));
                None
            }
            _ => None,
        };
        running
            .jobs
            .push_back(DiskJob::Run(Job::Write(ticket, write)));
        let Some(truncated_to) = truncated_to else {
            if bug == Bug::AckBeforeFsync {
                let written = Event::Peer(member, incarnation, PeerEvent::Persisted(ticket));
                self.schedule(Duration::ZERO, written);
            }
            return;
        };
        state.is_truncated = true;
        state.synced.clear();
        match bug {
            Bug::UncommittedTailInMemory => state.stale_database = running.store.rebuild().ok(),
            Bug::WriteAfterTruncate => {
                if let Some((zxid, late)) = state.last_append.take()
                    && zxid > truncated_to
                {
                    running
                        .jobs
                        .push_back(DiskJob::Run(Job::Write(ticket, late)));
                    self.count_bug_trigger();
                }
            }
            _ => {}
        }
    }

    /// Queues the deferred writes once the member has processed NEWLEADER.
    pub(super) fn flush_deferred(&mut self, member: MemberIndex) {
        let is_early = self.has_bug(Bug::EpochBeforeHistory);
        let incarnation = self.hosts[member].incarnation;
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        let mut deferred = std::mem::take(&mut running.bug_state.deferred);
        let is_epoch = |write: &Write| matches!(write, Write::CurrentEpoch(_));
        let last = deferred.iter().rposition(|(_, write)| is_epoch(write));
        let last = last.filter(|last| is_early && *last > 0);
        if let Some(last) = last {
            let tickets: Vec<_> = deferred.iter().map(|(ticket, _)| *ticket).collect();
            let epoch = deferred.remove(last);
            deferred.retain(|(_, write)| !is_epoch(write));
            deferred.insert(0, epoch);
            // Reassign the tickets so that acknowledgments stay in order.
            let tickets = &tickets[tickets.len() - deferred.len()..];
            for ((slot, _), ticket) in deferred.iter_mut().zip(tickets) {
                *slot = *ticket;
            }
        }
        let deferred = deferred.into_iter();
        let deferred = deferred.map(|(ticket, write)| DiskJob::Run(Job::Write(ticket, write)));
        running.jobs.extend(deferred);
        if last.is_some() {
            self.count_bug_trigger();
        }
    }

    /// Discards or queues the deferred writes when the member steps down, depending on the injected
    /// bug.
    pub(super) fn abandon_deferred(&mut self, member: MemberIndex) {
        // The deferred writes are reported as persisted but never reach the disk. The exception is
        // `EpochBeforeHistory`, which does write them.
        let is_lost = !self.has_bug(Bug::EpochBeforeHistory);
        let incarnation = self.hosts[member].incarnation;
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        running.bug_state.is_truncated = false;
        let deferred = std::mem::take(&mut running.bug_state.deferred);
        let is_triggered = is_lost && !deferred.is_empty();
        running
            .jobs
            .extend(deferred.into_iter().map(|(ticket, write)| {
                if is_lost {
                    DiskJob::Skip(ticket)
                } else {
                    DiskJob::Run(Job::Write(ticket, write))
                }
            }));
        if is_triggered {
            self.count_bug_trigger();
        }
    }

    /// Calls [`Store::run_next`](zk_server_lite::storage::store::Store::run_next), applying the
    /// effects of the injected bug, if any.
    pub(super) fn run_next_job(
        &mut self,
        member: MemberIndex,
        jobs: &mut VecDeque<Job>,
    ) -> Result<Option<PeerEvent>, StorageError> {
        let host = &mut self.hosts[member];
        let (disk, is_crashing) = (host.disk.clone(), host.pending_crash.is_some());
        let Some(running) = &mut host.running else {
            return Ok(None);
        };
        if matches!(jobs.front(), Some(Job::Rebuild))
            && let Some(stale) = running.bug_state.stale_database.take()
        {
            jobs.pop_front();
            self.count_bug_trigger();
            return Ok(Some(PeerEvent::Rebuilt(Box::new(stale))));
        }
        let writes = jobs.iter().map_while(|job| match job {
            Job::Write(ticket, write) => Some((*ticket, write)),
            _ => None,
        });
        let Some((bug, (last, _))) = self.bug.zip(writes.clone().last()) else {
            return running.store.run_next(jobs);
        };
        let mut writes: Vec<_> = writes.map(|(_, write)| write.clone()).collect();
        jobs.drain(..writes.len());
        match bug {
            Bug::EpochAfterHistory => {
                let is_epoch = |write: &Write| matches!(write, Write::CurrentEpoch(_));
                let is_late = writes
                    .windows(2)
                    .any(|pair| is_epoch(&pair[0]) && matches!(pair[1], Write::Append(_)));
                if is_late {
                    // The sort is stable, so truncations and snapshot installs keep their relative
                    // order.
                    writes.sort_by_key(is_epoch);
                    self.bug_triggers += 1;
                }
                running.store.write(writes)?;
            }
            Bug::SnapshotSurvivesTruncate => {
                for write in writes {
                    let survivors = match &write {
                        Write::Truncate(last) => snapshots_after(&disk, *last),
                        _ => Vec::new(),
                    };
                    running.store.write([write])?;
                    for (name, content) in &survivors {
                        disk.put(&Path::new(DATA_DIR).join(VERSION_DIR).join(name), content);
                        self.bug_triggers += 1;
                    }
                }
            }
            Bug::WriteErrorIgnored if !is_crashing => {
                if running.store.write(writes).is_err() {
                    // The failed write is lost, and the disk works again.
                    host.disk = disk.crash(CrashMode::LoseAll);
                    running.snapshot = None;
                    running.store = RunningMember::open(Arc::new(host.disk.clone()))?.0;
                    for job in jobs.drain(..).rev() {
                        running.jobs.push_front(DiskJob::Run(job));
                    }
                    for job in &mut running.jobs {
                        if let DiskJob::Run(Job::Write(ticket, _)) = job {
                            *job = DiskJob::Skip(*ticket);
                        }
                    }
                    self.count_bug_trigger();
                    // Force the member into a new election with its in-memory state intact.
                    self.close_quorum_conns(member);
                }
            }
            _ => running.store.write(writes)?,
        }
        Ok(Some(PeerEvent::Persisted(last)))
    }

    /// Counts the bug as triggered if a member crashes with writes that were acknowledged but not
    /// yet persisted.
    pub(super) fn on_crash_with_bug(&mut self, member: MemberIndex) {
        let running = self.hosts[member].running.as_ref();
        let is_early = self.has_bug(Bug::AckBeforeFsync)
            && running.is_some_and(|running| !running.jobs.is_empty());
        if is_early {
            self.count_bug_trigger();
        }
    }

    /// Returns the disk to use when starting `member`.
    ///
    /// If the injected bug suppresses fsync during startup, also returns a flag for re-enabling
    /// fsync.
    pub(super) fn startup_disk(
        &mut self,
        member: MemberIndex,
    ) -> (Arc<dyn Disk>, Option<Arc<AtomicBool>>) {
        let disk = self.hosts[member].disk.clone();
        if !self.has_bug(Bug::NoFsyncOnStart) {
            return (Arc::new(disk), None);
        }
        if logs(&disk) == logs(&disk.crash(CrashMode::LoseAll)) {
            return (Arc::new(disk), None);
        }
        self.count_bug_trigger();
        let fsync_enabled = Arc::new(AtomicBool::new(false));
        let no_fsync = NoFsyncDisk {
            disk,
            fsync_enabled: Arc::clone(&fsync_enabled),
        };
        (Arc::new(no_fsync), Some(fsync_enabled))
    }

    /// Tracks the transactions that a learner commits during a sync.
    pub(super) fn on_message_with_bug(&mut self, member: MemberIndex, message: &QuorumMessage) {
        if let Some(running) = &mut self.hosts[member].running
            && let QuorumMessage::Commit(zxid) = message
            && running.sync_phase == SyncPhase::Syncing
        {
            running.bug_state.synced.insert(*zxid);
        }
    }

    /// Returns whether to send `message`. Returns `false` for transactions that
    /// [`Bug::CommittedLogGap`] removes from the leader's committed log.
    pub(super) fn should_send_with_bug(
        &mut self,
        member: MemberIndex,
        conn_id: QuorumConnId,
        message: &QuorumMessage,
    ) -> bool {
        let (QuorumMessage::Proposal(zxid, _) | QuorumMessage::Commit(zxid)) = message else {
            return true;
        };
        let running = self.hosts[member].running.as_ref();
        let is_missing = self.has_bug(Bug::CommittedLogGap)
            && self.network.syncing.contains(&(member, conn_id))
            && running.is_some_and(|running| running.bug_state.synced.contains(zxid));
        if is_missing {
            self.count_bug_trigger();
        }
        !is_missing
    }

    /// Returns whether to send a COMMIT that precedes the learner's UPTODATE.
    pub(super) fn should_send_early_commit(&mut self) -> bool {
        let is_lost = self.has_bug(Bug::CommitSkipped);
        if is_lost {
            self.count_bug_trigger();
        }
        !is_lost
    }
}

/// Returns the name and contents of each data file whose name starts with `prefix`.
fn files(disk: &MemoryDisk, prefix: &str) -> VecDeque<(String, Vec<u8>)> {
    let dir = Path::new(DATA_DIR).join(VERSION_DIR);
    let names = disk.list(&dir).unwrap_or_default().into_iter();
    let names = names.filter(|name| name.starts_with(prefix));
    let read = names.filter_map(|name| Some((name.clone(), disk.content(&dir.join(name))?)));
    read.collect()
}

fn logs(disk: &MemoryDisk) -> VecDeque<(String, Vec<u8>)> {
    files(disk, "log.")
}

fn snapshots_after(disk: &MemoryDisk, last: Zxid) -> Vec<(String, Vec<u8>)> {
    let is_after = |name: &str| {
        let zxid = name.strip_prefix("snapshot.");
        let zxid = zxid.and_then(|zxid| i64::from_str_radix(zxid, 16).ok());
        zxid.is_some_and(|zxid| Zxid(zxid) > last)
    };
    let files = files(disk, "snapshot.").into_iter();
    files.filter(|(name, _)| is_after(name)).collect()
}

/// A disk that ignores fsync until `fsync_enabled` is set.
#[derive(Debug)]
struct NoFsyncDisk {
    disk: MemoryDisk,
    fsync_enabled: Arc<AtomicBool>,
}

#[derive(Debug)]
struct NoFsyncFile {
    file: Arc<dyn DiskFile>,
    fsync_enabled: Arc<AtomicBool>,
}

impl NoFsyncDisk {
    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let fsync_enabled = Arc::clone(&self.fsync_enabled);
        Arc::new(NoFsyncFile {
            file,
            fsync_enabled,
        })
    }
}

impl Disk for NoFsyncDisk {
    fn is_shared(&self) -> bool {
        self.disk.is_shared()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.file(self.disk.create(path)?))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.file(self.disk.open(path, write)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.fsync_enabled.load(Ordering::Relaxed) {
            return self.disk.sync_dir(dir);
        }
        Ok(())
    }
}

impl DiskFile for NoFsyncFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_at(bytes, offset)
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.file.set_size(size)
    }

    fn sync(&self) -> io::Result<()> {
        if self.fsync_enabled.load(Ordering::Relaxed) {
            return self.file.sync();
        }
        Ok(())
    }
}
