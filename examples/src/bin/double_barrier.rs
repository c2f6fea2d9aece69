//! Working in steps with `DistributedDoubleBarrier`.
//!
//! No worker starts a step until all three have arrived, and none leaves it until all three have
//! finished. Each step has its own path, so a worker can never be counted for the wrong step.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use examples::server::Server;
use zk_recipes::DistributedDoubleBarrier;
use zk_recipes::Error;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const WORKERS: u32 = 3;
const STEPS: u32 = 2;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for all workers to arrive at `step`, runs `work`, and then waits for all to finish.
///
/// The second wait has its own result, so that its failure does not discard the work's output.
async fn run_together<T>(
    client: &Client,
    step: u32,
    work: impl Future<Output = T>,
) -> Result<(T, Result<(), Error>), Error> {
    let path = format!("/examples/double-barrier/step-{step}");
    let barrier = DistributedDoubleBarrier::new(client, path, WORKERS)?;
    let guard = barrier.enter_timeout(TIMEOUT).await?;
    let output = work.await;
    Ok((output, guard.leave_timeout(TIMEOUT).await))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    // Totals over all steps.
    let arrived = AtomicU32::new(0);
    let finished = AtomicU32::new(0);
    let worker = async |id: u32| -> Result<(), BoxError> {
        let client = server.client().await?;
        for step in 1..=STEPS {
            arrived.fetch_add(1, SeqCst);
            let work = async {
                let arrived_at_start = arrived.load(SeqCst);
                println!("worker {id} starts step {step}");
                tokio::time::sleep(Duration::from_millis(50) * id).await; // Simulated work.
                println!("worker {id} finishes step {step}");
                finished.fetch_add(1, SeqCst);
                arrived_at_start
            };
            let (arrived_at_start, left) = run_together(&client, step, work).await?;
            if arrived_at_start != WORKERS * step {
                return Err(format!("worker {id} started step {step} early").into());
            }
            left?;
            if finished.load(SeqCst) != WORKERS * step {
                return Err(format!("worker {id} left step {step} early").into());
            }
        }
        Ok(client.close().await?)
    };
    tokio::try_join!(worker(1), worker(2), worker(3))?;

    println!("correct: {WORKERS} workers started and left each of {STEPS} steps together");
    Ok(())
}
