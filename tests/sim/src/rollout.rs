//! Membership changes, rolled out by restarting one member at a time under client load.
//!
//! An orderly rollout follows `docs/operations/server.md`, and every running member must serve
//! again after each step. A disorderly one restarts the members in any order, without waiting and
//! amid crashes and partitions. It must be safe, and recover at the end.

use std::time::Duration;

use fastrand::Rng;

use super::scenario::{Scenario, random_crash};
use super::world::Layout;

/// The time allowed for all members to serve again after one step of an orderly rollout.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// The numbers of voters and observers before and after each kind of rollout.
const CHANGES: [[(usize, usize); 2]; 10] = [
    [(3, 0), (4, 0)],
    [(4, 0), (5, 0)],
    [(3, 0), (5, 0)],
    [(5, 0), (4, 0)],
    [(4, 0), (3, 0)],
    [(3, 0), (3, 1)],
    [(3, 1), (3, 0)],
    [(3, 1), (4, 0)],
    [(4, 0), (3, 1)],
    [(3, 0), (3, 0)],
];

/// Returns the seed of the `index`th run that performs a rollout instead of injecting faults.
#[must_use]
pub const fn rollout_seed(index: u64) -> u64 {
    index * 10 + 9
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Rollout {
    pub(super) old: Layout,
    new: Layout,
}

impl Rollout {
    /// Returns the rollout that the run with this seed performs, if any.
    pub(super) fn for_seed(seed: u64) -> Option<Self> {
        let [old, new] = CHANGES[(seed / 10) as usize % CHANGES.len()]
            .map(|(voters, observers)| Layout { voters, observers });
        (seed % 10 == rollout_seed(0)).then_some(Self { old, new })
    }

    pub(super) fn execute(self, scenario: &mut Scenario, rng: &mut Rng) -> Result<(), String> {
        let Self { old, new } = self;
        // Changing two voters at once is safe only if nothing fails (D5).
        let is_orderly = old.voters.abs_diff(new.voters) > 1 || rng.bool();
        // Vary the leader, which would otherwise be the voter with the highest id.
        for _ in 0..rng.usize(1..4) {
            wait_all_serving(scenario)?;
            restart(scenario, rng.usize(0..old.voters), Some(old), rng)?;
        }
        wait_all_serving(scenario)?;
        while scenario.world.members() < new.len() {
            scenario.world.add_host();
        }
        scenario
            .world
            .recorder
            .logs
            .set_voter_counts(&[old.voters, new.voters]);
        let mut order: Vec<_> = (0..scenario.world.members()).collect();
        rng.shuffle(&mut order);
        if is_orderly {
            order.sort_by_key(|member| old.role(*member) == new.role(*member));
        }
        for member in order {
            if !is_orderly {
                let victim = rng.usize(0..scenario.world.members());
                match rng.u8(0..4) {
                    0 => scenario.world.isolate(&[victim, rng.usize(0..=victim)]),
                    1 => scenario.world.crash(victim, random_crash(rng)),
                    _ => scenario.recover(),
                }
            }
            scenario.set_clients_busy(rng.u8(0..3) > 0);
            restart(scenario, member, (member < new.len()).then_some(new), rng)?;
            if is_orderly {
                wait_all_serving(scenario)?;
            }
            scenario.run_for(Duration::from_millis(rng.u64(0..600)))?;
        }
        scenario.world.recorder.logs.set_voter_counts(&[new.voters]);
        scenario.finish()
    }
}

/// Stops `member` and, after a random delay, starts it with `config`. `None` removes it.
fn restart(
    scenario: &mut Scenario,
    member: usize,
    config: Option<Layout>,
    rng: &mut Rng,
) -> Result<(), String> {
    scenario.world.crash(member, random_crash(rng));
    // Half of the restarts are quick enough to interfere with the election that they cause.
    let max_downtime_ms = if rng.bool() { 5 } else { 800 };
    scenario.run_for(Duration::from_millis(rng.u64(0..max_downtime_ms)))?;
    scenario.world.configure(member, config);
    scenario.world.start(member);
    Ok(())
}

pub(super) fn wait_all_serving(scenario: &mut Scenario) -> Result<(), String> {
    let deadline = scenario.world.now() + STEP_TIMEOUT;
    loop {
        // Let the members notice the last step first.
        scenario.run_for(Duration::from_millis(20))?;
        let world = &scenario.world;
        let is_waiting = |member: &usize| {
            world
                .engine(*member)
                .is_some_and(|engine| !engine.is_serving())
        };
        let waiting: Vec<_> = (0..world.members()).filter(is_waiting).collect();
        if waiting.is_empty() {
            return Ok(());
        }
        if world.now() > deadline {
            return Err(format!(
                "I11: members {waiting:?} are not serving during a membership change"
            ));
        }
    }
}
