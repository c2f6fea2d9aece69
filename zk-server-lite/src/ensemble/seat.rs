//! What makes a server a member: its place in the ensemble, and the threads that connect its engine to the others and to its files.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_zab::{Ensemble, Limits, Link, Member, Role, Ticket, Write};

use super::group::{Group, length};
use super::inbox::{Inbox, Incoming};
use super::network::Network;
use super::sockets::{Addresses, HostPort, MemberPorts, Sockets};
use super::store::{MemberDir, MemberStore};
use crate::Secret;
use crate::config::{EnsembleConfig, ServerConfig};
use crate::driver::clock::wall_ms;
use crate::driver::disk::describe;
use crate::driver::due::Due;
use crate::driver::halt::{Failure, Halted};
use crate::driver::open::{compression, log_options};
use crate::driver::shared::Shared;
use crate::driver::snapshots::Snapshots;
use crate::pipeline::{Database, ImageReader, Order, PeerEvent};
use crate::server::StartError;
use crate::storage::{Disk, StorageError};
use crate::time::Time;

/// Events that are told to the engine before others get its lock.
const AT_ONCE: usize = 64;

/// Transactions of this length are taken from a leader, whatever `jute.maxbuffer` is here.
const LONGEST_OF_OTHERS: usize = 64 << 20;

/// How long to look away at most, whatever the engine says.
const LONGEST: Duration = Duration::from_secs(1);

/// A server's place in an ensemble.
#[derive(Debug, Clone)]
pub(crate) struct Seat {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) id: ServerId,
    pub(crate) ensemble: Ensemble,
    /// The text of all members, as `/zookeeper/config` has it.
    pub(crate) config: Bytes,
    pub(crate) limits: Limits,
    /// Of all members, so that sessions can move; `None` if some may be members of Apache ZooKeeper.
    pub(crate) secret: Option<Secret>,
}

/// Something for the thread that writes the files.
#[derive(Debug)]
pub(super) enum Job {
    Write(Ticket, Write),
    Rebuild,
    ReadLog(Link, Zxid, bool),
    Image(Vec<Bytes>),
}

#[derive(Debug, Default)]
struct Jobs {
    state: Mutex<ToDo>,
    news: Condvar,
}

#[derive(Debug, Default)]
struct ToDo {
    jobs: Vec<Job>,
    /// Whether the thread sleeps, and nobody has woken it.
    sleeps: bool,
    is_closed: bool,
}

/// What the engine's lock leads to, on a member.
#[derive(Debug)]
pub(crate) struct Peers {
    seat: Seat,
    inbox: Arc<Inbox>,
    jobs: Arc<Jobs>,
    disk: Arc<dyn Disk>,
}

/// What a thread of a member does.
type Run = Box<dyn FnOnce(&Arc<Shared>) + Send>;

/// The threads of a member, and what keeps others away from its files.
#[derive(Debug)]
pub(crate) struct MemberThreads {
    threads: Vec<JoinHandle<()>>,
    snapshots: Arc<Snapshots>,
    log_dir: PathBuf,
}

impl Seat {
    /// That of a server which is a process of its own.
    pub(crate) fn on_network(
        config: &EnsembleConfig,
        tick: Duration,
        max_txn: usize,
    ) -> Result<Self, StartError> {
        let voters = config.members.iter().filter(|member| !member.is_observer);
        let voters = voters.map(|member| ServerId(member.id));
        let groups = config.groups.iter().map(|(group, members)| {
            let members = members.iter().copied().map(ServerId).collect();
            (*group, members)
        });
        let weights = config.weights.iter();
        let weights = weights.map(|(id, weight)| (ServerId(*id), *weight));
        let ensemble = match config.groups.is_empty() {
            true => Ok(Ensemble::majority(voters)),
            false => Ensemble::hierarchical(voters, &groups.collect(), &weights.collect()),
        };
        let ensemble = ensemble.map_err(|bad| {
            let reason = std::io::Error::new(std::io::ErrorKind::InvalidInput, bad);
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
        let addresses = Addresses {
            me: ServerId(config.my_id),
            members: members.collect(),
            patience: config.connect_timeout,
            // The others may take longer ones than this member.
            longest: max_txn.saturating_mul(2).max(LONGEST_OF_OTHERS),
            listens_everywhere: config.listens_on_all_ips,
        };
        Ok(Self {
            network: Arc::new(Sockets::new(addresses)),
            id: ServerId(config.my_id),
            ensemble,
            config: config.text().into(),
            limits: Limits {
                tick,
                init: config.init_limit,
                sync: config.sync_limit,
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
        let dir = MemberDir {
            data_dir: data_dir.to_owned(),
            data_log_dir: config.data_log_dir.clone(),
            log: log_options(config),
            extended_types: config.extended_types,
            trust_empty: config.trust_empty,
        };
        let (store, database, found) = MemberStore::open(disk, dir)?;
        tracing::info!(member = self.id.0, data = %data_dir.display(), last = %database.tree.last_zxid(), "is a member of an ensemble");
        if found.is_blank {
            tracing::warn!(
                member = self.id.0,
                "has no history, and may have lost one: it does not vote before all others have said that they have none either, or have a leader. \
                 In an ensemble that has never had data, a file named initialize in the data directory says that nothing is missing"
            );
        }
        let zab = Member::start(
            now.since(Time::default()),
            self.id,
            self.ensemble.clone(),
            self.config.clone(),
            self.limits,
            found,
        );
        Ok((store, database, zab))
    }

    /// The top byte of the ids of its sessions.
    pub(crate) fn server_id(&self) -> u8 {
        // As Apache ZooKeeper does it with greater numbers.
        self.id.0.to_le_bytes()[0]
    }

    /// Takes the place.
    pub(crate) fn take(&self, disk: Arc<dyn Disk>) -> std::io::Result<Peers> {
        Ok(Peers {
            inbox: self.network.join()?,
            seat: self.clone(),
            jobs: Arc::default(),
            disk,
        })
    }
}

impl Peers {
    pub(crate) fn id(&self) -> ServerId {
        self.seat.id
    }

    /// Takes what the engine wants to have done, while its lock is held: so the order stays.
    pub(crate) fn submit(&self, orders: &mut Vec<Order>, deadline: Option<Time>) {
        // Each lock is taken once for all orders.
        let ours = |order: &mut Order| {
            matches!(
                order,
                Order::Write(..) | Order::Rebuild | Order::Note(_) | Order::Differs(_)
            )
        };
        let jobs = orders.extract_if(.., ours).filter_map(|order| match order {
            Order::Write(ticket, write) => {
                self.inbox.will_write(length(&write));
                Some(Job::Write(ticket, write))
            }
            Order::Rebuild => Some(Job::Rebuild),
            Order::Note(reason) => {
                tracing::info!(member = self.seat.id.0, reason, "looks for a leader");
                None
            }
            Order::Differs(zxid) => {
                tracing::error!(
                    member = self.seat.id.0,
                    %zxid,
                    "the tree is not what the leader has after this transaction, and is replaced"
                );
                None
            }
            _ => None,
        });
        self.jobs.push(jobs);
        for order in &*orders {
            if let Order::Role(role) = order {
                self.log_role(*role);
            }
        }
        if !orders.is_empty() {
            self.seat.network.execute(&mut orders.drain(..));
        }
        if let Some(deadline) = deadline {
            self.inbox.wake_at(deadline);
        }
    }

    fn log_role(&self, role: Role) {
        let member = self.seat.id.0;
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
        self.inbox.is_idle() && lock(&self.jobs.state).sleeps
    }

    /// Starts the threads.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        mut store: MemberStore,
        disk: Arc<dyn Disk>,
    ) -> std::io::Result<MemberThreads> {
        store.record_fsyncs(Arc::clone(&shared.metrics.fsync));
        let log_dir = store.log_dir().to_owned();
        let snapshots = Arc::new(Snapshots::new(
            disk,
            store.snap_dir().to_owned(),
            compression(&shared.config),
            store.snapshot_bytes(),
        ));
        snapshots.start(shared);
        let spawn = |name: &str, run: Run| {
            let shared = Arc::clone(shared);
            let named = std::thread::Builder::new().name(name.to_owned());
            named.spawn(move || run(&shared))
        };
        let its = Arc::clone(&snapshots);
        let write: Run = Box::new(|shared| write_files(shared, store, its));
        Ok(MemberThreads {
            threads: vec![
                spawn("zk-log", write)?,
                spawn("zk-peers", Box::new(|shared| listen(shared)))?,
            ],
            snapshots,
            log_dir,
        })
    }

    /// Leaves the ensemble.
    pub(crate) fn leave(&self) {
        self.seat.network.leave();
        self.inbox.close();
        lock(&self.jobs.state).is_closed = true;
        self.jobs.news.notify_one();
    }
}

impl MemberThreads {
    /// What `autopurge` does at each interval.
    pub(crate) fn purger(&self, retain: usize) -> impl Fn() + Send + Sync + 'static {
        self.snapshots.purger(self.log_dir.clone(), retain, true)
    }

    pub(crate) fn join(self) {
        for thread in self.threads {
            // A panic has ended the server by itself.
            let _ = thread.join();
        }
    }
}

impl Jobs {
    fn push(&self, jobs: impl IntoIterator<Item = Job>) {
        let mut state = lock(&self.state);
        state.jobs.extend(jobs);
        // To wake somebody takes a system call, also if nobody sleeps.
        let wakes = !state.jobs.is_empty() && std::mem::take(&mut state.sleeps);
        drop(state);
        if wakes {
            self.news.notify_one();
        }
    }

    /// Waits for something to do. False when there will be no more.
    fn take(&self, into: &mut Vec<Job>) -> bool {
        let mut state = lock(&self.state);
        while state.jobs.is_empty() && !state.is_closed {
            state.sleeps = true;
            state = (self.news.wait(state)).unwrap_or_else(PoisonError::into_inner);
        }
        state.sleeps = false;
        into.append(&mut state.jobs);
        !into.is_empty()
    }
}

/// The thread that hears the other members.
fn listen(shared: &Shared) {
    let _guard = shared.halt.guard("thread of the ensemble");
    let Some(peers) = &shared.peers else {
        return;
    };
    let mut image = None;
    let mut incoming = VecDeque::new();
    // What the member wants first. One that is alone hears of nobody who would make it go on.
    let begun = shared.with_engine(|engine, now| engine.go_on(now, wall_ms()));
    while begun.is_ok() {
        let Ok(deadline) = shared.lock().map(|locked| locked.engine.member_deadline()) else {
            return;
        };
        let now = shared.clock.now();
        let until = deadline.map_or(now + LONGEST, |deadline| deadline.min(now + LONGEST));
        let goes_on = peers.inbox.take(until.since(now), until, &mut incoming);
        shared.faults.park_while_frozen(&shared.halt);
        if !goes_on || shared.faults.is_crashed() || shared.halt.token().is_cancelled() {
            return;
        }
        if pass_on(shared, peers, &mut incoming, &mut image).is_err() {
            return;
        }
    }
}

/// Tells the engine what has arrived, and then the time.
fn pass_on(
    shared: &Shared,
    peers: &Peers,
    incoming: &mut VecDeque<Incoming>,
    image: &mut Option<(Link, ImageReader)>,
) -> Result<(), Halted> {
    while !incoming.is_empty() {
        let mut callers = Vec::new();
        let mut read = None;
        if let Some(Incoming::Image(link, piece)) = incoming.front_mut() {
            // Without the engine's lock: it may take long.
            read = read_piece(peers, image, *link, std::mem::take(piece));
            incoming.pop_front();
        }
        shared.with_engine(|engine, now| {
            let is_awaited = match &read {
                Some((PeerEvent::Image(link, _), _)) => engine.expects_image(*link),
                _ => true,
            };
            if is_awaited && let Some((event, file)) = read.take() {
                peers.jobs.push(file.map(Job::Image));
                engine.peer(event, now, wall_ms());
            }
            let is_piece = |next: &Incoming| matches!(next, Incoming::Image(..));
            let pieces = incoming.iter().position(is_piece);
            let count = pieces.unwrap_or(incoming.len()).min(AT_ONCE);
            for next in incoming.drain(..count) {
                let event = match next {
                    Incoming::Event(event) => event,
                    Incoming::Dialled(caller) => {
                        callers.extend(engine.next_link().map(|link| (link, caller)));
                        continue;
                    }
                    Incoming::ReadLog(link, last, or_image) => {
                        peers.jobs.push([Job::ReadLog(link, last, or_image)]);
                        continue;
                    }
                    Incoming::Image(..) => continue,
                };
                if let PeerEvent::Message(link, QuorumMessage::Snap(zxid)) = &event {
                    let reader = ImageReader::new(*zxid, shared.config.extended_types);
                    *image = Some((*link, reader));
                }
                engine.peer(event, now, wall_ms());
            }
        })?;
        for (link, caller) in callers {
            peers.seat.network.accept(link, caller);
        }
    }
    let abandoned = shared.with_engine(|engine, now| {
        let is_due = |deadline| deadline <= now;
        if engine.member_deadline().is_some_and(is_due) {
            engine.tick_as_member(now, wall_ms());
        }
        // Whoever has ended the connection, the rest will never come.
        image.take_if(|(from, _)| !engine.expects_image(*from))
    })?;
    // Without the engine's lock: it may be large.
    drop(abandoned);
    Ok(())
}

/// Reads a piece of an image. `None` if nobody waits for it any more. What is to be written of a whole image comes with it.
fn read_piece(
    peers: &Peers,
    image: &mut Option<(Link, ImageReader)>,
    link: Link,
    piece: Bytes,
) -> Option<(PeerEvent, Option<Vec<Bytes>>)> {
    // The next one is made meanwhile.
    peers.seat.network.take_piece(link);
    let (_, reader) = image.as_mut().filter(|(from, _)| *from == link)?;
    match reader.read(piece) {
        Ok(false) => Some((PeerEvent::ImageGoesOn(link), None)),
        Ok(true) => {
            let (database, pieces) = image.take()?.1.finish();
            Some((PeerEvent::Image(link, Box::new(database)), Some(pieces)))
        }
        Err(error) => {
            *image = None;
            tracing::error!(%error, "a leader has sent a state that cannot be read; the connection ends");
            Some((PeerEvent::Unlinked(link), None))
        }
    }
}

/// The thread that writes the files.
fn write_files(shared: &Arc<Shared>, store: MemberStore, snapshots: Arc<Snapshots>) {
    let _guard = shared.halt.guard("log thread");
    let Some(peers) = &shared.peers else {
        return;
    };
    let mut files = Files {
        due: Due::new(
            &shared.config,
            store.since_snapshot(),
            Arc::clone(&snapshots),
        ),
        snapshots,
        store,
        is_in_memory: !peers.disk.is_shared(),
    };
    let mut jobs = Vec::new();
    while peers.jobs.take(&mut jobs) {
        shared.faults.park_while_frozen(&shared.halt);
        if shared.faults.is_crashed() {
            return;
        }
        match do_jobs(shared, &peers.inbox, &mut files, &mut jobs) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                shared.halt.fail(Failure::Disk(describe(&error)));
                return;
            }
            Err(Halted) => return,
        }
    }
    files.snapshots.stop();
    if let Err(error) = files.store.close() {
        tracing::error!(%error, "cannot end the log cleanly");
    }
}

/// A member's files, and when its next snapshot is due.
struct Files {
    store: MemberStore,
    snapshots: Arc<Snapshots>,
    due: Due,
    /// Nobody purges them by hand.
    is_in_memory: bool,
}

impl Files {
    fn write(&mut self, group: Vec<Write>) -> Result<(), StorageError> {
        let replaces = |write: &Write| matches!(write, Write::Truncate(_) | Write::Install(_));
        let held = group.iter().any(replaces).then(|| self.snapshots.hold());
        let count = group.len();
        self.store.write(group)?;
        drop(held);
        let Some(log) = self.store.log() else {
            return Ok(());
        };
        let before = log.size();
        self.due.count(log, count)?;
        // A new file was begun, and so was a snapshot.
        if self.is_in_memory && log.size() < before {
            self.store.purge()?;
        }
        Ok(())
    }
}

fn do_jobs(
    shared: &Shared,
    inbox: &Inbox,
    files: &mut Files,
    jobs: &mut Vec<Job>,
) -> Result<Result<(), StorageError>, Halted> {
    let tell = |event| {
        // It may have been paused while it wrote.
        shared.faults.park_while_frozen(&shared.halt);
        if shared.faults.is_crashed() {
            return Err(Halted);
        }
        shared.with_engine(|engine, now| engine.peer(event, now, wall_ms()))
    };
    let mut jobs = jobs.drain(..).peekable();
    while let Some(job) = jobs.next() {
        let done = match job {
            Job::Write(ticket, write) => {
                let group = Group::begin(ticket, write, &mut jobs);
                let written = files.write(group.writes);
                written.map(|()| {
                    inbox.has_written(group.bytes);
                    Some(PeerEvent::Written(group.last))
                })
            }
            Job::Image(image) => {
                files.store.keep_image(image);
                Ok(None)
            }
            Job::ReadLog(link, last, or_image) => {
                let read = files.store.read_log(last, or_image);
                Ok(Some(PeerEvent::LogRead(link, read)))
            }
            Job::Rebuild => {
                // It would remove a snapshot that is being written.
                let _held = files.snapshots.hold();
                let start = Instant::now();
                let read = files.store.rebuild();
                shared.metrics.recovery.add(start.elapsed());
                read.map(|database| Some(PeerEvent::Rebuilt(Box::new(database))))
            }
        };
        match done {
            Ok(Some(event)) => tell(event)?,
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

    use super::super::hub::{Hub, HubPlace};
    use super::*;
    use crate::storage::memory::MemoryDisk;

    fn seat() -> Seat {
        let id = ServerId(1);
        Seat {
            network: Arc::new(HubPlace {
                hub: Arc::new(Hub::new([id])),
                place: 0,
            }),
            id,
            ensemble: Ensemble::majority([id]),
            config: Bytes::new(),
            limits: Limits {
                tick: Duration::from_secs(2),
                init: 10,
                sync: 5,
            },
            secret: None,
        }
    }

    /// `dataLogDir` and `snapshot.trust.empty`, and how much was read at the start, from which the next snapshot follows.
    #[test]
    fn a_member_reads_its_files_as_the_configuration_says() {
        let disk = Arc::new(MemoryDisk::new());
        let mut config = ServerConfig {
            data_log_dir: Some("/logs".into()),
            pre_alloc_kb: 0,
            ..ServerConfig::default()
        };
        let open = |config: &ServerConfig| {
            let disk = Arc::<MemoryDisk>::clone(&disk);
            seat().open(disk, Path::new("/data"), config, Time::default())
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
