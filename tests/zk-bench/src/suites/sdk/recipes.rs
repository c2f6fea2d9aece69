//! The `zk-recipes` lock workload: each contender repeatedly acquires a lock and releases it
//! immediately.
//!
//! The leader election workload is in [`elections`], and the queue workloads are in [`queues`].
//!
//! Each contender has its own session, and all contenders share one thread.
//! `tests/zk-bench/java/CuratorLoad.java` runs the same workload with Apache Curator. Both programs
//! read a [`Load`] as a line of text and reply with a line of JSON; see [`run_from_stdin`].

use std::error::Error;
use std::fmt;
use std::io::{BufRead as _, Write as _};
use std::str::FromStr;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};
use testkit::sync::Mutex;
use tokio::runtime::{Builder, Runtime};
use zk_client::Client;
use zk_recipes::locks::InterProcessSemaphoreV2;
use zk_recipes::{Guard, InterProcessMutex};

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::machine::procfs;
use crate::sample::{Latency, latency_histogram};
use crate::suites::sdk::caches;
use crate::suites::sdk::elections::{self, StepDown};
use crate::suites::sdk::queues;

/// The session timeout of every contender, for both `zk-recipes` and Curator.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The recipe to benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipe {
    /// `InterProcessMutex`.
    Mutex,
    /// `InterProcessSemaphoreV2` with the given number of leases.
    Semaphore(u32),
    /// `LeaderLatch`. The field specifies how each leader steps down.
    Latch(StepDown),
    /// `DistributedQueue`, where each producer puts the given number of items.
    Put(u32),
    /// `DistributedQueue` prefilled with the given number of items, which the consumers drain.
    Take(u32),
    /// Like `Take`, but `zk-recipes` prefetches items and does not wait for acks.
    TakePipelined(u32),
    /// `CuratorCache` on [`Load::path`]. For this recipe, [`Load::contenders`] holds the expected
    /// number of cached nodes.
    Cache,
}

impl Recipe {
    /// Returns how many contenders may hold the lock, a lease or leadership at the same time.
    fn max_holders(self) -> u32 {
        match self {
            Self::Mutex | Self::Latch(_) => 1,
            Self::Semaphore(leases) => leases,
            Self::Put(_) | Self::Take(_) | Self::TakePipelined(_) | Self::Cache => u32::MAX,
        }
    }
}

/// The parameters of one benchmark run.
///
/// A `Load` is sent to the process that runs the workload as one line of text, in its `Display`
/// format. Queue workloads ignore `span` and run until all items have been produced or consumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Load {
    /// The server address, as `host:port`.
    pub(crate) server: String,
    /// The recipe's base path.
    pub(crate) path: String,
    pub(crate) recipe: Recipe,
    pub(crate) contenders: usize,
    pub(crate) span: Span,
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ", self.server, self.path)?;
        match self.recipe {
            Recipe::Mutex => f.write_str("mutex")?,
            Recipe::Semaphore(leases) => write!(f, "semaphore:{leases}")?,
            Recipe::Latch(StepDown::CloseLatch) => f.write_str("latch")?,
            Recipe::Latch(StepDown::KillSession) => f.write_str("latch:dies")?,
            Recipe::Put(items) => write!(f, "put:{items}")?,
            Recipe::Take(items) => write!(f, "take:{items}")?,
            Recipe::TakePipelined(items) => write!(f, "take-pipelined:{items}")?,
            Recipe::Cache => f.write_str("cache")?,
        }
        let Span { warm_up, measure } = self.span;
        let [warm_up, measure] = [warm_up, measure].map(|time| time.as_millis());
        write!(f, " {} {warm_up} {measure}", self.contenders)
    }
}

impl FromStr for Load {
    type Err = BenchError;

    fn from_str(line: &str) -> BenchResult<Self> {
        let parse = || {
            let [server, path, recipe, contenders, warm_up, measure] =
                line.split(' ').collect::<Vec<_>>().try_into().ok()?;
            let recipe = match recipe {
                "mutex" => Recipe::Mutex,
                "cache" => Recipe::Cache,
                "latch" => Recipe::Latch(StepDown::CloseLatch),
                "latch:dies" => Recipe::Latch(StepDown::KillSession),
                _ => {
                    let (recipe, number) = recipe.split_once(':')?;
                    let number = number.parse().ok()?;
                    match recipe {
                        "semaphore" => Recipe::Semaphore(number),
                        "put" => Recipe::Put(number),
                        "take" => Recipe::Take(number),
                        "take-pipelined" => Recipe::TakePipelined(number),
                        _ => return None,
                    }
                }
            };
            Some(Self {
                server: server.to_owned(),
                path: path.to_owned(),
                recipe,
                contenders: contenders.parse().ok()?,
                span: Span {
                    warm_up: Duration::from_millis(warm_up.parse().ok()?),
                    measure: Duration::from_millis(measure.parse().ok()?),
                },
            })
        };
        parse().ok_or_else(|| BenchError::Setup(format!("invalid load specification `{line}`")))
    }
}

/// The measurements from one run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct LoadResult {
    /// Acquisitions per second, or items per second for a queue workload.
    pub(crate) rate: f64,
    /// Time from a call to `release` until the next contender returns from `acquire`.
    ///
    /// With a single contender, this is the time to release and reacquire the lock. `None` if the
    /// recipe allows concurrent holders.
    pub(crate) handoff: Option<Latency>,
    /// CPU usage of the client process, where 1.0 means one fully used core.
    pub(crate) cores: f64,
}

impl LoadResult {
    pub(crate) fn json(self) -> Value {
        json!({
            "rate": self.rate,
            "p50_us": self.handoff.map(|latency| latency.p50),
            "p99_us": self.handoff.map(|latency| latency.p99),
            "cores": self.cores,
        })
    }
}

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

/// Records each acquisition and checks that the number of concurrent holders stays within the
/// recipe's limit. Shared by all contenders.
pub(crate) struct GrantTracker {
    start: Instant,
    end: Instant,
    max_holders: u32,
    stats: Mutex<GrantStats>,
}

struct GrantStats {
    holders: u32,
    last_release: Option<Instant>,
    last_token: Option<u64>,
    grants: u64,
    histogram: Histogram<u64>,
}

/// Runs the workload described by `load` on the calling thread.
fn run(load: &Load) -> BenchResult<LoadResult> {
    let result = runtime()?.block_on(run_contenders(load));
    result.map_err(|error| BenchError::Validation(format!("a contender failed: {error}")))
}

/// Creates the single-threaded runtime that all sessions of a workload share.
pub(crate) fn runtime() -> BenchResult<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.with_context(|| "build a Tokio runtime".into())
}

/// Opens a session for one contender.
pub(crate) async fn connect(server: &str) -> Result<Client, zk_client::Error> {
    let builder = Client::builder(server)?.session_timeout(SESSION_TIMEOUT);
    builder.connect().await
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
    for client in clients {
        let tracker = Arc::clone(&tracker);
        tasks.push(match load.recipe {
            Recipe::Mutex => {
                let mutex = InterProcessMutex::new(&client, load.path.as_str())?;
                tokio::spawn(contend(client, tracker, async move || {
                    mutex.acquire().await
                }))
            }
            Recipe::Semaphore(leases) => {
                let semaphore = InterProcessSemaphoreV2::new(&client, load.path.as_str(), leases)?;
                let acquire = async move || semaphore.acquire().await;
                tokio::spawn(contend(client, tracker, acquire))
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
    client: Client,
    tracker: Arc<GrantTracker>,
    acquire: impl AsyncFn() -> Result<Guard, zk_recipes::Error>,
) -> Result<(), String> {
    loop {
        let guard = acquire().await.map_err(|error| error.to_string())?;
        let now = Instant::now();
        tracker.on_grant(now, guard.fencing_token().get())?;
        tracker.on_release();
        guard.release().await.map_err(|error| error.to_string())?;
        if now >= tracker.end {
            return client.close().await.map_err(|error| error.to_string());
        }
    }
}

impl GrantTracker {
    /// Returns `true` once the measurement period has ended.
    pub(crate) fn is_finished(&self) -> bool {
        Instant::now() >= self.end
    }

    fn stats(&self) -> MutexGuard<'_, GrantStats> {
        self.stats.lock()
    }

    /// Records that a contender acquired the lock, a lease or leadership.
    ///
    /// Fails if there are now more holders than the recipe allows. For a recipe that allows only
    /// one holder, also fails if the fencing token did not increase.
    pub(crate) fn on_grant(&self, now: Instant, token: u64) -> Result<(), String> {
        let mut stats = self.stats();
        stats.holders += 1;
        if stats.holders > self.max_holders {
            return Err(format!(
                "too many concurrent holders: found {}, but the limit is {}",
                stats.holders, self.max_holders
            ));
        }
        let exclusive = self.max_holders == 1;
        if stats
            .last_token
            .replace(token)
            .is_some_and(|last| token <= last)
            && exclusive
        {
            return Err(format!(
                "fencing token {token} is not greater than the previous one"
            ));
        }
        if now < self.start || now >= self.end {
            return Ok(());
        }
        stats.grants += 1;
        if let (true, Some(last_release)) = (exclusive, stats.last_release) {
            let nanos = u64::try_from((now - last_release).as_nanos()).unwrap_or(u64::MAX);
            stats.histogram.saturating_record(nanos);
        }
        Ok(())
    }

    /// Records that a holder is about to release its lock, lease or leadership.
    pub(crate) fn on_release(&self) {
        let mut stats = self.stats();
        stats.holders -= 1;
        stats.last_release = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_can_be_parsed_from_its_display_output() {
        let latches = [StepDown::CloseLatch, StepDown::KillSession].map(Recipe::Latch);
        for recipe in [
            Recipe::Mutex,
            Recipe::Semaphore(3),
            Recipe::Put(9),
            Recipe::Take(7),
            Recipe::TakePipelined(7),
            Recipe::Cache,
        ]
        .into_iter()
        .chain(latches)
        {
            let load = Load {
                server: "127.0.0.1:2181".into(),
                path: "/locks/a".into(),
                recipe,
                contenders: 8,
                span: Span {
                    warm_up: Duration::from_millis(300),
                    measure: Duration::from_secs(2),
                },
            };
            assert_eq!(load.to_string().parse::<Load>().unwrap(), load);
        }
        for line in ["", "a:1 /p latches 8 0 0", "a:1 /p mutex 8 0"] {
            assert!(line.parse::<Load>().is_err(), "{line}");
        }
    }

    #[test]
    fn run_fails_if_mutex_has_two_holders() {
        let now = Instant::now();
        let tracker = GrantTracker {
            start: now,
            end: now + Duration::from_secs(1),
            max_holders: 1,
            stats: Mutex::new(GrantStats {
                holders: 0,
                last_release: None,
                last_token: None,
                grants: 0,
                histogram: latency_histogram(),
            }),
        };
        tracker.on_grant(now, 1).unwrap();
        tracker.on_release();
        tracker.on_grant(now, 2).unwrap();
        assert!(tracker.on_grant(now, 3).is_err());
    }
}
