//! Serving reads from a local `CuratorCache`.
//!
//! A service caches per-customer rate limits while an operator changes them. The service's session
//! expires partway through, and the cache still converges on the latest values.

use std::collections::BTreeMap;

use examples::server::Server;
use zk_recipes::cache::{CacheChange, CuratorCache};
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const LIMITS: &str = "/examples/limits";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let service = server.client().await?;
    let operator = server.client().await?;
    if operator.exists(LIMITS).await?.is_some() {
        operator.delete(LIMITS).with_children().await?;
    }
    set(&operator, "ada", "10").await?;
    set(&operator, "ben", "20").await?;

    let limits = CuratorCache::start(&service, LIMITS)?;
    limits.wait_live().await?;
    println!("ada's rate limit is {} messages", limit(&limits, "ada"));

    let changed = tokio::spawn(follow(limits.clone()));
    set(&operator, "ada", "15").await?;
    server.expire_session(&service);
    operator.delete(format!("{LIMITS}/ben")).await?;
    set(&operator, "cleo", "30").await?;
    set(&operator, "last", "").await?;

    let known = changed.await??;
    // Call `sync` only when a read must reflect a recent write.
    limits.sync().await?;
    for (customer, expected) in [("ada", "15"), ("ben", "none"), ("cleo", "30")] {
        let notified = known.get(customer).map_or("none", String::as_str);
        if (notified, &*limit(&limits, customer)) != (expected, expected) {
            return Err(format!("expected limit {expected} for {customer}, got {notified}").into());
        }
    }
    println!(
        "correct: all {} cached limits are up to date",
        known.len() - 1
    );
    operator.delete(LIMITS).with_children().await?;
    operator.close().await?;
    Ok(service.close().await?)
}

async fn set(operator: &Client, customer: &str, limit: &str) -> Result<(), BoxError> {
    let path = format!("{LIMITS}/{customer}");
    let create = operator.create(path, limit).with_parents();
    create.or_set_data().await?;
    Ok(())
}

/// Reads a limit from the cache, without contacting the server.
fn limit(limits: &CuratorCache, customer: &str) -> String {
    let node = limits.get(format!("{LIMITS}/{customer}"));
    node.map_or_else(|| "none".to_owned(), |node| text(node.data()))
}

fn text(data: &[u8]) -> String {
    String::from_utf8_lossy(data).into_owned()
}

/// Prints each change to the cache, and returns the final rate limits.
///
/// Returns once the cache is up to date and contains a node named `last`. The operator creates that
/// node after making all other changes.
async fn follow(limits: CuratorCache) -> Result<BTreeMap<String, String>, BoxError> {
    let mut changes = limits.changes();
    let mut known = BTreeMap::new();
    let mut is_live = false;
    while !is_live || !known.contains_key("last") {
        let change = changes.next().await.ok_or("the cache was closed")??;
        match change {
            CacheChange::Created(node) if node.path().as_str() == LIMITS => {}
            CacheChange::Created(new) => {
                println!("{}'s rate limit is {}", new.name(), text(new.data()));
                known.insert(new.name().to_owned(), text(new.data()));
            }
            CacheChange::Changed { old, new } => {
                println!(
                    "{}'s rate limit is now {} (was {})",
                    new.name(),
                    text(new.data()),
                    text(old.data())
                );
                known.insert(new.name().to_owned(), text(new.data()));
            }
            CacheChange::Deleted(old) => {
                println!("{} no longer has a limit", old.name());
                known.remove(old.name());
            }
            CacheChange::Stale => {
                is_live = false;
                println!("disconnected; cached limits may be stale");
            }
            CacheChange::Live => {
                is_live = true;
                println!("cache is up to date");
            }
            _ => {}
        }
    }
    Ok(known)
}
