//! Fault schedules, generated deterministically from a seed.

use std::fmt;
use std::time::Duration;

use testkit::lossy_disk::Loss;

/// The number of members in the ensemble.
pub(crate) const MEMBERS: usize = 3;
/// Every unordered pair of members.
const PAIRS: [(usize, usize); MEMBERS] = [(0, 1), (0, 2), (1, 2)];
/// The longest time between two steps of a plan, in milliseconds.
const MAX_STEP_INTERVAL_MS: u64 = 2_500;

/// The state of the network between two members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NetworkState {
    /// Traffic flows normally.
    Healthy,
    /// The members are partitioned. Connections stay open, but no data is delivered.
    Blackholed,
    /// Connections are closed, and new ones are refused.
    Disconnected,
}

/// The state of a member's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberState {
    /// Running normally.
    Running,
    /// Paused with SIGSTOP. Its connections stay open.
    Paused,
    /// Killed with SIGKILL. Everything it wrote survives.
    Killed,
    /// Down after a power loss, which discards writes that were not fsynced.
    PowerLoss(Loss),
    /// Running with a full disk.
    DiskFull,
}

impl MemberState {
    fn is_down(self) -> bool {
        matches!(self, Self::Killed | Self::PowerLoss(_))
    }
}

/// A state change that injects or clears a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Changes the state of a member.
    Member(usize, MemberState),
    /// Changes the network between two members, in both directions.
    Network(usize, usize, NetworkState),
}

impl Change {
    /// Returns `true` if the change injects a fault, and `false` if it clears one.
    #[must_use]
    pub(crate) fn is_fault(self) -> bool {
        !matches!(
            self,
            Self::Member(_, MemberState::Running) | Self::Network(.., NetworkState::Healthy)
        )
    }
}

/// A fault or recovery action scheduled in the plan.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Step {
    /// When to apply the change, relative to the start of the run.
    pub(crate) at: Duration,
    /// The change to apply.
    pub(crate) change: Change,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>7.2} s: ", self.at.as_secs_f64())?;
        match self.change {
            Change::Member(member, member_state) => {
                let what = match member_state {
                    MemberState::Running => "recovers",
                    MemberState::Paused => "is paused",
                    MemberState::Killed => "is killed",
                    MemberState::PowerLoss(Loss::All) => "loses power and all unsynced writes",
                    MemberState::PowerLoss(Loss::Some(_)) => "loses power and some unsynced writes",
                    MemberState::DiskFull => "has a full disk",
                };
                write!(f, "member {} {what}", member + 1)
            }
            Change::Network(one, other, network_state) => {
                let what = match network_state {
                    NetworkState::Healthy => "can reach each other again",
                    NetworkState::Blackholed => "are silently partitioned",
                    NetworkState::Disconnected => "are disconnected",
                };
                write!(f, "members {} and {} {what}", one + 1, other + 1)
            }
        }
    }
}

/// The state of all members and network links at one point in a plan.
#[derive(Debug)]
struct ClusterState {
    members: [MemberState; MEMBERS],
    pairs: [NetworkState; MEMBERS],
}

impl ClusterState {
    fn new() -> Self {
        Self {
            members: [MemberState::Running; MEMBERS],
            pairs: [NetworkState::Healthy; MEMBERS],
        }
    }

    /// Returns one recovery action for each active fault.
    fn repairs(&self) -> Vec<Change> {
        let members = (0..MEMBERS).filter(|index| self.members[*index] != MemberState::Running);
        let members = members.map(|index| Change::Member(index, MemberState::Running));
        let pairs = (0..MEMBERS).filter(|index| self.pairs[*index] != NetworkState::Healthy);
        let pairs = pairs
            .map(|index| Change::Network(PAIRS[index].0, PAIRS[index].1, NetworkState::Healthy));
        members.chain(pairs).collect()
    }

    /// Returns the faults that can be injected next.
    ///
    /// Faults can escalate: a member that is paused or has a full disk can be killed, and a killed
    /// member can lose power.
    fn faults(&self, rng: &mut fastrand::Rng) -> Vec<Change> {
        let mut faults = Vec::new();
        for (index, (one, other)) in PAIRS.into_iter().enumerate() {
            let current = self.members[index];
            if !current.is_down() {
                faults.push(Change::Member(index, MemberState::Killed));
            }
            if !matches!(current, MemberState::PowerLoss(_)) {
                faults.push(Change::Member(
                    index,
                    MemberState::PowerLoss(random_loss(rng)),
                ));
            }
            if current == MemberState::Running {
                faults.push(Change::Member(index, MemberState::Paused));
                faults.push(Change::Member(index, MemberState::DiskFull));
            }
            if self.pairs[index] == NetworkState::Healthy {
                faults.push(Change::Network(one, other, NetworkState::Blackholed));
                faults.push(Change::Network(one, other, NetworkState::Disconnected));
            }
        }
        faults
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Member(index, member_state) => self.members[index] = member_state,
            Change::Network(one, other, network_state) => {
                let pair = PAIRS.iter().position(|pair| *pair == (one, other));
                self.pairs[pair.expect("network changes are generated from PAIRS")] = network_state;
            }
        }
    }
}

fn random_loss(rng: &mut fastrand::Rng) -> Loss {
    match rng.bool() {
        true => Loss::All,
        false => Loss::Some(rng.u64(..)),
    }
}

/// Generates a fault schedule that lasts for `duration`, sorted by time. The final steps clear all
/// faults.
#[must_use]
pub(crate) fn generate(seed: u64, duration: Duration) -> Vec<Step> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut state, mut steps) = (ClusterState::new(), Vec::new());
    let mut at = Duration::ZERO;
    loop {
        // Sometimes use a short interval, so that the next change happens while the members are
        // still reacting to the previous one.
        let max_interval = if rng.u8(..4) == 0 {
            100
        } else {
            MAX_STEP_INTERVAL_MS
        };
        at += Duration::from_millis(rng.u64(..max_interval));
        if at >= duration {
            break;
        }
        let repairs = state.repairs();
        // Recovery becomes more likely as more faults are active. This lets clients make progress
        // most of the time.
        let choices = match rng.usize(..4) < repairs.len() + usize::from(!repairs.is_empty()) {
            true => repairs,
            false => state.faults(&mut rng),
        };
        let is_full_outage = choices.len() > MEMBERS && rng.u8(..12) == 0;
        let changes = match is_full_outage {
            // Take down all members at once.
            true => {
                let member_state = match rng.bool() {
                    true => MemberState::Killed,
                    false => MemberState::PowerLoss(random_loss(&mut rng)),
                };
                (0..MEMBERS)
                    .map(|index| Change::Member(index, member_state))
                    .collect()
            }
            false => vec![choices[rng.usize(..choices.len())]],
        };
        for change in changes {
            state.apply(change);
            steps.push(Step { at, change });
        }
    }
    steps.extend(state.repairs().into_iter().map(|change| Step {
        at: duration,
        change,
    }));
    steps
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn plans_include_every_fault_and_end_with_no_active_faults() {
        let mut seen = std::collections::HashSet::new();
        for seed in 0..100 {
            let steps = generate(seed, Duration::from_secs(60));
            let mut state = ClusterState::new();
            for step in &steps {
                state.apply(step.change);
                seen.insert(step.to_string().split_off("   0.00 s: ".len()));
            }
            assert!(state.repairs().is_empty() && steps.is_sorted_by_key(|step| step.at));
        }
        // Six states for each of three members, plus three states for each of three pairs.
        assert_eq!(seen.len(), 27, "{seen:?}");
    }
    /// Returns whether the one-minute plan for `seed` includes every kind of fault. The plan must
    /// also take down all members at once in three ways: by SIGKILL and by both kinds of power
    /// loss.
    fn covers_all_faults(seed: u64) -> bool {
        let steps = generate(seed, Duration::from_secs(60));
        let kind = |step: &Step| match step.change {
            Change::Member(_, MemberState::PowerLoss(Loss::Some(_))) => {
                "partial power loss".to_owned()
            }
            Change::Member(_, member_state) => format!("{member_state:?}"),
            Change::Network(.., network_state) => format!("{network_state:?}"),
        };
        let kinds: BTreeSet<_> = steps.iter().map(kind).collect();
        let together = steps.windows(MEMBERS).filter(|steps| {
            let is_equal = |step: &Step| step.at == steps[0].at && kind(step) == kind(&steps[0]);
            steps.iter().all(is_equal) && steps[0].change != Change::Member(0, MemberState::Running)
        });
        let together: BTreeSet<_> = together.map(|steps| kind(&steps[0])).collect();
        (kinds.len(), together.len()) == (9, 3)
    }

    /// Changing the plan generator can change which seed is the first to cover all faults. If this
    /// test fails, update the seed in `.ci/run`.
    #[test]
    fn ci_uses_first_seed_that_covers_all_faults() {
        let seed = (1..).find(|seed| covers_all_faults(*seed)).unwrap();
        let steps = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.ci/run");
        let steps = std::fs::read_to_string(steps).unwrap();
        let run = format!("chaos\" --seconds 60 --seed {seed}\n");
        assert!(
            steps.contains(&run),
            "the chaos step in .ci/run should use --seed {seed}"
        );
    }
}
