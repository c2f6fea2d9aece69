//! A synchronous program in which threads of two processes take turns to update a counter.

use std::thread;
use std::time::Duration;

use examples::server::Server;
use zk_recipes::blocking::{Client, InterProcessMutex};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const COUNTER: &str = "/examples/blocking/counter";

fn main() -> Result<(), BoxError> {
    let server = zk_server_lite::block_on(Server::from_args())?;
    let clients = [
        Client::connect(server.hosts())?,
        Client::connect(server.hosts())?,
    ];
    let reset = clients[0].create(COUNTER, "0").with_parents();
    reset.or_set_data().send()?;

    let mut workers = Vec::new();
    for client in &clients {
        let mutex = InterProcessMutex::new(client, "/examples/blocking/lock")?;
        // Threads that share a mutex queue up, as processes do.
        for _ in 0..2 {
            let client = client.clone();
            let mutex = mutex.clone();
            workers.push(thread::spawn(move || add_two(&client, &mutex)));
        }
    }
    let mut last = 0;
    for worker in workers {
        last = last.max(worker.join().expect("a worker panicked")?);
    }
    if last != 8 {
        return Err(format!("an update was lost: the counter is {last}").into());
    }
    clients[0].delete(COUNTER).send()?;
    println!("correct: four threads counted to {last}");
    Ok(clients.iter().try_for_each(Client::close)?)
}

/// Increments the counter twice, with no other update in between.
fn add_two(client: &Client, mutex: &InterProcessMutex) -> Result<u32, BoxError> {
    let _guard = mutex.acquire()?;
    increment(client, mutex)?;
    increment(client, mutex)
}

/// Takes the lock, whether or not this thread already holds it.
fn increment(client: &Client, mutex: &InterProcessMutex) -> Result<u32, BoxError> {
    let guard = mutex.acquire()?;
    let count = str::from_utf8(&client.get_data(COUNTER).send()?.data)?.parse::<u32>()? + 1;

    // Nothing interrupts a thread that has lost its lock, so check before each external effect.
    guard.ensure_safe_for(Duration::from_millis(100))?;
    println!("count {count}, token {}", guard.fencing_token());

    // A write to ZooKeeper can instead be made conditional on the lock.
    let mut multi = guard.fenced_multi();
    multi.set_data(COUNTER, count.to_string());
    multi.commit()?;
    Ok(count)
}
