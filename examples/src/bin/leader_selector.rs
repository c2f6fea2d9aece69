//! Rotating leadership with `LeaderSelector` and `auto_requeue`.
//!
//! A replica holds leadership only while its job runs, and then rejoins the election at the back of
//! the queue. Three replicas take turns until each has been the leader at least twice.

use std::time::Duration;

use examples::server::Server;
use tokio::sync::{Mutex, watch};
use zk_client::Client;
use zk_recipes::{FencingToken, LeaderSelector};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Runs `job` each time this replica becomes the leader, until the job fails or `shutdown`
/// completes.
async fn take_turns(
    client: &Client,
    id: &str,
    job: impl AsyncFn(FencingToken) -> Result<(), BoxError>,
    shutdown: impl Future,
) -> Result<(), BoxError> {
    let selector = LeaderSelector::builder(client, "/examples/leader-selector")
        .id(id)
        .auto_requeue()
        .build()?;
    tokio::select! {
        // On shutdown, cancel any running job and then release leadership.
        _ = shutdown => Ok(()),
        // The outer error comes from the election, the inner one from the job.
        result = selector.run(|term| job(term.fencing_token())) => result?,
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let leader = Mutex::new(());
    let terms = watch::Sender::new([0; 3]);
    let replica = async |index: usize| -> Result<(), BoxError> {
        let client = server.client().await?;
        let id = format!("worker-{index}");
        let job = async |token: FencingToken| -> Result<(), BoxError> {
            let _leader = leader
                .try_lock()
                .map_err(|_| "two replicas are leaders at the same time")?;
            println!("{id} leads with token {token}");
            tokio::time::sleep(Duration::from_millis(50)).await; // Simulated work.
            terms.send_modify(|terms| terms[index] += 1);
            Ok(())
        };
        let mut progress = terms.subscribe();
        let shutdown = progress.wait_for(|terms| terms.iter().all(|&count| count >= 2));
        take_turns(&client, &id, job, shutdown).await?;
        Ok(client.close().await?)
    };
    tokio::try_join!(replica(0), replica(1), replica(2))?;

    println!(
        "correct: one leader at a time; terms per replica: {:?}",
        *terms.borrow()
    );
    Ok(())
}
