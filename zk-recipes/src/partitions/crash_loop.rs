//! Moves the share of a member in a crash loop. This module performs no I/O and reads no clock.
//!
//! One of the partitions may be the cause, so spreading them could crash the whole group. They go to
//! a single *stand-in* for a *trial* instead, and are spread only if it stays up. If it does not,
//! they return, and further trials bisect them.
//!
//! Invariants:
//!
//! * Until a partition passes a trial, it is assigned only to the member or to its stand-in. It is
//!   always assigned, so a wrong suspicion never stops a partition that the member can run.
//! * A trial starts only on a member that has stayed up since its last crash. One that crashes
//!   without a trial therefore enters a crash loop of its own, and proves nothing.

use super::balance::Names;
use super::layout::{Assignment, CrashLoop, Crashes, Live, Members, Shares};

/// A member is in a crash loop after this many crashes, unless it has stayed up in between.
const MIN_CRASHES: usize = 2;
const MAX_DOUBLINGS: u32 = 4;
/// How long a crashed member is remembered. Kubernetes delays a restart by up to five minutes.
const REMEMBER_MS: u64 = 15 * 60_000;

impl Crashes {
    /// Returns the record of a live `member` whose share was `old`.
    pub(super) fn update(old: &Assignment, member: &Live<'_>, now: u64) -> Self {
        let (mut crashes, incarnation) = (old.crashes.clone(), &member.report.incarnation);
        let has_restarted = old.incarnation != *incarnation;
        let has_crashed =
            has_restarted && !old.has_shut_down && !member.duplicates.contains(&&*old.incarnation);
        if has_crashed {
            crashes.incarnations.insert(0, old.incarnation.clone());
        } else if has_restarted {
            // A deploy may have the fix.
            crashes.relapses = 0;
        }
        // A replaced process can turn out to be alive.
        let is_alive = |it: &str| it == incarnation || member.duplicates.contains(&it);
        crashes.incarnations.retain(|it| !is_alive(it));
        crashes.incarnations.truncate(MIN_CRASHES);
        match crashes.incarnations.len() {
            0 => return Self::default(),
            1..MIN_CRASHES => crashes.crash_loop = None,
            _ if has_crashed => _ = crashes.crash_loop.get_or_insert_default(),
            _ => {}
        }
        let stable_at = crashes.stable_from(member, now);
        // The last case covers a clock that has stepped back.
        if has_restarted || old.left_at.is_some() || stable_at < crashes.stable_at {
            crashes.stable_at = stable_at;
        }
        crashes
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
        self.suspects > 0 || !self.culprits.is_empty()
    }

    fn fail_trial(&mut self) {
        let trial = std::mem::take(&mut self.trial);
        // A single crash can be a coincidence.
        if trial.len() == 1 && self.suspects > 0 {
            self.culprits.extend(trial);
            self.suspects = 0;
        } else {
            self.suspects = trial.len();
        }
    }
}

impl Assignment {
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
        let names = names.filter(|name| !crash_loop.culprits.contains(*name));
        names
            .take(crash_loop.suspects)
            .chain(&crash_loop.culprits)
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
        let crash_loop = before.crashes.crash_loop.as_ref();
        let stand_in = crash_loop.map_or("", |it| &it.stand_in);
        let its_share = shares.get(stand_in);
        let is_up =
            its_share.is_some_and(|it| it.left_at.is_none() && it.crashes.incarnations.is_empty());
        let is_broken = its_share.is_some_and(Assignment::is_crashing);
        // A deploy has replaced both ids.
        let are_both_gone =
            its_share.is_none() && before.forgotten_at().is_some_and(|it| it <= now);
        let Some(Assignment { crashes, .. }) = shares.get_mut(id) else {
            continue;
        };

        let mut returned: Names = before.on_trial().cloned().collect();
        if let Some(share) = placed.get_mut(stand_in) {
            share.partitions.retain(|name| !returned.contains(name));
        }
        let stable_at = members.get(&**id).map(|it| crashes.stable_from(it, now));
        match &mut crashes.crash_loop {
            Some(it) if is_broken || are_both_gone => *it = CrashLoop::default(),
            Some(it) if !it.trial.is_empty() => {
                let is_canceled = old.get(stand_in).is_none_or(|it| it.has_shut_down);
                if is_canceled {
                    it.trial.clear();
                } else if !is_up {
                    it.fail_trial();
                } else if now >= it.trial_ends {
                    it.suspects = it
                        .suspects
                        .saturating_sub(std::mem::take(&mut it.trial).len());
                    returned.clear();
                }
                // Staying up without these partitions has proved nothing.
                if let Some(time) = stable_at.filter(|_| is_canceled || !is_up) {
                    crashes.stable_at = time;
                }
            }
            _ => {}
        }
        placed
            .entry(id.clone())
            .or_default()
            .partitions
            .extend(returned);

        if let Some(member) = members.get(&**id).filter(|_| now >= crashes.stable_at) {
            if crashes.crash_loop.is_none() {
                *crashes = Crashes::default();
            } else if crashes
                .crash_loop
                .take_if(|it| it.trial.is_empty())
                .is_some()
            {
                // Until it has also stayed up with a share, one more crash is a relapse.
                crashes.relapses = crashes.relapses.saturating_add(1);
                crashes.stable_at = crashes.stable_from(member, now);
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
        let untested = names - &it.culprits;
        it.suspects = it.suspects.min(untested.len());
        let stand_in = members.get(&*it.stand_in);
        it.trial.retain(|name| {
            names.contains(name) && stand_in.is_some_and(|it| it.offered.contains(name))
        });
        let able = members.iter().filter(|&(&other, member)| {
            let share = &shares[other];
            (other == it.stand_in || !it.has_crashed_stand_in())
                && share.crashes.incarnations.is_empty()
                && share.stands_in_for.is_none()
                && !share.has_shut_down
                && !member.offered.is_disjoint(&untested)
        });
        // Taking the next member in order gives a relapse the same stand-in.
        if it.trial.is_empty()
            && let Some((&other, member)) = able.min_by_key(|(other, _)| ***other < *id)
        {
            let count = match it.suspects {
                0 => usize::MAX,
                suspects => (suspects / 2).max(1),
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
