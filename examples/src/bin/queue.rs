//! A work queue with `DistributedQueue`.
//!
//! A producer enqueues ten jobs, and two consumers process them. The queue provides at-least-once
//! delivery, so the handler must be idempotent.

use std::collections::BTreeSet;

use bytes::Bytes;
use examples::server::Server;
use tokio::sync::watch;
use tokio::task::JoinSet;
use zk_recipes::zk_client::Client;
use zk_recipes::{DistributedQueue, Error};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const QUEUE: &str = "/examples/queue/jobs";

/// Calls `handle` for each job until `shutdown` completes. A job that is already in progress is
/// allowed to finish.
async fn consume<F: Future<Output = ()>>(
    client: &Client,
    handle: impl Fn(Bytes) -> F,
    shutdown: impl Future<Output = ()>,
) -> Result<(), Error> {
    // A job that fails five times is moved to the dead-letter queue.
    let queue = DistributedQueue::builder(client, QUEUE).max_deliveries(5);
    let mut consumer = queue.build()?.consume();
    tokio::pin!(shutdown);
    loop {
        let next = tokio::select! {
            _ = &mut shutdown => None,
            next = consumer.next() => next,
        };
        let Some(job) = next else { break };
        let process = async {
            let job = job?;
            // `run` cancels the handler before another consumer can claim the job.
            job.run(handle(job.data().clone())).await?;
            job.ack().await
        };
        match process.await {
            Ok(()) => {}
            // The client has stopped for good, and the stream ends.
            Err(error) if error.is_auth_failed() => return Err(error),
            // A job that was not acknowledged is redelivered, so keep consuming.
            Err(error) => eprintln!("failed to process a job: {error}"),
        }
    }
    // Release any claim that was made for the canceled `next`.
    consumer.close().await.map(drop)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let producer = server.client().await?;
    let queue = DistributedQueue::new(&producer, QUEUE)?;
    let jobs: BTreeSet<Bytes> = (0..10).map(|n| format!("{n}.png").into()).collect();
    queue.put_all(jobs.clone()).await?;

    let done = watch::Sender::new(BTreeSet::new());
    let mut workers = JoinSet::new();
    for id in 1..=2 {
        let client = server.client().await?;
        let jobs = jobs.clone();
        let done = done.clone();
        workers.spawn(async move {
            let resize = async |job: Bytes| {
                println!("worker {id} resizes {}", String::from_utf8_lossy(&job));
                done.send_if_modified(|done| done.insert(job));
            };
            let mut progress = done.subscribe();
            let all_done = async { drop(progress.wait_for(|done| *done == jobs).await) };
            consume(&client, resize, all_done).await?;
            Ok::<_, Error>(client.close().await?)
        });
    }
    for result in workers.join_all().await {
        result?;
    }

    producer.sync(QUEUE).await?;
    if !queue.is_empty().await? {
        return Err("unacknowledged jobs remain in the queue".into());
    }
    println!(
        "correct: all {} jobs were processed and acknowledged",
        jobs.len()
    );
    Ok(producer.close().await?)
}
