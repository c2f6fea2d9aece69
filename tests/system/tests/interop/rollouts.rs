//! Tests of the membership procedures in ensembles that mix `zk-server` and Apache ZooKeeper.

use system::mixed::Kind::{self, Apache, Process};
use system::procedures::LeaderOrder::Last;
use system::procedures::Procedure;
use testkit::apache::Distribution;

async fn add_and_remove_fourth_member(kinds: [Kind; 4]) {
    let apache = Distribution::from_env().unwrap();
    let mut procedure = Procedure::start(Some(&apache), &kinds, &[0, 1, 2]).await;
    procedure.roll_out(3, &[0, 1, 2, 3], &[], Last).await;
    procedure.roll_out(3, &[0, 1, 2], &[], Last).await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_member_is_added_to_and_removed_from_our_ensemble() {
    add_and_remove_fourth_member([Process, Process, Process, Apache]).await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn our_member_is_added_to_and_removed_from_apache_ensemble() {
    add_and_remove_fourth_member([Apache, Apache, Apache, Process]).await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_observer_is_added_promoted_and_demoted_in_our_ensemble() {
    let apache = Distribution::from_env().unwrap();
    let kinds = [Process, Process, Process, Apache];
    let mut procedure = Procedure::start(Some(&apache), &kinds, &[0, 1, 2]).await;
    procedure.roll_out(3, &[0, 1, 2], &[3], Last).await;
    procedure.roll_out(3, &[0, 1, 2, 3], &[], Last).await;
    procedure.roll_out(3, &[0, 1, 2], &[3], Last).await;
}
