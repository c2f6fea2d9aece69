//! A client creates, changes and deletes nodes, and another one is told of it by watches. In the end that one knows what there is.

use std::time::Duration;

use tokio::time::timeout;
use zk_client::Client;
use zk_recipes::CuratorCache;

use super::{Scenario, outcome};
use crate::cache_checker::{ChangeReplayer, server_nodes};

const PATH: &str = "/watched";
/// So few that each one changes often.
const NODES: usize = 20;
/// How long to wait for a change before the next look whether the faults are over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// See the page of the file. What contradicts what was told before is a panic.
///
/// # Errors
/// What does not hold.
pub async fn run(scenario: Scenario) -> Result<String, String> {
    let (writer, watcher) = (scenario.client().await?, scenario.client().await?);
    let created = writer.create(PATH, "").await;
    created.map_err(|error| error.to_string())?;
    let cache = CuratorCache::start(&watcher, PATH).map_err(|error| error.to_string())?;
    let mut replayer = ChangeReplayer::new(cache.changes());
    let writing = tokio::spawn(write(writer, scenario.clone()));
    let mut changes = 0;
    while scenario.tick().await {
        // Whoever is dropped while he waits has missed nothing.
        if timeout(POLL_INTERVAL, replayer.apply_next()).await.is_ok() {
            changes += std::mem::take(&mut replayer.events).len();
        }
    }
    let writer = writing.await.map_err(|error| error.to_string())??;
    replayer
        .wait_for_nodes(&server_nodes(&writer, PATH).await)
        .await;
    match changes {
        0 => Err("no change was told".to_owned()),
        changes => Ok(format!("{changes} changes seen")),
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
