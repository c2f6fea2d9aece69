//! What disks and networks do if a fault is put back. Each has an occasion when something happens that would not happen without it: a fault that
//! never has one cannot be found.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::QuorumMessage;
use zk_server_lite::pipeline::{Database, PeerEvent};
use zk_server_lite::storage::memory::{Crash, MemoryDisk};
use zk_server_lite::storage::{Disk, DiskFile, StorageError, VERSION_DIR};
use zk_zab::{Link, Ticket, Write};

use super::{At, Event, World};
use crate::ensemble::bugs::Bug;
use crate::ensemble::member::{DIR, Job, Learns, Running};

/// What a member with a fault keeps besides.
#[derive(Debug, Default)]
pub(in crate::ensemble) struct Wrong {
    /// What is to be written when the leader says NEWLEADER.
    held: Vec<(Ticket, Write)>,
    /// The log was cut since the leader began to give its history.
    is_cut: bool,
    /// The state from before the log was cut.
    rebuilt: Option<Database>,
    /// What was written last.
    last_append: Option<(Zxid, Write)>,
    /// What came from a leader before NEWLEADER.
    learnt: BTreeSet<Zxid>,
}

impl World {
    /// The fault has shown itself.
    fn has_occasion(&mut self) {
        self.occasions += 1;
    }

    fn is_wrong(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// A member wants this to be written.
    pub(super) fn write_wrongly(&mut self, bug: Bug, at: At, ticket: Ticket, write: Write) {
        let life = self.places[at].life;
        let Some(running) = self.running(at, life) else {
            return;
        };
        let wrong = &mut running.wrong;
        let is_history = matches!(
            write,
            Write::Append(_) | Write::CurrentEpoch(_) | Write::Blank(_)
        );
        let waits = match bug {
            Bug::EpochBeforeHistory => is_history,
            Bug::HistoryNotStored => is_history && wrong.is_cut,
            Bug::ImageNotStored => matches!(write, Write::Install(_)) || !wrong.held.is_empty(),
            _ => false,
        };
        if waits && running.learns != Learns::Nothing {
            wrong.held.push((ticket, write));
            return;
        }
        let cut = match &write {
            Write::Truncate(last) | Write::Install(last) => Some(*last),
            Write::Append(txn) => {
                wrong.last_append = Some((txn.zxid, write.clone()));
                None
            }
            _ => None,
        };
        running.jobs.push_back(Job::Write(ticket, write));
        let Some(cut) = cut else {
            if bug == Bug::AnswersBeforeForce {
                let written = Event::Peer(at, life, PeerEvent::Written(ticket));
                self.schedule(Duration::ZERO, written);
            }
            return;
        };
        wrong.is_cut = true;
        wrong.learnt.clear();
        match bug {
            Bug::TailInMemory => wrong.rebuilt = running.store.rebuild().ok(),
            Bug::WritesAfterCut => {
                if let Some((zxid, late)) = wrong.last_append.take()
                    && zxid > cut
                {
                    running.jobs.push_back(Job::Write(ticket, late));
                    self.has_occasion();
                }
            }
            _ => {}
        }
    }

    /// The leader has said NEWLEADER, and the member has heard it.
    pub(super) fn write_held(&mut self, at: At) {
        let is_early = self.is_wrong(Bug::EpochBeforeHistory);
        let life = self.places[at].life;
        let Some(running) = self.running(at, life) else {
            return;
        };
        let mut held = std::mem::take(&mut running.wrong.held);
        let is_epoch = |write: &Write| matches!(write, Write::CurrentEpoch(_));
        let last = held.iter().rposition(|(_, write)| is_epoch(write));
        let last = last.filter(|last| is_early && *last > 0);
        if let Some(last) = last {
            let tickets: Vec<_> = held.iter().map(|(ticket, _)| *ticket).collect();
            let epoch = held.remove(last);
            held.retain(|(_, write)| !is_epoch(write));
            held.insert(0, epoch);
            // The answers keep their order all the same.
            let tickets = &tickets[tickets.len() - held.len()..];
            for ((its, _), ticket) in held.iter_mut().zip(tickets) {
                *its = *ticket;
            }
        }
        let held = held.into_iter();
        let held = held.map(|(ticket, write)| Job::Write(ticket, write));
        running.jobs.extend(held);
        if last.is_some() {
            self.has_occasion();
        }
    }

    /// The member gives up what it was doing.
    pub(super) fn forget_held(&mut self, at: At) {
        // Only the memory has it, and that counts.
        let is_lost = !self.is_wrong(Bug::EpochBeforeHistory);
        let life = self.places[at].life;
        let Some(running) = self.running(at, life) else {
            return;
        };
        running.wrong.is_cut = false;
        let held = std::mem::take(&mut running.wrong.held);
        let is_occasion = is_lost && !held.is_empty();
        running.jobs.extend(held.into_iter().map(|(ticket, write)| {
            if is_lost {
                Job::Skip(ticket)
            } else {
                Job::Write(ticket, write)
            }
        }));
        if is_occasion {
            self.has_occasion();
        }
    }

    /// The disk is at work.
    pub(super) fn store_wrongly(
        &mut self,
        bug: Bug,
        at: At,
        mut writes: Vec<Write>,
    ) -> Result<(), StorageError> {
        let place = &mut self.places[at];
        let (disk, is_off) = (place.disk.clone(), place.ends.is_some());
        let Some(running) = &mut place.running else {
            return Ok(());
        };
        match bug {
            Bug::EpochBehindHistory => {
                let is_epoch = |write: &Write| matches!(write, Write::CurrentEpoch(_));
                let is_late = writes
                    .windows(2)
                    .any(|pair| is_epoch(&pair[0]) && matches!(pair[1], Write::Append(_)));
                if is_late {
                    // What cuts the log or replaces it keeps its place.
                    writes.sort_by_key(is_epoch);
                    self.has_occasion();
                }
                self.store(at, writes)
            }
            Bug::SnapshotBehindCut => {
                for write in writes {
                    let kept = match &write {
                        Write::Truncate(last) => snapshots_behind(&disk, *last),
                        _ => Vec::new(),
                    };
                    running.store.write([write])?;
                    for (name, content) in &kept {
                        disk.put(&Path::new(DIR).join(VERSION_DIR).join(name), content);
                        self.occasions += 1;
                    }
                }
                Ok(())
            }
            Bug::ErrorPassedOver => match running.store.write(writes) {
                Err(_) if !is_off => {
                    // The failed write is gone, and the disk is well again.
                    place.disk = disk.crash(Crash::LoseAll);
                    running.snapshot = None;
                    running.store = Running::open(Arc::new(place.disk.clone()))?.0;
                    for job in &mut running.jobs {
                        if let Job::Write(ticket, _) = job {
                            *job = Job::Skip(*ticket);
                        }
                    }
                    self.has_occasion();
                    // It gives up its role, and looks for a leader with what it has in memory.
                    self.unlink(at);
                    Ok(())
                }
                done => done,
            },
            _ => running.store.write(writes),
        }
    }

    /// The state that a member reads from its disk.
    pub(super) fn rebuild_wrongly(&mut self, at: At) -> Option<Database> {
        let running = self.places[at].running.as_mut()?;
        let rebuilt = running.wrong.rebuilt.take()?;
        self.has_occasion();
        Some(rebuilt)
    }

    /// A member ends, and its disk with it.
    pub(super) fn ends_wrongly(&mut self, at: At) {
        let running = self.places[at].running.as_ref();
        let is_early = self.is_wrong(Bug::AnswersBeforeForce)
            && running.is_some_and(|running| !running.jobs.is_empty());
        if is_early {
            self.has_occasion();
        }
    }

    /// The disk from which a member starts.
    pub(super) fn disk_of(&mut self, at: At) -> (Arc<dyn Disk>, Option<Arc<AtomicBool>>) {
        let disk = self.places[at].disk.clone();
        if !self.is_wrong(Bug::UnforcedStart) {
            return (Arc::new(disk), None);
        }
        if logs(&disk) == logs(&disk.crash(Crash::LoseAll)) {
            return (Arc::new(disk), None);
        }
        self.has_occasion();
        let forces = Arc::new(AtomicBool::new(false));
        let unforced = Unforced {
            disk,
            forces: Arc::clone(&forces),
        };
        (Arc::new(unforced), Some(forces))
    }

    /// A learner has heard this from its leader.
    pub(super) fn hears_wrongly(&mut self, at: At, message: &QuorumMessage) {
        if let Some(running) = &mut self.places[at].running
            && let QuorumMessage::Commit(zxid) = message
            && running.learns == Learns::History
        {
            running.wrong.learnt.insert(*zxid);
        }
    }

    /// A leader says this, before NEWLEADER or behind it. Whether the learner hears it.
    pub(super) fn says_wrongly(&mut self, at: At, link: Link, message: &QuorumMessage) -> bool {
        let (QuorumMessage::Proposal(zxid, _) | QuorumMessage::Commit(zxid)) = message else {
            return true;
        };
        let running = self.places[at].running.as_ref();
        let is_missing = self.is_wrong(Bug::HoleInMemory)
            && self.network.gives.contains(&(at, link))
            && running.is_some_and(|running| running.wrong.learnt.contains(zxid));
        if is_missing {
            self.has_occasion();
        }
        !is_missing
    }

    /// What is committed before a learner is told that it is up to date. Whether it takes that.
    pub(super) fn commits_early(&mut self) -> bool {
        let is_lost = self.is_wrong(Bug::CommitPassedOver);
        if is_lost {
            self.has_occasion();
        }
        !is_lost
    }
}

/// The files of a member whose names begin so.
fn files(disk: &MemoryDisk, begin: &str) -> VecDeque<(String, Vec<u8>)> {
    let dir = Path::new(DIR).join(VERSION_DIR);
    let names = disk.list(&dir).unwrap_or_default().into_iter();
    let names = names.filter(|name| name.starts_with(begin));
    let read = names.filter_map(|name| Some((name.clone(), disk.content(&dir.join(name))?)));
    read.collect()
}

fn logs(disk: &MemoryDisk) -> VecDeque<(String, Vec<u8>)> {
    files(disk, "log.")
}

fn snapshots_behind(disk: &MemoryDisk, last: Zxid) -> Vec<(String, Vec<u8>)> {
    let goes_further = |name: &str| {
        let zxid = name.strip_prefix("snapshot.");
        let zxid = zxid.and_then(|zxid| i64::from_str_radix(zxid, 16).ok());
        zxid.is_some_and(|zxid| Zxid(zxid) > last)
    };
    let files = files(disk, "snapshot.").into_iter();
    files.filter(|(name, _)| goes_further(name)).collect()
}

/// A disk that forces nothing at first.
#[derive(Debug)]
struct Unforced {
    disk: MemoryDisk,
    forces: Arc<AtomicBool>,
}

#[derive(Debug)]
struct UnforcedFile {
    file: Arc<dyn DiskFile>,
    forces: Arc<AtomicBool>,
}

impl Unforced {
    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let forces = Arc::clone(&self.forces);
        Arc::new(UnforcedFile { file, forces })
    }
}

impl Disk for Unforced {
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

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.forces.load(Ordering::Relaxed) {
            return self.disk.sync_dir(dir);
        }
        Ok(())
    }
}

impl DiskFile for UnforcedFile {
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
        if self.forces.load(Ordering::Relaxed) {
            return self.file.sync();
        }
        Ok(())
    }
}
