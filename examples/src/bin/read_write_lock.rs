//! Shared reads and exclusive writes with `InterProcessReadWriteLock`.
//!
//! A catalog is stored in two nodes. A writer updates the nodes one after the other, while three
//! readers read both. The lock ensures that no reader sees a partial update.

use examples::server::Server;
use zk_recipes::locks::InterProcessReadWriteLock;
use zk_recipes::zk_client::{Client, Error};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const LOCK: &str = "/examples/catalog/lock";
const PARTS: [&str; 2] = ["/examples/catalog/books", "/examples/catalog/prices"];
const VERSIONS: u32 = 10;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let writer = server.client().await?;
    publish(&writer, 0).await?;
    let mut readers = Vec::new();
    for name in ["ada", "ben", "cleo"] {
        readers.push(tokio::spawn(read(name, server.client().await?)));
    }

    let lock = InterProcessReadWriteLock::new(&writer, LOCK)?;
    for version in 1..=VERSIONS {
        let guard = lock.write_lock().acquire().await?;
        guard.run(publish(&writer, version)).await??;
        if version < VERSIONS {
            guard.release().await?;
            continue;
        }
        // Downgrade to a read lock to check the result before another writer can change it.
        let guard = lock.downgrade(guard).await?;
        println!("the last version is {:?}", versions(&writer).await?);
        guard.release().await?;
    }

    for reader in readers {
        reader.await??;
    }
    println!("correct: no reader saw a partial update");
    Ok(writer.close().await?)
}

/// Writes a new version to the catalog's two nodes, one after the other.
async fn publish(client: &Client, version: u32) -> Result<(), Error> {
    for part in PARTS {
        match client.set_data(part, version.to_string()).await {
            Err(error) if error.is_no_node() => {
                let create = client.create(part, version.to_string());
                create.with_parents().await?;
            }
            written => {
                written?;
            }
        }
    }
    Ok(())
}

/// Returns the version stored in each of the catalog's two nodes.
async fn versions(client: &Client) -> Result<[String; 2], Error> {
    let mut versions = [String::new(), String::new()];
    for (version, part) in versions.iter_mut().zip(PARTS) {
        let node = client.get_data(part).await?;
        *version = String::from_utf8_lossy(&node.data).into_owned();
    }
    Ok(versions)
}

/// Reads the catalog repeatedly until the final version has been published.
async fn read(name: &'static str, client: Client) -> Result<(), BoxError> {
    let lock = InterProcessReadWriteLock::new(&client, LOCK)?;
    loop {
        let guard = lock.read_lock().acquire().await?;
        let [books, prices] = guard.run(versions(&client)).await??;
        guard.release().await?;
        if books != prices {
            return Err(format!(
                "{name} saw a partial update: books are at version {books}, but prices are at \
                 version {prices}"
            )
            .into());
        }
        println!("{name} reads version {books}");
        if books == VERSIONS.to_string() {
            return Ok(client.close().await?);
        }
    }
}
