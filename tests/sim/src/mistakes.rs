//! Runs in which an operator misconfigures one member or gives it the wrong files.
//!
//! Besides the usual invariants, these runs check I22 to I24.

use std::time::Duration;

use bytes::BytesMut;
use fastrand::Rng;
use zk_proto::jute::Encode as _;
use zk_proto::session::{ConnectRequest, CreateTtlRequest, RequestHeader};
use zk_proto::{Acl, CreateMode, OpCode, Xid};
use zk_server_lite::storage::format::memory::CrashMode;
use zk_zab::{Epoch, Role};

use super::scenario::{RECOVERY_TIMEOUT, Scenario, random_crash};

/// Longer than it takes a leader to expire a session that it does not know.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const TTL_NODE: &str = "/ttl";

type Case = fn(&mut Mistakes<'_>) -> Result<(), String>;

const CASES: [Case; 4] = [
    |run| run.disable_ttl_nodes(),
    |run| run.start_standalone(),
    |run| run.mount_volume_without_id(),
    |run| run.advance_observer_epoch(),
];

/// Returns the seed of the `index`th run of this kind. Four consecutive runs cover every case.
#[must_use]
pub const fn mistake_seed(index: u64) -> u64 {
    index * 20 + 3
}

pub(super) fn is_mistake_seed(seed: u64) -> bool {
    seed == mistake_seed(seed / 20)
}

/// A run of `voters` voters and one observer.
pub(super) struct Mistakes<'a> {
    scenario: &'a mut Scenario,
    rng: &'a mut Rng,
    voters: usize,
}

impl<'a> Mistakes<'a> {
    pub(super) fn execute(
        seed: u64,
        scenario: &'a mut Scenario,
        rng: &'a mut Rng,
        voters: usize,
    ) -> Result<(), String> {
        scenario.run_for(Duration::from_millis(rng.u64(500..1000)))?;
        let mut run = Self {
            scenario,
            rng,
            voters,
        };
        CASES[(seed / 20) as usize % CASES.len()](&mut run)?;
        run.scenario.finish()
    }

    /// Creates a TTL node, and lets a member without `extendedTypesEnabled` lead.
    fn disable_ttl_nodes(&mut self) -> Result<(), String> {
        let leader = self.wait_all_serving()?;
        self.create_ttl_node(leader)?;
        // With equal histories, the highest id wins.
        let last = self.voters - 1;
        self.scenario.pause_clients();
        self.scenario.run_for(Duration::from_millis(100))?;
        self.crash_all();
        self.scenario.world.disable_extended_types(last);
        self.wait_all_serving()?;
        self.scenario.set_clients_busy(true);
        // The history checker rejects the close of a session that never existed.
        let result = self.scenario.run_for(SETTLE_TIME);
        result.map_err(|error| format!("I23: {error}"))?;
        self.expect_on_all_members(TTL_NODE)
    }

    /// Starts a member once without its `server.N` lines.
    fn start_standalone(&mut self) -> Result<(), String> {
        self.wait_all_serving()?;
        let member = self.rng.usize(..=self.voters);
        self.scenario.world.crash(member, random_crash(self.rng));
        match self.scenario.world.try_standalone(member) {
            true => Err(format!("I23: member {member} started standalone")),
            false => Ok(()),
        }
    }

    /// Gives a voter the data of an Apache ensemble, and crashes it at each step of its resync.
    fn mount_volume_without_id(&mut self) -> Result<(), String> {
        let foreign = self.rng.usize(..self.voters);
        let epoch = Epoch([1, 50][self.rng.usize(..2)]);
        self.wait_all_serving()?;
        self.crash_all();
        // Its zxids are the latest, so it must not be elected when everything starts again.
        self.scenario.world.mount_volume_without_id(foreign, epoch);
        self.wait_all_serving()?;
        for steps in 0.. {
            let world = &mut self.scenario.world;
            world.mount_volume_without_id(foreign, epoch);
            self.scenario
                .wait_for("a leader", RECOVERY_TIMEOUT, |world| world.leader())?;
            let world = &mut self.scenario.world;
            world.start(foreign);
            world.crash_after_disk_steps(foreign, steps, random_crash(self.rng));
            let has_synced = self.scenario.wait_for(
                "the resync to end",
                RECOVERY_TIMEOUT,
                |world| match world.role(foreign) {
                    Some(Role::Looking) => None,
                    role => Some(role.is_some()),
                },
            )?;
            self.scenario.world.heal_disk(foreign);
            if has_synced {
                break;
            }
            self.scenario.world.check_identity(foreign)?;
            if self.rng.u8(..8) == 0 {
                self.crash_all();
                self.wait_all_serving()?;
            }
        }
        Ok(())
    }

    /// Restarts the observer with an epoch that no voter has reached.
    fn advance_observer_epoch(&mut self) -> Result<(), String> {
        let (leader, observer) = (self.wait_all_serving()?, self.voters);
        let role = self.scenario.world.role(leader);
        self.scenario.world.set_epochs(observer, Epoch(1002));
        self.scenario.world.start(observer);
        self.scenario.run_for(SETTLE_TIME)?;
        if self.scenario.world.role(leader) != role {
            return Err(format!("I24: observer {observer} unseated the leader"));
        }
        self.scenario.world.wipe(observer);
        Ok(())
    }

    fn create_ttl_node(&mut self, member: usize) -> Result<(), String> {
        let (mut connect, mut create) = (BytesMut::new(), BytesMut::new());
        ConnectRequest::default().encode(&mut connect);
        let (xid, op) = (Xid(1), OpCode::CREATE_TTL);
        RequestHeader { xid, op }.encode(&mut create);
        let request = CreateTtlRequest {
            path: TTL_NODE.into(),
            data: None,
            acl: Some(vec![Acl::open_unsafe()]),
            flags: CreateMode::PersistentWithTtl.flags(),
            ttl: 86_400_000,
        };
        request.encode(&mut create);
        let conn = self.scenario.world.attach(member);
        for frame in [connect, create] {
            self.scenario.world.send_frame(conn, frame.freeze());
            self.scenario.run_for(Duration::from_millis(100))?;
        }
        self.expect_on_all_members(TTL_NODE)
    }

    fn expect_on_all_members(&self, path: &str) -> Result<(), String> {
        let world = &self.scenario.world;
        let has_node = |member| world.engine(member)?.tree().find(path);
        match (0..world.members()).find(|member| has_node(*member).is_none()) {
            Some(member) => Err(format!("I23: member {member} lacks {path}")),
            None => Ok(()),
        }
    }

    fn crash_all(&mut self) {
        (0..=self.voters).for_each(|member| self.scenario.world.crash(member, CrashMode::KeepAll));
    }

    /// Starts the stopped members in random order, and returns the leader.
    fn wait_all_serving(&mut self) -> Result<usize, String> {
        let mut members: Vec<_> = (0..=self.voters).collect();
        self.rng.shuffle(&mut members);
        members.retain(|member| self.scenario.world.engine(*member).is_none());
        for member in members {
            self.scenario.world.start(member);
        }
        self.scenario
            .wait_for("all members to serve", RECOVERY_TIMEOUT, |world| {
                let is_serving = |member| world.engine(member).is_some_and(|it| it.is_serving());
                (0..world.members())
                    .all(is_serving)
                    .then(|| world.leader())?
            })
    }
}
