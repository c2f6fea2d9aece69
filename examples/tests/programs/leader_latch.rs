//! The election loop of the `leader_latch` example.

use std::cell::RefCell;
use std::time::Duration;

use tests::recipe_support::{TICK, simulate};
use tokio::time::sleep;
use zk_recipes::guard::FencingToken;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, LeaderLatch};

/// Waits for leadership and runs `job` to completion. If leadership is lost, the job is restarted
/// when this replica becomes the leader again.
///
/// The bound is `Fn` rather than `AsyncFn`, which can keep the caller from being spawned.
async fn run_as_leader<F: Future>(
    client: &Client,
    id: &str,
    job: impl Fn(FencingToken) -> F,
) -> Result<F::Output, Error> {
    let latch = LeaderLatch::builder(client, "/examples/leader-latch")
        .id(id)
        .start()?;
    let output = loop {
        let term = latch.leadership().await?;
        // `run` cancels the job before another replica can become the leader.
        match term.run(job(term.fencing_token())).await {
            Ok(output) => break output,
            Err(error) => {
                eprintln!("{id} stopped leading: {error}");
                // If the session survives, the term would resume with the same fencing token, and
                // a late write of the canceled job could overwrite newer ones.
                latch.resign();
            }
        }
    };
    // The job has finished, so a failure to leave must not replace its output.
    if let Err(error) = latch.close().await {
        eprintln!("{id} is leaving the election in the background: {error}");
    }
    Ok(output)
}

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

#[test]
fn example_matches_this_file() {
    let mut items = include_str!("../../src/bin/leader_latch.rs").split("\n\n/// ");
    let item = items.find(|item| item.contains("fn run_as_leader"));
    let (function, _) = item.unwrap().split_once("\n}\n").unwrap();
    assert!(include_str!("leader_latch.rs").contains(function));
}
