//! The `locks`, `leader` and `queue` subcommands, which compare `zk-recipes` with Apache Curator.
//!
//! The two libraries are measured in turn against the same server. Each library runs in its own
//! long-lived process, so that the JIT has to warm up only once. Both run the same workload, which
//! is implemented in [`recipes`](super::recipes) and `tests/zk-bench/java/CuratorLoad.java`.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::java;

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::report::Figures;
use crate::server::{Fsync, Programs, Server, ServerKind, current_exe, latency};
use crate::suites::sdk::load::{Load, Recipe, connect, runtime};
use crate::suites::sdk::scenarios::{Group, Link, Scenario};
use crate::suites::{Harness, turns_in, warm_up};

/// What the relay adds to each round trip, which is typical between availability zones.
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// The backlog of an overload builds up for three seconds, and the fourth is measured.
const OVERLOAD_SPAN: Span = Span {
    warm_up: Duration::from_secs(3),
    measure: Duration::from_secs(1),
};
/// How long a round repeats a queue workload. One run is too short to give a stable rate, and a
/// larger backlog would be unfair to Curator, which lists it after every change.
const QUEUE_ROUND: Duration = Duration::from_secs(3);
/// The minimum warm-up time of Curator for each scenario.
const CURATOR_WARM_UP: Duration = Duration::from_secs(15);

/// How much of a suite to run.
#[derive(Default)]
pub(crate) struct Selection {
    /// Text that a scenario's label must contain.
    pub(crate) case: String,
    pub(crate) skips_warm_up: bool,
}

/// Runs the selected scenarios with both libraries on each server, in each fsync mode.
pub(crate) fn run(
    harness: &Harness,
    groups: &[Group],
    selection: &Selection,
    span: Span,
) -> BenchResult<Figures> {
    let is_selected = |(label, ..): &Scenario| label.contains(&selection.case);
    if !groups.concat().iter().any(is_selected) {
        let error = format!("no case contains `{}`", selection.case);
        return Err(BenchError::Setup(error));
    }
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
                Link::Loopback => server.target().addr.to_string(),
                Link::Delayed => relay.to_string(),
            },
            path: format!("/zk-bench-{:016x}", fastrand::u64(..)),
            recipe,
            contenders,
            span,
        };
        let warm_client = |process: &mut LoadProcess, scenario: Scenario, minimum| {
            // An overload runs the code of the mutex scenarios, and has no stable rate to wait for.
            if selection.skips_warm_up || scenario.1.is_overload() {
                return Ok(());
            }
            let name = &process.name;
            let label = format!("{name} on {}, {fsync}, {}", server.name, scenario.0);
            warm_up::until_stable(label, minimum, || {
                let result = run_once(process, &load(scenario, warm_up::STEP))?;
                process.field(&result, "rate")
            })
        };
        // Run the mutex workload first. Elections perform too few operations to warm up the JIT in
        // the Java client and server.
        let [_, curator] = &mut clients;
        warm_client(
            curator,
            ("mutex", Recipe::Mutex, 8, Link::Loopback),
            2 * warm_up::JVM_MIN_DURATION,
        )?;
        for group in groups {
            let scenarios: Vec<_> = group.iter().copied().filter(is_selected).collect();
            // A new scenario makes the JVMs recompile, so all of them run before the first round.
            for &scenario in &scenarios {
                let [ours, curator] = &mut clients;
                warm_client(ours, scenario, Duration::ZERO)?;
                warm_client(curator, scenario, CURATOR_WARM_UP)?;
            }
            for round in 0..harness.rounds {
                for &scenario @ (label, recipe, ..) in &scenarios {
                    let case = match setups.len() {
                        1 => label.to_owned(),
                        _ => format!("{}, {fsync}, {label}", server.name),
                    };
                    let span = if recipe.is_overload() {
                        OVERLOAD_SPAN
                    } else {
                        span
                    };
                    let libraries = match recipe {
                        Recipe::OuterTimeout(_) => &mut clients[..1],
                        Recipe::NaiveOverload(_) => &mut clients[1..],
                        _ => &mut clients[..],
                    };
                    for index in turns_in(round, libraries.len()) {
                        let library = &mut libraries[index];
                        let result = run_round(library, || load(scenario, span))?;
                        add_result(&mut figures, &case, &library.name, recipe, &result);
                    }
                }
            }
        }
    }
    Ok(figures)
}

/// Runs a load once, or a queue's repeatedly for [`QUEUE_ROUND`].
fn run_round(process: &mut LoadProcess, new_load: impl Fn() -> Load) -> BenchResult<Value> {
    let load = new_load();
    if !load.recipe.is_queue() {
        return run_once(process, &load);
    }
    // All runs have the same number of items, so their times per item can be added up.
    let (start, mut runs, mut seconds, mut cpu_seconds) = (Instant::now(), 0.0, 0.0, 0.0);
    while start.elapsed() < QUEUE_ROUND {
        let result = run_once(process, &new_load())?;
        let rate = process.field(&result, "rate")?;
        runs += 1.0;
        seconds += 1.0 / rate;
        cpu_seconds += process.field(&result, "cores")? / rate;
    }
    Ok(json!({ "rate": runs / seconds, "cores": cpu_seconds / seconds }))
}

/// Runs `load`, and deletes the items that it puts. They would prolong the server's snapshots,
/// which disturb later measurements.
fn run_once(process: &mut LoadProcess, load: &Load) -> BenchResult<Value> {
    let result = process.run(load)?;
    if let Recipe::Put(_) = load.recipe {
        let deleted = runtime()?.block_on(async {
            let client = connect(&load.server).await?;
            client.delete(load.path.as_str()).with_children().await?;
            client.close().await
        });
        deleted.map_err(|error| BenchError::Setup(format!("failed to delete a queue: {error}")))?;
    }
    Ok(result)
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

    /// Returns a number from one of this process's results.
    fn field(&self, result: &Value, key: &str) -> BenchResult<f64> {
        let missing = || BenchError::Setup(format!("{} did not report `{key}`", self.name));
        result[key].as_f64().ok_or_else(missing)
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
