//! The node layout and decision logic of a [`CyclicBarrier`](super::CyclicBarrier). This module
//! performs no I/O.
//!
//! The model check in `model.rs` verifies three invariants over all interleavings:
//!
//! * A generation completes only after every member has arrived.
//! * All members observe the same outcome for a generation.
//! * No member stays blocked once all members have arrived.
//!
//! | Node | Contents |
//! |---|---|
//! | `<path>` | [`Progress`], updated when a generation ends |
//! | `<path>/members` | [`BarrierConfig`], updated when a member joins |
//! | `<path>/members/<index>-<uuid>` | One ephemeral node per member |
//! | `<path>/<index>-<uuid>.<generation>.<attempt>` | One ephemeral node per arrival |
//! | `<path>/joiners/_c_<uuid>-joiner-<sequence>` | One ephemeral node per client waiting to join |
//!
//! The name of an arrival node includes the generation, so that a late arrival cannot count toward
//! another generation. The name also includes the attempt number. This lets a member wait again
//! while the node from a canceled wait is still being deleted in the background.

use std::collections::BTreeSet;
use std::fmt;

use uuid::Uuid;

/// The current generation and the last completed generation, as stored in the barrier's node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    /// The current generation. It never decreases.
    pub(super) generation: u64,
    /// The last generation that completed successfully, and the name of the member that completed
    /// it.
    ///
    /// Any later generations before the current one were broken.
    pub(super) last_passed: Option<(u64, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GenerationOutcome {
    Passed { is_leader: bool },
    Broken,
}

impl Progress {
    /// Parses the barrier node's data. A newly created node has no data, which is parsed as
    /// generation 0.
    pub(super) fn parse(data: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(data).ok()?;
        let fields: Vec<_> = text.split(' ').collect();
        match fields[..] {
            [""] => Some(Self::default()),
            ["generation", generation] => Some(Self {
                generation: generation.parse().ok()?,
                last_passed: None,
            }),
            ["generation", generation, "passed", passed, "by", leader] => Some(Self {
                generation: generation.parse().ok()?,
                last_passed: Some((passed.parse().ok()?, leader.to_owned())),
            }),
            _ => None,
        }
    }

    /// Returns the state after `leader` completes the current generation.
    pub(super) fn after_pass(&self, leader: &str) -> Self {
        Self {
            generation: self.generation + 1,
            last_passed: Some((self.generation, leader.to_owned())),
        }
    }

    /// Returns the state after the current generation is broken.
    pub(super) fn after_break(&self) -> Self {
        Self {
            generation: self.generation + 1,
            last_passed: self.last_passed.clone(),
        }
    }

    /// Returns the outcome of `generation` for `member`, or `None` if it is still in progress.
    ///
    /// `generation` must be the generation that `member` is waiting for. No later generation can
    /// have completed, because that would require `member` to arrive.
    pub(super) fn outcome_of(&self, generation: u64, member: &str) -> Option<GenerationOutcome> {
        if generation >= self.generation {
            return None;
        }
        Some(match &self.last_passed {
            Some((passed, leader)) if *passed >= generation => GenerationOutcome::Passed {
                is_leader: leader == member,
            },
            _ => GenerationOutcome::Broken,
        })
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "generation {}", self.generation)?;
        match &self.last_passed {
            Some((passed, leader)) => write!(f, " passed {passed} by {leader}"),
            None => Ok(()),
        }
    }
}

/// The data of the `members` node: the settings that all members must share, and a flag used to
/// detect lost members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct BarrierConfig {
    pub(super) members: usize,
    /// Whether losing a member breaks the current generation.
    pub(super) break_on_loss: bool,
    /// Whether the barrier has been full since the last member loss was detected. If it has, a free
    /// slot means that another member has been lost.
    pub(super) was_full: bool,
}

/// The next action for a client that is trying to join.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JoinDecision {
    /// The current members use different settings.
    ConfigMismatch(BarrierConfig),
    /// All slots are taken, so the client must wait.
    Full,
    /// The client should take slot `index` and store `config`.
    ///
    /// If `breaks_generation` is set, a member was lost and the join must also break the current
    /// generation.
    Join {
        index: usize,
        config: BarrierConfig,
        breaks_generation: bool,
    },
}

impl BarrierConfig {
    /// Parses the data of the `members` node. Returns `Some(None)` if no config has been stored
    /// yet.
    pub(super) fn parse(data: &[u8]) -> Option<Option<Self>> {
        let text = std::str::from_utf8(data).ok()?;
        let mut fields = text.split(' ');
        if text.is_empty() {
            return Some(None);
        }
        let members = fields.next()?.parse().ok()?;
        let mut flag = |name: &str| match fields.next()? {
            "-" => Some(false),
            field => (field == name).then_some(true),
        };
        let config = Self {
            members,
            break_on_loss: flag("break-on-loss")?,
            was_full: flag("complete")?,
        };
        fields.next().is_none().then_some(Some(config))
    }

    /// Returns `true` if the generation must be broken because a member was lost. `members` is the
    /// current number of members.
    pub(super) fn is_broken(&self, members: usize) -> bool {
        self.break_on_loss && self.was_full && members < self.members
    }

    /// Decides whether and how a client can join the barrier.
    ///
    /// `self` is the client's config, `existing` is the stored config, and `names` lists the
    /// current members.
    pub(super) fn decide_join(self, existing: Option<Self>, names: &[String]) -> JoinDecision {
        let breaks_generation = existing.is_some_and(|existing| existing.is_broken(names.len()));
        if let (Some(existing), false) = (existing, names.is_empty()) {
            if (existing.members, existing.break_on_loss) != (self.members, self.break_on_loss) {
                return JoinDecision::ConfigMismatch(existing);
            }
            if names.len() >= self.members {
                return JoinDecision::Full;
            }
        }
        let taken: BTreeSet<_> = names.iter().filter_map(|name| member_index(name)).collect();
        let free = (0..).find(|index| !taken.contains(index));
        JoinDecision::Join {
            index: free.expect("there is always an unused slot index"),
            config: Self {
                was_full: names.len() + 1 == self.members,
                ..self
            },
            breaks_generation,
        }
    }
}

impl fmt::Display for BarrierConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |set, name| if set { name } else { "-" };
        let break_on_loss = flag(self.break_on_loss, "break-on-loss");
        let was_full = flag(self.was_full, "complete");
        write!(f, "{} {break_on_loss} {was_full}", self.members)
    }
}

/// Returns `true` if `name` is a member node name. The `members` node may also have unrelated
/// children.
pub(super) fn is_member(name: &str) -> bool {
    let id = name.split_once('-').map(|(_, id)| id);
    member_index(name).is_some() && id.is_some_and(|id| Uuid::try_parse(id).is_ok())
}

/// Parses the slot index from a member node name.
pub(super) fn member_index(member: &str) -> Option<usize> {
    member.split_once('-')?.0.parse().ok()
}

pub(super) fn arrival_name(member: &str, generation: u64, attempt: u64) -> String {
    format!("{member}.{generation}.{attempt}")
}

/// Extracts the member name from the name of an arrival node. Returns `None` if the node does not
/// belong to `generation`.
pub(super) fn arrived_member(name: &str, generation: u64) -> Option<&str> {
    let (rest, _attempt) = name.rsplit_once('.')?;
    let (member, number) = rest.rsplit_once('.')?;
    (number.parse() == Ok(generation)).then_some(member)
}

/// Returns the members' arrival nodes for `generation`, or `None` if the barrier is not full or a
/// member has not arrived yet.
pub(super) fn arrivals_if_complete<'c>(
    count: usize,
    members: &[String],
    children: &'c [String],
    generation: u64,
) -> Option<Vec<&'c str>> {
    let present: BTreeSet<_> = members.iter().map(String::as_str).collect();
    let is_member = |name: &str| present.contains(name);
    let arrivals = children.iter().map(String::as_str);
    let arrivals: Vec<_> = arrivals
        .filter(|name| arrived_member(name, generation).is_some_and(is_member))
        .collect();
    let arrived_members: BTreeSet<_> = arrivals
        .iter()
        .filter_map(|name| arrived_member(name, generation))
        .collect();
    (members.len() == count && arrived_members.len() == count).then_some(arrivals)
}

#[cfg(test)]
#[path = "model.rs"]
mod model;

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: BarrierConfig = BarrierConfig {
        members: 2,
        break_on_loss: true,
        was_full: false,
    };

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().copied().map(str::to_owned).collect()
    }

    #[test]
    fn parsers_accept_serialized_values_and_reject_invalid_data() {
        let first = Progress::default();
        let passed = first.after_break().after_pass("0-a");
        for progress in [
            first.clone(),
            first.after_break(),
            passed.clone(),
            passed.after_break(),
        ] {
            assert_eq!(
                Progress::parse(progress.to_string().as_bytes()),
                Some(progress)
            );
        }
        for break_on_loss in [false, true] {
            for was_full in [false, true] {
                let config = BarrierConfig {
                    members: 7,
                    break_on_loss,
                    was_full,
                };
                assert_eq!(
                    BarrierConfig::parse(config.to_string().as_bytes()),
                    Some(Some(config))
                );
            }
        }
        assert_eq!(Progress::parse(b""), Some(first));
        assert_eq!(BarrierConfig::parse(b""), Some(None));
        for invalid in [
            "10.1.2.3",
            "generation",
            "generation x",
            "7",
            "7 - - -",
            "7 x -",
            "\u{e9}",
        ] {
            assert_eq!(Progress::parse(invalid.as_bytes()), None, "{invalid}");
            assert_eq!(BarrierConfig::parse(invalid.as_bytes()), None, "{invalid}");
        }
    }

    #[test]
    fn all_members_see_same_generation_outcome() {
        let progress = Progress::default().after_pass("0-a").after_break();
        let outcome = |generation, member| progress.outcome_of(generation, member);
        assert_eq!(
            outcome(0, "0-a"),
            Some(GenerationOutcome::Passed { is_leader: true })
        );
        assert_eq!(
            outcome(0, "1-b"),
            Some(GenerationOutcome::Passed { is_leader: false })
        );
        assert_eq!(outcome(1, "0-a"), Some(GenerationOutcome::Broken));
        assert_eq!(outcome(2, "0-a"), None);
    }

    #[test]
    fn join_requires_matching_config_and_a_free_slot() {
        let joins = |index, was_full, breaks_generation| JoinDecision::Join {
            index,
            config: BarrierConfig { was_full, ..CONFIG },
            breaks_generation,
        };
        let full = BarrierConfig {
            was_full: true,
            ..CONFIG
        };
        assert_eq!(CONFIG.decide_join(None, &[]), joins(0, false, false));
        assert_eq!(
            CONFIG.decide_join(Some(CONFIG), &names(&["0-a"])),
            joins(1, true, false)
        );
        assert_eq!(
            CONFIG.decide_join(Some(full), &names(&["0-a", "1-b"])),
            JoinDecision::Full
        );
        // A member was lost, and no other member has detected it yet.
        assert_eq!(
            CONFIG.decide_join(Some(full), &names(&["1-b"])),
            joins(0, true, true)
        );
        let other_config = BarrierConfig {
            members: 3,
            ..CONFIG
        };
        assert_eq!(
            CONFIG.decide_join(Some(other_config), &names(&["0-a"])),
            JoinDecision::ConfigMismatch(other_config)
        );
        // The stored config is ignored once all members have left.
        assert_eq!(
            CONFIG.decide_join(Some(other_config), &[]),
            joins(0, false, false)
        );
    }

    #[test]
    fn duplicate_and_stale_arrivals_do_not_complete_generation() {
        let members = names(&["0-a", "1-b"]);
        let all = |children: &[&str]| {
            let children = names(children);
            let all = arrivals_if_complete(2, &members, &children, 4);
            all.map(|arrivals| arrivals.len())
        };
        assert_eq!(all(&["members", "0-a.4.0", "1-b.4.1"]), Some(2));
        assert_eq!(all(&["0-a.4.0", "0-a.4.1"]), None);
        assert_eq!(all(&["0-a.4.0", "1-b.3.0"]), None);
        assert_eq!(all(&["0-a.4.0", "1-c.4.0"]), None);
        assert_eq!(all(&["0-a.4.0", "0-a.4.1", "1-b.4.0"]), Some(3));
    }
}
