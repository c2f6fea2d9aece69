//! Moves the share of a member in a crash loop. This module performs no I/O and reads no clock.
//!
//! One of the partitions may be the cause, so spreading them could crash the whole group. They go
//! to a single *stand-in* for a *trial* instead, and are spread only if it stays up. If it does not,
//! they return, and further trials bisect them.
//!
//! Invariants:
//!
//! * Until a partition passes a trial, it is assigned only to the member or to its stand-in. It is
//!   always assigned, so a wrong suspicion never stops a partition that the member can run.
//! * A trial starts only on a member that has stayed up since its last crash. One that crashes
//!   without a trial therefore enters a crash loop of its own, and proves nothing.
//! * A stand-in that has gone down in a trial is replaced only then, or if it does not come back.

use super::balance::Names;
use super::layout::{Assignment, CrashLoop, Crashes, Live, Members, Shares};

/// A member is in a crash loop after this many crashes, unless it has stayed up in between.
const MIN_CRASHES: usize = 2;
/// How long a replaced process has to register as a duplicate, before its share moves.
const DUPLICATE_WAIT_MS: u64 = 2_000;
const MAX_DOUBLINGS: u32 = 4;
/// How long a crashed member is remembered. Kubernetes delays a restart by up to five minutes.
const REMEMBER_MS: u64 = 10 * 60_000;
/// How long a stand-in that has shut down has to restart, after its rebalance delay.
const RESTART_MS: u64 = 60_000;

/// What has become of a trial in one round.
#[derive(Clone, Copy, PartialEq)]
enum Trial {
    /// It continues, or there is none.
    Unchanged,
    Passed,
    /// The partitions go back to their own member.
    Returned,
}

impl Crashes {
    /// Returns the record of an absent member whose share was `old`.
    pub(super) fn of_absent(old: &Assignment) -> Self {
        let mut crashes = old.crashes.clone();
        if old.left_at.is_none() && !old.has_shut_down() {
            crashes.incarnations.insert(0, old.incarnation.clone());
            // Waiting for its restart would spread the share first.
            if crashes.incarnations.len() >= MIN_CRASHES {
                crashes.loop_starts = None;
                crashes.crash_loop.get_or_insert_default();
            }
        }
        crashes
    }

    /// Returns the record of a live `member` whose share was `old`.
    pub(super) fn of_live(old: &Assignment, member: &Live<'_>, now: u64) -> Self {
        let (mut crashes, incarnation) = (old.crashes.clone(), &member.report.incarnation);
        let has_restarted = old.incarnation != *incarnation;
        let has_crashed = has_restarted && old.left_at.is_none() && !old.has_shut_down();
        if has_crashed {
            crashes.incarnations.insert(0, old.incarnation.clone());
        } else if has_restarted && old.has_shut_down() {
            // A deploy may have the fix.
            crashes.relapses = 0;
        }
        // A process that was replaced or lost its session can turn out not to have crashed.
        crashes.incarnations.retain(|it| {
            it != incarnation && !member.duplicates.contains(&&**it) && !old.shut_down.contains(it)
        });
        crashes.incarnations.truncate(MIN_CRASHES + 1);
        match crashes.incarnations.len() {
            0 => return Self::default(),
            1..MIN_CRASHES => (crashes.loop_starts, crashes.crash_loop) = (None, None),
            _ if has_crashed && !old.is_crashing() => {
                _ = crashes.loop_starts.get_or_insert(now + DUPLICATE_WAIT_MS)
            }
            _ => {}
        }
        let is_starting = crashes.loop_starts.take_if(|it| *it <= now).is_some();
        if is_starting {
            crashes.crash_loop.get_or_insert_default();
        }
        let stable_at = crashes.stable_from(member, now);
        // The last case covers a clock that has stepped back.
        if has_restarted || is_starting || old.left_at.is_some() || stable_at < crashes.stable_at {
            crashes.stable_at = stable_at;
        }
        crashes
    }

    /// Ends the crash loop of a `member` that has stayed up, or else forgets its crashes.
    fn on_stable(&mut self, member: &Live<'_>, now: u64) {
        match &self.crash_loop {
            None => *self = Self::default(),
            // Until it has also stayed up with a share, one more crash is a relapse.
            Some(crash_loop) if crash_loop.trial.is_empty() => {
                (self.crash_loop, self.relapses) = (None, self.relapses.saturating_add(1));
                self.stable_at = self.stable_from(member, now);
            }
            Some(_) => {}
        }
    }

    /// Returns until when `member` must stay up from `now`.
    fn stable_from(&self, member: &Live<'_>, now: u64) -> u64 {
        // One that crashes only while it has partitions gets them back ever more rarely.
        let doublings = self
            .crash_loop
            .as_ref()
            .map_or(0, |_| self.relapses.min(MAX_DOUBLINGS));
        now.saturating_add(member.report.min_uptime_ms.saturating_mul(1 << doublings))
    }
}

impl CrashLoop {
    fn has_crashed_stand_in(&self) -> bool {
        self.suspects.is_some() || !self.culprits.is_empty()
    }

    fn is_suspect(&self, name: &String) -> bool {
        self.culprits.contains(name) || self.suspects.as_ref().is_some_and(|it| it.contains(name))
    }

    /// Judges the trial by the stand-in's `old` and `new` share.
    fn review(&mut self, old: Option<&Assignment>, new: Option<&Assignment>, now: u64) -> Trial {
        let present = new.filter(|it| it.left_at.is_none());
        let is_up = present.is_some_and(|it| it.crashes.incarnations.is_empty());
        let shut_down = old.filter(|it| it.has_shut_down());
        if new.is_some_and(Assignment::is_crashing) || self.replace_at.is_some_and(|it| it <= now) {
            *self = Self::default();
        } else if is_up && shut_down.is_none() && old.is_some_and(|it| it.left_at.is_some()) {
            // It had only lost its session.
            self.suspects = None;
        }
        let result = if self.trial.is_empty() {
            Trial::Unchanged
        } else if old.is_none() || shut_down.is_some() {
            self.trial.clear();
            Trial::Returned
        } else if !is_up {
            self.fail_trial();
            Trial::Returned
        } else if now >= self.trial_ends {
            self.trial.clear();
            Trial::Passed
        } else {
            Trial::Unchanged
        };
        let wait = shut_down.map_or(REMEMBER_MS, |it| {
            it.rebalance_delay_ms.saturating_add(RESTART_MS)
        });
        let replace_at = self.replace_at.unwrap_or_else(|| now.saturating_add(wait));
        self.replace_at = (self.has_crashed_stand_in() && present.is_none()).then_some(replace_at);
        result
    }

    fn fail_trial(&mut self) {
        let trial = std::mem::take(&mut self.trial);
        // A single crash can be a coincidence.
        if trial.len() == 1 && self.suspects.is_some() {
            self.culprits.extend(trial);
            self.suspects = None;
        } else if let (Some(first), Some(last)) = (trial.first(), trial.last()) {
            self.suspects = Some(first.clone()..=last.clone());
        }
    }
}

impl Assignment {
    pub(super) fn has_shut_down(&self) -> bool {
        self.shut_down.contains(&self.incarnation)
    }

    pub(super) fn is_crashing(&self) -> bool {
        self.crashes.crash_loop.is_some()
    }

    /// Returns when an absent member is no longer expected to restart.
    pub(super) fn forgotten_at(&self) -> Option<u64> {
        Some(self.left_at?.saturating_add(REMEMBER_MS))
    }

    /// Returns the member's partitions that its stand-in runs.
    pub(super) fn on_trial(&self) -> impl Iterator<Item = &String> {
        self.crashes.crash_loop.iter().flat_map(|it| &it.trial)
    }

    /// Returns the partitions that may have crashed both this member and its stand-in.
    pub(super) fn suspects(&self) -> Names {
        let Some(crash_loop) = &self.crashes.crash_loop else {
            return Names::new();
        };
        let names = self.partitions.union(&crash_loop.trial);
        names
            .filter(|name| crash_loop.is_suspect(name))
            .cloned()
            .collect()
    }
}

/// Ends the trials and crash loops in `shares` that are over.
///
/// Returns `old` without the partitions that have passed their trial, and with the others that were
/// on trial back in their own member's share.
pub(super) fn review(members: &Members<'_>, old: &Shares, shares: &mut Shares, now: u64) -> Shares {
    let mut placed = old.clone();
    for (id, before) in old {
        let Some(mut share) = shares.remove(id) else {
            continue;
        };
        let crashes = &mut share.crashes;
        let result = crashes
            .crash_loop
            .as_mut()
            .map(|it| it.review(old.get(&it.stand_in), shares.get(&it.stand_in), now));
        if let Some(member) = members.get(&**id) {
            if result == Some(Trial::Returned) {
                // Staying up without these partitions has proved nothing.
                crashes.stable_at = crashes.stable_from(member, now);
            } else if now >= crashes.stable_at {
                crashes.on_stable(member, now);
            }
        }
        shares.insert(id.clone(), share);

        if let Some(CrashLoop {
            stand_in, trial, ..
        }) = &before.crashes.crash_loop
        {
            if let Some(share) = placed.get_mut(stand_in) {
                share.partitions.retain(|name| !trial.contains(name));
            }
            if let Some(share) = placed.get_mut(id).filter(|_| result != Some(Trial::Passed)) {
                share.partitions.extend(trial.iter().cloned());
            }
        }
    }
    placed
}

/// Moves the partitions that are on trial to their stand-ins, and starts new trials.
pub(super) fn run_trials(members: &Members<'_>, shares: &mut Shares, now: u64) {
    let loops = shares.iter();
    let loops = loops.filter_map(|(id, it)| Some((id.clone(), it.crashes.crash_loop.clone()?)));
    let mut loops = Vec::from_iter(loops);
    // A stand-in runs one trial at a time, so those in progress come first.
    loops.sort_by_key(|(_, it)| it.trial.is_empty());
    for (id, mut it) in loops {
        let names = &shares[&id].partitions;
        it.culprits.retain(|name| names.contains(name));
        let mut untested = names - &it.culprits;
        match untested.iter().any(|name| it.is_suspect(name)) {
            true => untested.retain(|name| it.is_suspect(name)),
            false => it.suspects = None,
        }
        let stand_in = members.get(&*it.stand_in);
        it.trial.retain(|name| {
            names.contains(name) && stand_in.is_some_and(|it| it.offered.contains(name))
        });
        let able = members.iter().filter(|&(&other, member)| {
            let share = &shares[other];
            (other == it.stand_in || !it.has_crashed_stand_in())
                && share.crashes.incarnations.is_empty()
                && share.stands_in_for.is_none()
                && !share.has_shut_down()
                && !member.offered.is_disjoint(&untested)
        });
        // Taking the next member in order gives a relapse the same stand-in.
        if it.trial.is_empty()
            && let Some((&other, member)) =
                able.min_by_key(|(other, _)| (**other != it.stand_in, ***other < *id))
        {
            let count = match it.suspects {
                None => untested.len(),
                Some(_) => (untested.len() / 2).max(1),
            };
            it.trial = untested
                .intersection(member.offered)
                .take(count)
                .cloned()
                .collect();
            // It must outlast any uptime that counts toward a crash loop.
            let own = members.get(&*id).map_or(0, |it| it.report.min_uptime_ms);
            let duration = member.report.min_uptime_ms.max(own).saturating_mul(3) / 2;
            (it.stand_in, it.trial_ends) = (other.to_owned(), now.saturating_add(duration));
        }
        if let Some(share) = shares
            .get_mut(&it.stand_in)
            .filter(|_| !it.trial.is_empty())
        {
            share.partitions.extend(it.trial.iter().cloned());
            share.stands_in_for = Some(id.clone());
        }
        let share = shares.entry(id).or_default();
        share.partitions.retain(|name| !it.trial.contains(name));
        share.crashes.crash_loop = Some(it);
    }
}
