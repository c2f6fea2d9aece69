//! How do many read while nobody writes? Three readers and a writer share a catalogue of two nodes,
//! which the writer changes one after the other. Under the read-write lock no reader ever sees one
//! of them changed and the other not.
//!
//! Without arguments it starts a server of its own inside this process.

use examples::server::Server;
use zk_client::{Client, Error};
use zk_recipes::InterProcessReadWriteLock;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const LOCK: &str = "/examples/catalogue/lock";
const PARTS: [&str; 2] = ["/examples/catalogue/books", "/examples/catalogue/prices"];
const EDITIONS: u32 = 10;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let writer = server.client().await?;
    publish(&writer, 0).await?;
    let mut readers = Vec::new();
    for name in ["ada", "ben", "cleo"] {
        readers.push(tokio::spawn(read(name, server.client().await?)));
    }

    let lock = InterProcessReadWriteLock::new(&writer, LOCK)?;
    for edition in 1..=EDITIONS {
        let guard = lock.write_lock().acquire().await?;
        guard.run(publish(&writer, edition)).await??;
        if edition < EDITIONS {
            guard.release().await?;
            continue;
        }
        // The writer goes on as a reader: it can check its work, and no other writer comes in
        // between.
        let guard = lock.downgrade(guard).await?;
        println!("the last edition is {:?}", editions(&writer).await?);
        guard.release().await?;
    }

    for reader in readers {
        reader.await??;
    }
    println!("correct: no reader has seen half of an edition");
    Ok(writer.close().await?)
}

/// Writes both parts, one after the other.
async fn publish(client: &Client, edition: u32) -> Result<(), Error> {
    for part in PARTS {
        match client.set_data(part, edition.to_string()).await {
            Err(error) if error.is_no_node() => {
                let create = client.create(part, edition.to_string());
                create.with_parents().await?;
            }
            written => drop(written?),
        }
    }
    Ok(())
}

/// The edition of each part.
async fn editions(client: &Client) -> Result<[String; 2], Error> {
    let mut editions = [String::new(), String::new()];
    for (edition, part) in editions.iter_mut().zip(PARTS) {
        let node = client.get_data(part).await?;
        *edition = String::from_utf8_lossy(&node.data).into_owned();
    }
    Ok(editions)
}

/// Reads until the last edition is out.
async fn read(name: &'static str, client: Client) -> Result<(), Failure> {
    let lock = InterProcessReadWriteLock::new(&client, LOCK)?;
    loop {
        let guard = lock.read_lock().acquire().await?;
        let [books, prices] = guard.run(editions(&client)).await??;
        guard.release().await?;
        if books != prices {
            return Err(format!("{name} reads edition {books} with the prices of {prices}").into());
        }
        println!("{name} reads edition {books}");
        if books == EDITIONS.to_string() {
            return Ok(client.close().await?);
        }
    }
}
