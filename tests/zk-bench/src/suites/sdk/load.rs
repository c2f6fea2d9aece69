//! The description and the result of a `zk-recipes` workload, and what the workloads share.

use std::fmt;
use std::str::FromStr;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};
use testkit::sync::Mutex;
use tokio::runtime::{Builder, Runtime};
use zk_client::Client;

use crate::error::{BenchError, BenchResult, Context as _};
use crate::load::workload::Span;
use crate::sample::Latency;

/// The session timeout of every contender, for both `zk-recipes` and Curator.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The recipe to benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipe {
    /// `InterProcessMutex`.
    Mutex,
    /// `InterProcessMutex`, for which each session has the given number of tasks.
    Tasks(u32),
    /// `KeyedMutex`, with a new key in each call. It takes only one contender.
    ColdKeys,
    /// `InterProcessMutex`, with the given number of timed calls per second from all contenders.
    Overload(u32),
    /// Like `Overload`, but without the local lock in front of Curator's mutex. `zk-recipes` needs
    /// none.
    NaiveOverload(u32),
    /// Like `Overload`, but an outer timeout covers the wait and some work. Curator has no such
    /// timeout.
    OuterTimeout(u32),
    /// `InterProcessSemaphoreV2` with the given number of leases.
    Semaphore(u32),
    /// Like `Semaphore`, but the sessions together have a task for each lease, and the tasks hold
    /// their leases for a while.
    HeldSemaphore(u32),
    /// `LeaderLatch`. The field specifies how each leader steps down.
    Latch(StepDown),
    /// `DistributedQueue`, where each producer puts the given number of items.
    Put(u32),
    /// `DistributedQueue` prefilled with the given number of items, which the consumers drain.
    Take(u32),
    /// Like `Take`, but `zk-recipes` prefetches items and does not wait for acks, and each of
    /// Curator's consumers has a thread pool.
    TakePipelined(u32),
    /// `CuratorCache` on [`Load::path`]. For this recipe, [`Load::contenders`] holds the expected
    /// number of cached nodes.
    Cache,
}

impl Recipe {
    /// Returns whether calls arrive faster than the lock can serve them.
    pub(super) fn is_overload(self) -> bool {
        matches!(
            self,
            Self::Overload(_) | Self::NaiveOverload(_) | Self::OuterTimeout(_)
        )
    }

    pub(super) fn is_queue(self) -> bool {
        matches!(self, Self::Put(_) | Self::Take(_) | Self::TakePipelined(_))
    }

    /// Returns how many contenders may hold the lock, a lease or leadership at the same time.
    pub(super) fn max_holders(self) -> u32 {
        match self {
            Self::Mutex
            | Self::Tasks(_)
            | Self::ColdKeys
            | Self::Overload(_)
            | Self::NaiveOverload(_)
            | Self::OuterTimeout(_)
            | Self::Latch(_) => 1,
            Self::Semaphore(leases) | Self::HeldSemaphore(leases) => leases,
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
            Recipe::Tasks(tasks) => write!(f, "tasks:{tasks}")?,
            Recipe::ColdKeys => f.write_str("cold-keys")?,
            Recipe::Overload(rate) => write!(f, "overload:{rate}")?,
            Recipe::NaiveOverload(rate) => write!(f, "naive-overload:{rate}")?,
            Recipe::OuterTimeout(rate) => write!(f, "outer-timeout:{rate}")?,
            Recipe::Semaphore(leases) => write!(f, "semaphore:{leases}")?,
            Recipe::HeldSemaphore(leases) => write!(f, "held-semaphore:{leases}")?,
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
                "cold-keys" => Recipe::ColdKeys,
                "cache" => Recipe::Cache,
                "latch" => Recipe::Latch(StepDown::CloseLatch),
                "latch:dies" => Recipe::Latch(StepDown::KillSession),
                _ => {
                    let (recipe, number) = recipe.split_once(':')?;
                    let number = number.parse().ok()?;
                    match recipe {
                        "tasks" => Recipe::Tasks(number),
                        "overload" => Recipe::Overload(number),
                        "naive-overload" => Recipe::NaiveOverload(number),
                        "outer-timeout" => Recipe::OuterTimeout(number),
                        "semaphore" => Recipe::Semaphore(number),
                        "held-semaphore" => Recipe::HeldSemaphore(number),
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

/// Records each acquisition and checks that the number of concurrent holders stays within the
/// recipe's limit. Shared by all contenders.
pub(crate) struct GrantTracker {
    pub(super) start: Instant,
    pub(super) end: Instant,
    pub(super) max_holders: u32,
    pub(super) stats: Mutex<GrantStats>,
}

impl GrantTracker {
    /// Returns `true` once the measurement period has ended.
    pub(crate) fn is_finished(&self) -> bool {
        Instant::now() >= self.end
    }

    pub(super) fn stats(&self) -> MutexGuard<'_, GrantStats> {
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

pub(super) struct GrantStats {
    pub(super) holders: u32,
    pub(super) last_release: Option<Instant>,
    pub(super) last_token: Option<u64>,
    pub(super) grants: u64,
    pub(super) histogram: Histogram<u64>,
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

/// How a leader gives up leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StepDown {
    /// The leader closes its latch.
    CloseLatch,
    /// The leader's session is closed from another connection, simulating session expiry.
    KillSession,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::latency_histogram;

    #[test]
    fn load_can_be_parsed_from_its_display_output() {
        let latches = [StepDown::CloseLatch, StepDown::KillSession].map(Recipe::Latch);
        for recipe in [
            Recipe::Mutex,
            Recipe::Tasks(8),
            Recipe::ColdKeys,
            Recipe::Overload(2000),
            Recipe::NaiveOverload(2000),
            Recipe::OuterTimeout(200),
            Recipe::Semaphore(3),
            Recipe::HeldSemaphore(50),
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
