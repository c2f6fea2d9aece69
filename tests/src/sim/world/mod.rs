//! `World`: the members, and whatever connects them, in simulated time. Here are the members and the time; networks and disks have files of their
//! own.

mod client_conns;
mod disks;
mod injected_bugs;
mod interruption;
mod network;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_server_lite::pipeline::{Command, Engine, PeerEvent};
use zk_server_lite::storage::memory::{CrashMode, MemoryDisk};
use zk_server_lite::time::Time;
use zk_zab::{QuorumConnId, Role};

use super::Recorder;
use super::bugs::Bug;
use super::member::{DiskJob, RunningMember, SyncPhase};
use super::tamper::Tamper;
pub use client_conns::ClientConnId;
use client_conns::ClientConns;
pub(super) use injected_bugs::BugState;
pub use interruption::Interruption;
use interruption::Interruptions;
use network::Network;

/// The wall clock at the start.
const START_WALL_MS: i64 = 1_700_000_000_000;

/// A disk that has nothing else to do.
const DEFAULT_DISK_LATENCY: Duration = Duration::from_millis(3);

/// Why members look for a leader, if nothing is wrong but what the simulation does to them.
const EXPECTED_STEP_DOWN_REASONS: [&str; 10] = [
    "a learner has accepted a later epoch",
    "no quorum follows any more",
    "no quorum has agreed in time",
    "the connection to the leader is lost",
    "the disk cannot go back to this transaction",
    "the epoch has no more numbers",
    "the leader proposes an epoch that is over, or that cannot be",
    "the leader says nothing",
    "this history does not help",
    "too few accept the epoch for the first time",
];

/// A member: its number in the list of all.
type MemberIndex = usize;

/// Something that will happen.
#[derive(Debug)]
enum Event {
    /// To a member, if it still runs as it did.
    Peer(MemberIndex, u64, PeerEvent),
    /// An image comes on this connection.
    SnapshotChunk(MemberIndex, u64, QuorumConnId, Bytes),
    /// Somebody dials.
    Connect(MemberIndex, u64, QuorumConnId, MemberIndex),
    /// A disk is done.
    DiskIoDone(MemberIndex, u64),
    /// An engine wants to hear the time, or has more to do.
    Wakeup(MemberIndex, u64),
    /// A member goes on with its snapshot.
    WriteSnapshot(MemberIndex, u64),
    /// A client's frame arrives.
    Frame(ClientConnId, Bytes),
    /// A member that stood still goes on.
    Resume(MemberIndex),
}

#[derive(Debug)]
struct Host {
    id: ServerId,
    is_voter: bool,
    disk: MemoryDisk,
    /// How long each write takes at most.
    disk_latency: Duration,
    /// The disk does a few more steps, and the member ends like this.
    pending_crash: Option<CrashMode>,
    /// Until then the process stands still.
    paused_until: Time,
    /// What has come to it meanwhile, in order.
    deferred: VecDeque<Event>,
    running: Option<RunningMember>,
    /// Counts the starts.
    incarnation: u64,
}

/// Members, their disks, their clients, and the networks between them.
#[derive(Debug)]
pub struct World {
    /// A fault that is put back.
    pub bug: Option<Bug>,
    /// How often that one has made a difference.
    pub bug_triggers: u64,
    /// A member that is not sent what the leader says.
    pub tampered: Option<(usize, Tamper)>,
    /// Hears of whatever happens.
    pub recorder: Recorder,
    now: Time,
    /// The total length of all pauses.
    paused: Duration,
    rng: Rng,
    hosts: Vec<Host>,
    events: BinaryHeap<Reverse<(Time, u64)>>,
    pending: BTreeMap<u64, Event>,
    sequence: u64,
    network: Network,
    client_conns: ClientConns,
    interruptions: Interruptions,
    unexpected_step_down: Option<String>,
}

impl World {
    /// Members that are started for the first time. The last ones only observe.
    #[must_use]
    pub fn new(seed: u64, voters: usize, observers: usize) -> Self {
        let members = voters + observers;
        let hosts = (1..=members).map(|id| Host {
            id: ServerId(i64::try_from(id).expect("few members")),
            is_voter: id <= voters,
            disk: MemoryDisk::new(),
            disk_latency: DEFAULT_DISK_LATENCY,
            pending_crash: None,
            paused_until: Time::default(),
            deferred: VecDeque::new(),
            running: None,
            incarnation: 0,
        });
        let mut world = Self {
            bug: None,
            bug_triggers: 0,
            tampered: None,
            recorder: Recorder::new(members, voters),
            now: Time::from_millis(1000),
            paused: Duration::ZERO,
            rng: Rng::with_seed(seed),
            hosts: hosts.collect(),
            events: BinaryHeap::new(),
            pending: BTreeMap::new(),
            sequence: 0,
            network: Network::default(),
            client_conns: ClientConns::default(),
            interruptions: Interruptions::default(),
            unexpected_step_down: None,
        };
        for member in 0..members {
            world.start(member);
        }
        world
    }

    /// Now.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// Returns the elapsed time without pauses, during which a member's timeouts cannot fire.
    #[must_use]
    pub fn unpaused_time(&self) -> Duration {
        // The offset keeps a pause that has only just started from making this negative.
        self.now.since(Time::default()) + Duration::from_secs(3600) - self.paused
    }

    /// How many things have been planned to happen: a number that grows with each step.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.sequence
    }

    /// How many members there are, running or not.
    #[must_use]
    pub fn members(&self) -> usize {
        self.hosts.len()
    }

    /// The engine of a member that runs.
    #[must_use]
    pub fn engine(&self, member: usize) -> Option<&Engine> {
        self.hosts[member]
            .running
            .as_ref()
            .map(|running| &running.engine)
    }

    /// What a member does.
    #[must_use]
    pub fn role(&self, member: usize) -> Option<Role> {
        self.engine(member)?.role()
    }

    /// Who leads and serves.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let is_leading = |member: &usize| matches!(self.role(*member), Some(Role::Leading(_)));
        (0..self.members()).find(is_leading)
    }

    fn wall_ms(&self) -> i64 {
        START_WALL_MS + i64::try_from(self.now.as_millis()).unwrap_or(i64::MAX)
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.schedule_at(self.now + after, event);
    }

    fn schedule_at(&mut self, time: Time, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse((time, self.sequence)));
        self.pending.insert(self.sequence, event);
    }

    /// Starts a member with what its disk has. It may end at once, if its disk does: see [`crash_after_disk_steps`](Self::crash_after_disk_steps).
    pub fn start(&mut self, member: usize) {
        let voters = self.hosts.iter().filter(|host| host.is_voter);
        let voters: Vec<_> = voters.map(|host| host.id).collect();
        let session_id_seed = self.rng.u64(..);
        let (disk, fsync_enabled) = self.startup_disk(member);
        let host = &mut self.hosts[member];
        assert!(host.running.is_none(), "it runs already");
        host.incarnation += 1;
        self.interruptions.on_start(member);
        host.paused_until = Time::default();
        let running = match RunningMember::start(host.id, &voters, disk, self.now, session_id_seed)
        {
            Ok(running) => running,
            Err(error) => {
                let crash = host.pending_crash.take();
                let crash =
                    crash.unwrap_or_else(|| panic!("member {member} does not start: {error}"));
                host.disk = host.disk.crash(crash);
                self.recorder.trace(self.now, || {
                    format!("member {member} ends as it starts ({crash:?})")
                });
                return;
            }
        };
        self.recorder
            .on_start(self.now, member, running.initial_state);
        host.running = Some(running);
        if let Some(fsync_enabled) = fsync_enabled {
            fsync_enabled.store(true, Ordering::Relaxed);
        }
        // It was for the process that ended, but who dials finds the new one.
        for event in std::mem::take(&mut self.hosts[member].deferred) {
            self.schedule_at(self.now, event);
        }
        for other in 0..self.members() {
            self.connect_election(member, other);
        }
        self.drain(member);
    }

    /// A member ends, and its disk keeps what such a crash leaves.
    pub fn crash(&mut self, member: usize, crash: CrashMode) {
        if self.hosts[member].running.is_none() {
            return;
        }
        if self.bug.is_some() {
            self.on_crash_with_bug(member);
        }
        self.recorder
            .trace(self.now, || format!("member {member} ends ({crash:?})"));
        let host = &mut self.hosts[member];
        host.running = None;
        let was_killed = crash == CrashMode::KeepAll && host.pending_crash.is_none();
        if was_killed {
            // The process was killed. What it has written can be read, and the power can still take it.
            host.disk.fail_sync_after(u64::MAX);
        } else {
            host.disk = host.disk.crash(crash);
        }
        host.pending_crash = None;
        self.disconnect(member, !was_killed);
        self.client_conns.close_all_to(member);
    }

    /// A member's process stands still for a while. Whatever is sent to it waits.
    pub fn pause(&mut self, member: usize, duration: Duration) {
        self.paused += duration;
        let until = &mut self.hosts[member].paused_until;
        *until = (self.now + duration).max(*until);
        let until = *until;
        self.schedule_at(until, Event::Resume(member));
        self.recorder.trace(self.now, || {
            format!("member {member} stands still for {duration:?}")
        });
    }

    /// Does what happens next. False if nothing ever will.
    pub fn step(&mut self) -> bool {
        let Some(Reverse((time, event_id))) = self.events.pop() else {
            return false;
        };
        self.now = self.now.max(time);
        let event = self.pending.remove(&event_id).expect("it is pending");
        match self.paused_target(&event) {
            Some(member) => self.hosts[member].deferred.push_back(event),
            None => self.dispatch(event),
        }
        true
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::WriteSnapshot(member, incarnation) => {
                let running = self.running(member, incarnation);
                if running.is_some_and(RunningMember::write_snapshot_chunk) {
                    self.schedule(
                        Duration::from_micros(500),
                        Event::WriteSnapshot(member, incarnation),
                    );
                }
            }
            Event::Peer(member, incarnation, PeerEvent::Message(conn_id, message)) => {
                self.on_message(member, incarnation, conn_id, message);
            }
            Event::Peer(member, incarnation, event) => {
                self.on_peer_event(member, incarnation, event)
            }
            Event::SnapshotChunk(member, incarnation, conn_id, bytes) => {
                self.on_snapshot_chunk(member, incarnation, conn_id, &bytes)
            }
            Event::Connect(from, incarnation, conn_id, to) => {
                self.on_connect(from, incarnation, conn_id, to)
            }
            Event::DiskIoDone(member, incarnation) => self.on_disk_io_done(member, incarnation),
            Event::Wakeup(member, incarnation) => self.on_wakeup(member, incarnation),
            Event::Frame(conn, frame) => self.frame(conn, frame),
            Event::Resume(member) => {
                while self.hosts[member].paused_until <= self.now
                    && let Some(event) = self.hosts[member].deferred.pop_front()
                {
                    self.dispatch(event);
                }
            }
        }
    }

    /// The member to which this would happen, if its process stands still, or has not yet heard of all that came before.
    fn paused_target(&self, event: &Event) -> Option<MemberIndex> {
        let member = match event {
            Event::Peer(member, ..)
            | Event::SnapshotChunk(member, ..)
            | Event::Connect(.., member)
            | Event::DiskIoDone(member, _)
            | Event::Wakeup(member, _)
            | Event::WriteSnapshot(member, _) => *member,
            Event::Frame(conn, _) => self.client_conns.member_of(*conn)?,
            Event::Resume(_) => return None,
        };
        let host = &self.hosts[member];
        (host.paused_until > self.now || !host.deferred.is_empty()).then_some(member)
    }

    /// Lets time pass until then.
    pub fn run_until(&mut self, time: Time) {
        while let Some(Reverse((next, _))) = self.events.peek()
            && *next <= time
        {
            self.step();
        }
        self.now = self.now.max(time);
    }

    fn running(&mut self, member: MemberIndex, incarnation: u64) -> Option<&mut RunningMember> {
        let host = &mut self.hosts[member];
        host.running
            .as_mut()
            .filter(|_| host.incarnation == incarnation)
    }

    fn on_peer_event(&mut self, member: MemberIndex, incarnation: u64, event: PeerEvent) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        if self.running(member, incarnation).is_some() {
            self.record_event(member, &event);
        }
        if let Some(running) = self.running(member, incarnation) {
            running.engine.on_peer_event(event, now, wall_ms);
            self.drain(member);
        }
    }

    fn on_wakeup(&mut self, member: MemberIndex, incarnation: u64) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        if running.next_wakeup.is_some_and(|wakeup| wakeup <= now) {
            running.next_wakeup = None;
            running.engine.tick(now, wall_ms);
            running.engine.tick_quorum(now, wall_ms);
            self.drain(member);
        }
    }

    /// Does what an engine has decided.
    fn drain(&mut self, member: MemberIndex) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let incarnation = self.hosts[member].incarnation;
        loop {
            let Some(running) = self.running(member, incarnation) else {
                return;
            };
            let mut commands = Vec::new();
            running.engine.take_commands(&mut commands);
            let mut dirty = Vec::new();
            running.engine.take_dirty(&mut dirty);
            let has_pending = running.engine.has_pending();
            if commands.is_empty() && dirty.is_empty() && !has_pending {
                break;
            }
            for command in commands {
                self.execute(member, incarnation, command);
            }
            for conn in dirty {
                self.collect_output(member, incarnation, conn);
            }
            if has_pending && let Some(running) = self.running(member, incarnation) {
                running.engine.run_pending(now, wall_ms);
            }
        }
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        if running.sync_phase == SyncPhase::NewLeaderReceived
            && !running.jobs.contains(&DiskJob::Rebuild)
        {
            running.sync_phase = SyncPhase::Idle;
            self.flush_deferred(member);
        }
        self.flush_up_to_date(member, |_| true);
        self.start_disk_io(member, incarnation);
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        let engine = &running.engine;
        let deadlines = [engine.next_deadline(), engine.quorum_deadline()];
        let wakeup = deadlines.into_iter().flatten().min();
        if let Some(time) = wakeup.map(|time| time.max(now))
            && running.next_wakeup.is_none_or(|scheduled| time < scheduled)
        {
            running.next_wakeup = Some(time);
            // A time of nothing would never pass.
            let time = time.max(now + Duration::from_micros(1));
            self.schedule_at(time, Event::Wakeup(member, incarnation));
        }
    }

    /// Tells the record what comes to a member.
    fn record_event(&mut self, member: MemberIndex, event: &PeerEvent) {
        // What came on a connection that the member has ended is nothing to it.
        let is_conn_open = match event {
            PeerEvent::Message(conn_id, QuorumMessage::Pong(..) | QuorumMessage::Revalidate(_)) => {
                self.other_end(member, *conn_id).is_some()
            }
            _ => true,
        };
        self.recorder
            .on_event(self.now, member, is_conn_open, event);
    }

    /// Tells the record what a member wants.
    fn record_command(&mut self, member: MemberIndex, command: &Command) {
        let to = match command {
            Command::Send(conn_id, _)
            | Command::SendSnapshotChunk(conn_id, _)
            | Command::Close(conn_id)
                if self.recorder.is_tracing() =>
            {
                self.other_end(member, *conn_id).map(|(to, ..)| to)
            }
            _ => None,
        };
        self.recorder.on_command(self.now, member, to, command);
    }

    fn execute(&mut self, member: MemberIndex, incarnation: u64, command: Command) {
        self.record_command(member, &command);
        match command {
            Command::SendVote(to, notification) => self.send_vote(member, to, notification),
            Command::Connect(conn_id, to) => self.connect_quorum(member, conn_id, to),
            Command::Send(conn_id, message) => self.send_message(member, conn_id, message),
            Command::SendSnapshotChunk(conn_id, bytes) => {
                self.send_snapshot_chunk(member, conn_id, bytes)
            }
            Command::Close(conn_id) => self.close(member, conn_id),
            Command::Write(ticket, write) => self.queue_write(member, incarnation, ticket, write),
            Command::Rebuild => {
                if let Some(running) = self.running(member, incarnation) {
                    running.jobs.push_back(DiskJob::Rebuild);
                }
            }
            Command::ReadLog(conn_id, last, or_snapshot) => {
                if let Some(running) = self.running(member, incarnation) {
                    // A disk that is gone ends the member with its next write.
                    let read = running.store.read_log(last, or_snapshot);
                    let event = Event::Peer(member, incarnation, PeerEvent::LogRead(conn_id, read));
                    self.schedule(Duration::from_micros(300), event);
                }
            }
            Command::LogReason(reason) => {
                if let Some(running) = self.running(member, incarnation) {
                    running.sync_phase = SyncPhase::Idle;
                    self.abandon_deferred(member);
                }
                if !EXPECTED_STEP_DOWN_REASONS.contains(&reason) {
                    let message = format!("member {member} gives up: {reason}");
                    self.unexpected_step_down.get_or_insert(message);
                }
            }
            Command::RoleChanged(_) | Command::DigestMismatch(_) => {}
        }
    }

    /// Something that members have said to each other, and none should.
    #[must_use]
    pub fn unexpected_step_down(&self) -> Option<&str> {
        self.unexpected_step_down.as_deref()
    }
}
