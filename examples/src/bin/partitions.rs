//! Dividing work among processes with `Partitioner`.
//!
//! Two workers share twelve shards. A third one joins and later leaves, which moves only its own
//! four shards.

use std::collections::BTreeMap;

use examples::server::Server;
use tokio::sync::watch;
use zk_recipes::partitions::Partitioner;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The worker that is processing each shard, and its fencing token.
type Owners = BTreeMap<String, (&'static str, u64)>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let owners = watch::Sender::new(Owners::new());
    let join = async |id: &'static str| -> Result<Partitioner, BoxError> {
        let (client, owners) = (server.client().await?, owners.clone());
        let shards = (0..12).map(|n| format!("shard-{n:02}"));
        let builder = Partitioner::builder(&client, "/examples/partitions", shards);
        Ok(builder.id(id).start(async move |shard| {
            let (name, token) = (shard.name(), shard.fencing_token().get());
            owners.send_modify(|owners| _ = owners.insert(name.to_owned(), (id, token)));
            // Process the shard until it is reassigned. The next owner waits for this task.
            shard.cancellation_token().cancelled().await;
            owners.send_modify(|owners| _ = owners.remove(name));
            Ok::<_, std::io::Error>(())
        })?)
    };
    let balanced = async |workers: &[&str]| -> Result<Owners, BoxError> {
        let share = |all: &Owners, id| all.values().filter(|owner| owner.0 == id).count();
        let is_even = |all: &Owners| {
            workers
                .iter()
                .all(|id| share(all, *id) == 12 / workers.len())
        };
        Ok(owners.subscribe().wait_for(is_even).await?.clone())
    };

    let (ada, bob) = (join("ada").await?, join("bob").await?);
    let before = balanced(&["ada", "bob"]).await?;
    let eve = join("eve").await?;
    balanced(&["ada", "bob", "eve"]).await?;
    for share in eve.status().await?.shares {
        println!("{}: {:?}", share.member, share.partitions);
    }
    eve.shutdown().await?;
    let after = balanced(&["ada", "bob"]).await?;
    tokio::try_join!(ada.shutdown(), bob.shutdown())?;

    let kept = before.iter().filter(|(name, old)| after[*name] == **old);
    match kept.count() {
        8 => println!("correct: 4 shards moved, and the other 8 were never interrupted"),
        kept => return Err(format!("{kept} shards kept their tasks, instead of 8").into()),
    }
    Ok(())
}
