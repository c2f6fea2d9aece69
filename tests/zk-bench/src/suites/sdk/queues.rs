//! The `DistributedQueue` workloads.
//!
//! In the put workload, producers add items one at a time. In the take workload, consumers drain a
//! prefilled queue.
//!
//! Each producer and consumer has its own session. Consumers lock each item that they take
//! (Curator's "lock safety"), so an item is redelivered if its consumer dies. Pipelined consumers
//! prefetch [`PREFETCH_ITEMS`] items and wait for their acks only at the end.
//! `tests/zk-bench/java/CuratorLoad.java` runs the same workloads with Apache Curator.

use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::DistributedQueue;

use crate::machine::procfs;
use crate::suites::sdk::load::{Load, LoadResult, Recipe, connect};

/// The payload of every item.
const ITEM: [u8; 100] = [b'x'; 100];

/// How many items each pipelined consumer claims ahead. The recipe's default is zero.
const PREFETCH_ITEMS: usize = 64;

type TaskResult = Result<(), Box<dyn Error + Send + Sync>>;

/// Measures put throughput. Each client adds `items` items to the queue, one at a time.
pub(crate) async fn put(
    load: &Load,
    clients: Vec<Client>,
    items: u32,
) -> Result<LoadResult, Box<dyn Error + Send + Sync>> {
    let total = items * u32::try_from(clients.len())?;
    let put = |queue: DistributedQueue| async move {
        for _ in 0..items {
            queue.put(ITEM).await?;
        }
        Ok(())
    };
    measure(total, clients, &load.path, 0, put).await
}

/// Fills a queue with `items` items, then measures how fast the clients drain it concurrently.
pub(crate) async fn take(
    load: &Load,
    clients: Vec<Client>,
    items: u32,
) -> Result<LoadResult, Box<dyn Error + Send + Sync>> {
    let producer = connect(&load.server).await?;
    let queue = DistributedQueue::new(&producer, load.path.as_str())?;
    for _ in 0..items {
        queue.put(ITEM).buffered().await?;
    }
    queue.flush().await?;
    let remaining = Arc::new(watch::Sender::new(items));
    let is_pipelined = matches!(load.recipe, Recipe::TakePipelined(_));
    let prefetch = if is_pipelined { PREFETCH_ITEMS } else { 0 };
    let result = measure(
        items,
        clients,
        &load.path,
        prefetch,
        |queue: DistributedQueue| {
            let remaining = Arc::clone(&remaining);
            async move {
                let (mut consumer, mut remaining_rx) = (queue.consume(), remaining.subscribe());
                loop {
                    let delivery = tokio::select! {
                        biased;
                        delivery = consumer.next() => delivery.ok_or("a consumer's client was closed")??,
                        () = async { drop(remaining_rx.wait_for(|remaining| *remaining == 0).await) } => break,
                    };
                    match is_pipelined {
                        true => delivery.ack_in_background(),
                        false => delivery.ack().await?,
                    }
                    remaining.send_modify(|remaining| *remaining -= 1);
                }
                Ok(queue.flush().await?)
            }
        },
    );
    let result = result.await?;
    if !queue.is_empty().await? {
        return Err("queue is not empty after the expected number of deliveries".into());
    }
    producer.close().await?;
    Ok(result)
}

/// Runs `work` concurrently for every client and measures the time until all have finished.
async fn measure<F>(
    items: u32,
    clients: Vec<Client>,
    path: &str,
    prefetch: usize,
    work: impl Fn(DistributedQueue) -> F,
) -> Result<LoadResult, Box<dyn Error + Send + Sync>>
where
    F: Future<Output = TaskResult> + Send + 'static,
{
    let cpu = procfs::process_cpu_time(std::process::id())?;
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for client in &clients {
        let queue = DistributedQueue::builder(client, path).prefetch(prefetch);
        tasks.spawn(work(queue.build()?));
    }
    while let Some(joined) = tasks.join_next().await {
        joined??;
    }
    let seconds = start.elapsed().as_secs_f64();
    let cpu = procfs::process_cpu_time(std::process::id())?.saturating_sub(cpu);
    for client in clients {
        client.close().await?;
    }
    Ok(LoadResult {
        rate: f64::from(items) / seconds,
        handoff: None,
        cores: cpu.as_secs_f64() / seconds,
    })
}
