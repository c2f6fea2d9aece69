//! Registers as a worker and prints each configuration value until it is `stop`.

use zookeeper_client::{Acls, Client, CreateMode};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, hosts, name] = arguments.as_slice() else {
        return Err("arguments: HOSTS NAME".into());
    };
    let client = Client::connect(hosts).await?;
    let worker = format!("/app/workers/{name}");
    let ephemeral = CreateMode::Ephemeral.with_acls(Acls::anyone_all());
    client.create(&worker, b"", &ephemeral).await?;
    loop {
        let (config, _, watcher) = client.get_and_watch_data("/app/config").await?;
        println!("{}", String::from_utf8_lossy(&config));
        if config == b"stop" {
            break;
        }
        watcher.changed().await;
    }
    client.delete(&worker, None).await?;
    Ok(())
}
