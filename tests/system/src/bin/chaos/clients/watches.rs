//! A workload that checks that a `CuratorCache` converges to the server's state.
//!
//! One client creates, updates and deletes nodes. A second client caches those nodes and replays
//! the changes that the cache reports.

use std::time::Duration;

use tokio::time::timeout;
use zk_client::Client;
use zk_recipes::cache::CuratorCache;

use super::{Scenario, outcome};
use tests::cache_checker::{ChangeReplayer, server_nodes};

const PATH: &str = "/watched";
/// The number of nodes that the writer modifies. Kept small so that each node changes often.
const NODES: usize = 20;
/// How long to wait for a change before checking whether the scenario has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Replays cache changes until the scenario stops, waits for convergence, and returns a summary.
///
/// # Errors
/// If no change was received, or a request fails unexpectedly.
///
/// # Panics
/// If a change contradicts an earlier one, or the cache does not converge.
pub(crate) async fn run(scenario: Scenario) -> Result<String, String> {
    let (writer, watcher) = (scenario.client().await?, scenario.client().await?);
    let created = writer.create(PATH, "").await;
    created.map_err(|error| error.to_string())?;
    let cache = CuratorCache::start(&watcher, PATH).map_err(|error| error.to_string())?;
    let mut replayer = ChangeReplayer::new(cache.changes());
    let writing = tokio::spawn(write(writer, scenario.clone()));
    let mut changes = 0;
    while scenario.tick().await {
        // `apply_next` is cancel safe, so a timeout does not lose a change.
        if timeout(POLL_INTERVAL, replayer.apply_next()).await.is_ok() {
            changes += std::mem::take(&mut replayer.events).len();
        }
    }
    let writer = writing.await.map_err(|error| error.to_string())??;
    replayer
        .wait_for_nodes(&server_nodes(&writer, PATH).await)
        .await;
    match changes {
        0 => Err("the cache reported no changes".to_owned()),
        changes => Ok(format!("{changes} cache changes")),
    }
}

async fn write(client: Client, scenario: Scenario) -> Result<Client, String> {
    while scenario.tick().await {
        let path = format!("{PATH}/{}", fastrand::usize(..NODES));
        let result = match fastrand::u8(..4) {
            0 => client.delete(&path).quietly().await,
            _ => {
                let data = fastrand::u64(..).to_string();
                client.create(&path, data).or_set_data().await.map(drop)
            }
        };
        if let Err(error) = result {
            outcome(&error)?;
        }
    }
    Ok(client)
}
