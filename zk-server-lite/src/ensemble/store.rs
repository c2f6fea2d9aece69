//! The files of a member: what the ensemble's protocol wants to have written, in the order in which it must be durable.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_zab::{Found, Txn, Write};

use crate::driver::disk::describe;
use crate::driver::due::Length;
use crate::driver::open::save;
use crate::pipeline::Database;
use crate::storage::{
    Compression, DataDir, Disk, Epochs, History, LogEntry, LogOptions, RETAIN_MIN, RecoverOptions,
    Recovered, SnapshotWriter, StorageError, Stretches, TxnLog, length, length_behind, names,
    new_history, purge, recover, tail, truncate,
};
use crate::summary::Summary;

/// Transactions that a member keeps in memory for others.
const KEPT: usize = 500;

/// An empty file beside the snapshots: the log may have less than this member has acknowledged.
const BLANK: &str = "blank";
/// The name of a file that is there if an operator has said that nothing is missing: until there is a leader, each start asks for that again.
const NEW: &str = "new";

/// Bytes of the log that a learner is sent at a time.
const STRETCH: usize = 1 << 20;

/// So many bytes of the log are sent to a learner in any case: an image replaces all that it has, and ends the connections of its clients.
const SHORT: u64 = 8 << 20;

/// Where the files of a member are, and how they are read and written. The names in quotes are those of `zoo.cfg`.
#[derive(Debug, Clone, Default)]
pub struct MemberDir {
    /// `dataDir`: snapshots and epochs.
    pub data_dir: PathBuf,
    /// `dataLogDir`: the log. `None`: where the snapshots are.
    pub data_log_dir: Option<PathBuf>,
    /// How the log is written.
    pub log: LogOptions,
    /// Whether there are containers and nodes with a time to live.
    pub extended_types: bool,
    /// `snapshot.trust.empty`: whether a log without any snapshot is taken for whole.
    pub trust_empty: bool,
}

/// The directory of a member, opened. Its calls block.
#[derive(Debug)]
pub struct MemberStore {
    disk: Arc<dyn Disk>,
    dir: DataDir,
    options: MemberDir,
    /// How much of the log was read at the start because the newest snapshot does not include it.
    since_snapshot: Length,
    /// The unpacked length of that snapshot.
    snapshot_bytes: u64,
    epochs: Epochs,
    /// `None` only while it is cut or read.
    log: Option<TxnLog>,
    /// The image that was read last from a leader.
    image: Vec<Bytes>,
    group: Vec<Txn>,
    /// The log is whole from this transaction on.
    whole: Zxid,
    stretches: Stretches,
    fsync_times: Arc<Summary>,
}

impl MemberStore {
    /// Opens and reads a member's directory: the state of its replica, and what its part in the ensemble begins with.
    ///
    /// # Errors
    /// When another server uses the directory, or it cannot be read or written, or is damaged.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: MemberDir,
    ) -> Result<(Self, Database, Found), StorageError> {
        let dir = DataDir::open(&*disk, &options.data_dir, options.data_log_dir.as_deref())?;
        let (database, found, recovered) = read(&*disk, &dir, &options)?;
        let mut snapshot_bytes = recovered.snapshot_bytes;
        if recovered.snapshot.is_none() {
            // Apache ZooKeeper refuses a log without one, and so does the next start. It is that of the beginning, also if a log was trusted: then the
            // log can still be cut anywhere.
            let (disk, none) = (Arc::clone(&disk), Compression::None);
            let writer = SnapshotWriter::create(disk, dir.snap_dir(), Zxid(0), none)?;
            snapshot_bytes = save(writer, &Database::empty(options.extended_types))?;
        }
        let last = database.tree.last_zxid();
        let epochs = Epochs::open(Arc::clone(&disk), dir.snap_dir(), last)?;
        let log = TxnLog::open(Arc::clone(&disk), dir.log_dir().to_owned(), options.log)?;
        let is_empty = last == Zxid(0) && epochs.current() == 0;
        let is_new = is_empty && is_new(&*disk, &dir, recovered.history)?;
        let found = Found {
            accepted_epoch: epochs.accepted(),
            current_epoch: epochs.current(),
            // Who has followed no leader knows nothing, also if it has been started before. Who has only begun to has a part.
            is_blank: is_empty && !is_new || has_file(&*disk, dir.snap_dir(), BLANK)?,
            ..found
        };
        let store = Self {
            disk,
            dir,
            options,
            since_snapshot: Length {
                transactions: recovered.replayed,
                bytes: recovered.replayed_bytes,
            },
            snapshot_bytes,
            epochs,
            log: Some(log),
            image: Vec::new(),
            group: Vec::new(),
            whole: found.whole,
            stretches: Stretches::default(),
            fsync_times: Arc::default(),
        };
        Ok((store, database, found))
    }

    /// Writes all of it, in order. When this returns, it is durable.
    ///
    /// # Errors
    /// When some of it may not be. Nothing more may be written, and nothing of it acknowledged.
    pub fn write(&mut self, writes: impl IntoIterator<Item = Write>) -> Result<(), StorageError> {
        for write in writes {
            if let Write::Append(txn) = write {
                self.group.push(txn);
                continue;
            }
            self.force()?;
            match write {
                Write::Append(_) => {}
                Write::AcceptedEpoch(epoch) => self.epochs.set_accepted(epoch)?,
                Write::CurrentEpoch(epoch) => self.epochs.set_current(epoch)?,
                Write::Truncate(last) => self.truncate(last)?,
                Write::Install(last) => self.install(last)?,
                Write::Blank(true) => put_file(&*self.disk, self.dir.snap_dir(), BLANK)?,
                Write::Blank(false) => self.remove(self.dir.snap_dir(), |name| name == BLANK)?,
            }
        }
        self.force()
    }

    /// What comes behind this transaction in the log, or a part of it, and the one before that. `None` if the log is not known to be whole
    /// there, or if an image may take its place and is shorter than all that comes behind. Also if it cannot be read, which is logged: an old file may
    /// be purged at any time, and this member does not need it.
    pub fn read_log(&mut self, last: Zxid, or_image: bool) -> Option<(Zxid, Vec<Txn>)> {
        self.try_read_log(last, or_image).unwrap_or_else(|error| {
            let error = describe(&error);
            tracing::error!(
                error,
                "cannot read the log for another member, which is sent the whole tree instead"
            );
            None
        })
    }

    fn try_read_log(
        &mut self,
        last: Zxid,
        or_image: bool,
    ) -> Result<Option<(Zxid, Vec<Txn>)>, StorageError> {
        if last < self.whole || or_image && self.is_image_shorter(last)? {
            return Ok(None);
        }
        let (disk, log_dir) = (&*self.disk, self.dir.log_dir());
        let read = self.stretches.next(disk, log_dir, last, STRETCH)?;
        let read = read.filter(|(_, entries)| !entries.is_empty());
        Ok(read.map(|(floor, entries)| (floor, entries.into_iter().map(txn).collect())))
    }

    fn is_image_shorter(&self, last: Zxid) -> Result<bool, StorageError> {
        let behind = length_behind(&*self.disk, self.dir.log_dir(), last)?;
        if behind <= SHORT {
            return Ok(false);
        }
        // The tree was as long when the last snapshot was taken.
        let dir = self.dir.snap_dir();
        let listed = self.disk.list(dir).map_err(StorageError::io("list", dir))?;
        let zxid = |name: &String| names::parse_snapshot(name).map(|(zxid, _)| zxid);
        let newest = listed.iter().max_by_key(|name| zxid(name));
        let Some(newest) = newest.filter(|name| zxid(name).is_some()) else {
            return Ok(false);
        };
        Ok(length(&*self.disk, &dir.join(newest))? < behind)
    }

    /// Keeps the image that came from a leader, for [`Write::Install`].
    pub fn keep_image(&mut self, image: Vec<Bytes>) {
        self.image = image;
    }

    /// Reads the state again, after it was cut.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn rebuild(&mut self) -> Result<Database, StorageError> {
        // Reading removes what looks unfinished, and so does the file that an open log has prepared.
        self.end_log()?;
        let (database, ..) = read(&*self.disk, &self.dir, &self.options)?;
        self.begin_log()?;
        Ok(database)
    }

    /// Adds the duration of every later fsync of the log to `summary`.
    pub(crate) fn record_fsyncs(&mut self, summary: Arc<Summary>) {
        if let Some(log) = &mut self.log {
            log.record_fsyncs(Arc::clone(&summary));
        }
        self.fsync_times = summary;
    }

    /// The log, for whoever counts what is in it.
    pub(crate) fn log(&mut self) -> Option<&mut TxnLog> {
        self.log.as_mut()
    }

    /// How much of the log was read at the start because the newest snapshot does not include it.
    pub(crate) fn since_snapshot(&self) -> Length {
        self.since_snapshot
    }

    /// The unpacked length of that snapshot.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Where the snapshots are.
    pub(crate) fn snap_dir(&self) -> &Path {
        self.dir.snap_dir()
    }

    /// Where the logs are.
    pub(crate) fn log_dir(&self) -> &Path {
        self.dir.log_dir()
    }

    /// Removes old snapshots, and logs that nobody needs.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub(crate) fn purge(&self) -> Result<(), StorageError> {
        let (snap_dir, log_dir) = (self.dir.snap_dir(), self.dir.log_dir());
        purge(&*self.disk, snap_dir, log_dir, RETAIN_MIN).map(drop)
    }

    /// Ends the log cleanly.
    ///
    /// # Errors
    /// When what was written may not be durable.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.log.take().map_or(Ok(()), TxnLog::close)
    }

    fn force(&mut self) -> Result<(), StorageError> {
        if self.group.is_empty() {
            return Ok(());
        }
        if let Some(log) = &mut self.log {
            log.append(self.group.iter().map(|txn| (txn.zxid, &txn.bytes[..])))?;
            log.force()?;
        }
        self.group.clear();
        Ok(())
    }

    /// The snapshots first: one that is left would bring back what is cut.
    fn truncate(&mut self, last: Zxid) -> Result<(), StorageError> {
        self.end_log()?;
        self.remove(self.dir.snap_dir(), |name| {
            names::parse_snapshot(name).is_some_and(|(zxid, _)| zxid > last)
        })?;
        self.whole = self.whole.min(last);
        match truncate(&*self.disk, self.dir.log_dir(), last) {
            // A snapshot has all that is kept.
            Err(StorageError::NothingToKeep { .. }) => self.remove_logs(|_| true)?,
            cut => drop(cut?),
        }
        self.begin_log()
    }

    fn install(&mut self, last: Zxid) -> Result<(), StorageError> {
        self.end_log()?;
        let epoch = self.epochs.current().max(last.epoch());
        self.epochs.announce_current(epoch)?;
        let image = std::mem::take(&mut self.image);
        let mut writer = SnapshotWriter::create(
            Arc::clone(&self.disk),
            self.dir.snap_dir(),
            last,
            Compression::None,
        )?;
        for piece in image {
            writer.write(&piece)?;
        }
        writer.finish(None)?;
        // All of it is another history.
        self.remove_logs(|_| true)?;
        self.remove(self.dir.snap_dir(), |name| {
            names::parse_snapshot(name).is_some_and(|(zxid, _)| zxid != last)
        })?;
        self.epochs.adopt_current(epoch)?;
        self.whole = last;
        self.begin_log()
    }

    fn end_log(&mut self) -> Result<(), StorageError> {
        // The files may be other ones afterwards.
        self.stretches = Stretches::default();
        self.log.take().map_or(Ok(()), TxnLog::close)
    }

    fn begin_log(&mut self) -> Result<(), StorageError> {
        let dir = self.dir.log_dir().to_owned();
        let mut log = TxnLog::open(Arc::clone(&self.disk), dir, self.options.log)?;
        log.record_fsyncs(Arc::clone(&self.fsync_times));
        self.log = Some(log);
        Ok(())
    }

    /// The newest first: a crash in between leaves a history without a hole.
    fn remove_logs(&self, goes: impl Fn(Zxid) -> bool) -> Result<(), StorageError> {
        let is_log = |name: &str| names::parse_log(name).is_some_and(&goes);
        self.remove(self.dir.log_dir(), is_log)
    }

    fn remove(&self, dir: &Path, goes: impl Fn(&str) -> bool) -> Result<(), StorageError> {
        let listed = self.disk.list(dir).map_err(StorageError::io("list", dir))?;
        let mut names: Vec<_> = listed.into_iter().filter(|name| goes(name)).collect();
        names.sort_by_key(|name| {
            let zxid = names::parse_snapshot(name).map(|(zxid, _)| zxid);
            let zxid = names::parse_log(name).or(zxid);
            std::cmp::Reverse(zxid)
        });
        for name in names {
            let path = dir.join(name);
            self.disk
                .remove(&path)
                .map_err(StorageError::io("remove", &path))?;
            self.disk
                .sync_dir(dir)
                .map_err(StorageError::io("force", dir))?;
        }
        Ok(())
    }
}

fn has_file(disk: &dyn Disk, dir: &Path, name: &str) -> Result<bool, StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    Ok(names.iter().any(|other| other == name))
}

/// Makes an empty file that stays.
fn put_file(disk: &dyn Disk, dir: &Path, name: &str) -> Result<(), StorageError> {
    let path = dir.join(name);
    let file = disk.create(&path);
    let made = file.and_then(|file| file.sync());
    made.map_err(StorageError::io("write", &path))?;
    disk.sync_dir(dir).map_err(StorageError::io("force", dir))
}

/// Whether an operator has said that a directory without a history lacks none, now or before.
fn is_new(disk: &dyn Disk, dir: &DataDir, found: History) -> Result<bool, StorageError> {
    if has_file(disk, dir.snap_dir(), NEW)? {
        return Ok(true);
    }
    let options = RecoverOptions {
        autocreate: false,
        ..RecoverOptions::default()
    };
    let is_new = found == History::New
        || new_history(disk, dir.snap_dir(), dir.log_dir(), &options)? == History::New;
    if is_new {
        put_file(disk, dir.snap_dir(), NEW)?;
    }
    Ok(is_new)
}

/// The state that the files lead to, the end of the log, and how much was read.
fn read(
    disk: &dyn Disk,
    dir: &DataDir,
    options: &MemberDir,
) -> Result<(Database, Found, Recovered), StorageError> {
    let mut database = Database::empty(options.extended_types);
    let options = RecoverOptions {
        trust_empty: options.trust_empty,
        autocreate: false,
        ..RecoverOptions::default()
    };
    let recovered = recover(disk, dir.snap_dir(), dir.log_dir(), &options, &mut database)?;
    let base = recovered.snapshot.unwrap_or_default();
    let (floor, entries) = tail(disk, dir.log_dir(), base, KEPT)?;
    let found = Found {
        floor,
        txns: entries.into_iter().map(txn).collect(),
        whole: base,
        differs: database.digest_mismatch().is_some(),
        ..Found::default()
    };
    Ok((database, found, recovered))
}

fn txn(entry: LogEntry) -> Txn {
    Txn {
        zxid: entry.zxid,
        bytes: entry.payload,
    }
}
