//! The election loops of the `leader_latch` example and of the guide.

use std::cell::RefCell;
use std::time::Duration;

use tests::recipe_support::{TICK, ok, simulate};
use tokio::time::sleep;
use zk_recipes::leader::LeaderState;
use zk_recipes::{Error, LeaderLatch};

use self::example::run_as_leader;

#[path = "../../src/bin/leader_latch.rs"]
#[expect(dead_code, reason = "another test runs the example's `main`")]
mod example;

#[tokio::test(start_paused = true)]
async fn job_that_is_canceled_by_an_outage_restarts_with_a_higher_token() {
    const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
    /// Long enough to pass the safety deadline, and short enough for the session to survive.
    const OUTAGE: Duration = Duration::from_secs(7);
    let (_server, proxy, client) = simulate(TICK, SESSION_TIMEOUT).await;
    let session = client.session_id();
    let tokens = RefCell::new(Vec::new());
    let job = |token| {
        tokens.borrow_mut().push(token);
        sleep(6 * SESSION_TIMEOUT)
    };
    let outage = async {
        sleep(2 * SESSION_TIMEOUT).await;
        proxy.blackhole(true);
        sleep(OUTAGE).await;
        proxy.blackhole(false);
    };
    let (result, ()) = tokio::join!(run_as_leader(&client, "web-1", job), outage);
    result.unwrap();
    assert_eq!(client.session_id(), session);
    let tokens = tokens.into_inner();
    assert_eq!(tokens.len(), 2, "{tokens:?}");
    assert!(tokens[0] < tokens[1], "{tokens:?}");
}

async fn one_round() -> std::io::Result<()> {
    panic!("the work has a bug")
}

/// Does the leader's work until another task closes a clone of the latch.
async fn serve(latch: LeaderLatch) -> Result<(), Error> {
    let error = loop {
        let term = match latch.leadership().await {
            Ok(term) => term,
            Err(error) if error.is_closed() => return Ok(()),
            Err(error) => break error,
        };
        // The outer error comes from the election or a panic, and the inner one from your work.
        match term.spawn(one_round()).await {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => eprintln!("the work failed: {error}"),
            Err(error) => eprintln!("the work was stopped: {error}"),
        }
        // Let another replica take over.
        latch.resign();
        drop(term);
        sleep(Duration::from_secs(1)).await;
    };
    // Otherwise the other clone would keep the latch in the election, with nobody to do the work.
    if let Err(error) = latch.close().await {
        eprintln!("leaving the election in the background: {error}");
    }
    Err(error)
}

#[tokio::test(start_paused = true)]
async fn guide_loop_pauses_after_a_panic_and_lets_another_replica_lead() {
    let (_server, _proxy, client) = simulate(TICK, Duration::from_secs(10)).await;
    let latch = LeaderLatch::start(&client, "/leader").unwrap();
    let mut states = latch.state_changes();
    let counting = tokio::spawn(async move {
        let mut terms = 0;
        while let Some(state) = states.next().await {
            terms += usize::from(matches!(state, LeaderState::Leading(_)));
        }
        terms
    });
    let serving = tokio::spawn(serve(latch.clone()));
    sleep(Duration::from_millis(3_500)).await;

    let other = LeaderLatch::start(&client, "/leader").unwrap();
    let _term = ok(other.leadership()).await;
    ok(latch.close()).await;
    serving.await.unwrap().unwrap();
    let terms = counting.await.unwrap();
    assert!((2..=6).contains(&terms), "{terms}");
}

#[test]
fn guide_matches_this_file() {
    let guide = include_str!("../../../docs/recipes/leader-election.md");
    let (_, rest) = guide.split_once("async fn serve(").unwrap();
    let (function, _) = rest.split_once("```").unwrap();
    assert!(include_str!("leader_latch.rs").contains(function));
}
