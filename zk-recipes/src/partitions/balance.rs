//! Computes the next assignment from the current one. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

/// 2⁶⁴ divided by the golden ratio.
const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;

/// A set of partition names.
pub(super) type Names = BTreeSet<String>;

/// What the leader knows about a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member<'a> {
    /// The partitions that the member can run.
    pub(super) offered: &'a Names,
    /// The partitions that are assigned to it now.
    pub(super) assigned: &'a Names,
}

/// Returns each member's new share of the partitions that are not `placed` elsewhere.
///
/// Every offered partition goes to exactly one member that offers it. If all members offer the same
/// partitions, shares differ by at most one, and no other such assignment moves fewer partitions.
pub(super) fn balance<'a>(
    members: &[Member<'a>],
    mut placed: BTreeSet<&'a String>,
) -> Vec<Vec<&'a String>> {
    let mut shares = vec![Vec::new(); members.len()];
    for (member, share) in members.iter().zip(&mut shares) {
        let kept = member.assigned.iter();
        share.extend(kept.filter(|name| member.offered.contains(*name) && placed.insert(*name)));
    }

    // Members with the same list usually share one set, which is then scanned only once.
    let lists: BTreeMap<_, _> = members
        .iter()
        .map(|member| (std::ptr::from_ref(member.offered), member.offered))
        .collect();
    let offered: BTreeSet<_> = lists.into_values().flatten().collect();
    // Strict turns would give each of two members one kind of `0-in`, `0-out`, `1-in` and so on.
    let mut ties = fastrand::Rng::with_seed(0);
    for &name in offered.difference(&placed) {
        let able = (0..members.len()).filter(|&index| members[index].offered.contains(name));
        let rank = |&index: &usize| (shares[index].len(), ties.u32(..));
        if let Some(smallest) = able.min_by_key(rank) {
            shares[smallest].push(name);
        }
    }

    // Similar names often have similar loads. In the order of Fibonacci hashing, any run of a share
    // is spread evenly over its sorted names.
    let mut key = 0_u64;
    for share in &mut shares {
        share.sort_by_cached_key(|_| {
            key = key.wrapping_add(GOLDEN_RATIO);
            key
        });
    }
    // Each move reduces the sum of the squares of the sizes, so this ends.
    while let Some((index, from, to)) = next_move(members, &shares) {
        let name = shares[from].remove(index);
        shares[to].push(name);
    }
    shares
}

/// Finds a partition to move from a large share to one that is smaller by at least two.
fn next_move(members: &[Member<'_>], shares: &[Vec<&String>]) -> Option<(usize, usize, usize)> {
    let mut by_size: Vec<_> = (0..members.len()).collect();
    by_size.sort_by_key(|&index| shares[index].len());
    by_size.iter().rev().find_map(|&from| {
        let is_smaller = |to: &&usize| shares[**to].len() + 1 < shares[from].len();
        by_size.iter().take_while(is_smaller).find_map(|&to| {
            let mut names = shares[from].iter();
            let index = names.rposition(|name| members[to].offered.contains(*name))?;
            Some((index, from, to))
        })
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    fn rebalance(members: &[(&Names, Names)]) -> Vec<Names> {
        let members = members.iter();
        let members = members.map(|(offered, assigned)| Member { offered, assigned });
        let shares = balance(&members.collect::<Vec<_>>(), BTreeSet::new()).into_iter();
        shares.map(|it| it.into_iter().cloned().collect()).collect()
    }

    proptest! {
        #[test]
        fn even_shares_are_reached_with_the_fewest_moves(
            count in 1..9_usize,
            owners in vec(0..12_usize, 0..40),
        ) {
            let all: Names = (0..owners.len()).map(|n| n.to_string()).collect();
            let mut members = vec![(&all, Names::new()); count];
            for (name, owner) in all.iter().zip(owners).filter(|(_, owner)| *owner < count) {
                members[owner].1.insert(name.clone());
            }
            let shares = rebalance(&members);
            let (base, extra) = (all.len() / count, all.len() % count);
            prop_assert!(shares.iter().all(|share| (base..=base + 1).contains(&share.len())));

            let before = members.iter().map(|(_, assigned)| assigned);
            let larger = before.clone().filter(|assigned| assigned.len() > base).count();
            let keepable: usize = before.clone().map(|assigned| assigned.len().min(base)).sum();
            let kept = before.zip(&shares).map(|(old, new)| old.intersection(new).count());
            prop_assert_eq!(kept.sum::<usize>(), keepable + larger.min(extra));
        }

        #[test]
        fn any_input_gives_each_partition_one_able_owner_and_is_then_stable(
            input in vec((btree_set("[a-m]", 0..13), btree_set("[a-p]", 0..9)), 0..6),
        ) {
            let members: Vec<_> = input.iter().map(|(list, old)| (list, old.clone())).collect();
            let shares = rebalance(&members);
            let lists = input.iter().map(|(list, _)| list);
            let offered: BTreeSet<_> = lists.clone().flatten().collect();
            prop_assert_eq!(shares.iter().map(Names::len).sum::<usize>(), offered.len());
            prop_assert_eq!(shares.iter().flatten().collect::<BTreeSet<_>>(), offered);
            prop_assert!(lists.clone().zip(&shares).all(|(list, share)| share.is_subset(list)));
            prop_assert_eq!(&rebalance(&lists.zip(shares.clone()).collect::<Vec<_>>()), &shares);
        }
    }
}
