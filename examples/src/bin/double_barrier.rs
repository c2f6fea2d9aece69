//! Synchronizing the start and end of a computation with `DistributedDoubleBarrier`.
//!
//! No worker starts until all three have arrived, and none leaves until all three have finished.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use examples::server::Server;
use zk_recipes::DistributedDoubleBarrier;
use zk_recipes::Error;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const WORKERS: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for all workers to arrive, runs `work`, and then waits for all workers to finish.
///
/// The second wait has its own result, so that its failure does not discard the work's output.
async fn run_together<T>(
    client: &Client,
    work: impl Future<Output = T>,
) -> Result<(T, Result<(), Error>), Error> {
    let barrier = DistributedDoubleBarrier::new(client, "/examples/double-barrier", WORKERS)?;
    let guard = barrier.enter_timeout(TIMEOUT).await?;
    let output = work.await;
    Ok((output, guard.leave_timeout(TIMEOUT).await))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let (arrived, finished) = (AtomicU32::new(0), AtomicU32::new(0));
    let worker = async |id: u32| -> Result<(), BoxError> {
        let client = server.client().await?;
        arrived.fetch_add(1, SeqCst);
        let work = async {
            let arrived_at_start = arrived.load(SeqCst);
            println!("worker {id} starts");
            tokio::time::sleep(Duration::from_millis(50) * id).await; // Simulated work.
            println!("worker {id} finishes");
            finished.fetch_add(1, SeqCst);
            arrived_at_start
        };
        let (arrived_at_start, left) = run_together(&client, work).await?;
        if arrived_at_start != WORKERS {
            return Err(format!("worker {id} started early").into());
        }
        left?;
        if finished.load(SeqCst) != WORKERS {
            return Err(format!("worker {id} left early").into());
        }
        Ok(client.close().await?)
    };
    tokio::try_join!(worker(1), worker(2), worker(3))?;

    println!("correct: {WORKERS} workers started together and left together");
    Ok(())
}
