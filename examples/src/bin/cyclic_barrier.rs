//! Running workers in lockstep with `CyclicBarrier`.
//!
//! Four workers each update one cell in a ring of numbers. In every step, each cell is set to the
//! sum of its two neighbors, so the result is correct only if no worker runs ahead of the others.

use std::sync::{Arc, Mutex};

use examples::server::Server;
use zk_client::Client;
use zk_recipes::barriers::CyclicBarrier;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/ring";
const STEPS: usize = 10;
const START: [u64; 4] = [1, 2, 3, 4];

/// The cell values after each step. A real application would keep these in shared storage.
type Rings = Arc<Mutex<[[u64; START.len()]; STEPS + 1]>>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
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
    let last = rings.lock().expect("mutex is not poisoned")[STEPS];
    let mut expected = START;
    for _ in 0..STEPS {
        expected = std::array::from_fn(|cell| neighbor_sum(&expected, cell));
    }
    if last != expected {
        return Err(format!("expected {expected:?}, got {last:?}").into());
    }
    println!("correct: {last:?} after {STEPS} steps");
    Ok(())
}

fn neighbor_sum(ring: &[u64; START.len()], cell: usize) -> u64 {
    ring[(cell + 1) % ring.len()] + ring[(cell + ring.len() - 1) % ring.len()]
}

async fn work(client: Client, rings: Rings) -> Result<(), BoxError> {
    let barrier = CyclicBarrier::new(&client, PATH, u32::try_from(START.len())?)?;
    let mut member = barrier.join().await?;
    let cell = member.index();
    for step in 1..=STEPS {
        {
            let mut rings = rings.lock().expect("mutex is not poisoned");
            rings[step][cell] = neighbor_sum(&rings[step - 1], cell);
        }
        if member.wait().await?.is_leader {
            println!("step {step} is done");
        }
    }
    member.leave().await?;
    Ok(client.close().await?)
}
