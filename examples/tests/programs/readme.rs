//! The README's test. As a doctest, it would be neither compiled nor run.

use std::error::Error;

use zk_recipes::LeaderLatch;
use zk_recipes::zk_client::Client;
use zk_server_lite::ZkEnsemble;

#[tokio::test(start_paused = true)]
async fn partitioned_leader_stops_before_successor_starts() -> Result<(), Box<dyn Error>> {
    let ensemble = ZkEnsemble::start(3).await?;
    let network = ensemble.network();
    let builder = Client::builder(ensemble.connect_string())?;
    let first = builder.clone().connector(network.connector()).start()?;
    let second = builder.connector(ensemble.connector()).start()?;

    let leader = LeaderLatch::start(&first, "/leader")?;
    let term = leader.leadership().await?;
    let standby = LeaderLatch::start(&second, "/leader")?;

    // Cut off the leader. No server can tell it that its session expires.
    network.disconnect();

    let endless_work = std::future::pending::<()>();
    tokio::select! {
        biased;
        _ = standby.leadership() => panic!("the standby started while the leader was working"),
        result = term.run(endless_work) => assert!(result.is_err()),
    }

    let next_term = standby.leadership().await?;
    assert!(next_term.fencing_token() > term.fencing_token());
    Ok(())
}

#[test]
fn readme_shows_this_test() {
    let readme = include_str!("../../../README.md");
    let (_, rest) = readme.split_once("```rust\n").unwrap();
    let (sample, _) = rest.split_once("```").unwrap();
    assert!(sample.contains("#[tokio::test"), "{sample}");
    assert!(include_str!("readme.rs").contains(sample), "{sample}");
}
