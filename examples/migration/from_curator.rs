//! Issues unique invoice numbers from any number of processes. A port of `Invoices.java`.

use zk_recipes::InterProcessMutex;
use zk_recipes::zk_client::Client;

const LAST: &str = "/shop/last-invoice";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, hosts, count] = args.as_slice() else {
        return Err("usage: HOSTS COUNT".into());
    };
    let client = Client::connect(hosts).await?;
    let mutex = InterProcessMutex::new(&client, "/shop/invoicing")?;
    for _ in 0..count.parse()? {
        let guard = mutex.acquire().await?;
        let last: u64 = std::str::from_utf8(&client.get_data(LAST).await?.data)?.parse()?;
        // The server rejects this write if the lock has been lost.
        let mut write = guard.fenced_multi();
        write.set_data(LAST, (last + 1).to_string());
        write.commit().await?;
        println!("{}", last + 1);
        guard.release().await?;
    }
    Ok(client.close().await?)
}
