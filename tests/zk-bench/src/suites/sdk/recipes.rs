//! The `zk-recipes` lock workload: each contender repeatedly acquires a lock and releases it,
//! immediately unless the recipe says otherwise.
//!
//! The leader election workload is in [`elections`], and the queue workloads are in [`queues`].
//!
//! Each contender has its own session, unless the recipe says otherwise. All contenders share one
//! thread. `tests/zk-bench/java/CuratorLoad.java` runs the same workload with Apache Curator. Both
//! programs read a [`Load`] as a line of text and reply with a line of JSON; see
//! [`run_from_stdin`].

use std::error::Error;
use std::io::{BufRead as _, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use testkit::sync::Mutex;
use zk_recipes::locks::{InterProcessSemaphoreV2, KeyedMutex};
use zk_recipes::{Guard, InterProcessMutex};

use crate::error::{BenchError, BenchResult, Context};
use crate::machine::procfs;
use crate::sample::{Latency, latency_histogram};
use crate::suites::sdk::caches;
use crate::suites::sdk::elections;
use crate::suites::sdk::load::{
    GrantStats, GrantTracker, Load, LoadResult, Recipe, connect, runtime,
};
use crate::suites::sdk::overload::{call_in_outer_timeout, call_with_timeout, run_service};
use crate::suites::sdk::queues;

/// How long each lease of a [`Recipe::HeldSemaphore`] is held.
const LEASE_HOLD: Duration = Duration::from_millis(20);

/// Reads one [`Load`] per line from stdin, runs it, and writes the result to stdout as a line of
/// JSON.
pub(crate) fn run_from_stdin() -> BenchResult<()> {
    for line in std::io::stdin().lock().lines() {
        let load: Load = line
            .with_context(|| "read a load specification from stdin".into())?
            .parse()?;
        let result = match load.recipe {
            Recipe::Cache => caches::measure_cache(&load)?,
            _ => run(&load)?.json(),
        };
        writeln!(std::io::stdout(), "{result}")
            .with_context(|| "write the result to stdout".into())?;
    }
    Ok(())
}

/// Runs the workload described by `load` on the calling thread.
fn run(load: &Load) -> BenchResult<LoadResult> {
    let result = runtime()?.block_on(run_contenders(load));
    result.map_err(|error| BenchError::Validation(format!("a contender failed: {error}")))
}

async fn run_contenders(load: &Load) -> Result<LoadResult, Box<dyn Error + Send + Sync>> {
    let mut clients = Vec::new();
    for _ in 0..load.contenders {
        clients.push(connect(&load.server).await?);
    }
    match load.recipe {
        Recipe::Put(items) => return queues::put(load, clients, items).await,
        Recipe::Take(items) | Recipe::TakePipelined(items) => {
            return queues::take(load, clients, items).await;
        }
        _ => {}
    }
    let start = Instant::now() + load.span.warm_up;
    let tracker = Arc::new(GrantTracker {
        start,
        end: start + load.span.measure,
        max_holders: load.recipe.max_holders(),
        stats: Mutex::new(GrantStats {
            holders: 0,
            last_release: None,
            last_token: None,
            grants: 0,
            histogram: latency_histogram(),
        }),
    });
    // Use `tokio::spawn`, as a real application would. A `LocalSet` would add overhead, because it
    // polls the runtime's driver one extra time per iteration.
    let mut tasks = Vec::new();
    let task_count = match load.recipe {
        Recipe::Tasks(tasks) => clients.len() * usize::try_from(tasks)?,
        Recipe::HeldSemaphore(leases) => usize::try_from(leases)?,
        _ => clients.len(),
    };
    let contenders = clients.iter().cloned().enumerate().cycle();
    let contenders: Vec<_> = contenders.take(task_count).collect();
    // The tasks of a session share a handle, as those of a service would.
    let mut semaphores = Vec::new();
    if let Recipe::Latch(_) = load.recipe {
        // A participant replaces a client whose session it ends, and closes its last one itself.
        clients.clear();
    }
    for (session, client) in contenders {
        let tracker = Arc::clone(&tracker);
        tasks.push(match load.recipe {
            Recipe::Mutex | Recipe::Tasks(_) => {
                let mutex = InterProcessMutex::new(&client, load.path.as_str())?;
                tokio::spawn(contend(tracker, None, async move || mutex.acquire().await))
            }
            Recipe::ColdKeys => {
                let keys = KeyedMutex::new(&client, load.path.as_str())?;
                let acquire = async move || {
                    let key = fastrand::u64(..).to_string();
                    keys.key(key)?.acquire().await
                };
                tokio::spawn(contend(tracker, None, acquire))
            }
            Recipe::Overload(rate) | Recipe::NaiveOverload(rate) | Recipe::OuterTimeout(rate) => {
                let mutex = InterProcessMutex::new(&client, load.path.as_str())?;
                let interval = Duration::from_secs(u64::try_from(load.contenders)?) / rate;
                if let Recipe::OuterTimeout(_) = load.recipe {
                    tokio::spawn(run_service(mutex, interval, tracker, call_in_outer_timeout))
                } else {
                    tokio::spawn(run_service(mutex, interval, tracker, call_with_timeout))
                }
            }
            Recipe::Semaphore(leases) | Recipe::HeldSemaphore(leases) => {
                if session == semaphores.len() {
                    let path = load.path.as_str();
                    semaphores.push(InterProcessSemaphoreV2::new(&client, path, leases)?);
                }
                let semaphore = semaphores[session].clone();
                let hold = matches!(load.recipe, Recipe::HeldSemaphore(_)).then_some(LEASE_HOLD);
                let acquire = async move || semaphore.acquire().await;
                tokio::spawn(contend(tracker, hold, acquire))
            }
            Recipe::Put(_) | Recipe::Take(_) | Recipe::TakePipelined(_) | Recipe::Cache => {
                unreachable!("queue and cache workloads have no contenders")
            }
            Recipe::Latch(step_down) => {
                let contender =
                    elections::run_participant(client, load.clone(), step_down, tracker);
                tokio::spawn(async move { contender.await.map_err(|error| error.to_string()) })
            }
        });
    }
    tokio::time::sleep_until(tracker.start.into()).await;
    let before = procfs::process_cpu_time(std::process::id())?;
    tokio::time::sleep_until(tracker.end.into()).await;
    let cpu = procfs::process_cpu_time(std::process::id())?.saturating_sub(before);
    for task in tasks {
        task.await??;
    }
    for client in clients {
        client.close().await?;
    }
    let (seconds, stats) = (load.span.measure.as_secs_f64(), tracker.stats());
    #[expect(
        clippy::cast_precision_loss,
        reason = "the grant count of a short run is far below 2^52"
    )]
    let rate = stats.grants as f64 / seconds;
    Ok(LoadResult {
        rate,
        handoff: Latency::from_histogram(&stats.histogram),
        cores: cpu.as_secs_f64() / seconds,
    })
}

async fn contend(
    tracker: Arc<GrantTracker>,
    hold: Option<Duration>,
    acquire: impl AsyncFn() -> Result<Guard, zk_recipes::Error>,
) -> Result<(), String> {
    loop {
        let guard = acquire().await.map_err(|error| error.to_string())?;
        let now = Instant::now();
        tracker.on_grant(now, guard.fencing_token().get())?;
        if let Some(hold) = hold {
            tokio::time::sleep(hold).await;
        }
        tracker.on_release();
        guard.release().await.map_err(|error| error.to_string())?;
        if now >= tracker.end {
            return Ok(());
        }
    }
}
