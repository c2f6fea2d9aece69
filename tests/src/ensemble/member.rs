//! One member: its engine, its files, and what it waits for.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Encode, put_count};
use zk_proto::quorum::ServerId;
use zk_proto::txn::SessionEntry;
use zk_server_lite::ensemble::{MemberDir, MemberStore};
use zk_server_lite::pipeline::{Budget, ConnId, Database, Engine, EngineConfig, Work};
use zk_server_lite::storage::memory::MemoryDisk;
use zk_server_lite::storage::{
    Compression, Disk, LogOptions, SnapshotWriter, StorageError, VERSION_DIR,
};
use zk_server_lite::time::Time;
use zk_server_lite::tree::SnapshotCursor;
use zk_zab::{Ensemble, Found, Limits, Member, Ticket, Write};

use super::checks::Kept;
use super::world::Wrong;

/// Where the files are on each member's own disk.
pub(super) const DIR: &str = "/data";

/// Of all members.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// How much of a snapshot is written at a time.
const PIECE: Work = Work {
    items: 20,
    bytes: 1 << 20,
};

/// A snapshot that is being written.
#[derive(Debug)]
pub(super) struct Snapshot {
    writer: SnapshotWriter,
    cursor: SnapshotCursor,
    has_tables: bool,
}

/// Something for a member's disk.
#[derive(Debug, PartialEq)]
pub(super) enum Job {
    Write(Ticket, Write),
    /// A fault leaves it out, and it counts.
    Skip(Ticket),
    /// Read the state again.
    Rebuild,
}

/// How far a learner is with its leader's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Learns {
    Nothing,
    /// It has heard how it begins,
    History,
    /// and NEWLEADER, which is the end of it.
    End,
}

/// A member that runs.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) engine: Engine,
    pub(super) store: MemberStore,
    /// What its disk had at the start.
    pub(super) found: Kept,
    /// What the disk is to do.
    pub(super) jobs: VecDeque<Job>,
    /// Whether the disk is at work.
    pub(super) is_writing: bool,
    /// When the engine is next told the time.
    pub(super) wakes: Option<Time>,
    /// Connections of clients, by how many there were.
    pub(super) conns: u64,
    /// The snapshot that is being written.
    pub(super) snapshot: Option<Snapshot>,
    /// Whether it is given a leader's history.
    pub(super) learns: Learns,
    /// For faults that are put back.
    pub(super) wrong: Wrong,
}

impl Running {
    /// Reads what a disk has.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
    ) -> Result<(MemberStore, Database, Found), StorageError> {
        let log = LogOptions {
            preallocate: 0,
            ..LogOptions::default()
        };
        let dir = MemberDir {
            data_dir: DIR.into(),
            log,
            extended_types: true,
            ..MemberDir::default()
        };
        MemberStore::open(disk, dir)
    }

    /// Starts with what a disk has, whatever a crash has left there.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) fn start(
        id: ServerId,
        voters: &[ServerId],
        disk: Arc<dyn Disk>,
        now: Time,
        drawn: u64,
    ) -> Result<Self, StorageError> {
        let (store, database, found) = Self::open(disk)?;
        let kept = Kept {
            accepted: found.accepted_epoch,
            current: found.current_epoch,
            last: database.tree.last_zxid(),
        };
        let limits = Limits {
            tick: TICK,
            init: 10,
            sync: 5,
        };
        let zab = Member::start(
            now.since(Time::default()),
            id,
            Ensemble::majority(voters.iter().copied()),
            Bytes::from_static(b"version=0"),
            limits,
            found,
        );
        let config = EngineConfig {
            tick: TICK,
            min_session_timeout: 1000,
            max_session_timeout: 10_000,
            server_id: u8::try_from(id.0).expect("few members"),
            session_start: drawn,
            extended_types: true,
            secret: Some([7; 32].into()),
            // Small enough for images in several pieces.
            piece: Work {
                items: 40,
                ..Budget::PIECE
            },
            ..EngineConfig::default()
        };
        Ok(Self {
            engine: Engine::join(config, database, zab, now),
            store,
            found: kept,
            jobs: VecDeque::new(),
            is_writing: false,
            wakes: None,
            conns: 0,
            snapshot: None,
            learns: Learns::Nothing,
            wrong: Wrong::default(),
        })
    }

    /// Begins to write a snapshot, while transactions go on.
    pub(super) fn begin_snapshot(&mut self, disk: &MemoryDisk) {
        let tree = self.engine.tree();
        let (cursor, disk) = (tree.begin_snapshot(), Arc::new(disk.clone()));
        let dir = Path::new(DIR).join(VERSION_DIR);
        let writer = SnapshotWriter::create(disk, &dir, tree.last_zxid(), Compression::None);
        // Without one the log has everything.
        self.snapshot = writer.ok().map(|writer| Snapshot {
            writer,
            cursor,
            has_tables: false,
        });
    }

    /// Writes a piece of the snapshot. False when it is done.
    pub(super) fn go_on_with_snapshot(&mut self) -> bool {
        let Some(snapshot) = &mut self.snapshot else {
            return false;
        };
        let (tree, mut out) = (self.engine.tree(), BytesMut::new());
        let is_last = if snapshot.has_tables {
            tree.snapshot_nodes(&mut snapshot.cursor, PIECE, &mut out)
        } else {
            let sessions = self.engine.sessions();
            let entries = sessions.map(|(id, timeout)| SessionEntry { id, timeout });
            let entries: Vec<_> = entries.collect();
            put_count(&mut out, entries.len());
            for entry in entries {
                entry.encode(&mut out);
            }
            let mut acls = BytesMut::new();
            while !tree.snapshot_acls(&mut snapshot.cursor, PIECE, &mut acls) {}
            put_count(&mut out, snapshot.cursor.acl_count());
            out.unsplit(acls);
            snapshot.has_tables = true;
            false
        };
        let is_written = snapshot.writer.write(&out).is_ok();
        if is_last
            && is_written
            && let Some(snapshot) = self.snapshot.take()
        {
            let digest = self.engine.snapshot_digest();
            // One that fails is none.
            let _ = snapshot.writer.finish(digest);
        }
        if !is_written {
            self.snapshot = None;
        }
        is_written && !is_last
    }

    /// The next thing to write, unless the state has to be read before.
    pub(super) fn next_write(&mut self) -> Option<Job> {
        match self.jobs.front() {
            None | Some(Job::Rebuild) => None,
            Some(_) => self.jobs.pop_front(),
        }
    }

    /// Whether the state is to be read next.
    pub(super) fn rebuilds(&mut self) -> bool {
        let rebuilds = self.jobs.front() == Some(&Job::Rebuild);
        if rebuilds {
            self.jobs.pop_front();
        }
        rebuilds
    }

    pub(super) fn next_conn(&mut self) -> ConnId {
        self.conns += 1;
        ConnId(self.conns)
    }
}
