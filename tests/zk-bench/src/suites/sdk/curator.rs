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

use serde_json::{Value, json};
use testkit::java;

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::report::{Figures, Report};
use crate::server::{Fsync, Server, ServerKind, current_exe};
use crate::suites::sdk::load::{Load, Recipe, StepDown};
use crate::suites::{Harness, warm_up};

pub(crate) const OURS: &str = "zk-recipes";
pub(crate) const CURATOR: &str = "Curator 5.4";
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

/// Runs every scenario with both libraries on each server, with fsync on and off.
pub(crate) fn run(harness: &Harness, scenarios: &[Scenario], span: Span) -> BenchResult<Report> {
    let jars = curator_jars()?;
    harness.programs.require(&harness.kinds)?;
    let classes = harness.scratch()?;
    let mut clients = start_libraries(&jars, classes.path())?;
    let (mut figures, mut rows) = (Figures::default(), Vec::new());
    let modes = |kind: &ServerKind| [(*kind, Fsync::On), (*kind, Fsync::Off)];
    for (kind, fsync) in harness.kinds.iter().flat_map(modes) {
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
            let label = format!("{kind}, {fsync}, {}", scenario.0);
            let mut rounds = [Vec::new(), Vec::new()];
            for index in harness.turns(clients.len()) {
                let result = clients[index].run(&load(scenario, span))?;
                add_result(&mut figures, &label, LIBRARIES[index], scenario.1, &result);
                rounds[index].push(result);
            }
            rows.push(json!({
                "server": kind.to_string(),
                "forcing": fsync == Fsync::On,
                "work": scenario.0,
                OURS: rounds[0],
                CURATOR: rounds[1],
            }));
        }
    }
    Ok(Report::new(&figures.text(), json!({ "recipes": rows })))
}

fn add_result(figures: &mut Figures, label: &str, library: &str, recipe: Recipe, result: &Value) {
    // A leader sleeps before it steps down, so an election has no meaningful rate or CPU time.
    let is_election = matches!(recipe, Recipe::Latch(_));
    let rate = result["rate"].as_f64().filter(|_| !is_election);
    let cpu_us = result["cores"].as_f64().zip(rate);
    for (metric, value) in [
        ("grants or items/s", rate),
        ("handoff p50 us", result["p50_us"].as_f64()),
        ("handoff p99 us", result["p99_us"].as_f64()),
        (
            "client CPU us/op",
            cpu_us.map(|(cores, rate)| cores * 1e6 / rate),
        ),
    ] {
        if let Some(value) = value {
            figures.add(format!("{label}: {metric}"), library, value);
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
