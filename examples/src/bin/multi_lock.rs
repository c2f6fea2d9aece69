//! Acquiring several locks at once with `InterProcessMultiLock`.
//!
//! Clients transfer money back and forth between two accounts, and lock both accounts for each
//! transfer. All clients acquire the locks in the same order, which prevents deadlock.

use examples::server::Server;
use zk_recipes::InterProcessMutex;
use zk_recipes::locks::InterProcessMultiLock;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const ACCOUNTS: [&str; 2] = ["/examples/accounts/ada", "/examples/accounts/ben"];
const TOTAL: i64 = 200;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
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
    // Sync before reading, because this client holds no lock and its server may not have applied
    // the last transfer yet.
    client.sync("/").await?;
    let total = balance(&client, 0).await? + balance(&client, 1).await?;
    if total != TOTAL {
        return Err(format!("expected a total of {TOTAL}, got {total}").into());
    }
    println!("correct: the total is unchanged, and no transfer deadlocked");
    Ok(client.close().await?)
}

/// Makes ten transfers from account `from` to account `to`.
async fn transfer(client: Client, from: usize, to: usize) -> Result<(), BoxError> {
    // Lock in a fixed order, regardless of the direction of the transfer.
    let mut locks = InterProcessMultiLock::builder();
    for account in ACCOUNTS {
        locks = locks.lock(&InterProcessMutex::new(&client, format!("{account}/lock"))?);
    }
    let locks = locks.build()?;
    for amount in 1..=10 {
        let guard = locks.acquire().await?;
        let moved = async {
            let source = balance(&client, from).await?;
            let target = balance(&client, to).await?;
            client
                .set_data(ACCOUNTS[from], (source - amount).to_string())
                .await?;
            client
                .set_data(ACCOUNTS[to], (target + amount).to_string())
                .await?;
            Ok::<_, BoxError>(())
        };
        guard.run(moved).await??;
        guard.release().await?;
    }
    println!("moved 55 from {} to {}", ACCOUNTS[from], ACCOUNTS[to]);
    Ok(client.close().await?)
}

async fn balance(client: &Client, account: usize) -> Result<i64, BoxError> {
    let node = client.get_data(ACCOUNTS[account]).await?;
    Ok(std::str::from_utf8(&node.data)?.parse()?)
}
