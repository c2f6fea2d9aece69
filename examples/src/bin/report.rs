//! The program of the README: one process at a time writes the report. It needs a server on port
//! 2181 of this machine.

use zk_client::Client;
use zk_recipes::InterProcessMutex;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect("127.0.0.1:2181").await?;
    let mutex = InterProcessMutex::new(&client, "/locks/report")?;
    let guard = mutex.acquire().await?;
    let token = guard.fencing_token(); // grows with every grant
    guard
        .run(async { println!("written under {token}") })
        .await?;
    guard.release().await?;
    Ok(client.close().await?)
}
