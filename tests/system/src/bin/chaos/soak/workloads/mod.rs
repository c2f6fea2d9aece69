//! The soak test's workloads, which cover every recipe family.
//!
//! A workload creates its recipes and repeats a round that uses them and checks the result. Each
//! workload runs twice. The long-lived instance keeps its recipes for the whole run. The
//! short-lived one is dropped after a few rounds, sometimes in the middle of one, and recreated on
//! a new path.
//!
//! Checks keep a fixed amount of state, because they run in the measured process. Rounds have no
//! timeout, so a lost wakeup or a lost item stalls the workload, which fails the run.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, select_all};
use testkit::wait::WAIT_TIMEOUT;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, ErrorCode, Outcome};

mod barriers;
mod locks;
mod nodes;
mod queues;
mod values;

type Workload = for<'a> fn(&'a Scope<'a>) -> LocalBoxFuture<'a, Checked>;

macro_rules! workloads {
    ($($module:ident::$name:ident),* $(,)?) => {
        &[$((stringify!($name), |scope| Box::pin($module::$name(scope)))),*]
    };
}

const WORKLOADS: &[(&str, Workload)] = workloads![
    locks::mutex,
    locks::keyed_mutex,
    locks::read_write_lock,
    locks::semaphore,
    locks::multi_lock,
    locks::latch,
    locks::selector,
    locks::session,
    barriers::barrier,
    barriers::double_barrier,
    barriers::transaction,
    queues::queue,
    queues::ordered_queues,
    queues::simple_queue,
    values::counter,
    values::shared_count,
    values::shared_value,
    values::configuration,
    nodes::cache,
    nodes::watcher,
    nodes::persistent_node,
    nodes::group,
    nodes::discovery,
];

/// The reason that a round did not complete.
#[derive(Debug)]
enum Failure {
    /// An error that a fault can cause.
    Interrupted(String),
    /// A failed check, or an error that no fault explains.
    Violation(String),
}

type Checked<T = ()> = Result<T, Failure>;

impl From<zk_recipes::Error> for Failure {
    fn from(error: zk_recipes::Error) -> Self {
        let is_unknown = error.outcome() == Outcome::Unknown;
        match is_unknown || error.is_transient() || error.is_lost() || error.is_in_doubt() {
            true => Self::Interrupted(error.to_string()),
            false => Self::Violation(error.to_string()),
        }
    }
}

impl From<zk_client::Error> for Failure {
    fn from(error: zk_client::Error) -> Self {
        match crate::clients::outcome(&error) {
            Ok(_) => Self::Interrupted(error.to_string()),
            Err(reason) => Self::Violation(reason),
        }
    }
}

/// Returns a [`Failure::Violation`] unless the condition holds.
macro_rules! check {
    ($condition:expr, $($message:tt)+) => {{
        let holds: bool = $condition;
        if !holds {
            return Err($crate::soak::workloads::Failure::Violation(format!($($message)+)));
        }
    }};
}
use check;

/// Unwraps the next item of a stream that must not end.
fn item<T>(next: Option<Result<T, zk_recipes::Error>>) -> Checked<T> {
    Ok(next.ok_or_else(|| Failure::Violation("a stream ended".to_owned()))??)
}

/// Parses a round number that a workload stored as text.
fn parse_round(data: &[u8]) -> Checked<u64> {
    let round = str::from_utf8(data).ok().and_then(|text| text.parse().ok());
    round.ok_or_else(|| Failure::Violation(format!("read {data:?}, which was never written")))
}

#[derive(Debug, Default)]
struct Progress {
    completed: Cell<u64>,
    interrupted: Cell<u64>,
    last_interruption: RefCell<Option<String>>,
}

/// The environment of one instance of a workload.
struct Scope<'a> {
    /// A client that is connected directly to the members.
    direct: &'a Client,
    /// A client whose session is expired regularly.
    expiring: &'a Client,
    addrs: &'a [SocketAddr],
    path: String,
    rounds: u64,
    interval: Duration,
    progress: &'a Progress,
}

impl Scope<'_> {
    /// Calls `create` once for each client.
    fn pair<T>(
        &self,
        create: impl Fn(&Client, &str) -> Result<T, zk_recipes::Error>,
    ) -> Checked<[T; 2]> {
        Ok([
            create(self.direct, &self.path)?,
            create(self.expiring, &self.path)?,
        ])
    }

    fn child(&self, name: &str) -> String {
        format!("{}/{name}", self.path)
    }

    /// Runs the instance's rounds, which are numbered from 1.
    async fn repeat(&self, mut round: impl AsyncFnMut(u64) -> Checked) -> Checked {
        for number in 1..=self.rounds {
            let result = round(number).await;
            if result.is_ok() {
                self.progress.completed.update(|count| count + 1);
            }
            self.tolerate(result)?;
            sleep(self.interval).await;
        }
        Ok(())
    }

    /// Records an interruption, and passes on only a violation.
    fn tolerate(&self, result: Checked) -> Checked {
        if let Err(Failure::Interrupted(reason)) = result {
            self.progress.interrupted.update(|count| count + 1);
            self.progress.last_interruption.replace(Some(reason));
            return Ok(());
        }
        result
    }
}

/// All workloads, and their progress.
pub(super) struct Workloads {
    clients: [Client; 2],
    addrs: Vec<SocketAddr>,
    interval: Duration,
    /// The progress of each workload's instances, in the order of [`LIFETIMES`].
    progress: Vec<[Progress; 2]>,
    pub(super) violations: Cell<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    Long,
    Short,
}

const LIFETIMES: [Lifetime; 2] = [Lifetime::Long, Lifetime::Short];

impl Workloads {
    /// Creates the workloads for a direct client and a client whose session is expired regularly.
    pub(super) fn new(clients: [Client; 2], addrs: Vec<SocketAddr>, interval: Duration) -> Self {
        let progress = WORKLOADS.iter().map(|_| Default::default()).collect();
        Self {
            clients,
            addrs,
            interval,
            progress,
            violations: Cell::new(0),
        }
    }

    fn instances(&self) -> impl Iterator<Item = (&'static str, Workload, Lifetime, &Progress)> {
        WORKLOADS
            .iter()
            .zip(&self.progress)
            .flat_map(|(&(name, workload), progress)| {
                let instances = LIFETIMES.into_iter().zip(progress);
                instances.map(move |(lifetime, progress)| (name, workload, lifetime, progress))
            })
    }

    /// Runs the workloads forever. One that finds a violation reports it and starts over, so that a
    /// long run finds more than the first.
    pub(super) async fn run(&self) -> ! {
        let instances = self
            .instances()
            .map(|(name, workload, lifetime, progress)| {
                Box::pin(async move {
                    let base = format!("/soak/{name}/{lifetime:?}");
                    loop {
                        if let Err(Failure::Violation(reason)) =
                            self.run_once(&base, workload, lifetime, progress).await
                        {
                            eprintln!("VIOLATION: {base}: {reason}");
                            self.violations.update(|count| count + 1);
                        }
                    }
                })
            });
        select_all(instances).await.0
    }

    /// Creates a workload's recipes on a new path under `base`, uses them and drops them.
    async fn run_once(
        &self,
        base: &str,
        workload: Workload,
        lifetime: Lifetime,
        progress: &Progress,
    ) -> Checked {
        let scope = Scope {
            direct: &self.clients[0],
            expiring: &self.clients[1],
            addrs: &self.addrs,
            path: format!("{base}/{:016x}", fastrand::u64(..)),
            rounds: match lifetime {
                Lifetime::Long => u64::MAX,
                Lifetime::Short => fastrand::u64(1..=3),
            },
            interval: self.interval,
            progress,
        };
        sleep(self.interval.mul_f64(fastrand::f64())).await;
        // Queues and values leave persistent nodes behind by design.
        if let Err(error) = scope.direct.delete(base).with_children().await
            && ![Some(ErrorCode::NO_NODE), Some(ErrorCode::NOT_EMPTY)].contains(&error.code())
        {
            return scope.tolerate(Err(error.into()));
        }
        let instance = workload(&scope);
        scope.tolerate(
            match lifetime == Lifetime::Short && fastrand::u8(..4) == 0 {
                true => {
                    let lifespan = Duration::from_millis(fastrand::u64(..30));
                    timeout(lifespan, instance).await.unwrap_or(Ok(()))
                }
                false => instance.await,
            },
        )
    }

    /// Waits until every instance has completed another round.
    pub(super) async fn wait_for_progress(&self) -> Result<(), String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let before: Vec<_> = self
            .instances()
            .map(|(.., progress)| progress.completed.get())
            .collect();
        for ((name, _, lifetime, progress), before) in self.instances().zip(before) {
            while progress.completed.get() == before {
                if Instant::now() >= deadline {
                    return Err(format!(
                        "/soak/{name}/{lifetime:?} completed no round within {WAIT_TIMEOUT:?} after \
                         the faults were cleared: {progress:?}"
                    ));
                }
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Returns a table of the completed and interrupted rounds.
    pub(super) fn report(&self) -> String {
        let mut table = format!(
            "{:<20}{:>12}{:>12}{:>12}\n",
            "rounds", "long-lived", "short-lived", "interrupted"
        );
        for ((name, _), [long, short]) in WORKLOADS.iter().zip(&self.progress) {
            let interrupted = long.interrupted.get() + short.interrupted.get();
            let (long, short) = (long.completed.get(), short.completed.get());
            table.push_str(&format!(
                "{name:<20}{long:>12}{short:>12}{interrupted:>12}\n"
            ));
        }
        table
    }
}
