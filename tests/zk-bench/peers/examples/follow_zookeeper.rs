//! Registers as a worker and prints each configuration value until it is `stop`.

use std::sync::mpsc;
use std::time::Duration;

use zookeeper::{Acl, CreateMode, ZooKeeper};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, hosts, name] = arguments.as_slice() else {
        return Err("arguments: HOSTS NAME".into());
    };
    let client = ZooKeeper::connect(hosts, Duration::from_secs(15), |_| {})?;
    let worker = format!("/app/workers/{name}");
    let anyone = Acl::open_unsafe().clone();
    client.create(&worker, vec![], anyone, CreateMode::Ephemeral)?;
    loop {
        let (tell, changed) = mpsc::channel();
        let watcher = move |event| drop(tell.send(event));
        let (config, _) = client.get_data_w("/app/config", watcher)?;
        println!("{}", String::from_utf8_lossy(&config));
        if config == b"stop" {
            break;
        }
        changed.recv()?;
    }
    client.close()?;
    Ok(())
}
