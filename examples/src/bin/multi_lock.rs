//! How does one client work on several things at once, without a deadlock? Clients move money
//! between two accounts, in both directions, and lock both accounts for it. They all name the
//! accounts in one order: two clients that named them the other way round would wait for each
//! other.
//!
//! Without arguments it starts a server of its own inside this process.

use examples::server::Server;
use zk_client::Client;
use zk_recipes::{InterProcessMultiLock, InterProcessMutex};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const ACCOUNTS: [&str; 2] = ["/examples/accounts/ada", "/examples/accounts/ben"];
const TOTAL: i64 = 200;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let client = server.client().await?;
    for account in ACCOUNTS {
        client.delete(account).with_children().quietly().await?;
        let create = client.create(account, (TOTAL / 2).to_string());
        create.with_parents().await?;
    }
    let mut transfers = Vec::new();
    for number in 0..6 {
        let (from, to) = if number % 2 == 0 { (0, 1) } else { (1, 0) };
        transfers.push(tokio::spawn(transfer(server.client().await?, from, to)));
    }
    for transfer in transfers {
        transfer.await??;
    }
    // This client has no lock, and its server may not have the last transfer yet.
    client.sync("/").await?;
    let total = balance(&client, 0).await? + balance(&client, 1).await?;
    if total != TOTAL {
        return Err(format!("there were {TOTAL}, and now there are {total}").into());
    }
    println!("correct: nothing was lost, and nobody waited for ever");
    Ok(client.close().await?)
}

/// Moves some money, ten times.
async fn transfer(client: Client, from: usize, to: usize) -> Result<(), Failure> {
    // The order of the paths, not that of the transfer.
    let mut both = InterProcessMultiLock::builder();
    for account in ACCOUNTS {
        both = both.lock(&InterProcessMutex::new(&client, format!("{account}/lock"))?);
    }
    let both = both.build()?;
    for amount in 1..=10 {
        let guard = both.acquire().await?;
        let moved = async {
            let (less, more) = (balance(&client, from).await?, balance(&client, to).await?);
            client
                .set_data(ACCOUNTS[from], (less - amount).to_string())
                .await?;
            client
                .set_data(ACCOUNTS[to], (more + amount).to_string())
                .await?;
            Ok::<_, Failure>(())
        };
        guard.run(moved).await??;
        guard.release().await?;
    }
    println!("moved 55 from {} to {}", ACCOUNTS[from], ACCOUNTS[to]);
    Ok(client.close().await?)
}

async fn balance(client: &Client, account: usize) -> Result<i64, Failure> {
    let node = client.get_data(ACCOUNTS[account]).await?;
    Ok(std::str::from_utf8(&node.data)?.parse()?)
}
