//! Runs in which members start with empty, partly lost or foreign disks.
//!
//! Every run stays within the guarantees of `docs/operations/server.md`, so the usual checks apply:
//! no acknowledged write may be lost, and all members must serve in the end.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::format::memory::CrashMode;
use zk_zab::Role;

use super::scenario::{Scenario, random_crash};
use super::world::Loss;

/// Longer than any wait in the rules for members without a log.
const BOOTSTRAP_TIME: Duration = Duration::from_secs(6);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

type Case = fn(&mut DiskLoss<'_>) -> Result<(), String>;

/// The kinds of run.
const CASES: [Case; 4] = [
    |run| run.start_staggered(),
    |run| run.lose_part_of_disk(),
    |run| run.lose_majority(),
    |run| run.mount_foreign_volume(),
];

/// Returns the seed of the `index`th run of this kind. Eight consecutive runs cover every case with
/// and without strict bootstrap.
#[must_use]
pub const fn disk_loss_seed(index: u64) -> u64 {
    index * 10 + 8
}

pub(super) struct DiskLoss<'a> {
    scenario: &'a mut Scenario,
    rng: &'a mut Rng,
    /// The voters, in random order.
    voters: Vec<usize>,
}

impl<'a> DiskLoss<'a> {
    pub(super) fn execute(
        seed: u64,
        scenario: &'a mut Scenario,
        rng: &'a mut Rng,
        voters: usize,
    ) -> Result<(), String> {
        let index = (seed / 10) as usize;
        scenario.world.strict_bootstrap = index / CASES.len() % 2 == 1;
        (0..scenario.world.members()).for_each(|member| scenario.world.wipe(member));
        let mut voters: Vec<_> = (0..voters).collect();
        rng.shuffle(&mut voters);
        let mut run = Self {
            scenario,
            rng,
            voters,
        };
        CASES[index % CASES.len()](&mut run)?;
        run.scenario.finish()
    }

    /// Starts the voters one at a time. Some of them crash during the first election, which must
    /// wait for the last one.
    fn start_staggered(&mut self) -> Result<(), String> {
        let voters = self.voters.clone();
        for (started, member) in voters.iter().enumerate() {
            if started + 1 == voters.len() {
                self.expect_no_leader()?;
            }
            self.run_up_to(500)?;
            self.scenario.world.start(*member);
            if self.rng.bool() {
                let (steps, crash) = (self.rng.u64(0..20), random_crash(self.rng));
                (self.scenario.world).crash_after_disk_steps(*member, steps, crash);
            }
        }
        self.scenario.run_for(Duration::from_secs(1))?;
        self.scenario.recover_disks();
        for member in voters {
            if self.scenario.world.engine(member).is_none() {
                self.scenario.world.start(member);
            }
        }
        self.wait_all_serving().map(drop)
    }

    /// Commits writes on a bare quorum, of which one member then loses files. That member must not
    /// form a quorum with the members that missed the writes.
    fn lose_part_of_disk(&mut self) -> Result<(), String> {
        self.start_all()?;
        let (lagging, quorum) = self.voters.split_at(self.voters.len() / 2);
        let (lagging, victim) = (lagging.to_vec(), quorum[0]);
        for member in &lagging {
            self.scenario.world.crash(*member, random_crash(self.rng));
        }
        self.wait_all_serving()?;
        for _ in 0..3 {
            self.run_up_to(300)?;
            if self.rng.bool() {
                self.scenario.world.start_snapshot(victim);
            }
        }
        for member in 0..self.scenario.world.members() {
            self.scenario.world.crash(member, CrashMode::LoseAll);
        }
        self.scenario.world.lose(victim, Loss::random(self.rng));
        for member in lagging.into_iter().chain([victim]) {
            self.scenario.world.start(member);
        }
        self.expect_no_leader()
    }

    /// Destroys files on every voter but the leader, which has logged every acknowledged write.
    fn lose_majority(&mut self) -> Result<(), String> {
        let leader = self.start_all()?;
        self.voters.retain(|member| *member != leader);
        self.scenario.has_lost_majority = true;
        let is_strict = self.scenario.world.strict_bootstrap;
        for member in &self.voters {
            self.scenario.world.lose(*member, Loss::random(self.rng));
        }
        self.scenario.world.isolate(&[leader]);
        self.scenario.run_for(Duration::from_secs(2))?;
        for member in self.voters.clone() {
            self.run_up_to(500)?;
            self.scenario.world.start(member);
        }
        self.expect_no_leader()?;
        self.scenario.world.heal();
        if is_strict {
            self.expect_no_leader()?;
            for member in &self.voters[..self.voters.len() / 2] {
                self.scenario.world.crash(*member, random_crash(self.rng));
                self.scenario.world.repair(*member);
            }
        }
        Ok(())
    }

    /// Gives a member the volume of another installation. The log checker fails the run if that
    /// member writes or serves.
    fn mount_foreign_volume(&mut self) -> Result<(), String> {
        let leader = self.start_all()?;
        let foreign = (leader + self.rng.usize(1..self.scenario.world.members()))
            % self.scenario.world.members();
        let role = self.scenario.world.role(leader);
        self.scenario.world.mount_foreign_volume(foreign);
        self.scenario.world.start(foreign);
        self.scenario.run_for(Duration::from_secs(1))?;
        if self.scenario.world.role(leader) != role {
            return Err(format!("member {foreign} unseated the leader"));
        }
        for _ in 0..4 {
            let member = self.voters[self.rng.usize(..self.voters.len())];
            self.scenario.world.crash(member, random_crash(self.rng));
            self.run_up_to(500)?;
            self.scenario.world.start(member);
        }
        self.scenario
            .wait_for("a leader", RECOVERY_TIMEOUT, |world| world.leader())?;
        self.scenario.world.wipe(foreign);
        Ok(())
    }

    /// Starts all members, lets the clients write, and returns the leader.
    fn start_all(&mut self) -> Result<usize, String> {
        self.scenario.start_all_except(None);
        self.wait_all_serving()?;
        self.scenario.run_for(Duration::from_millis(300))?;
        self.wait_all_serving()
    }

    fn wait_all_serving(&mut self) -> Result<usize, String> {
        self.scenario
            .wait_for("all running members to serve", RECOVERY_TIMEOUT, |world| {
                let mut roles = (0..world.members()).filter_map(|member| world.role(member));
                world
                    .leader()
                    .filter(|_| roles.all(|role| role != Role::Looking))
            })
    }

    fn expect_no_leader(&mut self) -> Result<(), String> {
        self.scenario.run_for(BOOTSTRAP_TIME)?;
        match self.scenario.world.leader() {
            Some(leader) => Err(format!("member {leader} leads without a valid quorum")),
            None => Ok(()),
        }
    }

    fn run_up_to(&mut self, max_ms: u64) -> Result<(), String> {
        (self.scenario).run_for(Duration::from_millis(self.rng.u64(20..max_ms)))
    }
}
