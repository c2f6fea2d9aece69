//! Dynamic reconfiguration, as an operator performs it.

use std::time::Duration;

use fastrand::Rng;
use zk_proto::session::ReconfigRequest;
use zk_server_lite::storage::format::memory::CrashMode;

use super::rollout::wait_all_serving;
use super::scenario::{RECOVERY_TIMEOUT, Scenario};
use super::world::server_line;
use crate::index_of;

/// The number of hosts, which is enough for two disjoint configurations of three voters.
const HOSTS: usize = 6;
/// The last digits of the seeds whose runs reconfigure the ensemble amid their faults.
const SEED_DIGITS: [u64; 3] = [1, 4, 5];

/// Returns the seed of the `index`th run with reconfigurations.
#[must_use]
pub const fn reconfig_seed(index: u64) -> u64 {
    index / 3 * 10 + SEED_DIGITS[(index % 3) as usize]
}

pub(super) fn is_reconfig_seed(seed: u64) -> bool {
    SEED_DIGITS.contains(&(seed % 10))
}

impl Scenario {
    /// Waits for the ensemble to form, then starts the remaining hosts as joiners.
    pub(super) fn start_joiners(&mut self, voters: usize) -> Result<(), String> {
        wait_all_serving(self)?;
        while self.world.members() < HOSTS {
            self.world.start_joiner(voters);
        }
        Ok(())
    }

    /// Submits a change to the leader, if there is one. Returns whether it was proposed.
    pub(super) fn reconfigure(&mut self, joining: &[String], leaving: &[usize]) -> bool {
        let leaving: Vec<_> = leaving
            .iter()
            .map(|member| (member + 1).to_string())
            .collect();
        let (joining, leaving) = (joining.join(","), leaving.join(","));
        let request = ReconfigRequest {
            joining_servers: joining.as_str().into(),
            leaving_servers: leaving.as_str().into(),
            cur_config_id: -1,
            ..ReconfigRequest::default()
        };
        let leader = self.world.leader();
        leader.is_some_and(|leader| self.world.reconfigure(leader, &request))
    }

    /// Attempts a few changes of members, roles and ports. The last one is often still in progress
    /// when this returns.
    pub(super) fn reconfigure_randomly(&mut self, rng: &mut Rng) -> Result<(), String> {
        for _ in 0..rng.usize(1..4) {
            let (mut joining, mut leaving) = (Vec::new(), Vec::new());
            let count = if rng.bool() { rng.usize(1..3) } else { HOSTS };
            for member in rng.choose_multiple(0..HOSTS, count) {
                let port_offset = u16::from(rng.u8(0..8) == 0);
                match rng.u8(0..8) {
                    0..4 => joining.push(server_line(member, "participant", port_offset)),
                    4 => joining.push(server_line(member, "observer", port_offset)),
                    _ => leaving.push(member),
                }
            }
            self.reconfigure(&joining, &leaving);
            let max_micros = 1000 << rng.u32(0..8);
            self.run_for(Duration::from_micros(rng.u64(0..max_micros)))?;
        }
        Ok(())
    }

    /// Makes `voters` the only members. As soon as any server could reply to the change, the other
    /// hosts lose power for good, and those in `restarting` for a moment.
    ///
    /// Returns `false`, and stops no host, if the change is rejected or its leader fails.
    pub(super) fn replace_and_retire(
        &mut self,
        voters: &[usize],
        restarting: &[usize],
    ) -> Result<bool, String> {
        let joining = voters.iter().map(|it| server_line(*it, "participant", 0));
        let leaving: Vec<_> = (0..HOSTS).filter(|it| !voters.contains(it)).collect();
        let Some(leader) = self.world.leader() else {
            return Ok(false);
        };
        if !self.reconfigure(&joining.collect::<Vec<_>>(), &leaving) {
            return Ok(false);
        }
        let world = &mut self.world;
        let membership = world.membership(leader).ok_or("the leader has stopped")?;
        let version = membership.latest().version();
        let deadline = world.now() + RECOVERY_TIMEOUT;
        loop {
            let applied = (0..HOSTS).filter_map(|it| Some(world.engine(it)?.tree().last_zxid()));
            match applied.max() {
                _ if world.now() > deadline => return Ok(false),
                // A new leader may have discarded the change, and does not reply to it.
                Some(zxid) if zxid.epoch() > version.epoch() => return Ok(false),
                Some(zxid) if zxid >= version => break,
                _ => assert!(world.step(), "members always have a timer"),
            }
        }
        if leaving.contains(&leader) {
            world.drop_all_in_flight();
        }
        for member in leaving.iter().chain(restarting) {
            world.crash(*member, CrashMode::LoseAll);
        }
        for member in leaving {
            world.configure(member, None);
        }
        Ok(true)
    }

    /// Clears all faults, and then moves the ensemble to random voters, some of which restart.
    pub(super) fn retire_randomly(&mut self, rng: &mut Rng) -> Result<(), String> {
        self.recover();
        self.run_for(Duration::from_millis(rng.u64(0..2000)))?;
        let count = rng.usize(1..=3);
        let voters = rng.choose_multiple(0..HOSTS, count);
        let restarting = &voters[..rng.usize(0..=count)];
        self.replace_and_retire(&voters, restarting).map(drop)
    }

    /// Returns the voters of a configuration that some member holds, which may be outdated or
    /// pending.
    pub(super) fn random_voters(&self, rng: &mut Rng) -> Vec<usize> {
        let member = rng.usize(0..self.world.members());
        let config = match self
            .world
            .membership(member)
            .filter(|it| it.latest().version().0 > 0)
        {
            Some(membership) if rng.bool() => membership.latest(),
            Some(membership) => &membership.committed,
            None => self.world.recorder.logs.latest_config(),
        };
        config.voters().map(index_of).collect()
    }

    /// Returns whether the ensemble can lose any one disk without needing an operator.
    pub(super) fn tolerates_disk_loss(&self) -> bool {
        let mut memberships = (0..self.world.members()).filter_map(|it| self.world.membership(it));
        self.world.recorder.logs.latest_config().voters().count() > 1
            && memberships.all(|membership| membership.pending.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::catch_panic;
    use crate::world::Layout;

    /// R11: the old voters are 0 to 2, and 2 leads. Member 3 is an observer if there is one.
    #[test]
    fn new_voters_need_no_old_ones_once_reconfig_is_acknowledged() {
        let cases: [(&[usize], usize); 6] = [
            (&[3, 4, 5], 0),
            (&[3, 4, 5], 1),
            (&[0, 4, 5], 0),
            (&[2, 4, 5], 0),
            (&[2], 0),
            (&[5], 0),
        ];
        let mut failures = Vec::new();
        for (seed, (voters, observers)) in (0..).zip(cases) {
            for restarting in [&[], voters] {
                let layout = Layout {
                    voters: 3,
                    observers,
                };
                let mut scenario = Scenario::with_layout(&mut Rng::with_seed(seed), layout, true);
                let result = catch_panic(|| {
                    scenario.start_joiners(3)?;
                    wait_all_serving(&mut scenario)?;
                    assert!(scenario.replace_and_retire(voters, restarting)?);
                    scenario.finish()
                });
                let describe = |error| format!("{voters:?}, restarting {restarting:?}: {error}");
                failures.extend(result.err().map(describe));
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }
}
