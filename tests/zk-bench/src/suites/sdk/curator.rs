//! The `locks`, `leader` and `queue` subcommands, which compare `zk-recipes` with Apache Curator
//! 5.4.
//!
//! The two libraries are measured in turn against the same server. Each library runs in its own
//! long-lived process, so that the JIT has to warm up only once. Both run the same workload, which
//! is implemented in [`recipes`](super::recipes) and `tests/zk-bench/java/CuratorLoad.java`.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use testkit::java;

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::report::Figures;
use crate::server::{Fsync, Server, ServerKind, current_exe};
use crate::suites::sdk::load::{Load, Recipe, StepDown};
use crate::suites::{Harness, warm_up};

const OURS: &str = "zk-recipes";
const CURATOR: &str = "Curator 5.4";
/// The libraries, in the order of [`start_libraries`].
pub(crate) const LIBRARIES: [&str; 2] = [OURS, CURATOR];

/// A benchmark scenario: its label, the recipe to run and the number of contenders.
pub(crate) type Scenario = (&'static str, Recipe, usize);

/// The scenarios that the `locks` subcommand runs.
pub(crate) const LOCKS: &[Scenario] = &[
    ("mutex, uncontended", Recipe::Mutex, 1),
    ("mutex, 8 contenders", Recipe::Mutex, 8),
    ("mutex, 32 contenders", Recipe::Mutex, 32),
    ("semaphore, 3 leases, 8 contenders", Recipe::Semaphore(3), 8),
];

/// The scenarios that the `leader` subcommand runs.
pub(crate) const ELECTIONS: &[Scenario] = &[
    (
        "leader closes, 2 latches",
        Recipe::Latch(StepDown::CloseLatch),
        2,
    ),
    (
        "leader closes, 8 latches",
        Recipe::Latch(StepDown::CloseLatch),
        8,
    ),
    (
        "leader dies, 2 latches",
        Recipe::Latch(StepDown::KillSession),
        2,
    ),
    (
        "leader dies, 8 latches",
        Recipe::Latch(StepDown::KillSession),
        8,
    ),
];

/// The scenarios that the `queue` subcommand runs.
pub(crate) const QUEUES: &[Scenario] = &[
    ("put, 1 producer", Recipe::Put(1000), 1),
    ("put, 8 producers", Recipe::Put(250), 8),
    ("take 500 items, 1 consumer", Recipe::Take(500), 1),
    ("take 500 items, 8 consumers", Recipe::Take(500), 8),
    (
        "take 500 items pipelined, 1 consumer",
        Recipe::TakePipelined(500),
        1,
    ),
    (
        "take 500 items pipelined, 8 consumers",
        Recipe::TakePipelined(500),
        8,
    ),
];

/// Runs every scenario with both libraries on each server, in each fsync mode.
pub(crate) fn run(harness: &Harness, scenarios: &[Scenario], span: Span) -> BenchResult<Figures> {
    let jars = curator_jars()?;
    harness.programs.require(&harness.kinds)?;
    let classes = harness.scratch()?;
    let mut clients = start_libraries(&jars, classes.path())?;
    let mut figures = Figures::default();
    let modes = |&kind| harness.fsync_modes.iter().map(move |&fsync| (kind, fsync));
    let setups: Vec<(ServerKind, Fsync)> = harness.kinds.iter().flat_map(modes).collect();
    for &(kind, fsync) in &setups {
        let scratch = harness.scratch()?;
        let server = Server::start(kind, &harness.programs, scratch.path(), fsync)?;
        let load = |(_, recipe, contenders): Scenario, span| Load {
            server: server.target().addr.to_string(),
            path: format!("/zk-bench-{:016x}", fastrand::u64(..)),
            recipe,
            contenders,
            span,
        };
        let warm_client = |process: &mut LoadProcess, name: &str, scenario: Scenario, minimum| {
            let label = format!("{name} on {kind}, {fsync}, {}", scenario.0);
            warm_up::until_stable(label, minimum, || {
                let result = process.run(&load(scenario, warm_up::STEP))?;
                let rate = result["rate"].as_f64();
                rate.ok_or_else(|| BenchError::Setup(format!("{name} did not report a rate")))
            })
        };
        // Run the mutex workload first. Elections perform too few operations to warm up the JIT in
        // the Java client and server.
        let [ours, curator] = &mut clients;
        let mutex = ("mutex", Recipe::Mutex, 8);
        warm_client(curator, CURATOR, mutex, warm_up::JVM_MIN_DURATION)?;
        for &scenario in scenarios {
            warm_client(curator, CURATOR, scenario, Duration::ZERO)?;
            warm_client(ours, OURS, scenario, Duration::ZERO)?;
        }
        for &scenario in scenarios {
            let case = match setups.len() {
                1 => scenario.0.to_owned(),
                _ => format!("{kind}, {fsync}, {}", scenario.0),
            };
            for index in harness.turns(clients.len()) {
                let result = clients[index].run(&load(scenario, span))?;
                add_result(&mut figures, &case, LIBRARIES[index], scenario.1, &result);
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
        Recipe::Mutex | Recipe::Semaphore(_) => &[
            ("grants/s", rate),
            ("handoff p50 µs", p50),
            ("handoff p99 µs", p99),
            cpu,
        ],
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
    child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl LoadProcess {
    fn start(command: &mut Command) -> BenchResult<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {command:?}"))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (stdin, stdout) = pipes.expect("stdin and stdout are piped");
        let lines = BufReader::new(stdout).lines();
        Ok(Self {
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

/// Returns the jars needed to run Curator. If any are missing, the error says which package to
/// install.
pub(crate) fn curator_jars() -> BenchResult<Vec<PathBuf>> {
    let jars = ["curator-recipes.jar", "slf4j-nop.jar"];
    java::compiler()
        .and_then(|_| java::debian_jars(&jars, "libcurator-recipes-java"))
        .map_err(|reason| BenchError::Setup(format!("cannot run Apache Curator: {reason}")))
}

/// Starts the load process of each of the [`LIBRARIES`]. Compiles Curator's in `dir`.
pub(crate) fn start_libraries(jars: &[PathBuf], dir: &Path) -> BenchResult<[LoadProcess; 2]> {
    let file = dir.join("CuratorLoad.java");
    std::fs::write(&file, include_str!("../../../java/CuratorLoad.java"))
        .with_context(|| format!("write {}", file.display()))?;
    java::compile(&file, jars, dir).map_err(BenchError::Setup)?;
    let class_path = [jars, &[dir.to_owned()]].concat();
    let mut curator = Command::new(java::runtime().map_err(BenchError::Setup)?);
    curator.args(["-cp", &java::class_path(&class_path), "CuratorLoad"]);
    Ok([
        LoadProcess::start(Command::new(current_exe()?).arg("recipes"))?,
        LoadProcess::start(&mut curator)?,
    ])
}
