//! A shared counter with `DistributedAtomicLong`.
//!
//! Four shops sell tickets from a shared pool. Each sale atomically decrements the counter if it is
//! positive, so no ticket is sold twice and the count never drops below zero.

use examples::server::Server;
use tokio::task::JoinSet;
use zk_recipes::Error;
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const REMAINING: &str = "/examples/tickets";
const TICKETS: i64 = 100;

/// Sells tickets until none remain, and returns how many this client sold.
async fn sell_tickets(client: &Client) -> Result<i64, Error> {
    let remaining = DistributedAtomicLong::new(client, REMAINING)?;
    // `try_update` calls this closure again if another client changes the count first. Returning
    // `None` cancels the update.
    let take_one = |count: i64| (count > 0).then(|| count - 1);
    let mut sold = 0;
    // Do not retry errors blindly: after `Outcome::Unknown`, the decrement may have been applied.
    while remaining.try_update(take_one).await?.is_some() {
        sold += 1;
    }
    Ok(sold)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let organizer = server.client().await?;
    DistributedAtomicLong::new(&organizer, REMAINING)?
        .set(TICKETS)
        .await?;

    let mut shops = JoinSet::new();
    for id in 1..=4 {
        let client = server.client().await?;
        shops.spawn(async move {
            let sold = sell_tickets(&client).await?;
            println!("shop {id} sold {sold} tickets");
            if let Err(error) = client.close().await {
                eprintln!("failed to close the session: {error}");
            }
            Ok::<_, BoxError>(sold)
        });
    }
    let mut total = 0;
    while let Some(sold) = shops.join_next().await {
        total += sold??;
    }

    if total != TICKETS {
        return Err(format!("sold {total} tickets, expected {TICKETS}").into());
    }
    println!("correct: sold exactly {TICKETS} tickets");
    Ok(organizer.close().await?)
}
