//! `Plan`: which faults happen when. It follows from its seed alone.

use std::fmt;
use std::time::Duration;

use testkit::lossy_disk::Loss;

/// How many members there are.
pub const MEMBERS: usize = 3;
/// Those that are connected. Each is named once.
const PAIRS: [(usize, usize); MEMBERS] = [(0, 1), (0, 2), (1, 2)];
/// The longest time between two changes, in milliseconds.
const LONGEST: u64 = 2_500;

/// The state of the network between two members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passage {
    /// Healthy.
    Open,
    /// Silently partitioned: connections stay open, and bytes wait.
    Held,
    /// Connections are closed, and new ones are refused.
    Ended,
}

/// What a member's process does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Life {
    /// It runs.
    Runs,
    /// It stands still, by SIGSTOP. Its connections stay.
    Stopped,
    /// It was ended by SIGKILL. All that it has written is there.
    Killed,
    /// Its machine has lost its power.
    Cut(Loss),
    /// It runs, and its disk is full.
    Full,
}

impl Life {
    fn is_over(self) -> bool {
        matches!(self, Self::Killed | Self::Cut(_))
    }
}

/// Something that becomes different.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// A member's process.
    Member(usize, Life),
    /// What is between two members, in both directions.
    Between(usize, usize, Passage),
}

/// A change, and when it comes after the beginning.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    /// When.
    pub at: Duration,
    /// What.
    pub change: Change,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>7.2} s: ", self.at.as_secs_f64())?;
        match self.change {
            Change::Member(member, life) => {
                let what = match life {
                    Life::Runs => "runs again",
                    Life::Stopped => "is stopped",
                    Life::Killed => "is killed",
                    Life::Cut(Loss::All) => "loses its power, and all that was not forced",
                    Life::Cut(Loss::Some(_)) => "loses its power, and some of what was not forced",
                    Life::Full => "has a full disk",
                };
                write!(f, "member {} {what}", member + 1)
            }
            Change::Between(one, other, passage) => {
                let what = match passage {
                    Passage::Open => "reach each other again",
                    Passage::Held => "hear nothing of each other",
                    Passage::Ended => "have no connection",
                };
                write!(f, "members {} and {} {what}", one + 1, other + 1)
            }
        }
    }
}

/// How everything is after some steps.
#[derive(Debug)]
struct State {
    members: [Life; MEMBERS],
    pairs: [Passage; MEMBERS],
}

impl State {
    fn new() -> Self {
        Self {
            members: [Life::Runs; MEMBERS],
            pairs: [Passage::Open; MEMBERS],
        }
    }

    /// The changes that end a fault.
    fn mends(&self) -> Vec<Change> {
        let members = (0..MEMBERS).filter(|at| self.members[*at] != Life::Runs);
        let members = members.map(|at| Change::Member(at, Life::Runs));
        let pairs = (0..MEMBERS).filter(|at| self.pairs[*at] != Passage::Open);
        let pairs = pairs.map(|at| Change::Between(PAIRS[at].0, PAIRS[at].1, Passage::Open));
        members.chain(pairs).collect()
    }

    /// The changes that begin a fault. A member that stands still or has no room can be killed, and the power can go after that.
    fn harms(&self, random: &mut fastrand::Rng) -> Vec<Change> {
        let mut harms = Vec::new();
        for (at, (one, other)) in PAIRS.into_iter().enumerate() {
            let now = self.members[at];
            if !now.is_over() {
                harms.push(Change::Member(at, Life::Killed));
            }
            if !matches!(now, Life::Cut(_)) {
                harms.push(Change::Member(at, Life::Cut(loss(random))));
            }
            if now == Life::Runs {
                harms.push(Change::Member(at, Life::Stopped));
                harms.push(Change::Member(at, Life::Full));
            }
            if self.pairs[at] == Passage::Open {
                harms.push(Change::Between(one, other, Passage::Held));
                harms.push(Change::Between(one, other, Passage::Ended));
            }
        }
        harms
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Member(at, life) => self.members[at] = life,
            Change::Between(one, other, passage) => {
                let pair = PAIRS.iter().position(|pair| *pair == (one, other));
                self.pairs[pair.expect("only those are drawn")] = passage;
            }
        }
    }
}

fn loss(random: &mut fastrand::Rng) -> Loss {
    match random.bool() {
        true => Loss::All,
        false => Loss::Some(random.u64(..)),
    }
}

/// The changes for so long, in their order. All faults are over after the last one.
#[must_use]
pub fn draw(seed: u64, time: Duration) -> Vec<Step> {
    let mut random = fastrand::Rng::with_seed(seed);
    let (mut state, mut steps) = (State::new(), Vec::new());
    let mut at = Duration::ZERO;
    loop {
        // Some come so soon that members are still busy with the one before.
        let longest = if random.u8(..4) == 0 { 100 } else { LONGEST };
        at += Duration::from_millis(random.u64(..longest));
        if at >= time {
            break;
        }
        let mends = state.mends();
        // The more is broken, the sooner something is mended: clients get something done in most of the time.
        let choices = match random.usize(..4) < mends.len() + usize::from(!mends.is_empty()) {
            true => mends,
            false => state.harms(&mut random),
        };
        let is_total = choices.len() > MEMBERS && random.u8(..12) == 0;
        let changes = match is_total {
            // All at once.
            true => {
                let life = match random.bool() {
                    true => Life::Killed,
                    false => Life::Cut(loss(&mut random)),
                };
                (0..MEMBERS).map(|at| Change::Member(at, life)).collect()
            }
            false => vec![choices[random.usize(..choices.len())]],
        };
        for change in changes {
            state.apply(change);
            steps.push(Step { at, change });
        }
    }
    steps.extend(
        state
            .mends()
            .into_iter()
            .map(|change| Step { at: time, change }),
    );
    steps
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn every_fault_is_drawn_and_over_at_the_end() {
        let mut drawn = std::collections::HashSet::new();
        for seed in 0..100 {
            let steps = draw(seed, Duration::from_secs(60));
            let mut state = State::new();
            for step in &steps {
                state.apply(step.change);
                drawn.insert(step.to_string().split_off("   0.00 s: ".len()));
            }
            assert!(state.mends().is_empty() && steps.is_sorted_by_key(|step| step.at));
        }
        // Six things happen to each of three members, and three to each two of them.
        assert_eq!(drawn.len(), 27, "{drawn:?}");
    }
    /// Whether two minutes have each kind of fault, and all members at once are killed and lose their power in both ways.
    fn has_everything(seed: u64) -> bool {
        let steps = draw(seed, Duration::from_secs(120));
        let kind = |step: &Step| match step.change {
            Change::Member(_, Life::Cut(Loss::Some(_))) => "some is lost".to_owned(),
            Change::Member(_, life) => format!("{life:?}"),
            Change::Between(.., passage) => format!("{passage:?}"),
        };
        let kinds: BTreeSet<_> = steps.iter().map(kind).collect();
        let together = steps.windows(MEMBERS).filter(|steps| {
            let is_equal = |step: &Step| step.at == steps[0].at && kind(step) == kind(&steps[0]);
            steps.iter().all(is_equal) && steps[0].change != Change::Member(0, Life::Runs)
        });
        let together: BTreeSet<_> = together.map(|steps| kind(&steps[0])).collect();
        (kinds.len(), together.len()) == (9, 3)
    }

    /// A change of what is drawn leads to another seed.
    #[test]
    fn continuous_integration_takes_the_first_seed_that_has_everything() {
        let seed = (1..).find(|seed| has_everything(*seed)).unwrap();
        let steps = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.ci/run");
        let steps = std::fs::read_to_string(steps).unwrap();
        let run = format!("storm\" --seconds 120 --seed {seed}\n");
        assert!(steps.contains(&run), "seed {seed}");
    }
}
