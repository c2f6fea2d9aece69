//! Every change of role, with the leader failing at each step (I27).
//!
//! The ensemble has three voters, an observer and a joiner. One reconfiguration gives four of these
//! servers any role. The leader crashes one simulation event later in each run. It stays down if
//! the other servers are a quorum of both configurations, so they must recover without it.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::format::memory::CrashMode;
use zk_zab::Role;

use super::World;
use super::rollout::wait_all_serving;
use super::scenario::{RECOVERY_TIMEOUT, Scenario, catch_panic};
use super::world::{Layout, server_line};

const LAYOUT: Layout = Layout {
    voters: 3,
    observers: 1,
};
/// A follower that remains a voter.
const BYSTANDER: usize = 0;
const FOLLOWER: usize = 1;
const LEADER: usize = 2;
const OBSERVER: usize = 3;
const JOINER: usize = 4;
/// Enough time for the clients' outstanding requests to complete.
const DRAIN_TIME: Duration = Duration::from_millis(100);

/// A server's role after the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NewRole {
    Voter,
    Observer,
    Unlisted,
}

/// A reconfiguration. Each field is named after the server's role before it.
#[derive(Debug, Clone, Copy)]
pub struct RoleChange {
    follower: NewRole,
    leader: NewRole,
    observer: NewRole,
    joiner: NewRole,
}

/// How far a run got before the leader was due to crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Interrupted,
    /// The change had completed, or was rejected.
    Finished,
}

impl RoleChange {
    /// Returns every combination of roles.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let roles = [NewRole::Voter, NewRole::Observer, NewRole::Unlisted];
        let mut changes = Vec::new();
        for follower in roles {
            for leader in roles {
                for observer in roles {
                    changes.extend(roles.map(|joiner| Self {
                        follower,
                        leader,
                        observer,
                        joiner,
                    }));
                }
            }
        }
        changes
    }

    /// Runs the change once for every step, and returns the number of steps.
    ///
    /// # Errors
    ///
    /// Returns the trace of the failing run. Its last line is the violation.
    pub fn run_all_steps(self, seed: u64) -> Result<u32, Vec<String>> {
        let mut step = 0;
        // Tracing is slow, so only a run that fails is repeated with it.
        while self
            .run(seed, step, false)
            .or_else(|_| self.run(seed, step, true))?
            == Outcome::Interrupted
        {
            step += 1;
        }
        Ok(step)
    }

    fn run(self, seed: u64, step: u32, is_traced: bool) -> Result<Outcome, Vec<String>> {
        let mut scenario = Scenario::with_layout(&mut Rng::with_seed(seed), LAYOUT, true);
        if is_traced {
            scenario.world.recorder.enable_trace();
        }
        catch_panic(|| self.crash_leader_at(step, &mut scenario)).map_err(|error| {
            let mut lines = scenario.world.recorder.take_trace();
            lines.push(format!("{self:?}, seed {seed}, step {step}: {error}"));
            lines
        })
    }

    fn crash_leader_at(self, step: u32, scenario: &mut Scenario) -> Result<Outcome, String> {
        // Idle clients keep the number of steps small.
        scenario.set_clients_busy(false);
        wait_all_serving(scenario)?;
        scenario.world.start_joiner(LAYOUT.voters);
        wait_all_serving(scenario)?;
        scenario.run_for(DRAIN_TIME)?;
        assert_eq!(scenario.world.leader(), Some(LEADER));

        let old_configs = scenario.world.recorder.logs.config_count();
        if !self.submit(scenario) {
            return Ok(Outcome::Finished);
        }
        let world = &mut scenario.world;
        let deadline = world.now() + RECOVERY_TIMEOUT;
        for _ in 0..step {
            assert!(world.step(), "members always have a timer");
        }
        if world.recorder.logs.config_count() > old_configs && is_idle(world) {
            return Ok(Outcome::Finished);
        }
        if world.now() > deadline {
            return Err("the reconfiguration did not finish".to_owned());
        }
        world.crash(LEADER, CrashMode::LoseAll);
        if self.has_quorum(|member| member != LEADER) {
            world.configure(LEADER, None);
        }
        scenario.finish()?;
        Ok(Outcome::Interrupted)
    }

    fn roles(self) -> [(usize, NewRole); 5] {
        [
            (BYSTANDER, NewRole::Voter),
            (FOLLOWER, self.follower),
            (LEADER, self.leader),
            (OBSERVER, self.observer),
            (JOINER, self.joiner),
        ]
    }

    /// Submits the change, and returns whether the leader has proposed it.
    fn submit(self, scenario: &mut Scenario) -> bool {
        let mut joining = Vec::new();
        let mut leaving = Vec::new();
        for (member, role) in self.roles() {
            match role {
                NewRole::Voter => joining.push(server_line(member, "participant", 0)),
                NewRole::Observer => joining.push(server_line(member, "observer", 0)),
                NewRole::Unlisted => leaving.push(member),
            }
        }
        let is_proposed = scenario.reconfigure(&joining, &leaving);
        // R1: the new quorum must not depend on an observer.
        assert_eq!(is_proposed, self.has_quorum(|member| member != OBSERVER));
        is_proposed
    }

    /// Returns whether the servers that match `is_in_set` are a majority of the new voters.
    fn has_quorum(self, is_in_set: impl Fn(usize) -> bool) -> bool {
        let roles = self.roles();
        let voters = roles.iter().filter(|(_, role)| *role == NewRole::Voter);
        let present = voters.clone().filter(|(member, _)| is_in_set(*member));
        present.count() > voters.count() / 2
    }
}

/// Returns whether every server serves, and has stored the committed configuration.
fn is_idle(world: &World) -> bool {
    let latest = world.recorder.logs.latest_config().version();
    (0..world.members()).all(|member| {
        let membership = world.membership(member);
        world.is_disk_idle(member)
            && world.role(member) != Some(Role::Looking)
            && membership.is_some_and(|membership| membership.committed.version() == latest)
    })
}

#[cfg(test)]
mod tests {
    use testkit::log::{Level, LogCapture};

    use super::*;

    const PROMOTION: RoleChange = RoleChange {
        follower: NewRole::Voter,
        leader: NewRole::Voter,
        observer: NewRole::Voter,
        joiner: NewRole::Unlisted,
    };

    #[test]
    fn candidate_logs_the_servers_that_its_pending_configuration_needs() {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let mut scenario = Scenario::with_layout(&mut Rng::with_seed(0), LAYOUT, true);
        wait_all_serving(&mut scenario).unwrap();
        scenario.world.crash(OBSERVER, CrashMode::KeepAll);
        assert!(PROMOTION.submit(&mut scenario));
        let world = &mut scenario.world;
        while (world.membership(FOLLOWER)).is_some_and(|known| known.pending.is_none()) {
            assert!(world.step(), "members always have a timer");
        }
        world.crash(LEADER, CrashMode::KeepAll);

        scenario.run_for(Duration::from_secs(20)).unwrap();
        let lines = log.lines_with("waiting for the pending configuration");
        assert_eq!(lines.len(), 1, "{}", log.text());
        assert!(lines[0].contains("start the servers [3, 4]"), "{lines:?}");

        // Following that advice, even in part, is enough.
        scenario.world.configure(LEADER, None);
        scenario.finish().unwrap();
    }

    #[test]
    fn promotion_of_an_observer_completes_without_the_old_leader() {
        // By this step, both followers have logged the proposal.
        let outcome = PROMOTION.run(0, 8, false);
        assert_eq!(outcome, Ok(Outcome::Interrupted));
    }
}
