//! How does a service use settings without asking a server each time? It keeps them in a
//! `CuratorCache`, and looks there for each request. An operator changes the limits of some
//! customers while the service is at work, and its session is ended in the middle of that: the
//! service is told which limits have changed, and ends with those that the operator has set last.
//!
//! Without arguments it starts a server of its own inside this process.

use std::collections::BTreeMap;

use examples::kill;
use examples::server::Server;
use zk_client::Client;
use zk_recipes::{CacheChange, CuratorCache};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const LIMITS: &str = "/examples/limits";

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let (service, operator) = (server.client().await?, server.client().await?);
    if operator.exists(LIMITS).await?.is_some() {
        operator.delete(LIMITS).with_children().await?;
    }
    set(&operator, "ada", "10").await?;
    set(&operator, "ben", "20").await?;

    let limits = CuratorCache::start(&service, LIMITS)?;
    limits.wait_live().await?;
    println!("ada may send {} messages", limit(&limits, "ada"));

    let changed = tokio::spawn(follow(limits.clone()));
    set(&operator, "ada", "15").await?;
    let (session, password) = service.session_credentials().ok_or("no session")?;
    let hosts = server.hosts().split('/').next().unwrap_or_default();
    kill::session(hosts, session, password).await?;
    operator.delete(format!("{LIMITS}/ben")).await?;
    set(&operator, "cleo", "30").await?;
    set(&operator, "last", "").await?;

    let known = changed.await??;
    // Whoever needs what was set a moment ago waits for it. Everybody else just looks.
    limits.sync().await?;
    for (customer, expected) in [("ada", "15"), ("ben", "none"), ("cleo", "30")] {
        let told = known.get(customer).map_or("none", String::as_str);
        if (told, &*limit(&limits, customer)) != (expected, expected) {
            return Err(format!("{customer} has another limit than {expected}: {told}").into());
        }
    }
    println!(
        "correct: {} limits, as the operator has set them",
        known.len() - 1
    );
    operator.delete(LIMITS).with_children().await?;
    operator.close().await?;
    Ok(service.close().await?)
}

async fn set(operator: &Client, customer: &str, limit: &str) -> Result<(), Failure> {
    let path = format!("{LIMITS}/{customer}");
    let create = operator.create(path, limit).with_parents();
    create.or_set_data().await?;
    Ok(())
}

/// Asks no server.
fn limit(limits: &CuratorCache, customer: &str) -> String {
    let node = limits.get(format!("{LIMITS}/{customer}"));
    node.map_or_else(|| "none".to_owned(), |node| text(node.data()))
}

fn text(data: &[u8]) -> String {
    String::from_utf8_lossy(data).into_owned()
}

/// Tells of each change. Returns what it was told when the last one has come, and everything before
/// it.
async fn follow(limits: CuratorCache) -> Result<BTreeMap<String, String>, Failure> {
    let (mut changes, mut known) = (limits.changes(), BTreeMap::new());
    let mut is_all = false;
    while !is_all || !known.contains_key("last") {
        let change = changes.next().await.ok_or("the cache has ended")??;
        match change {
            CacheChange::Created(node) if node.path().as_str() == LIMITS => {}
            CacheChange::Created(new) => {
                println!("{} may send {}", new.name(), text(new.data()));
                known.insert(new.name().to_owned(), text(new.data()));
            }
            CacheChange::Changed { old, new } => {
                println!(
                    "{} may send {}, not {}",
                    new.name(),
                    text(new.data()),
                    text(old.data())
                );
                known.insert(new.name().to_owned(), text(new.data()));
            }
            CacheChange::Deleted(old) => {
                println!("{} has no limit any more", old.name());
                known.remove(old.name());
            }
            CacheChange::Stale => {
                is_all = false;
                println!("cut off: these limits may be old");
            }
            CacheChange::Live => {
                is_all = true;
                println!("these are all limits");
            }
        }
    }
    Ok(known)
}
