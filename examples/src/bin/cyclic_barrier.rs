//! How do workers do a job in steps, when each step needs what all others did in the last one? Four
//! workers have a cell of a ring each. In each step a cell becomes the sum of its neighbours. A
//! worker that went ahead, or fell behind, would add up wrong numbers.
//!
//! Without arguments it starts a server of its own inside this process.

use std::sync::{Arc, Mutex, PoisonError};

use examples::server::Server;
use zk_client::Client;
use zk_recipes::CyclicBarrier;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/ring";
const STEPS: usize = 10;
const START: [u64; 4] = [1, 2, 3, 4];

/// The ring after each step. Real workers would have it in files or nodes.
type Rings = Arc<Mutex<[[u64; START.len()]; STEPS + 1]>>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let mut rings = [[0; START.len()]; STEPS + 1];
    rings[0] = START;
    let rings: Rings = Arc::new(Mutex::new(rings));
    let mut workers = Vec::new();
    for _ in START {
        let client = server.client().await?;
        workers.push(tokio::spawn(work(client, Arc::clone(&rings))));
    }
    for worker in workers {
        worker.await??;
    }
    let last = rings.lock().unwrap_or_else(PoisonError::into_inner)[STEPS];
    let mut alone = START;
    for _ in 0..STEPS {
        alone = std::array::from_fn(|cell| neighbours(&alone, cell));
    }
    if last != alone {
        return Err(format!("{last:?} together, {alone:?} by one alone").into());
    }
    println!("correct: {last:?} after {STEPS} steps");
    Ok(())
}

fn neighbours(ring: &[u64; START.len()], cell: usize) -> u64 {
    ring[(cell + 1) % ring.len()] + ring[(cell + ring.len() - 1) % ring.len()]
}

async fn work(client: Client, rings: Rings) -> Result<(), Failure> {
    let barrier = CyclicBarrier::new(&client, PATH, u32::try_from(START.len())?)?;
    let mut member = barrier.join().await?;
    let cell = member.index();
    for step in 1..=STEPS {
        {
            let mut rings = rings.lock().unwrap_or_else(PoisonError::into_inner);
            rings[step][cell] = neighbours(&rings[step - 1], cell);
        }
        if member.wait().await?.is_leader {
            println!("step {step} is done");
        }
    }
    member.leave().await?;
    Ok(client.close().await?)
}
