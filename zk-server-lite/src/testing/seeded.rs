//! Runs a test on paused time, so that a failure replays from its seed.

use std::env::{self, VarError};
use std::process::{ExitCode, Termination};
use std::thread;
use std::time::{Duration, SystemTime};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::Instant;
use zk_seed::WallClock;

use super::panics::fail_on_panic;

/// The environment variable that replaces a test's seeds.
const REPLAY_SEED_VAR: &str = "ZK_REPLAY_SEED";

/// 2030-01-01T00:00:00Z, as the time since the Unix epoch.
const DEFAULT_START: Duration = Duration::from_secs(1_893_456_000);

/// Runs `test` once for each seed, each time on a new runtime with paused time.
///
/// Call it from a plain `#[test]`. `test` receives the seed, from which it can derive its faults.
/// It fails by panicking or by returning an error. The first failure ends the test, and prints the
/// seed and the command that replays it. If the environment variable `ZK_REPLAY_SEED` is set, only
/// that seed runs.
///
/// Unlike with `#[tokio::test]`, an assertion inside a task or a job also
/// [fails the test](#panics-in-tasks-and-jobs).
///
/// ```
/// use std::time::Duration;
/// use zk_server_lite::{StartError, ZkEnsemble, run_seeded};
///
/// run_seeded(0..3, async |seed| {
///     let ensemble = ZkEnsemble::start(3).await?;
///     ensemble.pause(seed as usize % 3);
///     tokio::time::sleep(Duration::from_secs(10)).await;
///     assert!(ensemble.leader().is_some());
///     Ok::<_, StartError>(())
/// });
/// ```
///
/// The wall clock starts at 2030-01-01T00:00:00Z, and advances with tokio's. Servers and clients
/// that start inside the test use it. [`run_seeded_at`] sets another date.
///
/// The seed determines what those servers and clients choose at random: the UUIDs in node names,
/// session ids and passwords, the order of servers, and backoff delays. It also seeds the thread's
/// `fastrand` generator. It affects no other thread, and nothing after the function returns.
///
/// # Panics in tasks and jobs
///
/// Any panic on the test's thread before `test` returns ends the run and fails it, even if tokio or
/// a recipe catches the panic. A test that panics on purpose first passes the message to
/// [`allow_caught_panics`](crate::allow_caught_panics). A panic on another thread, as in
/// `spawn_blocking`, counts only if the test unwraps that work's result. Passing it on with
/// `resume_unwind` inside a task is not enough, because that bypasses panic hooks.
///
/// The first call installs a [panic hook](std::panic::set_hook), which also calls the previous one.
/// **A later hook disables this check for the whole process**, unless it calls the hook that it
/// replaces.
///
/// # Exact replay
///
/// **Build with `RUSTFLAGS="--cfg tokio_unstable"`.** Tokio picks `select!` branches and wakes
/// `watch` receivers at random, and accepts a seed only with that flag. Without it, the test still
/// runs, but two runs with one seed can differ.
///
/// With the flag, one binary gives the same requests, replies and log lines at the same virtual
/// times, provided that:
///
/// * the servers keep their data in memory, as they do by default;
/// * nothing runs on another thread, as `spawn_blocking` and `tokio::fs` do;
/// * your own code takes its random numbers from the seed and its time from tokio or a server's
///   [`wall_clock`](crate::ZkServer::wall_clock), and does not depend on the order of a `HashMap`
///   or `HashSet`.
///
/// Two values still differ, and do not affect the run: SASL nonces, and the process id that a member
/// of a partitioned group publishes. So can the order in which tokio drops the remaining tasks after
/// `test` has returned.
///
/// # Panics
///
/// Panics if `test` fails, if `seeds` is empty, if `ZK_REPLAY_SEED` is not a `u64`, or if it is
/// called inside a tokio runtime.
#[track_caller]
pub fn run_seeded<T: Termination>(
    seeds: impl IntoIterator<Item = u64>,
    test: impl AsyncFnMut(u64) -> T,
) {
    run_seeded_at(SystemTime::UNIX_EPOCH + DEFAULT_START, seeds, test);
}

/// Like [`run_seeded`], but the wall clock of each run starts at `start`.
///
/// ```
/// use std::time::{Duration, SystemTime};
/// use zk_server_lite::{ZkServer, run_seeded_at};
///
/// let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
/// run_seeded_at(start, [1], async |_seed| {
///     let server = ZkServer::start().await.unwrap();
///     let now = server.wall_clock();
///     tokio::time::sleep(Duration::from_secs(60)).await;
///     assert_eq!(now(), start + Duration::from_secs(60));
/// });
/// ```
///
/// # Panics
///
/// Panics if `start` is before 1970, or for the same reasons as [`run_seeded`].
#[track_caller]
pub fn run_seeded_at<T: Termination>(
    start: SystemTime,
    seeds: impl IntoIterator<Item = u64>,
    mut test: impl AsyncFnMut(u64) -> T,
) {
    assert!(!zk_seed::is_active(), "seeded tests cannot be nested");
    assert!(
        start >= SystemTime::UNIX_EPOCH,
        "ZooKeeper's timestamps start in 1970"
    );
    assert!(
        Handle::try_current().is_err(),
        "a seeded test creates its own runtime; use `#[test]` instead of `#[tokio::test]`"
    );
    let seeds: Box<dyn Iterator<Item = u64>> = match replay_seed() {
        Some(seed) => Box::new(std::iter::once(seed)),
        None => Box::new(seeds.into_iter()),
    };
    let mut seeds = seeds.peekable();
    assert!(seeds.peek().is_some(), "a seeded test needs a seed");
    for seed in seeds {
        let run = Run::start(seed, start);
        let test = fail_on_panic(async { test(seed).await });
        // This prints the test's error, if there is one.
        let status = run.runtime.block_on(test).report();
        assert!(status == ExitCode::SUCCESS, "the test returned an error");
    }
}

#[track_caller]
fn replay_seed() -> Option<u64> {
    let text = match env::var(REPLAY_SEED_VAR) {
        Ok(text) => text,
        Err(VarError::NotPresent) => return None,
        Err(VarError::NotUnicode(text)) => text.to_string_lossy().into_owned(),
    };
    match text.trim().parse() {
        Ok(seed) => Some(seed),
        Err(error) => panic!("{REPLAY_SEED_VAR}={text:?} is not a seed: {error}"),
    }
}

/// One run of a test. The runtime is dropped first, because the destructors of its tasks are part
/// of the run.
struct Run {
    runtime: Runtime,
    _seeded: zk_seed::Guard,
    _epilogue: Epilogue,
}

impl Run {
    fn start(seed: u64, start: SystemTime) -> Self {
        // This identifies a run that hangs or aborts, and separates the runs in the test's output.
        println!("running seed {seed}");
        let epilogue = Epilogue {
            seed,
            next_fastrand_seed: fastrand::u64(..),
        };
        // The test may create a generator from the same seed, which must not repeat ours.
        let mut seeds = fastrand::Rng::with_seed(seed);
        fastrand::seed(seeds.u64(..));

        let mut builder = Builder::new_current_thread();
        builder.enable_all().start_paused(true);
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
        let runtime = builder.build().expect("failed to create the runtime");

        let wall_clock = paused_wall_clock(runtime.handle().clone(), start);
        Self {
            runtime,
            _seeded: zk_seed::enter(seeds.u64(..), wall_clock),
            _epilogue: epilogue,
        }
    }
}

/// Returns a clock that starts at `start`, and follows the clock of `runtime` on any thread.
fn paused_wall_clock(runtime: Handle, start: SystemTime) -> WallClock {
    let now = move || {
        let _context = runtime.enter();
        Instant::now()
    };
    let origin = now();
    WallClock::new(move || start + (now() - origin))
}

/// Makes the thread's `fastrand` generator unpredictable again, and reports a failure.
struct Epilogue {
    seed: u64,
    next_fastrand_seed: u64,
}

impl Drop for Epilogue {
    fn drop(&mut self) {
        fastrand::seed(self.next_fastrand_seed);
        if thread::panicking() {
            eprintln!("{}", failure_message(self.seed));
        }
    }
}

fn failure_message(seed: u64) -> String {
    // The test harness names each thread after its test.
    let thread = thread::current();
    let command = match thread.name() {
        None | Some("main") => "cargo test".to_owned(),
        Some(test) => format!("cargo test -- --exact --include-ignored {test}"),
    };
    let flags = "RUSTFLAGS=\"--cfg tokio_unstable\"";
    let replay = if cfg!(tokio_unstable) {
        format!(
            "seed {seed} failed; to replay it, run:\n    \
             {flags} {REPLAY_SEED_VAR}={seed} {command}"
        )
    } else {
        format!(
            "seed {seed} failed; to run it again, run:\n    \
             {REPLAY_SEED_VAR}={seed} {command}\n\
             That run may differ, because an exact replay needs `--cfg tokio_unstable`. To find a \
             seed that fails every time, run:\n    \
             {flags} {command}"
        )
    };
    format!(
        "{replay}\n\
         A replay needs code that does not depend on the order of a `HashMap` or `HashSet`."
    )
}
