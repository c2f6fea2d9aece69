//! How does a lock go from one part of a program to another? A receptionist takes the lock of a
//! room and gives the guard to a guest, who releases it. `InterProcessSemaphoreMutex` never lets
//! anybody in twice, whoever asks: the receptionist cannot take the room again while the guest is
//! there.
//!
//! Without arguments it starts a server of its own inside this process.

use examples::server::Server;
use tokio::sync::mpsc;
use zk_recipes::{Guard, InterProcessSemaphoreMutex};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const ROOM: &str = "/examples/room";
const GUESTS: [&str; 3] = ["ada", "ben", "cleo"];

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let client = server.client().await?;
    let room = InterProcessSemaphoreMutex::new(&client, ROOM)?;
    let (keys, received) = mpsc::channel(1);
    let guests = tokio::spawn(stay(received));
    for guest in GUESTS {
        // Waits until the guest before has left.
        let key = room.acquire().await?;
        println!("{guest} gets the key, with token {}", key.fencing_token());
        if room.try_acquire().await?.is_some() {
            return Err("the room was given away twice".into());
        }
        keys.send((guest, key)).await?;
    }
    drop(keys);
    guests.await??;
    println!("correct: {} guests, one after the other", GUESTS.len());
    Ok(client.close().await?)
}

/// Another task, which never asked for the lock, uses and releases it.
async fn stay(mut keys: mpsc::Receiver<(&'static str, Guard)>) -> Result<(), Failure> {
    while let Some((guest, key)) = keys.recv().await {
        key.run(async { println!("{guest} stays") }).await?;
        key.release().await?;
    }
    Ok(())
}
