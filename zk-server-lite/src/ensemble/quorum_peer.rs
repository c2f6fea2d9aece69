//! What makes a server a member: its place in the ensemble, and the threads that connect its engine to the others and to its files.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_zab::{Member, QuorumConfig, QuorumConnId, Role, Ticket, Timeouts, Write};

use super::group_commit::{WriteBatch, txn_bytes};
use super::inbox::{Inbox, Incoming};
use super::store::{MemberStore, MemberStoreOptions};
use super::tcp_transport::{HostPort, MemberPorts, TcpTransport, TransportConfig};
use super::transport::PeerTransport;
use crate::Secret;
use crate::config::{EnsembleConfig, ServerConfig};
use crate::driver::clock::wall_ms;
use crate::driver::disk::error_chain;
use crate::driver::open::{compression, log_options};
use crate::driver::shared::Shared;
use crate::driver::shutdown::{Failure, ShuttingDown};
use crate::driver::snapshot_policy::SnapshotPolicy;
use crate::driver::snapshotter::Snapshotter;
use crate::pipeline::{Command, Database, PeerEvent, SnapshotDecoder};
use crate::server::StartError;
use crate::storage::{Disk, StorageError};
use crate::time::Time;

/// Events that are told to the engine before others get its lock.
const MAX_EVENTS_PER_BATCH: usize = 64;

/// Transactions of this length are taken from a leader, whatever `jute.maxbuffer` is here.
const MIN_PEER_TXN_LIMIT_BYTES: usize = 64 << 20;

/// How long to look away at most, whatever the engine says.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A server's place in an ensemble.
#[derive(Debug, Clone)]
pub(crate) struct QuorumPeer {
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) id: ServerId,
    pub(crate) quorum_config: QuorumConfig,
    /// The text of all members, as `/zookeeper/config` has it.
    pub(crate) config_text: Bytes,
    pub(crate) timeouts: Timeouts,
    /// Of all members, so that sessions can move; `None` if some may be members of Apache ZooKeeper.
    pub(crate) secret: Option<Secret>,
}

/// Something for the thread that writes the files.
#[derive(Debug)]
pub(super) enum DiskJob {
    Write(Ticket, Write),
    Rebuild,
    ReadLog(QuorumConnId, Zxid, bool),
    StageSnapshot(Vec<Bytes>),
}

#[derive(Debug, Default)]
struct DiskQueue {
    state: Mutex<DiskQueueState>,
    not_empty: Condvar,
}

#[derive(Debug, Default)]
struct DiskQueueState {
    jobs: Vec<DiskJob>,
    /// Whether the thread sleeps, and nobody has woken it.
    is_sleeping: bool,
    is_closed: bool,
}

/// What the engine's lock leads to, on a member.
#[derive(Debug)]
pub(crate) struct QuorumIo {
    peer: QuorumPeer,
    inbox: Arc<Inbox>,
    disk_queue: Arc<DiskQueue>,
    disk: Arc<dyn Disk>,
}

/// What a thread of a member does.
type ThreadFn = Box<dyn FnOnce(&Arc<Shared>) + Send>;

/// The threads of a member, and what keeps others away from its files.
#[derive(Debug)]
pub(crate) struct MemberThreads {
    threads: Vec<JoinHandle<()>>,
    snapshotter: Arc<Snapshotter>,
    log_dir: PathBuf,
}

impl QuorumPeer {
    /// That of a server which is a process of its own.
    pub(crate) fn from_config(
        config: &EnsembleConfig,
        tick: Duration,
        max_txn_bytes: usize,
    ) -> Result<Self, StartError> {
        let voters = config.members.iter().filter(|member| !member.is_observer);
        let voters = voters.map(|member| ServerId(member.id));
        let groups = config.groups.iter().map(|(group_id, members)| {
            let members = members.iter().copied().map(ServerId).collect();
            (*group_id, members)
        });
        let weights = config.weights.iter();
        let weights = weights.map(|(id, weight)| (ServerId(*id), *weight));
        let quorum_config = match config.groups.is_empty() {
            true => Ok(QuorumConfig::majority(voters)),
            false => QuorumConfig::hierarchical(voters, &groups.collect(), &weights.collect()),
        };
        let quorum_config = quorum_config.map_err(|error| {
            let reason = std::io::Error::new(std::io::ErrorKind::InvalidInput, error);
            StartError::system("use the groups of the configuration")(reason)
        })?;
        let members = config.members.iter().map(|member| {
            let port = |port| HostPort {
                host: member.host.clone(),
                port,
            };
            let ports = MemberPorts {
                quorum: port(member.quorum_port),
                election: port(member.election_port),
            };
            (ServerId(member.id), ports)
        });
        if config.session_secret.is_none() {
            tracing::warn!(
                "zkServerLite.sessionSecret is not set: session passwords can be computed from \
                 session ids, so any client can hijack a session. Once no member runs Apache \
                 ZooKeeper, set the same secret of at least 16 characters on all of them; that \
                 ends all existing sessions"
            );
        }
        let transport_config = TransportConfig {
            my_id: ServerId(config.my_id),
            members: members.collect(),
            connect_timeout: config.connect_timeout,
            // The others may take longer ones than this member.
            max_txn_bytes: max_txn_bytes
                .saturating_mul(2)
                .max(MIN_PEER_TXN_LIMIT_BYTES),
            listen_on_all_ips: config.listen_on_all_ips,
        };
        Ok(Self {
            transport: Arc::new(TcpTransport::new(transport_config)),
            id: ServerId(config.my_id),
            quorum_config,
            config_text: config.to_config_string().into(),
            timeouts: Timeouts {
                tick_time: tick,
                init_limit: config.init_limit,
                sync_limit: config.sync_limit,
            },
            secret: config.session_secret.clone(),
        })
    }

    /// Reads the files, and makes the member.
    pub(crate) fn open(
        &self,
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
        now: Time,
    ) -> Result<(MemberStore, Database, Member), StorageError> {
        let options = MemberStoreOptions {
            data_dir: data_dir.to_owned(),
            data_log_dir: config.data_log_dir.clone(),
            log: log_options(config),
            extended_types: config.extended_types,
            trust_empty: config.trust_empty,
        };
        let (store, database, recovered) = MemberStore::open(disk, options)?;
        tracing::info!(member = self.id.0, data = %data_dir.display(), last = %database.tree.last_zxid(), "is a member of an ensemble");
        if recovered.may_have_lost_log {
            tracing::warn!(
                member = self.id.0,
                "has no history, and may have lost one: it does not vote before all others have said that they have none either, or have a leader. \
                 In an ensemble that has never had data, a file named initialize in the data directory says that nothing is missing"
            );
        }
        let zab = Member::start(
            now.since(Time::default()),
            self.id,
            self.quorum_config.clone(),
            self.config_text.clone(),
            self.timeouts,
            recovered,
        );
        Ok((store, database, zab))
    }

    /// The top byte of the ids of its sessions.
    pub(crate) fn server_id(&self) -> u8 {
        // As Apache ZooKeeper does it with greater numbers.
        self.id.0.to_le_bytes()[0]
    }

    /// Takes the place.
    pub(crate) fn join(&self, disk: Arc<dyn Disk>) -> std::io::Result<QuorumIo> {
        Ok(QuorumIo {
            inbox: self.transport.join()?,
            peer: self.clone(),
            disk_queue: Arc::default(),
            disk,
        })
    }
}

impl QuorumIo {
    pub(crate) fn id(&self) -> ServerId {
        self.peer.id
    }

    /// Takes what the engine wants to have done, while its lock is held: so the order stays.
    pub(crate) fn submit(&self, commands: &mut Vec<Command>, deadline: Option<Time>) {
        // Each lock is taken once for all orders.
        let is_local = |command: &mut Command| {
            matches!(
                command,
                Command::Write(..)
                    | Command::Rebuild
                    | Command::LogReason(_)
                    | Command::DigestMismatch(_)
            )
        };
        let jobs = commands.extract_if(.., is_local).filter_map(|command| match command {
            Command::Write(ticket, write) => {
                self.inbox.on_write_queued(txn_bytes(&write));
                Some(DiskJob::Write(ticket, write))
            }
            Command::Rebuild => Some(DiskJob::Rebuild),
            Command::LogReason(reason) => {
                tracing::info!(member = self.peer.id.0, reason, "looks for a leader");
                None
            }
            Command::DigestMismatch(zxid) => {
                tracing::error!(
                    member = self.peer.id.0,
                    %zxid,
                    "the tree is not what the leader has after this transaction, and is replaced"
                );
                None
            }
            _ => None,
        });
        self.disk_queue.push(jobs);
        for command in &*commands {
            if let Command::RoleChanged(role) = command {
                self.log_role(*role);
            }
        }
        if !commands.is_empty() {
            self.peer.transport.execute(&mut commands.drain(..));
        }
        if let Some(deadline) = deadline {
            self.inbox.wake_at(deadline);
        }
    }

    fn log_role(&self, role: Role) {
        let member = self.peer.id.0;
        match role {
            // The reason has been told.
            Role::Looking => {}
            Role::Leading(epoch) => tracing::info!(member, epoch, "leads the ensemble"),
            Role::Following(epoch, leader) => {
                tracing::info!(member, epoch, leader = leader.0, "follows a leader");
            }
        }
    }

    /// Whether this member's threads have done everything, and sleep.
    pub(crate) fn is_idle(&self) -> bool {
        self.inbox.is_idle() && lock(&self.disk_queue.state).is_sleeping
    }

    /// Starts the threads.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        mut store: MemberStore,
        disk: Arc<dyn Disk>,
    ) -> std::io::Result<MemberThreads> {
        store.record_fsyncs(Arc::clone(&shared.metrics.fsync));
        let log_dir = store.log_dir().to_owned();
        let snapshotter = Arc::new(Snapshotter::new(
            disk,
            store.snap_dir().to_owned(),
            compression(&shared.config),
            store.snapshot_bytes(),
        ));
        snapshotter.attach(shared);
        let spawn = |name: &str, run: ThreadFn| {
            let shared = Arc::clone(shared);
            let builder = std::thread::Builder::new().name(name.to_owned());
            builder.spawn(move || run(&shared))
        };
        let thread_snapshotter = Arc::clone(&snapshotter);
        let write: ThreadFn = Box::new(|shared| run_log_thread(shared, store, thread_snapshotter));
        Ok(MemberThreads {
            threads: vec![
                spawn("zk-log", write)?,
                spawn("zk-peers", Box::new(|shared| run_peer_thread(shared)))?,
            ],
            snapshotter,
            log_dir,
        })
    }

    /// Leaves the ensemble.
    pub(crate) fn leave(&self) {
        self.peer.transport.leave();
        self.inbox.close();
        lock(&self.disk_queue.state).is_closed = true;
        self.disk_queue.not_empty.notify_one();
    }
}

impl MemberThreads {
    /// What `autopurge` does at each interval.
    pub(crate) fn purger(&self, retain: usize) -> impl Fn() + Send + Sync + 'static {
        self.snapshotter.purger(self.log_dir.clone(), retain, true)
    }

    pub(crate) fn join(self) {
        for thread in self.threads {
            // A panic has ended the server by itself.
            let _ = thread.join();
        }
    }
}

impl DiskQueue {
    fn push(&self, jobs: impl IntoIterator<Item = DiskJob>) {
        let mut state = lock(&self.state);
        state.jobs.extend(jobs);
        // To wake somebody takes a system call, also if nobody sleeps.
        let should_wake = !state.jobs.is_empty() && std::mem::take(&mut state.is_sleeping);
        drop(state);
        if should_wake {
            self.not_empty.notify_one();
        }
    }

    /// Waits for something to do. False when there will be no more.
    fn recv_all(&self, out: &mut Vec<DiskJob>) -> bool {
        let mut state = lock(&self.state);
        while state.jobs.is_empty() && !state.is_closed {
            state.is_sleeping = true;
            state = (self.not_empty.wait(state)).unwrap_or_else(PoisonError::into_inner);
        }
        state.is_sleeping = false;
        out.append(&mut state.jobs);
        !out.is_empty()
    }
}

/// The thread that hears the other members.
fn run_peer_thread(shared: &Shared) {
    let _guard = shared.shutdown.panic_guard("thread of the ensemble");
    let Some(quorum) = &shared.quorum else {
        return;
    };
    let mut snapshot = None;
    let mut incoming = VecDeque::new();
    // What the member wants first. One that is alone hears of nobody who would make it go on.
    let started = shared.with_engine(|engine, now| engine.run_pending(now, wall_ms()));
    while started.is_ok() {
        let Ok(deadline) = shared.lock().map(|locked| locked.engine.quorum_deadline()) else {
            return;
        };
        let now = shared.clock.now();
        let until = deadline.map_or(now + MAX_POLL_INTERVAL, |deadline| {
            deadline.min(now + MAX_POLL_INTERVAL)
        });
        let is_open = quorum
            .inbox
            .recv_all(until.since(now), until, &mut incoming);
        shared.faults.park_while_paused(&shared.shutdown);
        if !is_open || shared.faults.is_crashed() || shared.shutdown.token().is_cancelled() {
            return;
        }
        if dispatch_incoming(shared, quorum, &mut incoming, &mut snapshot).is_err() {
            return;
        }
    }
}

/// Tells the engine what has arrived, and then the time.
fn dispatch_incoming(
    shared: &Shared,
    quorum: &QuorumIo,
    incoming: &mut VecDeque<Incoming>,
    snapshot: &mut Option<(QuorumConnId, SnapshotDecoder)>,
) -> Result<(), ShuttingDown> {
    while !incoming.is_empty() {
        let mut accepts = Vec::new();
        let mut decoded = None;
        if let Some(Incoming::SnapshotChunk(conn_id, chunk)) = incoming.front_mut() {
            // Without the engine's lock: it may take long.
            decoded = read_snapshot_chunk(quorum, snapshot, *conn_id, std::mem::take(chunk));
            incoming.pop_front();
        }
        shared.with_engine(|engine, now| {
            let is_expected = match &decoded {
                Some((PeerEvent::SnapshotReceived(conn_id, _), _)) => {
                    engine.expects_snapshot(*conn_id)
                }
                _ => true,
            };
            if is_expected && let Some((event, chunks)) = decoded.take() {
                quorum.disk_queue.push(chunks.map(DiskJob::StageSnapshot));
                engine.on_peer_event(event, now, wall_ms());
            }
            let is_chunk = |next: &Incoming| matches!(next, Incoming::SnapshotChunk(..));
            let first_chunk = incoming.iter().position(is_chunk);
            let count = first_chunk
                .unwrap_or(incoming.len())
                .min(MAX_EVENTS_PER_BATCH);
            for next in incoming.drain(..count) {
                let event = match next {
                    Incoming::Event(event) => event,
                    Incoming::ConnectRequest(accept_id) => {
                        accepts.extend(
                            engine
                                .next_quorum_conn_id()
                                .map(|conn_id| (conn_id, accept_id)),
                        );
                        continue;
                    }
                    Incoming::ReadLog(conn_id, last_zxid, allow_snapshot) => {
                        quorum.disk_queue.push([DiskJob::ReadLog(
                            conn_id,
                            last_zxid,
                            allow_snapshot,
                        )]);
                        continue;
                    }
                    Incoming::SnapshotChunk(..) => continue,
                };
                if let PeerEvent::Message(conn_id, QuorumMessage::Snap(zxid)) = &event {
                    let decoder = SnapshotDecoder::new(*zxid, shared.config.extended_types);
                    *snapshot = Some((*conn_id, decoder));
                }
                engine.on_peer_event(event, now, wall_ms());
            }
        })?;
        for (conn_id, accept_id) in accepts {
            quorum.peer.transport.accept(conn_id, accept_id);
        }
    }
    let abandoned = shared.with_engine(|engine, now| {
        let is_due = |deadline| deadline <= now;
        if engine.quorum_deadline().is_some_and(is_due) {
            engine.tick_quorum(now, wall_ms());
        }
        // Whoever has ended the connection, the rest will never come.
        snapshot.take_if(|(from, _)| !engine.expects_snapshot(*from))
    })?;
    // Without the engine's lock: it may be large.
    drop(abandoned);
    Ok(())
}

/// Reads a piece of an image. `None` if nobody waits for it any more. What is to be written of a whole image comes with it.
fn read_snapshot_chunk(
    quorum: &QuorumIo,
    snapshot: &mut Option<(QuorumConnId, SnapshotDecoder)>,
    conn_id: QuorumConnId,
    chunk: Bytes,
) -> Option<(PeerEvent, Option<Vec<Bytes>>)> {
    // The next one is made meanwhile.
    quorum.peer.transport.ack_snapshot_chunk(conn_id);
    let (_, decoder) = snapshot.as_mut().filter(|(from, _)| *from == conn_id)?;
    match decoder.decode_chunk(chunk) {
        Ok(false) => Some((PeerEvent::SnapshotProgress(conn_id), None)),
        Ok(true) => {
            let (database, chunks) = snapshot.take()?.1.finish();
            Some((
                PeerEvent::SnapshotReceived(conn_id, Box::new(database)),
                Some(chunks),
            ))
        }
        Err(error) => {
            *snapshot = None;
            tracing::error!(%error, "a leader has sent a state that cannot be read; the connection ends");
            Some((PeerEvent::QuorumDisconnected(conn_id), None))
        }
    }
}

/// The thread that writes the files.
fn run_log_thread(shared: &Arc<Shared>, store: MemberStore, snapshotter: Arc<Snapshotter>) {
    let _guard = shared.shutdown.panic_guard("log thread");
    let Some(quorum) = &shared.quorum else {
        return;
    };
    let mut writer = DiskWriter {
        snapshot_policy: SnapshotPolicy::new(
            &shared.config,
            store.since_snapshot(),
            Arc::clone(&snapshotter),
        ),
        snapshotter,
        store,
        is_in_memory: !quorum.disk.is_shared(),
    };
    let mut jobs = Vec::new();
    while quorum.disk_queue.recv_all(&mut jobs) {
        shared.faults.park_while_paused(&shared.shutdown);
        if shared.faults.is_crashed() {
            return;
        }
        match run_disk_jobs(shared, &quorum.inbox, &mut writer, &mut jobs) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                shared.shutdown.fail(Failure::Disk(error_chain(&error)));
                return;
            }
            Err(ShuttingDown) => return,
        }
    }
    writer.snapshotter.join();
    if let Err(error) = writer.store.close() {
        tracing::error!(%error, "cannot end the log cleanly");
    }
}

/// A member's files, and when its next snapshot is due.
struct DiskWriter {
    store: MemberStore,
    snapshotter: Arc<Snapshotter>,
    snapshot_policy: SnapshotPolicy,
    /// Nobody purges them by hand.
    is_in_memory: bool,
}

impl DiskWriter {
    fn write(&mut self, batch: Vec<Write>) -> Result<(), StorageError> {
        let rewrites_files =
            |write: &Write| matches!(write, Write::Truncate(_) | Write::InstallSnapshot(_));
        let files_guard = batch
            .iter()
            .any(rewrites_files)
            .then(|| self.snapshotter.lock_files());
        let count = batch.len();
        self.store.write(batch)?;
        drop(files_guard);
        let Some(log) = self.store.log() else {
            return Ok(());
        };
        let before = log.size();
        self.snapshot_policy.on_appended(log, count)?;
        // A new file was begun, and so was a snapshot.
        if self.is_in_memory && log.size() < before {
            self.store.purge()?;
        }
        Ok(())
    }
}

fn run_disk_jobs(
    shared: &Shared,
    inbox: &Inbox,
    writer: &mut DiskWriter,
    jobs: &mut Vec<DiskJob>,
) -> Result<Result<(), StorageError>, ShuttingDown> {
    let notify_engine = |event| {
        // It may have been paused while it wrote.
        shared.faults.park_while_paused(&shared.shutdown);
        if shared.faults.is_crashed() {
            return Err(ShuttingDown);
        }
        shared.with_engine(|engine, now| engine.on_peer_event(event, now, wall_ms()))
    };
    let mut jobs = jobs.drain(..).peekable();
    while let Some(job) = jobs.next() {
        let outcome = match job {
            DiskJob::Write(ticket, write) => {
                let batch = WriteBatch::collect(ticket, write, &mut jobs);
                let written = writer.write(batch.writes);
                written.map(|()| {
                    inbox.on_write_persisted(batch.bytes);
                    Some(PeerEvent::Persisted(batch.last_ticket))
                })
            }
            DiskJob::StageSnapshot(snapshot) => {
                writer.store.stage_snapshot(snapshot);
                Ok(None)
            }
            DiskJob::ReadLog(conn_id, last_zxid, allow_snapshot) => {
                let result = writer.store.read_log(last_zxid, allow_snapshot);
                Ok(Some(PeerEvent::LogRead(conn_id, result)))
            }
            DiskJob::Rebuild => {
                // It would remove a snapshot that is being written.
                let _files_guard = writer.snapshotter.lock_files();
                let start = Instant::now();
                let result = writer.store.rebuild();
                shared.metrics.recovery.add(start.elapsed());
                result.map(|database| Some(PeerEvent::Rebuilt(Box::new(database))))
            }
        };
        match outcome {
            Ok(Some(event)) => notify_engine(event)?,
            Ok(None) => {}
            Err(error) => return Ok(Err(error)),
        }
    }
    Ok(Ok(()))
}

/// These locks guard plain values that no panic leaves half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use zk_proto::txn::{Txn, TxnHeader, encode_txn};
    use zk_proto::{OpCode, SessionId, Xid};

    use super::super::memory_transport::{MemberTransport, MemoryTransport};
    use super::*;
    use crate::storage::memory::MemoryDisk;

    fn single_member_peer() -> QuorumPeer {
        let id = ServerId(1);
        QuorumPeer {
            transport: Arc::new(MemberTransport {
                transport: Arc::new(MemoryTransport::new([id])),
                index: 0,
            }),
            id,
            quorum_config: QuorumConfig::majority([id]),
            config_text: Bytes::new(),
            timeouts: Timeouts {
                tick_time: Duration::from_secs(2),
                init_limit: 10,
                sync_limit: 5,
            },
            secret: None,
        }
    }

    /// `dataLogDir` and `snapshot.trust.empty`, and how much was read at the start, from which the next snapshot follows.
    #[test]
    fn member_recovery_honors_data_log_dir_and_trust_empty() {
        let disk = Arc::new(MemoryDisk::new());
        let mut config = ServerConfig {
            data_log_dir: Some("/logs".into()),
            pre_alloc_kb: 0,
            ..ServerConfig::default()
        };
        let open = |config: &ServerConfig| {
            let disk = Arc::<MemoryDisk>::clone(&disk);
            single_member_peer().open(disk, Path::new("/data"), config, Time::default())
        };
        let (mut store, ..) = open(&config).unwrap();
        let zxid = Zxid::new(1, 1);
        let header = TxnHeader {
            client_id: SessionId(7),
            cxid: Xid(0),
            zxid,
            time: 0,
            op: OpCode::CREATE_SESSION,
        };
        let mut bytes = BytesMut::new();
        let session = Txn::CreateSession { timeout: 10_000 };
        encode_txn(&header, &session, None, &mut bytes);
        let bytes = bytes.freeze();
        let append = Write::Append(zk_zab::Txn { zxid, bytes });
        let epochs = [Write::AcceptedEpoch(1), Write::CurrentEpoch(1)];
        store.write(epochs.into_iter().chain([append])).unwrap();
        store.close().unwrap();
        let logs = disk.list(Path::new("/logs/version-2")).unwrap();
        assert_eq!(logs, ["log.100000001"]);

        let snapshot = Path::new("/data/version-2/snapshot.0");
        disk.remove(snapshot).unwrap();
        assert!(matches!(
            open(&config),
            Err(StorageError::NoSnapshot { .. })
        ));
        config.trust_empty = true;
        let (store, database, _) = open(&config).unwrap();
        assert_eq!(database.tree.last_zxid(), zxid);
        assert_eq!(store.since_snapshot().transactions, 1);
        // From now on nobody has to be trusted.
        drop(store);
        config.trust_empty = false;
        assert_eq!(open(&config).unwrap().1.tree.last_zxid(), zxid);
    }
}
