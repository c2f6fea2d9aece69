//! Limiting concurrency with `InterProcessSemaphoreV2`.
//!
//! Six uploads run with a limit of two leases, and then again with a limit of four. The limit is a
//! `SharedCount`, so an operator can change it at runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use examples::server::Server;
use zk_recipes::locks::InterProcessSemaphoreV2;
use zk_recipes::shared::SharedCount;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const UPLOADS: &str = "/examples/uploads";
const LEASES: &str = "/examples/uploads-leases";
const UPLOAD_TIME: Duration = Duration::from_millis(100);

/// The current and peak number of concurrent uploads.
#[derive(Debug, Default)]
struct Concurrency {
    current: AtomicUsize,
    peak: AtomicUsize,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let operator = server.client().await?;
    let leases = SharedCount::new(&operator, LEASES, 2)?;
    leases.set(2).await?;

    let first_peak = uploads(&server).await?;
    leases.set(4).await?;
    let second_peak = uploads(&server).await?;
    if first_peak > 2 || second_peak > 4 {
        return Err(format!(
            "lease limit exceeded: peak concurrency was {first_peak} with 2 leases and \
             {second_peak} with 4 leases"
        )
        .into());
    }
    println!(
        "correct: peak concurrency was {first_peak} with 2 leases and {second_peak} with 4 leases"
    );
    Ok(operator.close().await?)
}

/// Runs six uploads and returns the largest number that were in progress at the same time.
async fn uploads(server: &Server) -> Result<usize, BoxError> {
    let concurrency = Arc::new(Concurrency::default());
    let mut clients = Vec::new();
    for name in ["ada", "ben", "cleo", "dan", "eve", "fay"] {
        let client = server.client().await?;
        clients.push(tokio::spawn(upload(name, client, Arc::clone(&concurrency))));
    }
    for client in clients {
        client.await??;
    }
    Ok(concurrency.peak.load(Ordering::SeqCst))
}

async fn upload(
    name: &'static str,
    client: Client,
    concurrency: Arc<Concurrency>,
) -> Result<(), BoxError> {
    let leases = SharedCount::new(&client, LEASES, 2)?;
    let semaphore = InterProcessSemaphoreV2::new(&client, UPLOADS, &leases)?;
    let lease = semaphore.acquire().await?;
    let work = async {
        let current = concurrency.current.fetch_add(1, Ordering::SeqCst) + 1;
        concurrency.peak.fetch_max(current, Ordering::SeqCst);
        println!(
            "{name} starts uploading; other uploads in progress: {}",
            current - 1
        );
        tokio::time::sleep(UPLOAD_TIME).await;
        concurrency.current.fetch_sub(1, Ordering::SeqCst);
    };
    lease.run(work).await?;
    lease.release().await?;
    Ok(client.close().await?)
}
