//! Decides what each member should run. This module performs no I/O and reads no clock.
//!
//! [`balance`] gives each partition a *home*. One that keeps failing there is *lent* to another
//! member, but still counts toward its home's share. A failing member therefore does not look idle
//! and attract more partitions, and a failing partition never displaces a healthy one.

use std::collections::{BTreeMap, BTreeSet};

use super::balance::{Member, Names, balance};
use super::layout::{Assignment, Crashes, Live, Loan, Members, Shares, encode, is_anonymous};

/// How long a failing partition stays after its first move. This doubles with each move.
pub(super) const MIN_STAY_MS: u64 = 30_000;
const MAX_DOUBLINGS: u32 = 5;
/// A partition that works stays this many times longer, and then tries its home again.
const RETURN_FACTOR: u64 = 4;
/// How long a partition must then work at home until its moves are forgotten.
const FORGET_AFTER_MS: u64 = 20 * 60_000;

/// Returns the shares that should replace `old`. `set` has the group's stored partitions, and
/// `now` is the ensemble's time in milliseconds.
pub(super) fn plan(members: &Members<'_>, old: &Shares, set: Option<&Names>, now: u64) -> Shares {
    // The `departed` shares only record that their members may have crashed.
    let (mut shares, departed): (Shares, Shares) = empty_shares(members, old, set.is_some(), now)
        .into_iter()
        .partition(|(_, share)| share.expires_at().is_none_or(|time| time > now));
    let mut placed = BTreeMap::new();
    let mut homes = BTreeMap::<&str, Names>::new();
    for (owner, share) in old {
        for name in &share.partitions {
            let loan = share
                .loans
                .get(name)
                .filter(|loan| shares.contains_key(&loan.home));
            let home = loan.map_or(owner, |loan| &loan.home);
            if shares.contains_key(home)
                && set.is_none_or(|set| set.contains(name))
                && !placed.contains_key(name)
            {
                placed.insert(name, (owner.as_str(), loan));
                homes.entry(home).or_default().insert(name.clone());
            }
        }
    }

    let absent = homes.iter().filter(|(id, _)| !members.contains_key(*id));
    let nothing = Names::new();
    let live: Vec<_> = members
        .iter()
        .map(|(id, member)| Member {
            offered: member.offered,
            assigned: homes.get(id).unwrap_or(&nothing),
        })
        .collect();
    let reserved = absent.clone().flat_map(|(_, names)| names).collect();
    let balanced = members.keys().zip(balance(&live, reserved));
    for (&home, names) in balanced.chain(absent.map(|(id, names)| (id, names.iter().collect()))) {
        // A new incarnation may have the fix.
        let has_restarted =
            old.get(home).map(|share| &share.incarnation) != Some(&shares[home].incarnation);
        for name in names {
            let can_run = |id| {
                members
                    .get(id)
                    .is_none_or(|member| member.offered.contains(name))
            };
            match placed.get(name) {
                Some(&(owner, Some(loan)))
                    if loan.home == home
                        && !has_restarted
                        && shares.contains_key(owner)
                        && can_run(owner) =>
                {
                    let mut loan = loan.clone();
                    loan.moved_at = loan.moved_at.min(now);
                    let is_failing = members.get(owner).is_some_and(|member| member.fails(name));
                    let LoanDeadlines {
                        return_at,
                        forget_at,
                        ..
                    } = loan.deadlines();
                    if is_failing || now < return_at || !members.contains_key(home) {
                        assign(&mut shares, owner, name, Some(loan));
                    } else {
                        assign(&mut shares, home, name, (now < forget_at).then_some(loan));
                    }
                }
                _ => assign(&mut shares, home, name, None),
            }
        }
    }
    move_failing(members, &mut shares, now);
    shares.extend(departed);
    shares
}

/// Returns the next time at which `shares` may have to change, even if no node does.
pub(super) fn next_deadline(shares: &Shares, now: u64) -> Option<u64> {
    let loans = shares
        .values()
        .flat_map(|share| share.loans.values())
        .flat_map(|loan| {
            let LoanDeadlines {
                tried_at,
                move_at,
                return_at,
                forget_at,
            } = loan.deadlines();
            [tried_at, move_at, return_at, forget_at]
        });
    let members = shares.values().flat_map(|share| {
        [
            share.expires_at(),
            share.forgotten_at(),
            Some(share.crashes.stable_at),
            share.crashes.loop_starts_at(),
        ]
    });
    loans
        .chain(members.flatten())
        .filter(|deadline| *deadline > now)
        .min()
}

/// Returns a share for each member that is live, within its rebalance delay, or may have crashed.
fn empty_shares(members: &Members<'_>, old: &Shares, has_set: bool, now: u64) -> Shares {
    let mut shares = Shares::new();
    for (id, old) in old {
        let share = Assignment {
            incarnation: old.incarnation.clone(),
            rebalance_delay_ms: old.rebalance_delay_ms,
            left_at: Some(old.left_at.unwrap_or(now).min(now)),
            shut_down: old.shut_down.clone(),
            crashes: Crashes::of_absent(old, now),
            ..Assignment::default()
        };
        let may_restart_after_crash = !old.has_shut_down() && !is_anonymous(id);
        if share.expires_at() > Some(now)
            || (may_restart_after_crash && share.forgotten_at() > Some(now))
        {
            shares.insert(id.clone(), share);
        }
    }
    for (&id, member @ Live { report, .. }) in members {
        let old = old.get(id);
        let share = Assignment {
            shut_down: old.map(|old| old.shut_down.clone()).unwrap_or_default(),
            has_wrong_source: report.uses_stored_set != has_set,
            crashes: old
                .map(|old| Crashes::of_live(old, member, now))
                .unwrap_or_default(),
            incarnation: report.incarnation.clone(),
            rebalance_delay_ms: report.rebalance_delay_ms,
            ..Assignment::default()
        };
        shares.insert(id.to_owned(), share);
    }
    shares
}

/// Lends each failing partition that has stayed long enough to another member.
fn move_failing(members: &Members<'_>, shares: &mut Shares, now: u64) {
    // A member is broken if most of its partitions are failing on it, or have moved away.
    let is_broken = |id: &&str| {
        let lent = shares
            .iter()
            .filter(|(owner, _)| owner != id)
            .flat_map(|(_, share)| share.loans.values())
            .filter(|loan| loan.home == *id)
            .count();
        let failed = lent + members[id].report.failing.len();
        let total = lent + shares[*id].partitions.len();
        failed * 2 > total
    };
    let broken: BTreeSet<_> = members.keys().copied().filter(is_broken).collect();
    // If a dependency is down, the last member to notice looks healthy. It therefore takes at most
    // an even share of partitions that are not yet known to work there.
    let total: usize = shares.values().map(|share| share.partitions.len()).sum();
    let mut used = BTreeMap::new();
    let mut untried = BTreeMap::new();
    for (&id, member) in members {
        let untried_loans = shares[id]
            .loans
            .iter()
            .filter(|(_, loan)| loan.home != id)
            .filter(|(name, loan)| member.fails(name) || now < loan.deadlines().tried_at);
        untried.insert(id, untried_loans.count());
        used.insert(id, encode(&shares[id].loans).len());
    }
    for (&owner, member) in members {
        for name in member.report.failing.keys() {
            let old = shares[owner].loans.get(name);
            if !shares[owner].partitions.contains(name)
                || old.is_some_and(|loan| now < loan.deadlines().move_at)
            {
                continue;
            }
            let loan = Loan {
                home: old.map_or(owner, |loan| &loan.home).to_owned(),
                moves: old.map_or(1, |loan| loan.moves.saturating_add(1)),
                moved_at: now,
            };
            let bytes = encode(&(name, &loan)).len();
            let able = members.iter().filter(|&(&id, other)| {
                id != owner && other.offered.contains(name) && used[id] + bytes <= other.room
            });
            // It tries the best member first, and then each in turn.
            let is_new =
                old.is_none_or(|old| owner == old.home && now >= old.deadlines().return_at);
            let is_full = |id: &str| id != loan.home && untried[id] * members.len() >= total;
            let target = able.map(|(&id, _)| id).min_by_key(|&id| {
                let is_broken = (is_new || loan.moves == 2) && broken.contains(id);
                let load = is_new.then(|| shares[id].partitions.len());
                (is_broken, is_full(id), load, id < owner)
            });
            if let Some(target) = target.filter(|id| !is_full(id))
                && let Some(share) = shares.get_mut(owner)
            {
                share.partitions.remove(name);
                share.loans.remove(name);
                *used.entry(target).or_default() += bytes;
                if target != loan.home {
                    *untried.entry(target).or_default() += 1;
                }
                assign(shares, target, name, Some(loan));
            }
        }
    }
}

fn assign(shares: &mut Shares, owner: &str, name: &str, loan: Option<Loan>) {
    let share = shares.get_mut(owner).expect("every owner has a share");
    share.partitions.insert(name.to_owned());
    if let Some(loan) = loan {
        share.loans.insert(name.to_owned(), loan);
    }
}

impl Live<'_> {
    fn fails(&self, name: &str) -> bool {
        self.report.failing.contains_key(name)
    }
}

impl Assignment {
    fn expires_at(&self) -> Option<u64> {
        Some(self.left_at?.saturating_add(self.rebalance_delay_ms))
    }
}

/// The times at which a [`Loan`] changes.
struct LoanDeadlines {
    /// From then on, the partition is known to work on its new member, unless it is failing.
    tried_at: u64,
    /// When it may move again if it is failing.
    move_at: u64,
    /// When it returns home if it works.
    return_at: u64,
    /// When its moves are forgotten.
    forget_at: u64,
}

impl Loan {
    fn deadlines(&self) -> LoanDeadlines {
        let stay_ms = MIN_STAY_MS << self.moves.saturating_sub(1).min(MAX_DOUBLINGS);
        let away_ms = stay_ms * RETURN_FACTOR;
        LoanDeadlines {
            tried_at: self.moved_at.saturating_add(MIN_STAY_MS),
            move_at: self.moved_at.saturating_add(stay_ms),
            return_at: self.moved_at.saturating_add(away_ms),
            forget_at: self.moved_at.saturating_add(away_ms + FORGET_AFTER_MS),
        }
    }
}
