//! Tests that an operator's mistake on one member does not harm the others.

use sim::mistakes::mistake_seed;
use sim::run::run;

fn simulate(case: u64) {
    for round in 0..testkit::scaled(1, 8) {
        assert_eq!(run(mistake_seed(round * 4 + case), None).1, Ok(()));
    }
}

#[test]
fn leader_without_extended_types_keeps_ttl_nodes() {
    simulate(0);
}

#[test]
fn member_does_not_start_standalone() {
    simulate(1);
}

#[test]
#[ignore = "slow: simulates a crash at every step of a sync"]
fn volume_without_id_is_neither_elected_nor_relabeled() {
    simulate(2);
}

#[test]
fn observer_with_later_epoch_causes_no_election() {
    simulate(3);
}
