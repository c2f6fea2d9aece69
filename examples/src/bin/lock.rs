//! Five clients take turns with an `InterProcessMutex`. See `lock_failures` for what can go wrong.
//!
//! To use this file as your `main.rs`, add `zk-recipes`, `zk-server-lite` and `tokio` (feature
//! `full`) to your `[dependencies]`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, InterProcessMutex};

/// Stands in for a shared resource, such as a file or a database row.
static BALANCE: AtomicU32 = AtomicU32::new(0);

/// Each call has its own session, as a separate process would.
async fn deposit(hosts: String, name: &str) -> Result<(), Error> {
    let client = Client::connect(hosts).await?;
    let mutex = InterProcessMutex::new(&client, "/examples/lock")?;
    println!("{name} waits for the lock");
    let guard = mutex.acquire().await?;
    println!("{name} holds the lock with token {}", guard.fencing_token());
    // Without the lock, the clients would overwrite each other's deposits.
    let work = async {
        let balance = BALANCE.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(100)).await;
        BALANCE.store(balance + 10, Ordering::SeqCst);
        println!("{name} raises the balance to {}", balance + 10);
    };
    // If the ensemble becomes unreachable, `run` cancels the work before the lock can pass on.
    guard.run(work).await?;
    // The deposit is done. Returning an error now could make the caller deposit again.
    if let Err(error) = guard.release().await {
        eprintln!("{name} failed to release the lock: {error}");
    }
    if let Err(error) = client.close().await {
        eprintln!("{name} failed to close its session: {error}");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let embedded;
    let hosts = match args.as_slice() {
        [flag, hosts] if flag == "--connect" => hosts.clone(),
        [] => {
            embedded = zk_server_lite::ZkServer::start().await?;
            embedded.connect_string()
        }
        _ => return Err("usage: lock [--connect HOST:PORT]".into()),
    };

    let mut deposits = JoinSet::new();
    for name in ["ada", "ben", "cleo", "dan", "eve"] {
        deposits.spawn(deposit(hosts.clone(), name));
    }
    for result in deposits.join_all().await {
        result?;
    }
    assert_eq!(BALANCE.load(Ordering::SeqCst), 50, "a deposit was lost");
    println!("correct: no deposit was lost");
    Ok(())
}
