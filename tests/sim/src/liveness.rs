//! Liveness checks (I16, I17, I25), and scenarios for slow or partly failed networks and disks.
//!
//! Each scenario starts from a healthy ensemble and injects one class of fault. Random runs include
//! them, and [`run_scenario`] runs one on its own.

use std::time::Duration;

use bytes::BytesMut;
use fastrand::Rng;
use testkit::raw;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse};
use zk_proto::{OpCode, Xid};
use zk_server_lite::storage::format::memory::CrashMode;
use zk_zab::{Epoch, Role};

use super::scenario::{RECOVERY_TIMEOUT, Scenario, catch_panic};
use super::{ClientConnId, World};

/// The time allowed to replace a leader that is cut off. Apache ZooKeeper needs 10 seconds.
const PARTITION_FAILOVER: Duration = Duration::from_secs(5);
/// The time allowed when any links among five voters may fail. A voter can then help to elect a
/// candidate that it cannot follow. Each of the five may win in vain, which costs one peer timeout,
/// and remain a suspect for two more (E18).
const PARTIAL_PARTITION_FAILOVER: Duration = Duration::from_millis(5 * 3 * 1200);
/// The time allowed to replace a leader whose disk hangs: `syncLimit` and one election.
const HUNG_DISK_FAILOVER: Duration = Duration::from_millis(3500);
const SLOW_FSYNC: Duration = Duration::from_millis(1500);
/// Each of the two epoch files takes one fsync, and its directory another.
const FAILOVER_FSYNCS: u32 = 4;
/// The time allowed to replace a dead leader, apart from its fsyncs.
const ELECTION_TIME: Duration = Duration::from_millis(500);
/// Between the peer timeout and `syncLimit`.
const LINK_STALL: Duration = Duration::from_millis(1900);
/// 4 Mbit/s.
const SLOW_LINK_BYTES_PER_SECOND: u32 = 500_000;
const LARGE_WRITE_BYTES: usize = 900_000;

/// A class of fault that must not cost more availability than necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LivenessFault {
    /// A large write crosses slow links. It commits without an election.
    LargeWriteOnSlowLinks,
    /// Every fsync is slow. That causes no election, and a dead leader is still replaced in time.
    SlowDisks,
    /// The leader's disk hangs. The others replace it, and it does not disturb them afterward.
    HungLeaderDisk,
    /// Every disk hangs. A client can still resume its session on any member.
    HungDisks,
    /// One link of the leader stalls. No member stops serving.
    StalledLink,
    /// The leader can send but not receive.
    DeafLeader,
    /// The leader can receive but not send.
    MuteLeader,
    /// Random links fail in one or both directions, but some quorum stays fully connected.
    PartialPartition,
    /// All members restart at once, and their connections come up in a random order.
    SimultaneousStart,
    /// All members lose power during a batch of writes. Any quorum of them serves again.
    PowerCut,
}

/// Injects `fault` into a new ensemble, which has five voters if `seed` is even and three
/// otherwise.
///
/// # Errors
///
/// Returns the trace of the run. Its last line is the first invariant violation.
pub fn run_scenario(fault: LivenessFault, seed: u64) -> Result<(), Vec<String>> {
    let voters = if seed.is_multiple_of(2) { 5 } else { 3 };
    let run = |is_traced| {
        let mut rng = Rng::with_seed(seed);
        let mut scenario = Scenario::new(&mut rng, voters, 0);
        if is_traced {
            scenario.world.recorder.enable_trace();
        }
        let result = catch_panic(|| scenario.check_liveness(fault, voters, &mut rng));
        result.map_err(|error| {
            let mut lines = scenario.world.recorder.take_trace();
            lines.push(format!("{fault:?}, seed {seed}: {error}"));
            lines
        })
    };
    run(false).or_else(|_| run(true))
}

/// Returns the epoch in which `member` is serving clients, if any.
fn serving_epoch(world: &World, member: usize) -> Option<Epoch> {
    let engine = world.engine(member).filter(|engine| engine.is_serving())?;
    match engine.role()? {
        Role::Leading(epoch) | Role::Following { epoch, .. } => Some(epoch),
        Role::Looking => None,
    }
}

/// Returns the leader if every member is serving in its epoch.
fn common_leader(world: &World) -> Option<usize> {
    let leader = world.leader()?;
    let epoch = serving_epoch(world, leader)?;
    let is_serving = |member| serving_epoch(world, member) == Some(epoch);
    (0..world.members()).all(is_serving).then_some(leader)
}

/// Returns a serving leader whose disk works and that can reach a quorum of its followers.
fn working_leader(world: &World, voters: usize) -> Option<usize> {
    (0..voters).find(|leader| {
        let Some(Role::Leading(epoch)) = world.role(*leader) else {
            return false;
        };
        let is_working = |member: &usize| {
            serving_epoch(world, *member) == Some(epoch)
                && world.is_connected(*leader, *member)
                && !world.is_disk_hung(*member)
        };
        is_working(leader) && (0..voters).filter(is_working).count() > voters / 2
    })
}

impl Scenario {
    /// Clears all faults, injects `fault`, and checks how the ensemble copes. The fault remains.
    pub(super) fn check_liveness(
        &mut self,
        fault: LivenessFault,
        voters: usize,
        rng: &mut Rng,
    ) -> Result<(), String> {
        self.set_clients_busy(true);
        let leader = self.stabilize()?;
        let members = self.world.members();
        let new_leader = |world: &mut World| working_leader(world, voters);
        match fault {
            LivenessFault::LargeWriteOnSlowLinks => {
                for member in 0..members {
                    self.world.throttle(member, SLOW_LINK_BYTES_PER_SECOND);
                }
                // Half of the writes go through a follower.
                let member = (leader + usize::from(rng.bool())) % members;
                self.without_election(leader, |scenario| scenario.write_large_node(member))
            }
            LivenessFault::SlowDisks => {
                for member in 0..members {
                    self.world.set_fsync_time(member, SLOW_FSYNC);
                }
                self.without_election(leader, |scenario| scenario.run_for(SLOW_FSYNC * 4))?;
                // A member must finish its writes before it votes, which is not the election's
                // time.
                self.pause_clients();
                self.wait_for("idle disks", RECOVERY_TIMEOUT * 2, |world| {
                    (0..members)
                        .all(|member| world.is_disk_idle(member))
                        .then_some(())
                })?;
                self.world.crash(leader, CrashMode::KeepAll);
                let timeout = ELECTION_TIME + SLOW_FSYNC * FAILOVER_FSYNCS;
                self.wait_for("a new leader", timeout, new_leader).map(drop)
            }
            LivenessFault::HungLeaderDisk => {
                self.world.hang_disk(leader);
                // The leader cannot notice until it has something to write.
                self.wait_for("a write to hang", RECOVERY_TIMEOUT, |world| {
                    (world.has_queued_jobs(leader)).then_some(())
                })?;
                let leader = self.wait_for("a new leader", HUNG_DISK_FAILOVER, new_leader)?;
                self.without_election(leader, |scenario| scenario.run_for(HUNG_DISK_FAILOVER))
            }
            LivenessFault::HungDisks => {
                let (_, session) = self.handshake(leader, None, RECOVERY_TIMEOUT)?;
                (0..members).for_each(|member| self.world.hang_disk(member));
                let (_, resumed) =
                    self.handshake(rng.usize(0..members), Some(&session), ELECTION_TIME)?;
                match resumed.session_id == session.session_id {
                    true => Ok(()),
                    false => Err("I8: a live session was reported as expired".to_owned()),
                }
            }
            LivenessFault::StalledLink => {
                let other = (leader + rng.usize(1..members)) % members;
                let mut ends = [leader, other];
                rng.shuffle(&mut ends);
                self.world.stall(ends[0], ends[1], LINK_STALL);
                let deadline = self.world.now() + LINK_STALL * 2;
                while self.world.now() < deadline {
                    self.run_for(Duration::from_millis(1))?;
                    if common_leader(&self.world) != Some(leader) {
                        return Err("I17: one stalled link made a member stop serving".to_owned());
                    }
                }
                Ok(())
            }
            LivenessFault::DeafLeader | LivenessFault::MuteLeader => {
                for other in 0..members {
                    match fault {
                        LivenessFault::DeafLeader => self.world.partition(other, leader),
                        _ => self.world.partition(leader, other),
                    }
                }
                self.wait_for("a new leader", PARTITION_FAILOVER, new_leader)
                    .map(drop)
            }
            LivenessFault::PartialPartition => {
                let mut quorum: Vec<_> = (0..voters).filter(|member| *member != leader).collect();
                rng.shuffle(&mut quorum);
                quorum.truncate(voters / 2 + 1);
                for (from, to) in
                    pairs(members).flat_map(|(one, other)| [(one, other), (other, one)])
                {
                    if !(quorum.contains(&from) && quorum.contains(&to)) && rng.bool() {
                        self.world.partition(from, to);
                    }
                }
                let timeout = match voters {
                    3 => PARTITION_FAILOVER,
                    _ => PARTIAL_PARTITION_FAILOVER,
                };
                self.wait_for("a new leader", timeout, new_leader).map(drop)
            }
            LivenessFault::SimultaneousStart => self.restart_all(rng),
            LivenessFault::PowerCut => {
                self.cut_power(leader, rng)?;
                let mut quorum: Vec<_> = (0..voters).collect();
                rng.shuffle(&mut quorum);
                (quorum[voters / 2..].iter()).for_each(|member| self.world.start(*member));
                self.wait_for("a leader (I25)", RECOVERY_TIMEOUT, new_leader)
                    .map(drop)
            }
        }
    }

    /// Clears all faults, and waits until their effects have passed. Returns the leader.
    fn stabilize(&mut self) -> Result<usize, String> {
        let mut since = self.world.now();
        let deadline = since + RECOVERY_TIMEOUT;
        loop {
            self.recover();
            self.run_for(Duration::from_millis(10))?;
            let now = self.world.now();
            match common_leader(&self.world).filter(|_| !self.world.has_paused_member()) {
                // A leader notices a lost quorum only at its next PING.
                Some(leader) if now.since(since) > Duration::from_millis(300) => return Ok(leader),
                Some(_) => {}
                None if now > deadline => return Err(self.liveness_error()),
                None => since = now,
            }
        }
    }

    /// Runs the ensemble until `find` returns a value, which must happen within `timeout` (I16).
    pub(super) fn wait_for<T>(
        &mut self,
        what: &str,
        timeout: Duration,
        mut find: impl FnMut(&mut World) -> Option<T>,
    ) -> Result<T, String> {
        let deadline = self.world.now() + timeout;
        while self.world.now() <= deadline {
            if let Some(found) = find(&mut self.world) {
                return Ok(found);
            }
            self.run_for(Duration::from_millis(5))?;
        }
        Err(format!(
            "I16: timed out after {timeout:?} waiting for {what}"
        ))
    }

    /// Checks that `leader` stays in its epoch while `work` runs (I17).
    fn without_election(
        &mut self,
        leader: usize,
        work: impl FnOnce(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        let role = self.world.role(leader);
        let result = work(self);
        match self.world.role(leader) == role {
            true => result,
            false => Err(format!(
                "I17: member {leader} stepped down although its quorum was making progress"
            )),
        }
    }

    /// Resumes `session` on `member`, or else creates one, within `timeout`.
    fn handshake(
        &mut self,
        member: usize,
        session: Option<&ConnectResponse>,
        timeout: Duration,
    ) -> Result<(ClientConnId, ConnectResponse), String> {
        let session = session.cloned().unwrap_or_default();
        let request = ConnectRequest {
            timeout: 10_000,
            session_id: session.session_id,
            passwd: session.passwd,
            ..ConnectRequest::default()
        };
        let (conn, mut frame) = (self.world.attach(member), BytesMut::new());
        request.encode(&mut frame);
        self.world.send_frame(conn, frame.freeze());
        let frame = self.wait_for("a connect response", timeout, |world| {
            Some(world.receive(conn).0.freeze()).filter(|bytes| !bytes.is_empty())
        })?;
        let body = frame.slice(size_of::<i32>()..);
        let response = ConnectResponse::decode(&mut Reader::new(&body, "ConnectResponse"));
        Ok((conn, response.map_err(|error| error.to_string())?))
    }

    /// Creates a large node through `member`, and waits for the reply.
    fn write_large_node(&mut self, member: usize) -> Result<(), String> {
        let (conn, _) = self.handshake(member, None, RECOVERY_TIMEOUT)?;
        let create = raw::create("/large", &vec![0; LARGE_WRITE_BYTES], 0);
        let create = raw::request(Xid(1), OpCode::CREATE, &create).split_off(size_of::<i32>());
        self.world.send_frame(conn, create.freeze());
        self.wait_for("a reply", RECOVERY_TIMEOUT, |world| {
            (!world.receive(conn).0.is_empty()).then_some(())
        })?;
        let tree = self.world.engine(member).map(|engine| engine.tree());
        match tree.and_then(|tree| tree.find("/large")) {
            Some(_) => Ok(()),
            None => Err("I16: the large write was rejected".to_owned()),
        }
    }

    /// Sends a burst of writes, and crashes every member while it logs them. Each sector of the
    /// unsynced batch is kept or lost at random.
    fn cut_power(&mut self, leader: usize, rng: &mut Rng) -> Result<(), String> {
        let (conn, _) = self.handshake(leader, None, RECOVERY_TIMEOUT)?;
        let members = 0..self.world.members();
        members.clone().for_each(|it| self.world.hang_disk(it));
        for xid in 1..=20 {
            // Node data may look like the end of a log entry, or like a lost sector.
            let path = format!("/{:x}-burst", rng.u64(..));
            let data = [path.as_bytes(), &[[b'B', 0, 7][rng.usize(..3)]; 1000]].concat();
            let create = raw::create(&path, &data, 0);
            let mut create = raw::request(Xid(xid), OpCode::CREATE, &create);
            (self.world).send_frame(conn, create.split_off(size_of::<i32>()).freeze());
        }
        self.run_for(Duration::from_millis(20))?;
        for member in members.clone() {
            self.world.heal_disk(member);
            self.world.set_fsync_time(member, Duration::from_millis(5));
            (self.world).crash_after_disk_steps(member, 1, CrashMode::Tear(rng.u64(..)));
        }
        self.run_for(Duration::from_millis(20))?;
        members.for_each(|it| self.world.crash(it, CrashMode::Tear(rng.u64(..))));
        self.recover_disks();
        Ok(())
    }

    fn restart_all(&mut self, rng: &mut Rng) -> Result<(), String> {
        let members = self.world.members();
        for member in 0..members {
            self.world.crash(member, CrashMode::KeepAll);
            self.world.isolate(&[member]);
        }
        self.start_all_except(None);
        let mut pairs: Vec<_> = pairs(members).collect();
        rng.shuffle(&mut pairs);
        for (one, other) in pairs {
            self.world.connect(one, other);
            self.run_for(Duration::from_micros(rng.u64(0..3000)))?;
        }
        let timeout = Duration::from_secs(1);
        self.wait_for("all members to serve", timeout, |world| {
            common_leader(world)
        })
        .map(drop)
    }
}

fn pairs(members: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..members).flat_map(|one| (0..one).map(move |other| (one, other)))
}
