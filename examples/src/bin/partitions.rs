//! Dividing work among processes with `Partitioner`.
//!
//! Two workers share twelve shards. A third one joins and later leaves, which moves only its own
//! four shards.

use std::collections::BTreeMap;

use examples::server::Server;
use tokio::sync::watch;
use zk_recipes::partitions::Partitioner;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The owner of each shard.
type Owners = BTreeMap<String, Owner>;

const SHARDS: usize = 12;

/// The worker that is processing a shard, and its fencing token.
#[derive(Clone, PartialEq)]
struct Owner {
    worker: &'static str,
    token: u64,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let owners = watch::Sender::new(Owners::new());
    let join = async |id: &'static str| -> Result<Partitioner, BoxError> {
        let client = server.client().await?;
        let owners = owners.clone();
        let shards = (0..SHARDS).map(|n| format!("shard-{n:02}"));
        let builder = Partitioner::builder(&client, "/examples/partitions", shards);
        Ok(builder.id(id).start(async move |shard| {
            let name = shard.name();
            let owner = Owner {
                worker: id,
                token: shard.fencing_token().get(),
            };
            owners.send_modify(|owners| {
                owners.insert(name.to_owned(), owner);
            });
            // Process the shard until it is reassigned. The next owner waits for this task.
            shard.cancellation_token().cancelled().await;
            owners.send_modify(|owners| {
                owners.remove(name);
            });
            Ok::<_, std::io::Error>(())
        })?)
    };
    let balanced = async |workers: &[&str]| -> Result<Owners, BoxError> {
        let share = |all: &Owners, id| all.values().filter(|owner| owner.worker == id).count();
        let is_even = |all: &Owners| {
            workers
                .iter()
                .all(|id| share(all, *id) == SHARDS / workers.len())
        };
        Ok(owners.subscribe().wait_for(is_even).await?.clone())
    };

    let ada = join("ada").await?;
    let bob = join("bob").await?;
    // A worker stops by itself if its client fails, as after a rejected login.
    let stopped = async || tokio::try_join!(ada.stopped(), bob.stopped());
    let before = tokio::select! {
        owners = balanced(&["ada", "bob"]) => owners?,
        Err(error) = stopped() => return Err(error.into()),
    };
    let eve = join("eve").await?;
    tokio::select! {
        owners = balanced(&["ada", "bob", "eve"]) => owners?,
        Err(error) = stopped() => return Err(error.into()),
        Err(error) = eve.stopped() => return Err(error.into()),
    };
    for share in eve.status().await?.shares {
        println!("{}: {:?}", share.member, share.partitions);
    }
    eve.shutdown().await?;
    let after = tokio::select! {
        owners = balanced(&["ada", "bob"]) => owners?,
        Err(error) = stopped() => return Err(error.into()),
    };
    tokio::try_join!(ada.shutdown(), bob.shutdown())?;

    let kept = before.iter().filter(|(name, old)| after[*name] == **old);
    match kept.count() {
        8 => println!("correct: 4 shards moved, and the other 8 were never interrupted"),
        kept => return Err(format!("{kept} shards kept their tasks, instead of 8").into()),
    }
    Ok(())
}
