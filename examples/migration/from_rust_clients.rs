//! Registers as a worker and prints each configuration value until it is `stop`.

use zk_recipes::nodes::PersistentNode;
use zk_recipes::zk_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, hosts, name] = args.as_slice() else {
        return Err("usage: HOSTS NAME".into());
    };
    let client = Client::connect(hosts).await?;
    let worker = PersistentNode::start(&client, format!("/app/workers/{name}"), "")?;
    worker.wait_created().await?;
    loop {
        let (config, changed) = client.get_data("/app/config").watch().await?;
        println!("{}", String::from_utf8_lossy(&config.data));
        if config.data == "stop" {
            break;
        }
        changed.await;
    }
    worker.close().await?;
    Ok(client.close().await?)
}
