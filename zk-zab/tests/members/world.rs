//! A deterministic simulation of the servers, the network and the disks. Tests advance the
//! simulation one step at a time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zk_proto::quorum::{LearnerInfo, Notification, QuorumMessage, ServerId};
use zk_proto::{SessionId, Xid, Zxid};
use zk_zab::{
    EnsembleId, Epoch, Member, Output, QuorumConfig, QuorumConnId, RecoveredState, Role, Ticket,
    Timeouts, Txn, Write,
};

use crate::clients::{Clients, txn};
use crate::trace;

pub(crate) const TIMEOUTS: Timeouts = Timeouts::new(Duration::from_millis(100), 10, 5);

#[derive(Debug, Clone)]
pub(crate) enum Payload {
    Message(QuorumMessage),
    Snapshot(Vec<Txn>),
    /// The peer closed the connection, or the connection broke.
    Eof,
}

/// A simulated disk. Its contents survive a crash.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    pub(crate) accepted_epoch: Epoch,
    pub(crate) current_epoch: Epoch,
    pub(crate) may_have_lost_log: bool,
    pub(crate) consent: Option<Epoch>,
    pub(crate) ensemble_id: Option<EnsembleId>,
    /// The snapshot's last zxid and its contents.
    pub(crate) snapshot: (Zxid, Vec<Txn>),
    /// The transactions after the snapshot.
    pub(crate) log: Vec<Txn>,
}

impl Disk {
    fn apply(&mut self, write: Write, snapshot: &[Txn]) {
        match write {
            Write::AcceptedEpoch(epoch) => self.accepted_epoch = epoch,
            Write::CurrentEpoch(epoch) => self.current_epoch = epoch,
            Write::MayHaveLostLog(may_have_lost_log) => self.may_have_lost_log = may_have_lost_log,
            Write::EnsembleId(id) => assert_eq!(self.ensemble_id.replace(id), None),
            Write::PendingConfig(_) | Write::CommittedConfig(_) => panic!("the ensemble is static"),
            Write::Append(txn) => self.log.push(txn),
            Write::Truncate(Zxid(0)) => {
                self.snapshot = Default::default();
                self.log.clear();
            }
            Write::Truncate(last) => {
                assert!(
                    self.snapshot.0 <= last,
                    "cannot truncate to a zxid earlier than the snapshot {:?}",
                    self.snapshot
                );
                self.log.retain(|txn| txn.zxid <= last);
            }
            Write::InstallSnapshot(last, _) => {
                self.snapshot = (last, snapshot.to_vec());
                self.log.clear();
                self.current_epoch = self.current_epoch.max(Epoch::of(last));
            }
        }
        assert!(
            Epoch::of(self.last()) <= self.current_epoch,
            "transaction written before its epoch became current: {self:?}"
        );
        assert!(self.current_epoch <= self.accepted_epoch, "{self:?}");
    }

    fn last(&self) -> Zxid {
        self.log.last().map_or(self.snapshot.0, |txn| txn.zxid)
    }

    /// Returns the transactions that the replica would contain after recovering from this disk.
    fn replica(&self) -> Vec<Txn> {
        [&self.snapshot.1[..], &self.log].concat()
    }

    /// Moves the first `count` log entries into the snapshot.
    pub(crate) fn compact(&mut self, count: usize) {
        let compacted: Vec<_> = self.log.drain(..count).collect();
        if let Some(last) = compacted.last() {
            self.snapshot.0 = last.zxid;
        }
        self.snapshot.1.extend(compacted);
    }

    /// Reads up to `max_count` transactions with a zxid greater than `after`.
    ///
    /// Returns the zxid that precedes the first transaction, along with the transactions. Returns
    /// `None` if that part of the log has been compacted.
    fn read(&self, after: Zxid, max_count: usize) -> Option<(Zxid, Vec<Txn>)> {
        if after < self.snapshot.0 {
            return None;
        }
        let position = self.log.partition_point(|txn| txn.zxid <= after);
        let base_zxid = position.checked_sub(1).map(|index| self.log[index].zxid);
        let txns = self.log[position..].iter().take(max_count);
        Some((
            base_zxid.unwrap_or(self.snapshot.0),
            txns.cloned().collect(),
        ))
    }
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: ServerId,
    pub(crate) member: Option<Member>,
    /// Whether this server simulates an Apache ZooKeeper server. If so, the extension marker is
    /// removed from its handshake.
    pub(crate) is_apache: bool,
    /// Whether the process is paused. A paused process receives no messages, and its timers do not
    /// fire.
    pub(crate) is_paused: bool,
    /// The number of crashes so far.
    incarnation: u32,
    /// Maps each open connection to the id of its outgoing [`Pipe`].
    conns: BTreeMap<QuorumConnId, u64>,
    pub(crate) disk: Disk,
    pub(crate) writes: VecDeque<(Ticket, Write, Vec<Txn>)>,
    /// The transactions applied to the replica.
    pub(crate) replica: Vec<Txn>,
    /// The snapshot most recently received from a leader.
    pub(crate) received_snapshot: Vec<Txn>,
    pub(crate) clients: Clients,
    /// Pending log reads for learners that are catching up.
    reads: VecDeque<(QuorumConnId, Zxid)>,
}

impl Server {
    fn new(id: ServerId) -> Self {
        Self {
            id,
            member: None,
            is_apache: false,
            is_paused: false,
            incarnation: 0,
            conns: BTreeMap::new(),
            disk: Disk::default(),
            writes: VecDeque::new(),
            replica: Vec::new(),
            received_snapshot: Vec::new(),
            clients: Clients::default(),
            reads: VecDeque::new(),
        }
    }
}

/// One direction of a quorum connection.
///
/// `to`, `incarnation` and `conn_id` identify the receiving end, and `queue` holds the data in
/// flight.
#[derive(Debug)]
pub(crate) struct Pipe {
    pub(crate) to: usize,
    incarnation: u32,
    conn_id: QuorumConnId,
    pub(crate) queue: VecDeque<Payload>,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) rng: fastrand::Rng,
    /// Whether random faults are enabled. If so, connection attempts and log reads may fail, and a
    /// server may compact its log when it restarts.
    random_faults: bool,
    pub(crate) now: Duration,
    pub(crate) voters: usize,
    pub(crate) servers: Vec<Server>,
    pub(crate) pipes: BTreeMap<u64, Pipe>,
    last_pipe_id: u64,
    pub(crate) votes: BTreeMap<(usize, usize), Notification>,
    pub(crate) partitions: BTreeMap<(usize, usize), bool>,
    /// The transactions that at least one replica has applied. Every replica must eventually apply
    /// all of them.
    pub(crate) committed: Vec<Txn>,
    /// The number of client requests submitted so far.
    pub(crate) requests: i32,
    /// The number of session activity reports that leaders have received.
    pub(crate) touched: usize,
    pub(crate) timeouts: Timeouts,
    pub(crate) strict_bootstrap: bool,
    /// The highest zxid counter that a leader may use in an epoch.
    pub(crate) max_zxid_counter: u32,
    /// Timestamped trace lines of all packets and actions.
    pub(crate) transcript: Vec<(Duration, String)>,
}

impl World {
    /// Starts an ensemble with a random size and configuration. Random faults are enabled.
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let voters = if rng.bool() { 3 } else { 5 };
        let observers = rng.usize(..2);
        let mut world = Self::with_rng(rng, voters, observers);
        world.random_faults = true;
        if world.rng.bool() {
            // Use a long `syncLimit`, so that the shorter timeout between zk-zab members expires
            // first.
            world.timeouts.sync_limit = 50;
        }
        if world.rng.u8(..3) == 0 {
            world.max_zxid_counter = world.rng.u32(1..20);
        }
        for server in &mut world.servers {
            server.is_apache = world.rng.u8(..3) == 0;
        }
        (0..voters + observers).for_each(|index| world.start(index));
        world
    }

    /// Starts an ensemble with the given number of voters and no observers. Random faults are
    /// disabled.
    pub(crate) fn started(voters: usize) -> Self {
        Self::started_with(voters, TIMEOUTS)
    }

    pub(crate) fn started_with(voters: usize, timeouts: Timeouts) -> Self {
        let mut world = Self::unstarted(voters, 0);
        world.timeouts = timeouts;
        (0..voters).for_each(|index| world.start(index));
        world
    }

    /// Creates an ensemble without starting its servers. Random faults are disabled.
    pub(crate) fn unstarted(voters: usize, observers: usize) -> Self {
        Self::with_rng(fastrand::Rng::with_seed(0), voters, observers)
    }

    fn with_rng(rng: fastrand::Rng, voters: usize, observers: usize) -> Self {
        let ids = (1..).map(ServerId).take(voters + observers);
        Self {
            rng,
            random_faults: false,
            now: Duration::ZERO,
            voters,
            servers: ids.map(Server::new).collect(),
            pipes: BTreeMap::new(),
            last_pipe_id: 0,
            votes: BTreeMap::new(),
            partitions: BTreeMap::new(),
            committed: Vec::new(),
            requests: 0,
            touched: 0,
            timeouts: TIMEOUTS,
            strict_bootstrap: false,
            max_zxid_counter: u32::MAX - 1,
            transcript: Vec::new(),
        }
    }

    /// Runs the simulation until `condition` returns a value. Panics with the trace on timeout.
    pub(crate) fn run_until<T>(&mut self, condition: impl Fn(&Self) -> Option<T>) -> T {
        let deadline = self.now
            + self.timeouts.tick_time * 2 * (self.timeouts.init_limit + self.timeouts.sync_limit);
        loop {
            if let Some(value) = condition(self) {
                return value;
            }
            assert!(self.now < deadline, "{}", self.recent_trace());
            self.run_step();
        }
    }

    pub(crate) fn record(&mut self, line: String) {
        self.transcript.push((self.now, line));
    }

    /// Returns the last 200 lines of the transcript.
    pub(crate) fn recent_trace(&self) -> String {
        let from = self.transcript.len().saturating_sub(200);
        let lines = self.transcript[from..].iter();
        let lines = lines.map(|(now, line)| format!("{:>6} {line}\n", now.as_millis()));
        lines.collect()
    }

    /// Records an output and its recipient, if any, in the transcript. Pings are not recorded.
    fn record_output(&mut self, index: usize, output: &Output) {
        if let Output::Send(_, QuorumMessage::Ping(_) | QuorumMessage::Pong(..)) = output {
            return;
        }
        let peer = |conn_id| {
            let pipe = self.servers[index].conns.get(conn_id)?;
            Some(self.pipes.get(pipe)?.to + 1)
        };
        let to = match output {
            Output::SendNotification(to, notification) => {
                Some((to.0 as usize, trace::vote(notification)))
            }
            Output::Send(conn_id, _) | Output::SendSnapshot(conn_id) => {
                peer(conn_id).zip(trace::output(output))
            }
            _ => None,
        };
        if let Some((to, line)) = to {
            self.record(format!("{} -> {to}  {line}", index + 1));
        } else if let Some(action) = trace::output(output) {
            self.record(format!("{}       {action}", index + 1));
        }
    }

    pub(crate) fn is_unreachable(&self, one: usize, other: usize) -> bool {
        let is_down = |index: usize| self.servers[index].member.is_none();
        is_down(one)
            || is_down(other)
            || self.partitions.get(&(one.min(other), one.max(other))) == Some(&true)
    }

    pub(crate) fn start(&mut self, index: usize) {
        let config = QuorumConfig::majority((1..).map(ServerId).take(self.voters));
        let mut config = zk_zab::Membership::from(config);
        config.strict_bootstrap = self.strict_bootstrap;
        let server = &mut self.servers[index];
        let disk = &mut server.disk;
        // If random faults are enabled, sometimes compact the log, and load only the tail of the
        // log into memory.
        if self.random_faults && self.rng.u8(..4) == 0 {
            disk.compact(self.rng.usize(..=disk.log.len()));
        }
        let disk_only = if self.random_faults {
            self.rng.usize(..=disk.log.len())
        } else {
            0
        };
        let (before, txns) = disk.log.split_at(disk_only);
        let recovered = RecoveredState {
            accepted_epoch: disk.accepted_epoch,
            current_epoch: disk.current_epoch,
            base_zxid: before.last().map_or(disk.snapshot.0, |txn| txn.zxid),
            txns: txns.to_vec(),
            log_start: disk.snapshot.0,
            may_have_lost_log: disk.may_have_lost_log,
            consent: disk.consent,
            ensemble_id: disk.ensemble_id,
            ensemble_id_seed: u64::from(server.incarnation) << 16 | (index as u64 + 1) << 8,
            ..RecoveredState::default()
        };
        server.replica = disk.replica();
        server.reads.clear();
        let mut member = Member::start(self.now, server.id, config, self.timeouts, recovered);
        member.set_max_zxid_counter(self.max_zxid_counter);
        server.member = Some(member);
        self.record(format!("{} starts", index + 1));
        self.update_connectivity(index);
        self.drain_outputs(index);
    }

    pub(crate) fn update_connectivity(&mut self, index: usize) {
        for other in 0..self.servers.len() {
            if other != index {
                let is_up = !self.is_unreachable(index, other);
                for (one, other) in [(index, other), (other, index)] {
                    let peer = self.servers[other].id;
                    if let Some(member) = &mut self.servers[one].member {
                        member.on_peer_connectivity(self.now, peer, is_up);
                    }
                    self.drain_outputs(one);
                }
            }
        }
    }

    pub(crate) fn crash(&mut self, index: usize) {
        if self.servers[index].member.take().is_none() {
            return;
        }
        self.record(format!("{} crashes", index + 1));
        // Any prefix of the pending writes may have reached the disk.
        let written = self.rng.usize(..=self.servers[index].writes.len());
        let server = &mut self.servers[index];
        for (_, write, snapshot) in server.writes.drain(..).take(written) {
            server.disk.apply(write, &snapshot);
        }
        server.clients = Clients::default();
        self.servers[index].incarnation += 1;
        self.servers[index].is_paused = false;
        for pipe in std::mem::take(&mut self.servers[index].conns).into_values() {
            self.close_pipe(pipe);
        }
        self.update_connectivity(index);
    }

    /// Closes a pipe. Data that is already in flight arrives before the EOF.
    fn close_pipe(&mut self, pipe: u64) {
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            pipe.queue.push_back(Payload::Eof);
        }
    }

    pub(crate) fn set_partitioned(&mut self, one: usize, other: usize, is_partitioned: bool) {
        if one == other {
            return;
        }
        self.partitions
            .insert((one.min(other), one.max(other)), is_partitioned);
        if is_partitioned {
            // Data in flight is lost, and each side notices the disconnect later.
            for (index, peer) in [(one, other), (other, one)] {
                for pipe in self.servers[index].conns.values() {
                    if let Some(pipe) = self.pipes.get_mut(pipe)
                        && pipe.to == peer
                    {
                        pipe.queue = VecDeque::from([Payload::Eof]);
                    }
                }
            }
        }
        self.update_connectivity(one);
    }

    /// Executes all pending outputs of a member.
    pub(crate) fn drain_outputs(&mut self, index: usize) {
        while let Some(output) = self.servers[index]
            .member
            .as_mut()
            .and_then(Member::poll_output)
        {
            self.record_output(index, &output);
            match output {
                Output::SendNotification(to, mut notification) => {
                    let to = usize::try_from(to.0 - 1).unwrap();
                    if self.servers[index].is_apache || self.servers[to].is_apache {
                        notification.extension.clear();
                    }
                    self.votes.insert((index, to), notification);
                }
                Output::Connect(conn_id, leader) => {
                    let leader = usize::try_from(leader.0 - 1).unwrap();
                    self.connect(index, conn_id, leader);
                }
                // An Apache member sends no heartbeats.
                Output::Heartbeat(..) if self.servers[index].is_apache => {}
                Output::Send(conn_id, message) | Output::Heartbeat(conn_id, message) => {
                    self.send(index, conn_id, Payload::Message(message));
                }
                Output::SendSnapshot(conn_id) => {
                    let snapshot = self.servers[index].replica.clone();
                    self.send(index, conn_id, Payload::Snapshot(snapshot));
                }
                Output::ReadLog { conn_id, after, .. } => {
                    self.servers[index].reads.push_back((conn_id, after))
                }
                Output::Close(conn_id) => {
                    if let Some(pipe) = self.servers[index].conns.remove(&conn_id) {
                        self.close_pipe(pipe);
                    }
                }
                Output::Write(ticket, mut write) => {
                    let server = &mut self.servers[index];
                    if server.is_apache && matches!(write, Write::EnsembleId(_)) {
                        // Apache stores no id, so substitute a write that has no effect.
                        write = Write::MayHaveLostLog(false);
                    }
                    let snapshot = match write {
                        Write::InstallSnapshot(..) => server.received_snapshot.clone(),
                        _ => Vec::new(),
                    };
                    server.writes.push_back((ticket, write, snapshot));
                }
                Output::Deliver(txn) => self.deliver(index, txn),
                Output::Rebuild => {
                    let server = &mut self.servers[index];
                    let mut disk = server.disk.clone();
                    for (_, write, snapshot) in server.writes.clone() {
                        disk.apply(write, &snapshot);
                    }
                    server.replica = disk.replica();
                }
                Output::InstallSnapshot => {
                    self.servers[index].replica = self.servers[index].received_snapshot.clone()
                }
                Output::RoleEnded(_) | Output::Membership(_) => {}
                Output::Role(_) => self.servers[index].clients = Clients::default(),
                Output::Prepare { from, request } => {
                    let to_prepare = &mut self.servers[index].clients.to_prepare;
                    to_prepare.push_back((from, request));
                }
                Output::Synced(token) => self.on_synced(index, token),
                Output::Revalidate { from, session } => self.on_revalidate(index, from, session.id),
                Output::Revalidated {
                    session, is_valid, ..
                } => self.on_revalidated(index, session, is_valid),
                Output::Touched(touched) => self.on_touched(index, &touched),
            }
        }
    }

    fn send(&mut self, index: usize, conn_id: QuorumConnId, mut payload: Payload) {
        let pipe = self.servers[index].conns.get(&conn_id);
        let to = pipe.and_then(|pipe| self.pipes.get(pipe));
        let is_to_apache = to.is_some_and(|pipe| self.servers[pipe.to].is_apache);
        if let Payload::Message(
            QuorumMessage::FollowerInfo(_, LearnerInfo { extension, .. })
            | QuorumMessage::ObserverInfo(_, LearnerInfo { extension, .. })
            | QuorumMessage::LeaderInfo(.., extension),
        ) = &mut payload
            && (self.servers[index].is_apache || is_to_apache)
        {
            extension.clear();
        }
        if let Some(pipe) = self.servers[index].conns.get(&conn_id)
            && let Some(pipe) = self.pipes.get_mut(pipe)
        {
            pipe.queue.push_back(payload);
        }
    }

    fn connect(&mut self, index: usize, conn_id: QuorumConnId, leader: usize) {
        if self.is_unreachable(index, leader) || self.random_faults && self.rng.u8(..10) == 0 {
            self.with_member(index, |member, now| member.on_disconnect(now, conn_id));
            return;
        }
        let back = self.servers[leader].member.as_mut().unwrap().next_conn_id();
        for ((from, conn_id), (to, back)) in [
            ((index, conn_id), (leader, back)),
            ((leader, back), (index, conn_id)),
        ] {
            self.last_pipe_id += 1;
            let pipe = Pipe {
                to,
                incarnation: self.servers[to].incarnation,
                conn_id: back,
                queue: VecDeque::new(),
            };
            self.pipes.insert(self.last_pipe_id, pipe);
            self.servers[from].conns.insert(conn_id, self.last_pipe_id);
        }
        self.with_member(leader, |member, now| member.on_connect(now, back));
        self.with_member(index, |member, now| member.on_connect(now, conn_id));
    }

    /// Calls `event` on the member at `index`, then executes the member's outputs. Does nothing if
    /// the server is down.
    pub(crate) fn with_member(&mut self, index: usize, event: impl FnOnce(&mut Member, Duration)) {
        if let Some(member) = &mut self.servers[index].member {
            event(member, self.now);
            self.drain_outputs(index);
        }
    }

    pub(crate) fn deliver(&mut self, index: usize, txn: Txn) {
        self.on_write_delivered(index, &txn);
        let server = &mut self.servers[index];
        server.replica.push(txn);
        for (position, txn) in server.replica.iter().enumerate() {
            match self.committed.get(position) {
                Some(committed) => assert_eq!(
                    committed,
                    txn,
                    "server {}: replica differs from the committed history at position {position}",
                    index + 1
                ),
                None => self.committed.push(txn.clone()),
            }
        }
    }

    /// Delivers the next payload on a pipe. Returns `false` if the pipe is empty, the pipe no
    /// longer exists, or the receiver is paused.
    pub(crate) fn deliver_next(&mut self, pipe_id: u64) -> bool {
        let Some(pipe) = self.pipes.get_mut(&pipe_id) else {
            return false;
        };
        let (to, conn_id) = (pipe.to, pipe.conn_id);
        if self.servers[to].is_paused {
            return false;
        }
        let is_closed = pipe.incarnation != self.servers[to].incarnation
            || !self.servers[to].conns.contains_key(&conn_id);
        let payload = if is_closed {
            None
        } else {
            pipe.queue.pop_front()
        };
        match payload {
            None if is_closed => {
                self.pipes.remove(&pipe_id);
            }
            None => return false,
            Some(Payload::Message(message)) => {
                self.with_member(to, |member, now| member.on_message(now, conn_id, message));
            }
            Some(Payload::Snapshot(snapshot)) => {
                self.servers[to].received_snapshot = snapshot;
                // Notify the sender that the transfer is complete, so that it sends the rest of the
                // history. The sender kept running during the transfer.
                let back = self.servers[to].conns.get(&conn_id);
                if let Some(back) = back.and_then(|back| self.pipes.get(back))
                    && back.incarnation == self.servers[back.to].incarnation
                {
                    let (sender, conn_id) = (back.to, back.conn_id);
                    self.with_member(sender, |member, now| member.on_snapshot_sent(now, conn_id));
                }
                self.with_member(to, |member, now| {
                    member.on_snapshot_received(now, conn_id);
                });
            }
            Some(Payload::Eof) => {
                self.pipes.remove(&pipe_id);
                self.servers[to].conns.remove(&conn_id);
                self.with_member(to, |member, now| member.on_disconnect(now, conn_id));
            }
        }
        true
    }

    pub(crate) fn deliver_vote(&mut self, from: usize, to: usize) {
        if !self.servers[to].is_paused
            && let Some(notification) = self.votes.remove(&(from, to))
            && !self.is_unreachable(from, to)
        {
            let sender = self.servers[from].id;
            let member = self.servers[to].member.as_mut().unwrap();
            member.on_notification(self.now, sender, &notification);
            self.drain_outputs(to);
        }
    }

    /// Makes up to `max_count` pending writes durable.
    pub(crate) fn complete_writes(&mut self, index: usize, max_count: usize) {
        let server = &mut self.servers[index];
        let count = max_count.min(server.writes.len());
        let mut last = None;
        for (ticket, write, snapshot) in server.writes.drain(..count) {
            server.disk.apply(write, &snapshot);
            last = Some(ticket);
        }
        if let (Some(member), Some(ticket)) = (&mut server.member, last) {
            member.on_persisted(self.now, ticket);
            self.drain_outputs(index);
        }
    }

    pub(crate) fn advance(&mut self, time: Duration) {
        self.now += time;
        for index in 0..self.servers.len() {
            let is_paused = self.servers[index].is_paused;
            if let Some(member) = &mut self.servers[index].member
                && !is_paused
                && member
                    .next_deadline()
                    .is_some_and(|deadline| deadline <= self.now)
            {
                member.tick(self.now);
                self.drain_outputs(index);
            }
        }
    }

    /// Completes the oldest pending log read with a chunk of random size.
    pub(crate) fn complete_read(&mut self, index: usize) {
        let read_fails = self.random_faults && self.rng.u8(..10) == 0;
        let max_count = self.rng.usize(1..5);
        let server = &mut self.servers[index];
        if let Some((conn_id, after)) = server.reads.pop_front() {
            let chunk = server.disk.read(after, max_count).filter(|_| !read_fails);
            self.with_member(index, |member, now| member.on_log_read(now, conn_id, chunk));
        }
    }

    pub(crate) fn role(&self, index: usize) -> Role {
        let member = self.servers[index].member.as_ref();
        member.map_or(Role::Looking, Member::role)
    }

    pub(crate) fn propose(&mut self, index: usize, txn: Txn) {
        let member = self.servers[index].member.as_mut().unwrap();
        assert!(member.propose(txn));
        self.drain_outputs(index);
    }

    /// Proposes a transaction that is not tied to a client request. Does nothing unless this server
    /// is the leader.
    pub(crate) fn propose_internal(&mut self, index: usize) {
        if let Some(zxid) = self.servers[index]
            .member
            .as_ref()
            .and_then(Member::next_zxid)
        {
            self.propose(index, txn(zxid, SessionId(0), Xid(0)));
        }
    }

    /// Delivers all messages in flight, completes all disk I/O, and advances the clock by 10 ms.
    pub(crate) fn run_step(&mut self) {
        let count = self.servers.len();
        for from in 0..count {
            (0..count).for_each(|to| self.deliver_vote(from, to));
            if !self.servers[from].is_paused {
                self.complete_writes(from, usize::MAX);
                self.prepare(from);
                while !self.servers[from].reads.is_empty() {
                    self.complete_read(from);
                }
            }
        }
        for pipe in self.pipes.keys().copied().collect::<Vec<_>>() {
            while self.deliver_next(pipe) {}
        }
        self.advance(Duration::from_millis(10));
    }
}
