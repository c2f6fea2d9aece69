//! The test in `docs/getting-started.md`. As a doctest, it would be neither compiled nor run.

use std::error::Error;

use tokio::sync::mpsc;
use zk_recipes::LeaderSelector;
use zk_recipes::zk_client::Client;
use zk_server_lite::ZkEnsemble;

#[tokio::test(start_paused = true)]
async fn partitioned_leader_stops_before_successor_starts() -> Result<(), Box<dyn Error>> {
    let ensemble = ZkEnsemble::start(3).await?;
    let (log, mut events) = mpsc::unbounded_channel();

    // Each replica reaches the servers through an in-memory network of its own.
    let start_replica = async |name: &'static str| {
        let network = ensemble.network();
        let builder = Client::builder(ensemble.connect_string())?;
        let client = builder.connector(network.connector()).connect().await?;
        let selector = LeaderSelector::builder(&client, "/leader").build()?;
        let log = log.clone();
        let election = selector.spawn(async move |term| {
            log.send(format!("{name} started"))?;
            term.cancelled().await; // Your job goes here.
            log.send(format!("{name} stopped"))
        });
        Ok::<_, zk_recipes::Error>((network, election))
    };

    let (network, _leader) = start_replica("first").await?;
    assert_eq!(events.recv().await.unwrap(), "first started");
    let _standby = start_replica("second").await?;

    // From now on, no server can tell the leader that its session has expired.
    network.disconnect();

    assert_eq!(events.recv().await.unwrap(), "first stopped");
    assert_eq!(events.recv().await.unwrap(), "second started");
    Ok(())
}

#[test]
fn guide_shows_this_test() {
    let guide = include_str!("../../../docs/getting-started.md");
    let (_, section) = guide.split_once("## Testing a network partition").unwrap();
    let (_, rest) = section.split_once("```rust\n").unwrap();
    let (sample, _) = rest.split_once("```").unwrap();
    assert!(sample.contains("#[tokio::test"), "{sample}");
    assert!(
        include_str!("getting_started.rs").contains(sample),
        "{sample}"
    );
}
