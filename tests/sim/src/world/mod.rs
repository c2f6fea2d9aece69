//! The discrete-event core of the simulation: the members, the clock and the event queue.
//!
//! The network, disks and client connections are in submodules.

mod client_conns;
mod disks;
mod injected_bugs;
mod interruption;
mod membership;
mod network;
mod operator;
mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_server_lite::engine::{Command, Engine, PeerEvent};
use zk_server_lite::state::Time;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::store::Job;
use zk_zab::{EndReason, Membership, QuorumConnId, Role};

use super::Recorder;
use super::bugs::Bug;
use super::checks::DiskContents;
use super::member::{DiskJob, RunningMember, SyncPhase};
pub use client_conns::ClientConnId;
use client_conns::ClientConns;
pub use interruption::Interruption;
use interruption::Interruptions;
pub(super) use membership::{Layout, server_line};
use network::Network;
pub(super) use volumes::Loss;

/// The simulated wall-clock time at startup, in milliseconds since the Unix epoch.
const START_WALL_MS: i64 = 1_700_000_000_000;

/// The time that an fsync takes on a healthy disk.
const DEFAULT_FSYNC_TIME: RangeInclusive<Duration> =
    Duration::from_micros(100)..=Duration::from_millis(3);

/// Returns whether injected faults can make a member step down for `reason`. Any other reason fails
/// the run.
fn is_expected_step_down(reason: EndReason) -> bool {
    matches!(
        reason,
        EndReason::LeaderDisconnected { .. }
            | EndReason::LeaderTimedOut { .. }
            | EndReason::StaleEpoch { .. }
            | EndReason::SnapshotRequired { .. }
            | EndReason::TruncOutsideLog { .. }
            | EndReason::LeaderMovedOn { .. }
            | EndReason::DiskStalled { .. }
            | EndReason::QuorumTimedOut
            | EndReason::NoQuorumConnected { .. }
            | EndReason::VotersMovedOn
            | EndReason::LearnerHasLaterEpoch { .. }
            | EndReason::NoEpochQuorum { .. }
            | EndReason::QuorumLost { .. }
            | EndReason::Reconfigured { .. }
            | EndReason::ZxidExhausted { .. }
    )
}

/// A member's index in `World::hosts`.
type MemberIndex = usize;

/// An event in the simulation's event queue.
///
/// The `u64` field is the member's incarnation number, which is incremented each time the member
/// starts. It ensures that a restarted member does not receive events meant for its previous
/// process.
#[derive(Debug)]
enum Event {
    /// An event for a member's engine.
    Peer(MemberIndex, u64, PeerEvent),
    /// A snapshot chunk arrives on a quorum connection.
    SnapshotChunk(MemberIndex, u64, QuorumConnId, Bytes),
    /// A member connects to the quorum port of another. The first index is the connecting member,
    /// and the last is the target.
    Connect(MemberIndex, u64, QuorumConnId, MemberIndex),
    /// A member's disk I/O completes.
    DiskIoDone(MemberIndex, u64),
    /// The last of a job's fsyncs completes.
    FsyncsDone(MemberIndex, u64, Option<PeerEvent>),
    /// An engine's deadline expires.
    Wakeup(MemberIndex, u64),
    /// A member writes the next chunk of its snapshot.
    WriteSnapshot(MemberIndex, u64),
    /// A frame from a client arrives.
    Frame(ClientConnId, Bytes),
    /// A paused member resumes.
    Resume(MemberIndex),
}

#[derive(Debug)]
struct Host {
    id: ServerId,
    /// `None` if the member has not been added yet, or has been removed.
    config: Option<Membership>,
    /// The membership that the member has reported last.
    membership: Option<Membership>,
    /// The setting `extendedTypesEnabled`.
    extended_types: bool,
    disk: MemoryDisk,
    fsync_time: RangeInclusive<Duration>,
    /// Whether the disk completes no I/O.
    is_disk_hung: bool,
    /// The crash mode to apply when the disk's scheduled power failure occurs.
    pending_crash: Option<CrashMode>,
    /// The time at which the process resumes, if it is paused.
    paused_until: Time,
    /// Events that arrived during a pause, in order.
    deferred: VecDeque<Event>,
    running: Option<RunningMember>,
    /// The number of times that the member has been started.
    incarnation: u64,
}

impl Host {
    fn new(index: MemberIndex, config: Option<Membership>) -> Self {
        Self {
            id: ServerId(i64::try_from(index + 1).expect("the member count fits in an i64")),
            config,
            membership: None,
            extended_types: true,
            disk: MemoryDisk::new(),
            fsync_time: DEFAULT_FSYNC_TIME,
            is_disk_hung: false,
            pending_crash: None,
            paused_until: Time::default(),
            deferred: VecDeque::new(),
            running: None,
            incarnation: 0,
        }
    }
}

/// A simulated ensemble: its members, their disks, the network and the client connections.
#[derive(Debug)]
pub struct World {
    /// The injected bug, if any.
    pub bug: Option<Bug>,
    /// The number of times that the injected bug was triggered.
    pub bug_triggers: u64,
    /// The members that receive transactions with wrong digests.
    pub tampered: Vec<usize>,
    /// The recorder that receives every event.
    pub recorder: Recorder,
    /// Whether members that start from now on use strict bootstrap.
    pub(super) strict_bootstrap: bool,
    pub(super) reconfig_enabled: bool,
    now: Time,
    /// The total time that members have been paused.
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
    /// Starts a new ensemble with empty disks. The voters have the lowest indices, followed by the
    /// observers.
    #[must_use]
    pub fn new(seed: u64, voters: usize, observers: usize) -> Self {
        Self::with_layout(seed, Layout { voters, observers }, false)
    }

    pub(super) fn with_layout(seed: u64, layout: Layout, reconfig_enabled: bool) -> Self {
        let (members, config) = (layout.len(), layout.quorum_config());
        let hosts = (0..members).map(|index| Host::new(index, Some(config.clone().into())));
        let mut world = Self {
            bug: None,
            bug_triggers: 0,
            tampered: Vec::new(),
            strict_bootstrap: false,
            reconfig_enabled,
            recorder: Recorder::new(members, layout.voters),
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

    /// Returns the current simulated time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// Returns the elapsed time, excluding the time that members spent paused. Pauses are excluded
    /// because a member's timeouts cannot fire while it is paused.
    #[must_use]
    pub fn unpaused_time(&self) -> Duration {
        // The full duration of a pause is added to `paused` when the pause starts. The one-hour
        // offset prevents an underflow.
        self.now.since(Time::default()) + Duration::from_secs(3600) - self.paused
    }

    /// Returns the number of events scheduled so far. This indicates how far the run has
    /// progressed.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.sequence
    }

    /// Returns the number of members, including stopped ones.
    #[must_use]
    pub fn members(&self) -> usize {
        self.hosts.len()
    }

    /// Returns the engine of `member`, or `None` if it is stopped.
    #[must_use]
    pub fn engine(&self, member: usize) -> Option<&Engine> {
        self.hosts[member]
            .running
            .as_ref()
            .map(|running| &running.engine)
    }

    /// Returns the role of `member`, or `None` if it is stopped.
    #[must_use]
    pub fn role(&self, member: usize) -> Option<Role> {
        self.engine(member)?.role()
    }

    /// Returns the first member that considers itself the leader, if any.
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

    /// Starts `member` from the contents of its disk.
    ///
    /// The member may crash during startup if
    /// [`crash_after_disk_steps`](Self::crash_after_disk_steps) is in effect.
    pub fn start(&mut self, member: usize) {
        let Some(mut config) = self.hosts[member].config.clone() else {
            return;
        };
        config.strict_bootstrap = self.strict_bootstrap;
        config.reconfig_enabled = self.reconfig_enabled;
        self.on_start_with_bug(member);
        let session_id_seed = self.rng.u64(..);
        let (disk, fsync_enabled) = self.startup_disk(member);
        let host = &mut self.hosts[member];
        assert!(host.running.is_none(), "member {member} is already running");
        host.incarnation += 1;
        self.interruptions.on_start(member);
        host.paused_until = Time::default();
        let (id, now, extended_types) = (host.id, self.now, host.extended_types);
        let contents = DiskContents::read(&host.disk);
        let stored_epoch = volumes::stored_epoch(&host.disk);
        let was_intact = volumes::is_marked_intact(&host.disk);
        let started = RunningMember::start(id, config, disk, now, session_id_seed, extended_types);
        (self.recorder).record_result(contents.check_retained(member, &host.disk));
        let running = match started {
            Ok(running) => running,
            Err(error) => {
                let crash = host.pending_crash.take();
                let crash =
                    crash.unwrap_or_else(|| panic!("member {member} failed to start: {error}"));
                host.disk = host.disk.crash(crash);
                self.recorder.trace(self.now, || {
                    format!("member {member} crashes during startup ({crash:?})")
                });
                return;
            }
        };
        let (logs, last) = (&self.recorder.logs, running.initial_state.last_zxid);
        let mut checked = logs.check_stored_epoch(member, stored_epoch, last);
        if was_intact && !volumes::is_marked_intact(&host.disk) {
            checked = checked.and_then(|()| logs.check_loss_is_real(member));
        }
        self.recorder.record_result(checked);
        self.recorder
            .on_start(self.now, member, running.initial_state);
        host.running = Some(running);
        if let Some(fsync_enabled) = fsync_enabled {
            fsync_enabled.store(true, Ordering::Relaxed);
        }
        // Reschedule the events deferred while the previous process was paused. Only connection
        // attempts will reach the new process.
        for event in std::mem::take(&mut self.hosts[member].deferred) {
            self.schedule_at(self.now, event);
        }
        for other in 0..self.members() {
            self.connect_election(member, other);
        }
        self.drain(member);
    }

    /// Crashes `member`. The crash mode determines which unsynced writes survive.
    pub fn crash(&mut self, member: usize, crash: CrashMode) {
        if self.hosts[member].running.is_none() {
            return;
        }
        if self.bug.is_some() {
            self.on_crash_with_bug(member);
        }
        self.recorder
            .trace(self.now, || format!("member {member} crashes ({crash:?})"));
        let host = &mut self.hosts[member];
        host.running = None;
        let was_killed = crash == CrashMode::KeepAll && host.pending_crash.is_none();
        if was_killed {
            // Only the process died. Its unsynced writes remain readable, but a later power failure
            // can still lose them.
            host.disk.fail_sync_after(u64::MAX);
        } else {
            host.disk = host.disk.crash(crash);
        }
        host.pending_crash = None;
        self.disconnect(member, !was_killed);
        self.client_conns.close_all_to(member);
    }

    /// Pauses the process of `member` for `duration`. Its events are queued until it resumes.
    pub fn pause(&mut self, member: usize, duration: Duration) {
        self.paused += duration;
        let until = &mut self.hosts[member].paused_until;
        *until = (self.now + duration).max(*until);
        let until = *until;
        self.schedule_at(until, Event::Resume(member));
        self.recorder.trace(self.now, || {
            format!("member {member} pauses for {duration:?}")
        });
    }

    /// Returns whether any member is paused.
    #[must_use]
    pub fn has_paused_member(&self) -> bool {
        self.hosts.iter().any(|host| host.paused_until > self.now)
    }

    /// Processes the next event. Returns `false` if the event queue is empty.
    pub fn step(&mut self) -> bool {
        let Some(Reverse((time, event_id))) = self.events.pop() else {
            return false;
        };
        self.now = self.now.max(time);
        let event = self
            .pending
            .remove(&event_id)
            .expect("every scheduled event is in `pending`");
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
                if running.is_some_and(RunningMember::advance_snapshot) {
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
            Event::FsyncsDone(member, incarnation, event) => {
                self.on_job_done(member, incarnation, event)
            }
            Event::Wakeup(member, incarnation) => self.on_wakeup(member, incarnation),
            Event::Frame(conn, frame) => self.on_client_frame(conn, frame),
            Event::Resume(member) => {
                while self.hosts[member].paused_until <= self.now
                    && let Some(event) = self.hosts[member].deferred.pop_front()
                {
                    self.dispatch(event);
                }
            }
        }
    }

    /// Returns the target member of `event` if the event must be deferred, or `None` otherwise.
    ///
    /// An event is deferred if its target is paused or still has other deferred events.
    fn paused_target(&self, event: &Event) -> Option<MemberIndex> {
        let member = match event {
            Event::Peer(member, ..)
            | Event::SnapshotChunk(member, ..)
            | Event::Connect(.., member)
            | Event::DiskIoDone(member, _)
            | Event::FsyncsDone(member, ..)
            | Event::Wakeup(member, _)
            | Event::WriteSnapshot(member, _) => *member,
            Event::Frame(conn, _) => self.client_conns.member_of(*conn)?,
            Event::Resume(_) => return None,
        };
        let host = &self.hosts[member];
        (host.paused_until > self.now || !host.deferred.is_empty()).then_some(member)
    }

    /// Processes all events scheduled up to `time`, then advances the clock to `time`.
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

    /// Runs a member's engine until it is idle, executing its commands and collecting its output.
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
            && !running
                .jobs
                .iter()
                .any(|job| matches!(job, DiskJob::Run(Job::Rebuild)))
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
            // Schedule the wakeup in the future, since a deadline that has already passed would
            // otherwise cause an infinite loop.
            let time = time.max(now + Duration::from_micros(1));
            self.schedule_at(time, Event::Wakeup(member, incarnation));
        }
    }

    fn record_event(&mut self, member: MemberIndex, event: &PeerEvent) {
        // The member ignores messages on a connection that it has closed.
        let is_conn_open = match event {
            PeerEvent::Message(conn_id, QuorumMessage::Pong(..) | QuorumMessage::Revalidate(_)) => {
                self.other_end(member, *conn_id).is_some()
            }
            _ => true,
        };
        self.recorder
            .on_event(self.now, member, is_conn_open, event);
    }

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
            Command::Rebuild => self.queue_job(member, incarnation, Job::Rebuild),
            Command::ReadLog(conn_id, last_zxid, allow_snapshot) => {
                self.queue_job(
                    member,
                    incarnation,
                    Job::ReadLog(conn_id, last_zxid, allow_snapshot),
                );
            }
            Command::LogReason(reason, _) => {
                if let Some(running) = self.running(member, incarnation) {
                    running.sync_phase = SyncPhase::Idle;
                    self.abandon_deferred(member);
                }
                if !is_expected_step_down(reason) {
                    let message = format!("member {member} stepped down unexpectedly: {reason}");
                    self.unexpected_step_down.get_or_insert(message);
                }
            }
            Command::SetMembership(membership) => self.on_membership(member, membership),
            Command::RoleChanged(_) | Command::Discard(_) => {}
        }
    }

    /// Returns a description of the first time a member stepped down for an unexpected reason, such
    /// as a protocol violation.
    #[must_use]
    pub fn unexpected_step_down(&self) -> Option<&str> {
        self.unexpected_step_down.as_deref()
    }
}
