//! Registers as a worker and prints each configuration value until it is `stop`.

use tokio_zookeeper::{Acl, CreateMode, ZooKeeper};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, host, name] = arguments.as_slice() else {
        return Err("arguments: HOST NAME".into());
    };
    let (client, _events) = ZooKeeper::connect(&host.parse()?).await?;
    let worker = format!("/app/workers/{name}");
    let anyone = Acl::open_unsafe();
    client
        .create(&worker, &b""[..], anyone, CreateMode::Ephemeral)
        .await??;
    loop {
        let read = client.with_watcher().get_data("/app/config").await?;
        let (changed, config, _) = read.ok_or("there is no configuration")?;
        println!("{}", String::from_utf8_lossy(&config));
        if config == b"stop" {
            break;
        }
        changed.await?;
    }
    client.delete(&worker, None).await??;
    Ok(())
}
