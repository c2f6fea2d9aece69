//! `World`: the members, and whatever connects them, in simulated time. Here are the members and the time; networks and disks have files of their
//! own.

mod callers;
mod disks;
mod interruption;
mod network;
mod wrong;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_server_lite::pipeline::{Engine, Order, PeerEvent};
use zk_server_lite::storage::memory::{Crash, MemoryDisk};
use zk_server_lite::time::Time;
use zk_zab::{Link, Role};

use super::Record;
use super::alter::Alter;
use super::bugs::Bug;
use super::member::{Job, Learns, Running};
use callers::Callers;
pub use callers::Conn;
pub use interruption::Interruption;
use interruption::Interruptions;
use network::Network;
pub(super) use wrong::Wrong;

/// The wall clock at the start.
const WALL_MS: i64 = 1_700_000_000_000;

/// A disk that has nothing else to do.
const QUICK: Duration = Duration::from_millis(3);

/// Why members look for a leader, if nothing is wrong but what the simulation does to them.
const USUAL: [&str; 10] = [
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
type At = usize;

/// Something that will happen.
#[derive(Debug)]
enum Event {
    /// To a member, if it still runs as it did.
    Peer(At, u64, PeerEvent),
    /// An image comes on this connection.
    Image(At, u64, Link, Bytes),
    /// Somebody dials.
    Dials(At, u64, Link, At),
    /// A disk is done.
    Written(At, u64),
    /// An engine wants to hear the time, or has more to do.
    Wakes(At, u64),
    /// A member goes on with its snapshot.
    Snapshot(At, u64),
    /// A client's frame arrives.
    Frame(Conn, Bytes),
    /// A member that stood still goes on.
    GoesOn(At),
}

#[derive(Debug)]
struct Place {
    id: ServerId,
    votes: bool,
    disk: MemoryDisk,
    /// How long each write takes at most.
    disk_takes: Duration,
    /// The disk does a few more steps, and the member ends like this.
    ends: Option<Crash>,
    /// Until then the process stands still.
    stands_until: Time,
    /// What has come to it meanwhile, in order.
    waiting: VecDeque<Event>,
    running: Option<Running>,
    /// Counts the starts.
    life: u64,
}

/// Members, their disks, their clients, and the networks between them.
#[derive(Debug)]
pub struct World {
    /// A fault that is put back.
    pub bug: Option<Bug>,
    /// How often that one has made a difference.
    pub occasions: u64,
    /// A member that is not sent what the leader says.
    pub altered: Option<(usize, Alter)>,
    /// Hears of whatever happens.
    pub record: Record,
    now: Time,
    /// The total length of all pauses.
    paused: Duration,
    rng: Rng,
    places: Vec<Place>,
    events: BinaryHeap<Reverse<(Time, u64)>>,
    pending: BTreeMap<u64, Event>,
    sequence: u64,
    network: Network,
    callers: Callers,
    interruptions: Interruptions,
    strange: Option<String>,
}

impl World {
    /// Members that are started for the first time. The last ones only observe.
    #[must_use]
    pub fn new(seed: u64, voters: usize, observers: usize) -> Self {
        let members = voters + observers;
        let places = (1..=members).map(|id| Place {
            id: ServerId(i64::try_from(id).expect("few members")),
            votes: id <= voters,
            disk: MemoryDisk::new(),
            disk_takes: QUICK,
            ends: None,
            stands_until: Time::default(),
            waiting: VecDeque::new(),
            running: None,
            life: 0,
        });
        let mut world = Self {
            bug: None,
            occasions: 0,
            altered: None,
            record: Record::new(members, voters),
            now: Time::from_millis(1000),
            paused: Duration::ZERO,
            rng: Rng::with_seed(seed),
            places: places.collect(),
            events: BinaryHeap::new(),
            pending: BTreeMap::new(),
            sequence: 0,
            network: Network::default(),
            callers: Callers::default(),
            interruptions: Interruptions::default(),
            strange: None,
        };
        for at in 0..members {
            world.start(at);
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
        self.places.len()
    }

    /// The engine of a member that runs.
    #[must_use]
    pub fn engine(&self, at: usize) -> Option<&Engine> {
        self.places[at]
            .running
            .as_ref()
            .map(|running| &running.engine)
    }

    /// What a member does.
    #[must_use]
    pub fn role(&self, at: usize) -> Option<Role> {
        self.engine(at)?.role()
    }

    /// Who leads and serves.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| matches!(self.role(*at), Some(Role::Leading(_)));
        (0..self.members()).find(leads)
    }

    fn wall_ms(&self) -> i64 {
        WALL_MS + i64::try_from(self.now.as_millis()).unwrap_or(i64::MAX)
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.schedule_at(self.now + after, event);
    }

    fn schedule_at(&mut self, time: Time, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse((time, self.sequence)));
        self.pending.insert(self.sequence, event);
    }

    /// Starts a member with what its disk has. It may end at once, if its disk does: see [`end_disk`](Self::end_disk).
    pub fn start(&mut self, at: usize) {
        let voters = self.places.iter().filter(|place| place.votes);
        let voters: Vec<_> = voters.map(|place| place.id).collect();
        let drawn = self.rng.u64(..);
        let (disk, forces) = self.disk_of(at);
        let place = &mut self.places[at];
        assert!(place.running.is_none(), "it runs already");
        place.life += 1;
        self.interruptions.forget(at);
        place.stands_until = Time::default();
        let running = match Running::start(place.id, &voters, disk, self.now, drawn) {
            Ok(running) => running,
            Err(error) => {
                let crash = place.ends.take();
                let crash = crash.unwrap_or_else(|| panic!("member {at} does not start: {error}"));
                place.disk = place.disk.crash(crash);
                self.record.note(self.now, || {
                    format!("member {at} ends as it starts ({crash:?})")
                });
                return;
            }
        };
        self.record.starts(self.now, at, running.found);
        place.running = Some(running);
        if let Some(forces) = forces {
            forces.store(true, Ordering::Relaxed);
        }
        // It was for the process that ended, but who dials finds the new one.
        for event in std::mem::take(&mut self.places[at].waiting) {
            self.schedule_at(self.now, event);
        }
        for other in 0..self.members() {
            self.connect(at, other);
        }
        self.drain(at);
    }

    /// A member ends, and its disk keeps what such a crash leaves.
    pub fn crash(&mut self, at: usize, crash: Crash) {
        if self.places[at].running.is_none() {
            return;
        }
        if self.bug.is_some() {
            self.ends_wrongly(at);
        }
        self.record
            .note(self.now, || format!("member {at} ends ({crash:?})"));
        let place = &mut self.places[at];
        place.running = None;
        let was_killed = crash == Crash::KeepAll && place.ends.is_none();
        if was_killed {
            // The process was killed. What it has written can be read, and the power can still take it.
            place.disk.fail_sync_after(u64::MAX);
        } else {
            place.disk = place.disk.crash(crash);
        }
        place.ends = None;
        self.disconnect(at, !was_killed);
        self.callers.lose(at);
    }

    /// A member's process stands still for a while. Whatever is sent to it waits.
    pub fn pause(&mut self, at: usize, time: Duration) {
        self.paused += time;
        let until = &mut self.places[at].stands_until;
        *until = (self.now + time).max(*until);
        let until = *until;
        self.schedule_at(until, Event::GoesOn(at));
        self.record.note(self.now, || {
            format!("member {at} stands still for {time:?}")
        });
    }

    /// Does what happens next. False if nothing ever will.
    pub fn step(&mut self) -> bool {
        let Some(Reverse((time, number))) = self.events.pop() else {
            return false;
        };
        self.now = self.now.max(time);
        let event = self.pending.remove(&number).expect("it is pending");
        match self.stands(&event) {
            Some(at) => self.places[at].waiting.push_back(event),
            None => self.happens(event),
        }
        true
    }

    fn happens(&mut self, event: Event) {
        match event {
            Event::Snapshot(at, life) => {
                let running = self.running(at, life);
                if running.is_some_and(Running::go_on_with_snapshot) {
                    self.schedule(Duration::from_micros(500), Event::Snapshot(at, life));
                }
            }
            Event::Peer(at, life, PeerEvent::Message(link, said)) => {
                self.hear(at, life, link, said);
            }
            Event::Peer(at, life, event) => self.peer(at, life, event),
            Event::Image(at, life, link, bytes) => self.image(at, life, link, &bytes),
            Event::Dials(from, life, link, to) => self.dials(from, life, link, to),
            Event::Written(at, life) => self.written(at, life),
            Event::Wakes(at, life) => self.wakes(at, life),
            Event::Frame(conn, frame) => self.frame(conn, frame),
            Event::GoesOn(at) => {
                while self.places[at].stands_until <= self.now
                    && let Some(event) = self.places[at].waiting.pop_front()
                {
                    self.happens(event);
                }
            }
        }
    }

    /// The member to which this would happen, if its process stands still, or has not yet heard of all that came before.
    fn stands(&self, event: &Event) -> Option<At> {
        let at = match event {
            Event::Peer(at, ..)
            | Event::Image(at, ..)
            | Event::Dials(.., at)
            | Event::Written(at, _)
            | Event::Wakes(at, _)
            | Event::Snapshot(at, _) => *at,
            Event::Frame(conn, _) => self.callers.place_of(*conn)?,
            Event::GoesOn(_) => return None,
        };
        let place = &self.places[at];
        (place.stands_until > self.now || !place.waiting.is_empty()).then_some(at)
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

    fn running(&mut self, at: At, life: u64) -> Option<&mut Running> {
        let place = &mut self.places[at];
        place.running.as_mut().filter(|_| place.life == life)
    }

    fn peer(&mut self, at: At, life: u64, event: PeerEvent) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        if self.running(at, life).is_some() {
            self.hears(at, &event);
        }
        if let Some(running) = self.running(at, life) {
            running.engine.peer(event, now, wall_ms);
            self.drain(at);
        }
    }

    fn wakes(&mut self, at: At, life: u64) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let Some(running) = self.running(at, life) else {
            return;
        };
        if running.wakes.is_some_and(|wakes| wakes <= now) {
            running.wakes = None;
            running.engine.tick(now, wall_ms);
            running.engine.tick_as_member(now, wall_ms);
            self.drain(at);
        }
    }

    /// Does what an engine has decided.
    fn drain(&mut self, at: At) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let life = self.places[at].life;
        loop {
            let Some(running) = self.running(at, life) else {
                return;
            };
            let mut orders = Vec::new();
            running.engine.take_orders(&mut orders);
            let mut dirty = Vec::new();
            running.engine.take_dirty(&mut dirty);
            let is_behind = running.engine.is_behind();
            if orders.is_empty() && dirty.is_empty() && !is_behind {
                break;
            }
            for order in orders {
                self.execute(at, life, order);
            }
            for conn in dirty {
                self.collect(at, life, conn);
            }
            if is_behind && let Some(running) = self.running(at, life) {
                running.engine.go_on(now, wall_ms);
            }
        }
        let Some(running) = self.running(at, life) else {
            return;
        };
        if running.learns == Learns::End && !running.jobs.contains(&Job::Rebuild) {
            running.learns = Learns::Nothing;
            self.write_held(at);
        }
        self.say_late(at, |_| true);
        self.begin_to_write(at, life);
        let Some(running) = self.running(at, life) else {
            return;
        };
        let engine = &running.engine;
        let deadlines = [engine.next_deadline(), engine.member_deadline()];
        let wakes = deadlines.into_iter().flatten().min();
        if let Some(time) = wakes.map(|time| time.max(now))
            && running.wakes.is_none_or(|known| time < known)
        {
            running.wakes = Some(time);
            // A time of nothing would never pass.
            let time = time.max(now + Duration::from_micros(1));
            self.schedule_at(time, Event::Wakes(at, life));
        }
    }

    /// Tells the record what comes to a member.
    fn hears(&mut self, at: At, event: &PeerEvent) {
        // What came on a connection that the member has ended is nothing to it.
        let is_taken = match event {
            PeerEvent::Message(link, QuorumMessage::Pong(..) | QuorumMessage::Revalidate(_)) => {
                self.other_end(at, *link).is_some()
            }
            _ => true,
        };
        self.record.hears(self.now, at, is_taken, event);
    }

    /// Tells the record what a member wants.
    fn orders(&mut self, at: At, order: &Order) {
        let to = match order {
            Order::Send(link, _) | Order::Image(link, _) | Order::Close(link)
                if self.record.tells() =>
            {
                self.other_end(at, *link).map(|(to, ..)| to)
            }
            _ => None,
        };
        self.record.orders(self.now, at, to, order);
    }

    fn execute(&mut self, at: At, life: u64, order: Order) {
        self.orders(at, &order);
        match order {
            Order::Vote(to, said) => self.vote(at, to, said),
            Order::Dial(link, to) => self.dial(at, link, to),
            Order::Send(link, message) => self.say(at, link, message),
            Order::Image(link, bytes) => self.send_image(at, link, bytes),
            Order::Close(link) => self.close(at, link),
            Order::Write(ticket, write) => self.write(at, life, ticket, write),
            Order::Rebuild => {
                if let Some(running) = self.running(at, life) {
                    running.jobs.push_back(Job::Rebuild);
                }
            }
            Order::ReadLog(link, last, or_image) => {
                if let Some(running) = self.running(at, life) {
                    // A disk that is gone ends the member with its next write.
                    let read = running.store.read_log(last, or_image);
                    let event = Event::Peer(at, life, PeerEvent::LogRead(link, read));
                    self.schedule(Duration::from_micros(300), event);
                }
            }
            Order::Note(reason) => {
                if let Some(running) = self.running(at, life) {
                    running.learns = Learns::Nothing;
                    self.forget_held(at);
                }
                if !USUAL.contains(&reason) {
                    let strange = format!("member {at} gives up: {reason}");
                    self.strange.get_or_insert(strange);
                }
            }
            Order::Role(_) | Order::Differs(_) => {}
        }
    }

    /// Something that members have said to each other, and none should.
    #[must_use]
    pub fn strange(&self) -> Option<&str> {
        self.strange.as_deref()
    }
}
