//! The `locks`, `leader` and `queue` subcommands, which compare `zk-recipes` with Apache Curator.
//!
//! The two libraries are measured in turn against the same server. Each library runs in its own
//! long-lived process, so that the JIT has to warm up only once. Both run the same workload, which
//! is implemented in [`recipes`](super::recipes) and `tests/zk-bench/java/CuratorLoad.java`.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use testkit::java;

use self::Link::{Delayed, Loopback};
use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::report::Figures;
use crate::server::{Fsync, Programs, Server, ServerKind, current_exe, latency};
use crate::suites::sdk::load::{Load, Recipe, StepDown};
use crate::suites::{Harness, warm_up};

/// What the relay adds to each round trip, which is typical between availability zones.
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// The backlog of an overload builds up for three seconds, and the fourth is measured.
const OVERLOAD_SPAN: Span = Span {
    warm_up: Duration::from_secs(3),
    measure: Duration::from_secs(1),
};

/// How the clients reach the server.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Link {
    Loopback,
    /// Through a relay that adds [`ROUND_TRIP`].
    Delayed,
}

/// A benchmark scenario: its label, the recipe to run, the number of contenders and their link.
pub(crate) type Scenario = (&'static str, Recipe, usize, Link);

/// The scenarios that the `locks` subcommand runs.
#[rustfmt::skip]
pub(crate) const LOCKS: &[Scenario] = &[
    ("mutex, uncontended", Recipe::Mutex, 1, Loopback),
    ("mutex, 8 contenders", Recipe::Mutex, 8, Loopback),
    ("mutex, 32 contenders", Recipe::Mutex, 32, Loopback),
    ("semaphore, 3 leases, 8 contenders", Recipe::Semaphore(3), 8, Loopback),
    ("mutex, 8 contenders, 2 ms RTT", Recipe::Mutex, 8, Delayed),
    ("mutex, 8 tasks of 1 session, 2 ms RTT", Recipe::Tasks(8), 1, Delayed),
    ("semaphore, 50 leases, 10 clients, 2 ms RTT", Recipe::HeldSemaphore(50), 10, Delayed),
    ("overload, 1 session, 2 ms RTT", Recipe::Overload(2000), 1, Delayed),
    ("overload, 8 sessions, 2 ms RTT", Recipe::Overload(2000), 8, Delayed),
    ("overload, 30 sessions, 2 ms RTT", Recipe::Overload(2000), 30, Delayed),
    ("naive overload, 30 sessions, 2 ms RTT", Recipe::NaiveOverload(2000), 30, Delayed),
    ("outer timeout, 1 session, 2 ms RTT", Recipe::OuterTimeout(200), 1, Delayed),
    ("outer timeout, 30 sessions, 2 ms RTT", Recipe::OuterTimeout(200), 30, Delayed),
    // This is last, because the server deletes the keys' containers during the next minutes.
    ("cold keys, 2 ms RTT", Recipe::ColdKeys, 1, Delayed),
];

/// The scenarios that the `leader` subcommand runs.
#[rustfmt::skip]
pub(crate) const ELECTIONS: &[Scenario] = &[
    ("leader closes, 2 latches", Recipe::Latch(StepDown::CloseLatch), 2, Loopback),
    ("leader closes, 8 latches", Recipe::Latch(StepDown::CloseLatch), 8, Loopback),
    ("leader dies, 2 latches", Recipe::Latch(StepDown::KillSession), 2, Loopback),
    ("leader dies, 8 latches", Recipe::Latch(StepDown::KillSession), 8, Loopback),
];

/// The scenarios that the `queue` subcommand runs.
#[rustfmt::skip]
pub(crate) const QUEUES: &[Scenario] = &[
    ("put, 1 producer", Recipe::Put(1000), 1, Loopback),
    ("put, 8 producers", Recipe::Put(250), 8, Loopback),
    ("take 500 items, 1 consumer", Recipe::Take(500), 1, Loopback),
    ("take 500 items, 8 consumers", Recipe::Take(500), 8, Loopback),
    ("take 500 items pipelined, 1 consumer", Recipe::TakePipelined(500), 1, Loopback),
    ("take 500 items pipelined, 8 consumers", Recipe::TakePipelined(500), 8, Loopback),
];

/// Runs every scenario with both libraries on each server, in each fsync mode.
pub(crate) fn run(harness: &Harness, scenarios: &[Scenario], span: Span) -> BenchResult<Figures> {
    let classes = harness.scratch()?;
    let mut clients = start_libraries(&harness.programs, classes.path())?;
    harness.programs.require(&harness.kinds)?;
    let mut figures = Figures::default();
    let modes = |&kind| harness.fsync_modes.iter().map(move |&fsync| (kind, fsync));
    let setups: Vec<(ServerKind, Fsync)> = harness.kinds.iter().flat_map(modes).collect();
    for &(kind, fsync) in &setups {
        let scratch = harness.scratch()?;
        let server = Server::start(kind, 1, &harness.programs, scratch.path(), fsync)?;
        let relay = latency::start_relay(server.target().addr, ROUND_TRIP)?;
        let load = |(_, recipe, contenders, link): Scenario, span| Load {
            server: match link {
                Loopback => server.target().addr.to_string(),
                Delayed => relay.to_string(),
            },
            path: format!("/zk-bench-{:016x}", fastrand::u64(..)),
            recipe,
            contenders,
            span,
        };
        let warm_client = |process: &mut LoadProcess, scenario: Scenario, minimum| {
            let name = process.name.clone();
            let label = format!("{name} on {}, {fsync}, {}", server.name, scenario.0);
            warm_up::until_stable(label, minimum, || {
                let result = process.run(&load(scenario, warm_up::STEP))?;
                let rate = result["rate"].as_f64();
                rate.ok_or_else(|| BenchError::Setup(format!("{name} did not report a rate")))
            })
        };
        // Run the mutex workload first. Elections perform too few operations to warm up the JIT in
        // the Java client and server.
        let [_, curator] = &mut clients;
        warm_client(
            curator,
            ("mutex", Recipe::Mutex, 8, Loopback),
            2 * warm_up::JVM_MIN_DURATION,
        )?;
        for &scenario in scenarios {
            // Another scenario makes the JVMs recompile, so none runs between this and the rounds.
            let [ours, curator] = &mut clients;
            // An overload runs the code of the mutex scenarios, and has no stable rate to wait for.
            let span = if scenario.1.is_overload() {
                OVERLOAD_SPAN
            } else {
                warm_client(ours, scenario, Duration::ZERO)?;
                warm_client(curator, scenario, warm_up::JVM_MIN_DURATION / 3)?;
                span
            };
            let case = match setups.len() {
                1 => scenario.0.to_owned(),
                _ => format!("{}, {fsync}, {}", server.name, scenario.0),
            };
            let libraries = match scenario.1 {
                Recipe::OuterTimeout(_) => &mut clients[..1],
                Recipe::NaiveOverload(_) => &mut clients[1..],
                _ => &mut clients[..],
            };
            for index in harness.turns(libraries.len()) {
                let result = libraries[index].run(&load(scenario, span))?;
                add_result(
                    &mut figures,
                    &case,
                    &libraries[index].name,
                    scenario.1,
                    &result,
                );
            }
        }
    }
    Ok(figures)
}

fn add_result(figures: &mut Figures, case: &str, library: &str, recipe: Recipe, result: &Value) {
    let [rate, p50, p99, cores] =
        ["rate", "p50_us", "p99_us", "cores"].map(|key| result[key].as_f64());
    let cpu = (
        "client CPU µs/op",
        cores.zip(rate).map(|(cores, rate)| cores * 1e6 / rate),
    );
    let metrics: &[_] = match recipe {
        Recipe::Mutex
        | Recipe::Tasks(_)
        | Recipe::ColdKeys
        | Recipe::Semaphore(_)
        | Recipe::HeldSemaphore(_) => &[
            ("grants/s", rate),
            ("handoff p50 µs", p50),
            ("handoff p99 µs", p99),
            cpu,
        ],
        // There may be no grant to time or to divide by.
        _ if recipe.is_overload() => &[("grants/s", rate)],
        // A leader sleeps before it steps down, so an election has no meaningful rate or CPU time.
        Recipe::Latch(_) => &[("failover p50 µs", p50), ("failover p99 µs", p99)],
        _ => &[("items/s", rate), cpu],
    };
    for &(metric, value) in metrics {
        if let Some(value) = value {
            figures.add(case, metric, library, value);
        }
    }
}

/// A child process that reads workloads from stdin and writes their results to stdout.
pub(crate) struct LoadProcess {
    /// The library's name in the results.
    pub(crate) name: String,
    child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl LoadProcess {
    fn start(name: String, command: &mut Command) -> BenchResult<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {command:?}"))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (stdin, stdout) = pipes.expect("stdin and stdout are piped");
        let lines = BufReader::new(stdout).lines();
        Ok(Self {
            name,
            child,
            stdin,
            lines,
        })
    }

    /// Runs `load` and returns its result.
    pub(crate) fn run(&mut self, load: &Load) -> BenchResult<Value> {
        writeln!(self.stdin, "{load}")
            .with_context(|| format!("send `{load}` to the client process"))?;
        // If there is no result, the child has already printed the cause to stderr.
        let line = self.lines.next().and_then(Result::ok).ok_or_else(|| {
            BenchError::Validation("the client process exited without returning results".into())
        })?;
        serde_json::from_str(&line)
            .map_err(|_| BenchError::Validation(format!("the client process printed `{line}`")))
    }
}

impl Drop for LoadProcess {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the load processes of `zk-recipes` and Curator. Compiles Curator's in `dir`.
pub(crate) fn start_libraries(programs: &Programs, dir: &Path) -> BenchResult<[LoadProcess; 2]> {
    let mut class_path = java::compiler()
        .and_then(|_| programs.jars.curator())
        .map_err(|reason| BenchError::Setup(format!("cannot run Apache Curator: {reason}")))?;
    let file = dir.join("CuratorLoad.java");
    std::fs::write(&file, include_str!("../../../java/CuratorLoad.java"))
        .with_context(|| format!("write {}", file.display()))?;
    java::compile(&file, &class_path, dir).map_err(BenchError::Setup)?;
    class_path.push(dir.to_owned());
    let mut curator = Command::new(java::runtime().map_err(BenchError::Setup)?);
    curator.args(["-cp", &java::class_path(&class_path), "CuratorLoad"]);
    Ok([
        LoadProcess::start(
            "zk-recipes".to_owned(),
            Command::new(current_exe()?).arg("recipes"),
        )?,
        LoadProcess::start(programs.curator_name()?, &mut curator)?,
    ])
}
