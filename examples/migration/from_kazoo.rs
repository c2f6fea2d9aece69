//! Applies each new configuration, one worker at a time. A port of `rolling_restart.py`.

use zk_recipes::InterProcessMutex;
use zk_recipes::cache::{CacheChange, CuratorCache};
use zk_recipes::nodes::GroupMember;
use zk_recipes::zk_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, hosts, name] = args.as_slice() else {
        return Err("usage: HOSTS NAME".into());
    };
    // The server deletes an empty container, and kazoo does not create a lock's path twice.
    let builder = Client::builder(hosts)?.without_containers();
    let client = builder.connect().await?;
    let worker = GroupMember::join(&client, "/app/workers", name, "")?;
    let lock = InterProcessMutex::builder(&client, "/app/restart")
        .lock_name("__lock__") // Match kazoo's lock node names.
        .node_data(name.clone())
        .build()?;
    let config = CuratorCache::builder(&client, "/app/config")
        .single_node()
        .start()?;
    let mut changes = config.changes();
    while let Some(change) = changes.next().await.transpose()? {
        let (CacheChange::Created(node) | CacheChange::Changed { new: node, .. }) = change else {
            continue; // Ignore deletions and connection state changes.
        };
        let configuration = String::from_utf8_lossy(node.data()).into_owned();
        if configuration == "stop" {
            break;
        }
        let guard = lock.acquire().await?;
        // `run` cancels the work before another worker can acquire the lock.
        guard.run(apply(&configuration)).await?;
        guard.release().await?;
    }
    worker.leave().await?;
    Ok(client.close().await?)
}

async fn apply(configuration: &str) {
    println!("applying {configuration}");
}
