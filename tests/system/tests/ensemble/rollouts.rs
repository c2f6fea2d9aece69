//! Tests of the membership procedures in `docs/operations/server.md`, with server processes and in
//! the simulator.

use sim::rollout::rollout_seed;
use sim::run::run;
use system::mixed::Kind::Process;
use system::procedures::LeaderOrder::{First, Last};
use system::procedures::Procedure;
use testkit::scaled;

#[tokio::test]
async fn rolling_restart_keeps_writes_and_sessions() {
    let mut procedure = Procedure::start(None, &[Process; 3], &[0, 1, 2]).await;
    procedure.roll_out(0, &[0, 1, 2], &[], Last).await;
}

#[tokio::test]
async fn ensemble_grows_from_three_to_five_members_and_shrinks_again() {
    let mut procedure = Procedure::start(None, &[Process; 5], &[1, 2, 3]).await;
    procedure.roll_out(4, &[1, 2, 3, 4], &[], First).await;
    // The other members must connect back to a new member with a lower id.
    procedure.roll_out(0, &[0, 1, 2, 3, 4], &[], Last).await;
    procedure.roll_out(4, &[0, 1, 2, 3], &[], Last).await;
    procedure.roll_out(1, &[0, 2, 3], &[], First).await;
}

#[tokio::test]
async fn observer_is_added_promoted_and_demoted() {
    let mut procedure = Procedure::start(None, &[Process; 4], &[0, 1, 2]).await;
    procedure.roll_out(3, &[0, 1, 2], &[3], Last).await;
    assert_eq!(procedure.mode(3).await.unwrap(), "observer");
    procedure.roll_out(3, &[0, 1, 2, 3], &[], First).await;
    assert_ne!(procedure.mode(3).await.unwrap(), "observer");
    procedure.roll_out(3, &[0, 1, 2], &[3], Last).await;
    assert_eq!(procedure.mode(3).await.unwrap(), "observer");
}

#[tokio::test]
async fn member_is_replaced_by_an_empty_one_at_another_address() {
    let mut procedure = Procedure::start(None, &[Process; 3], &[0, 1, 2]).await;
    for member in [0, 2] {
        procedure.replace_host(member).await;
        procedure.roll_out(member, &[0, 1, 2], &[], Last).await;
    }
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_rollouts_are_safe_and_serve_between_steps() {
    for index in 0..scaled(2, 40) {
        assert_eq!(run(rollout_seed(index), None).1, Ok(()));
    }
}
