//! A recipe of your own: an allocator of worker ids, built on `KeyedMutex`.
//!
//! Four workers compete for three ids. One of the holders then loses its id, which goes to the
//! fourth worker, and can no longer write under it.

use std::collections::BTreeSet;

use examples::server::Server;
use zk_recipes::locks::KeyedMutex;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, Guard};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const IDS: &str = "/examples/worker-ids";
const ID_COUNT: u16 = 3;
const LAST_WRITER: &str = "/examples/worker-ids-last-writer";

/// A number that no other worker has, for as long as the guard is held.
struct WorkerId {
    number: u16,
    guard: Guard,
}

/// Claims the lowest free id below `count`. Returns `None` if all of them are in use.
async fn claim(ids: &KeyedMutex, count: u16) -> Result<Option<WorkerId>, Error> {
    for number in 0..count {
        match ids.key(number.to_string())?.try_acquire().await {
            Ok(guard) => return Ok(Some(WorkerId { number, guard })),
            Err(error) if error.is_timed_out() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Records `id` in a node, unless another worker may have that id by now.
async fn record(id: &WorkerId) -> Result<(), Error> {
    let mut multi = id.guard.fenced_multi();
    multi.set_data(LAST_WRITER, id.number.to_string());
    multi.commit().await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let operator = server.client().await?;
    match operator.create(LAST_WRITER, "").with_parents().await {
        Err(error) if !error.is_node_exists() => return Err(error.into()),
        _ => {}
    }

    let (ada, ben, cleo) = tokio::try_join!(
        start_worker("ada", server.client().await?),
        start_worker("ben", server.client().await?),
        start_worker("cleo", server.client().await?),
    )?;
    let numbers = BTreeSet::from([ada.number, ben.number, cleo.number]);
    if numbers.len() != 3 {
        return Err("two workers have the same id".into());
    }
    let dan = server.client().await?;
    if claim(&KeyedMutex::new(&dan, IDS)?, ID_COUNT)
        .await?
        .is_some()
    {
        return Err("dan got an id although all were in use".into());
    }
    println!("dan finds no free id");

    println!("an operator deletes the node of ada's id");
    operator.delete(ada.guard.path()).await?;
    let dan = start_worker("dan", dan).await?;
    match record(&ada).await {
        Err(error) if error.is_lost() => println!("ada's write is rejected: {error}"),
        Err(error) => return Err(error.into()),
        Ok(()) => return Err("ada wrote under an id that she had lost".into()),
    }
    if dan.number != ada.number || dan.guard.fencing_token() <= ada.guard.fencing_token() {
        return Err("dan did not get ada's id with a higher fencing token".into());
    }

    for id in [ben, cleo, dan] {
        id.guard.release().await?;
    }
    operator.delete(LAST_WRITER).await?;
    println!("correct: no id had two workers at once");
    Ok(operator.close().await?)
}

async fn start_worker(name: &str, client: Client) -> Result<WorkerId, BoxError> {
    let ids = KeyedMutex::new(&client, IDS)?;
    let id = claim(&ids, ID_COUNT).await?.ok_or("no id is free")?;
    println!("{name} is worker {}", id.number);
    // `run` cancels the work before another worker can get the id.
    id.guard.run(record(&id)).await??;
    Ok(id)
}
