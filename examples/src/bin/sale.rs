//! How do several shops sell the last tickets, and none of them twice? The number of tickets that
//! are left is a `DistributedAtomicLong`, which each shop takes one from. Every ticket has a number
//! of its own from a `CachedAtomicLong`, which asks the server for ten at a time. One shop loses
//! its session in the middle of that, and goes on selling.
//!
//! Without arguments it starts a server of its own inside this process.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use examples::kill;
use examples::server::Server;
use zk_client::{Client, Outcome};
use zk_recipes::{CachedAtomicLong, DistributedAtomicLong};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const LEFT: &str = "/examples/sale/left";
const NUMBERS: &str = "/examples/sale/numbers";
const TICKETS: i64 = 200;
const SHOPS: usize = 4;
const BLOCK: NonZeroU32 = NonZeroU32::new(10).expect("it is ten");

/// What a shop has done.
#[derive(Debug, Default)]
struct Sales {
    numbers: Vec<i64>,
    /// Tickets that were taken or not: the session ended before the shop could know.
    in_doubt: i64,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let organiser = server.client().await?;
    if organiser.exists("/examples/sale").await?.is_some() {
        organiser.delete("/examples/sale").with_children().await?;
    }
    let left = DistributedAtomicLong::new(&organiser, LEFT)?;
    left.set(TICKETS).await?;

    let mut shops = Vec::new();
    for _ in 0..SHOPS {
        let client = server.client().await?;
        let selling = tokio::spawn(sell(client.clone()));
        shops.push((client, selling));
    }
    while left.get().await? > TICKETS / 2 {
        tokio::task::yield_now().await;
    }
    let (session, password) = shops[0].0.session_credentials().ok_or("no session")?;
    let hosts = server.hosts().split('/').next().unwrap_or_default();
    kill::session(hosts, session, password).await?;
    println!("shop 0 has lost its session");

    let (mut numbers, mut sold, mut in_doubt) = (BTreeSet::new(), 0, 0);
    for (shop, (client, selling)) in shops.into_iter().enumerate() {
        let sales = selling.await??;
        println!("shop {shop} has sold {} tickets", sales.numbers.len());
        sold += sales.numbers.len();
        in_doubt += sales.in_doubt;
        numbers.extend(sales.numbers);
        client.close().await?;
    }
    let missing = TICKETS - i64::try_from(sold)?;
    if numbers.len() != sold || !(0..=in_doubt).contains(&missing) {
        return Err(format!(
            "{sold} tickets with {} numbers were sold, of {TICKETS}; {in_doubt} are in doubt",
            numbers.len()
        )
        .into());
    }
    println!(
        "correct: {sold} of {TICKETS} tickets, each with a number of its own; {in_doubt} in doubt"
    );
    organiser.delete("/examples/sale").with_children().await?;
    Ok(organiser.close().await?)
}

/// Sells until nothing is left.
async fn sell(client: Client) -> Result<Sales, Failure> {
    let left = DistributedAtomicLong::new(&client, LEFT)?;
    let numbers = CachedAtomicLong::new(&DistributedAtomicLong::new(&client, NUMBERS)?, BLOCK);
    let mut sales = Sales::default();
    loop {
        // Asked again with the newer number if another shop was faster.
        match left.try_update(|left| (left > 0).then(|| left - 1)).await {
            Ok(None) => return Ok(sales),
            Ok(Some(_)) => sales.numbers.push(number(&numbers).await?),
            Err(error) => {
                let outcome = error.client_error().map(zk_client::Error::outcome);
                if outcome != Some(Outcome::Unknown) {
                    return Err(error.into());
                }
                println!("one more or less may be left: {error}");
                sales.in_doubt += 1;
            }
        }
    }
}

/// A number that is taken or not is lost, and nobody minds: they only have to be different.
async fn number(numbers: &CachedAtomicLong) -> Result<i64, Failure> {
    loop {
        match numbers.next().await {
            Ok(number) => return Ok(number),
            Err(error)
                if error
                    .client_error()
                    .is_some_and(zk_client::Error::is_transient) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
