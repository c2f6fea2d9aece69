//! Registers as a worker and prints each configuration value until it is `stop`.

use std::time::Duration;

use tokio::sync::oneshot;
use zookeeper_async::{Acl, CreateMode, ZooKeeper};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, hosts, name] = arguments.as_slice() else {
        return Err("arguments: HOSTS NAME".into());
    };
    let client = ZooKeeper::connect(hosts, Duration::from_secs(15), |_| {}).await?;
    let worker = format!("/app/workers/{name}");
    let anyone = Acl::open_unsafe().clone();
    client
        .create(&worker, vec![], anyone, CreateMode::Ephemeral)
        .await?;
    loop {
        let (tell, changed) = oneshot::channel();
        let watcher = |event| drop(tell.send(event));
        let (config, _) = client.get_data_w("/app/config", watcher).await?;
        println!("{}", String::from_utf8_lossy(&config));
        if config == b"stop" {
            break;
        }
        changed.await?;
    }
    client.close().await?;
    Ok(())
}
