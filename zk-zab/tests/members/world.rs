//! Servers whose network and disks are data: each thing happens when a test says so.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{LearnerInfo, Notification, QuorumMessage, ServerId};
use zk_proto::{SessionId, Xid, Zxid};
use zk_zab::{
    Member, Output, QuorumConfig, QuorumConnId, RecoveredState, Role, Ticket, Timeouts, Txn, Write,
};

use crate::clients::{Clients, txn};
use crate::words;

pub(crate) const LIMITS: Timeouts = Timeouts {
    tick_time: Duration::from_millis(100),
    init_limit: 10,
    sync_limit: 5,
};

#[derive(Debug, Clone)]
pub(crate) enum Said {
    Message(QuorumMessage),
    Image(Vec<Txn>),
    /// The other side has ended the connection, or it is broken.
    End,
}

/// What survives a crash.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    pub(crate) accepted_epoch: u32,
    pub(crate) current_epoch: u32,
    pub(crate) is_blank: bool,
    /// A snapshot, and up to which transaction it goes.
    pub(crate) snapshot: (Zxid, Vec<Txn>),
    /// What comes behind it.
    pub(crate) log: Vec<Txn>,
}

impl Disk {
    fn execute(&mut self, write: Write, image: &[Txn]) {
        match write {
            Write::AcceptedEpoch(epoch) => self.accepted_epoch = epoch,
            Write::CurrentEpoch(epoch) => self.current_epoch = epoch,
            Write::MayHaveLostLog(is_blank) => self.is_blank = is_blank,
            Write::Append(txn) => self.log.push(txn),
            Write::Truncate(Zxid(0)) => {
                self.snapshot = Default::default();
                self.log.clear();
            }
            Write::Truncate(last) => {
                assert!(
                    self.snapshot.0 <= last,
                    "what is left of {:?}?",
                    self.snapshot
                );
                self.log.retain(|txn| txn.zxid <= last);
            }
            Write::InstallSnapshot(last) => {
                self.snapshot = (last, image.to_vec());
                self.log.clear();
                self.current_epoch = self.current_epoch.max(last.epoch());
            }
        }
        assert!(
            self.last().epoch() <= self.current_epoch,
            "an entry before its epoch: {self:?}"
        );
        assert!(self.current_epoch <= self.accepted_epoch, "{self:?}");
    }

    fn last(&self) -> Zxid {
        self.log.last().map_or(self.snapshot.0, |txn| txn.zxid)
    }

    /// The tree, as a start finds it.
    fn replica(&self) -> Vec<Txn> {
        [&self.snapshot.1[..], &self.log].concat()
    }

    /// The beginning of the log is replaced by a snapshot.
    pub(crate) fn forget(&mut self, count: usize) {
        let forgotten: Vec<_> = self.log.drain(..count).collect();
        if let Some(last) = forgotten.last() {
            self.snapshot.0 = last.zxid;
        }
        self.snapshot.1.extend(forgotten);
    }

    /// The transaction at or before `after`, and some behind it.
    fn read(&self, after: Zxid, most: usize) -> Option<(Zxid, Vec<Txn>)> {
        if after < self.snapshot.0 {
            return None;
        }
        let place = self.log.partition_point(|txn| txn.zxid <= after);
        let floor = place.checked_sub(1).map(|at| self.log[at].zxid);
        let txns = self.log[place..].iter().take(most);
        Some((floor.unwrap_or(self.snapshot.0), txns.cloned().collect()))
    }
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: ServerId,
    pub(crate) member: Option<Member>,
    /// Others take it for a member of Apache ZooKeeper.
    pub(crate) is_foreign: bool,
    /// Its process stands still: it hears nothing, and does not know what time it is.
    pub(crate) is_stopped: bool,
    /// How often it has crashed.
    life: u32,
    /// Its connections, and where what it says there goes.
    links: BTreeMap<QuorumConnId, u64>,
    pub(crate) disk: Disk,
    pub(crate) writes: VecDeque<(Ticket, Write, Vec<Txn>)>,
    /// What the replica has.
    pub(crate) replica: Vec<Txn>,
    /// The image that was read last.
    pub(crate) image: Vec<Txn>,
    pub(crate) clients: Clients,
    /// Parts of the log that learners lack.
    reads: VecDeque<(QuorumConnId, Zxid)>,
}

impl Server {
    fn new(id: ServerId) -> Self {
        Self {
            id,
            member: None,
            is_foreign: false,
            is_stopped: false,
            life: 0,
            links: BTreeMap::new(),
            disk: Disk::default(),
            writes: VecDeque::new(),
            replica: Vec::new(),
            image: Vec::new(),
            clients: Clients::default(),
            reads: VecDeque::new(),
        }
    }
}

/// One direction of a connection on a quorum port: to which server, since which start of it, by which number there, and what is on its way.
#[derive(Debug)]
pub(crate) struct Pipe {
    pub(crate) to: usize,
    life: u32,
    link: QuorumConnId,
    pub(crate) said: VecDeque<Said>,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) random: fastrand::Rng,
    /// Attempts to connect may fail.
    is_rough: bool,
    pub(crate) now: Duration,
    pub(crate) voters: usize,
    pub(crate) servers: Vec<Server>,
    pub(crate) pipes: BTreeMap<u64, Pipe>,
    opened: u64,
    pub(crate) votes: BTreeMap<(usize, usize), Notification>,
    pub(crate) cut: BTreeMap<(usize, usize), bool>,
    /// What any replica has got, and so all must get.
    pub(crate) committed: Vec<Txn>,
    /// How many clients have asked for something, and how many sessions were said to have been heard from.
    pub(crate) requests: i32,
    pub(crate) touched: usize,
    pub(crate) limits: Timeouts,
    /// The last counter of each epoch.
    pub(crate) last_counter: u32,
    /// What was said and done, and when.
    pub(crate) transcript: Vec<(Duration, String)>,
}

impl World {
    /// Servers of any number, to which anything may happen.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let voters = if random.bool() { 3 } else { 5 };
        let observers = random.usize(..2);
        let mut world = Self::with(random, voters, observers);
        world.is_rough = true;
        if world.random.bool() {
            // Then our members do not wait for it.
            world.limits.sync_limit = 50;
        }
        if world.random.u8(..3) == 0 {
            world.last_counter = world.random.u32(1..20);
        }
        for server in &mut world.servers {
            server.is_foreign = world.random.u8(..3) == 0;
        }
        (0..voters + observers).for_each(|at| world.start(at));
        world
    }

    /// Voters to which nothing happens by chance.
    pub(crate) fn peaceful(voters: usize) -> Self {
        Self::peaceful_with(voters, LIMITS)
    }

    pub(crate) fn peaceful_with(voters: usize, limits: Timeouts) -> Self {
        let mut world = Self::quiet(voters, 0);
        world.limits = limits;
        (0..voters).for_each(|at| world.start(at));
        world
    }

    /// The same, and nobody has started.
    pub(crate) fn quiet(voters: usize, observers: usize) -> Self {
        Self::with(fastrand::Rng::with_seed(0), voters, observers)
    }

    fn with(random: fastrand::Rng, voters: usize, observers: usize) -> Self {
        let ids = (1..).map(ServerId).take(voters + observers);
        Self {
            random,
            is_rough: false,
            now: Duration::ZERO,
            voters,
            servers: ids.map(Server::new).collect(),
            pipes: BTreeMap::new(),
            opened: 0,
            votes: BTreeMap::new(),
            cut: BTreeMap::new(),
            committed: Vec::new(),
            requests: 0,
            touched: 0,
            limits: LIMITS,
            last_counter: u32::MAX - 1,
            transcript: Vec::new(),
        }
    }

    /// Lets time pass until something holds.
    pub(crate) fn until<T>(&mut self, holds: impl Fn(&Self) -> Option<T>) -> T {
        let deadline = self.now
            + self.limits.tick_time * 2 * (self.limits.init_limit + self.limits.sync_limit);
        loop {
            if let Some(found) = holds(self) {
                return found;
            }
            assert!(self.now < deadline, "{}", self.story());
            self.calm();
        }
    }

    pub(crate) fn note(&mut self, what: String) {
        self.transcript.push((self.now, what));
    }

    /// The last lines of the transcript.
    pub(crate) fn story(&self) -> String {
        let from = self.transcript.len().saturating_sub(200);
        let lines = self.transcript[from..].iter();
        let lines = lines.map(|(now, what)| format!("{:>6} {what}\n", now.as_millis()));
        lines.collect()
    }

    /// Notes what a member wants, and to whom it says something.
    fn note_output(&mut self, at: usize, output: &Output) {
        if let Output::Send(_, QuorumMessage::Ping(_) | QuorumMessage::Pong(..)) = output {
            return;
        }
        let peer = |link| {
            let pipe = self.servers[at].links.get(link)?;
            Some(self.pipes.get(pipe)?.to + 1)
        };
        let to = match output {
            Output::SendNotification(to, said) => Some((to.0 as usize, words::vote(said))),
            Output::Send(link, _) | Output::SendSnapshot(link) => {
                peer(link).zip(words::output(output))
            }
            _ => None,
        };
        if let Some((to, said)) = to {
            self.note(format!("{} -> {to}  {said}", at + 1));
        } else if let Some(done) = words::output(output) {
            self.note(format!("{}       {done}", at + 1));
        }
    }

    pub(crate) fn is_cut(&self, one: usize, other: usize) -> bool {
        let is_down = |at: usize| self.servers[at].member.is_none();
        is_down(one)
            || is_down(other)
            || self.cut.get(&(one.min(other), one.max(other))) == Some(&true)
    }

    pub(crate) fn start(&mut self, at: usize) {
        let ensemble = QuorumConfig::majority((1..).map(ServerId).take(self.voters));
        let server = &mut self.servers[at];
        let disk = &mut server.disk;
        // Sometimes there is a snapshot, and only the end of the log is kept in memory.
        if self.is_rough && self.random.u8(..4) == 0 {
            disk.forget(self.random.usize(..=disk.log.len()));
        }
        let forgotten = if self.is_rough {
            self.random.usize(..=disk.log.len())
        } else {
            0
        };
        let (before, txns) = disk.log.split_at(forgotten);
        let found = RecoveredState {
            accepted_epoch: disk.accepted_epoch,
            current_epoch: disk.current_epoch,
            base_zxid: before.last().map_or(disk.snapshot.0, |txn| txn.zxid),
            txns: txns.to_vec(),
            log_start: disk.snapshot.0,
            has_digest_mismatch: false,
            may_have_lost_log: disk.is_blank,
        };
        server.replica = disk.replica();
        server.reads.clear();
        let mut member = Member::start(
            self.now,
            server.id,
            ensemble,
            Bytes::new(),
            self.limits,
            found,
        );
        member.set_max_zxid_counter(self.last_counter);
        server.member = Some(member);
        self.note(format!("{} starts", at + 1));
        self.connect_votes(at);
        self.run(at);
    }

    pub(crate) fn connect_votes(&mut self, at: usize) {
        for other in 0..self.servers.len() {
            if other != at {
                let is_up = !self.is_cut(at, other);
                for (one, other) in [(at, other), (other, at)] {
                    let peer = self.servers[other].id;
                    if let Some(member) = &mut self.servers[one].member {
                        member.on_peer_connectivity(self.now, peer, is_up);
                    }
                    self.run(one);
                }
            }
        }
    }

    pub(crate) fn crash(&mut self, at: usize) {
        if self.servers[at].member.take().is_none() {
            return;
        }
        self.note(format!("{} crashes", at + 1));
        // Any part of what was on its way to the disk may have come there.
        let written = self.random.usize(..=self.servers[at].writes.len());
        let server = &mut self.servers[at];
        for (_, write, image) in server.writes.drain(..).take(written) {
            server.disk.execute(write, &image);
        }
        server.clients = Clients::default();
        self.servers[at].life += 1;
        self.servers[at].is_stopped = false;
        for pipe in std::mem::take(&mut self.servers[at].links).into_values() {
            self.end(pipe);
        }
        self.connect_votes(at);
    }

    /// What was said arrives, then the end.
    fn end(&mut self, pipe: u64) {
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            pipe.said.push_back(Said::End);
        }
    }

    pub(crate) fn set_cut(&mut self, one: usize, other: usize, is_cut: bool) {
        if one == other {
            return;
        }
        self.cut.insert((one.min(other), one.max(other)), is_cut);
        if is_cut {
            // What was on its way is lost, and the servers learn of it at some time.
            for (at, peer) in [(one, other), (other, one)] {
                for pipe in self.servers[at].links.values() {
                    if let Some(pipe) = self.pipes.get_mut(pipe)
                        && pipe.to == peer
                    {
                        pipe.said = VecDeque::from([Said::End]);
                    }
                }
            }
        }
        self.connect_votes(one);
    }

    /// Does what a member wants.
    pub(crate) fn run(&mut self, at: usize) {
        while let Some(output) = self.servers[at]
            .member
            .as_mut()
            .and_then(Member::poll_output)
        {
            self.note_output(at, &output);
            match output {
                Output::SendNotification(to, said) => {
                    let to = usize::try_from(to.0 - 1).unwrap();
                    self.votes.insert((at, to), said);
                }
                Output::Connect(link, leader) => {
                    let leader = usize::try_from(leader.0 - 1).unwrap();
                    self.dial(at, link, leader);
                }
                Output::Send(link, message) => {
                    self.say(at, link, Said::Message(message));
                }
                Output::SendSnapshot(link) => {
                    let image = self.servers[at].replica.clone();
                    self.say(at, link, Said::Image(image));
                }
                Output::ReadLog(link, after, _) => self.servers[at].reads.push_back((link, after)),
                Output::Close(link) => {
                    if let Some(pipe) = self.servers[at].links.remove(&link) {
                        self.end(pipe);
                    }
                }
                Output::Write(ticket, write) => {
                    let server = &mut self.servers[at];
                    let image = match write {
                        Write::InstallSnapshot(_) => server.image.clone(),
                        _ => Vec::new(),
                    };
                    server.writes.push_back((ticket, write, image));
                }
                Output::Deliver(txn) => self.deliver(at, txn),
                Output::Rebuild => {
                    let server = &mut self.servers[at];
                    let mut disk = server.disk.clone();
                    for (_, write, image) in server.writes.clone() {
                        disk.execute(write, &image);
                    }
                    server.replica = disk.replica();
                }
                Output::InstallSnapshot => {
                    self.servers[at].replica = self.servers[at].image.clone()
                }
                Output::RoleEnded(_) => {}
                Output::Role(role) => {
                    self.servers[at].clients.start_anew();
                    if role != Role::Looking {
                        self.give_up_writes(at);
                    }
                }
                Output::Prepare { from, request } => {
                    let asked = &mut self.servers[at].clients.asked;
                    asked.push_back((from, request));
                }
                Output::Synced(token) => self.answer_sync(at, token),
                Output::Revalidate(from, session) => self.answer_question(at, from, session.id),
                Output::Revalidated(session, lives) => self.answer_session(at, session, lives),
                Output::Touched(touched) => self.hear_of(at, &touched),
            }
        }
    }

    fn say(&mut self, at: usize, link: QuorumConnId, mut said: Said) {
        if let Said::Message(
            QuorumMessage::FollowerInfo(
                _,
                LearnerInfo {
                    extension: more, ..
                },
            )
            | QuorumMessage::ObserverInfo(
                _,
                LearnerInfo {
                    extension: more, ..
                },
            )
            | QuorumMessage::LeaderInfo(.., more),
        ) = &mut said
            && self.servers[at].is_foreign
        {
            more.clear();
        }
        if let Some(pipe) = self.servers[at].links.get(&link)
            && let Some(pipe) = self.pipes.get_mut(pipe)
        {
            pipe.said.push_back(said);
        }
    }

    fn dial(&mut self, at: usize, link: QuorumConnId, leader: usize) {
        if self.is_cut(at, leader) || self.is_rough && self.random.u8(..10) == 0 {
            self.tell(at, |member, now| member.on_disconnect(now, link));
            return;
        }
        let back = self.servers[leader].member.as_mut().unwrap().next_conn_id();
        for ((from, link), (to, back)) in
            [((at, link), (leader, back)), ((leader, back), (at, link))]
        {
            self.opened += 1;
            let pipe = Pipe {
                to,
                life: self.servers[to].life,
                link: back,
                said: VecDeque::new(),
            };
            self.pipes.insert(self.opened, pipe);
            self.servers[from].links.insert(link, self.opened);
        }
        self.tell(leader, |member, now| member.on_connect(now, back));
        self.tell(at, |member, now| member.on_connect(now, link));
    }

    /// Something happens at a member, if it runs.
    pub(crate) fn tell(&mut self, at: usize, what: impl FnOnce(&mut Member, Duration)) {
        if let Some(member) = &mut self.servers[at].member {
            what(member, self.now);
            self.run(at);
        }
    }

    pub(crate) fn deliver(&mut self, at: usize, txn: Txn) {
        self.answer_write(at, &txn);
        let server = &mut self.servers[at];
        server.replica.push(txn);
        for (place, txn) in server.replica.iter().enumerate() {
            match self.committed.get(place) {
                Some(committed) => assert_eq!(committed, txn, "{} differs at {place}", at + 1),
                None => self.committed.push(txn.clone()),
            }
        }
    }

    /// Something that was said on a connection arrives; false if nothing is on its way.
    pub(crate) fn arrive(&mut self, number: u64) -> bool {
        let Some(pipe) = self.pipes.get_mut(&number) else {
            return false;
        };
        let (to, link) = (pipe.to, pipe.link);
        if self.servers[to].is_stopped {
            return false;
        }
        let is_gone =
            pipe.life != self.servers[to].life || !self.servers[to].links.contains_key(&link);
        let said = if is_gone { None } else { pipe.said.pop_front() };
        match said {
            None if is_gone => {
                self.pipes.remove(&number);
            }
            None => return false,
            Some(Said::Message(message)) => {
                self.tell(to, |member, now| member.on_message(now, link, message));
            }
            Some(Said::Image(image)) => {
                self.servers[to].image = image;
                // The sender went on meanwhile, and gives the rest now.
                let back = self.servers[to].links.get(&link);
                if let Some(back) = back.and_then(|back| self.pipes.get(back))
                    && back.life == self.servers[back.to].life
                {
                    let (sender, link) = (back.to, back.link);
                    self.tell(sender, |member, now| member.on_snapshot_sent(now, link));
                }
                self.tell(to, |member, now| {
                    member.on_snapshot_received(now, link);
                });
            }
            Some(Said::End) => {
                self.pipes.remove(&number);
                self.servers[to].links.remove(&link);
                self.tell(to, |member, now| member.on_disconnect(now, link));
            }
        }
        true
    }

    pub(crate) fn vote(&mut self, from: usize, to: usize) {
        if !self.servers[to].is_stopped
            && let Some(said) = self.votes.remove(&(from, to))
            && !self.is_cut(from, to)
        {
            let sender = self.servers[from].id;
            let member = self.servers[to].member.as_mut().unwrap();
            member.on_notification(self.now, sender, &said);
            self.run(to);
        }
    }

    /// The disk has written some of what it was given.
    pub(crate) fn write(&mut self, at: usize, most: usize) {
        let server = &mut self.servers[at];
        let count = most.min(server.writes.len());
        let mut last = None;
        for (ticket, write, image) in server.writes.drain(..count) {
            server.disk.execute(write, &image);
            last = Some(ticket);
        }
        if let (Some(member), Some(ticket)) = (&mut server.member, last) {
            member.on_persisted(self.now, ticket);
            self.run(at);
        }
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        self.now += time;
        for at in 0..self.servers.len() {
            let is_stopped = self.servers[at].is_stopped;
            if let Some(member) = &mut self.servers[at].member
                && !is_stopped
                && member
                    .next_deadline()
                    .is_some_and(|wakes| wakes <= self.now)
            {
                member.tick(self.now);
                self.run(at);
            }
        }
    }

    /// A part of the log is read for a learner.
    pub(crate) fn read(&mut self, at: usize) {
        let is_rough = self.is_rough && self.random.u8(..10) == 0;
        let most = self.random.usize(1..5);
        let server = &mut self.servers[at];
        if let Some((link, after)) = server.reads.pop_front() {
            let found = server.disk.read(after, most).filter(|_| !is_rough);
            self.tell(at, |member, now| match found {
                Some((floor, txns)) => member.on_log_read(now, link, floor, txns),
                None => member.on_log_unavailable(now, link),
            });
        }
    }

    pub(crate) fn role(&self, at: usize) -> Role {
        let member = self.servers[at].member.as_ref();
        member.map_or(Role::Looking, Member::role)
    }

    pub(crate) fn propose(&mut self, at: usize, txn: Txn) {
        let member = self.servers[at].member.as_mut().unwrap();
        assert!(member.propose(txn));
        self.run(at);
    }

    /// A leader has something to write itself.
    pub(crate) fn propose_own(&mut self, at: usize) {
        if let Some(zxid) = self.servers[at].member.as_ref().and_then(Member::next_zxid) {
            self.propose(at, txn(zxid, SessionId(0), Xid(0)));
        }
    }

    /// Everything that is on its way comes, and time passes.
    pub(crate) fn calm(&mut self) {
        let count = self.servers.len();
        for from in 0..count {
            (0..count).for_each(|to| self.vote(from, to));
            if !self.servers[from].is_stopped {
                self.write(from, usize::MAX);
                self.prepare(from);
                while !self.servers[from].reads.is_empty() {
                    self.read(from);
                }
            }
        }
        for pipe in self.pipes.keys().copied().collect::<Vec<_>>() {
            while self.arrive(pipe) {}
        }
        self.pass(Duration::from_millis(10));
    }
}
