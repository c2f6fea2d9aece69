//! The `locks`, `leader` and `queue` subcommands, which compare `zk-recipes` with Apache Curator
//! 5.4.
//!
//! The two libraries are measured in turn against the same server. Each library runs in its own
//! long-lived process, so that the JIT has to warm up only once. Both run the same workload, which
//! is implemented in [`recipes`](crate::suites::sdk::recipes) and `tests/zk-bench/java/CuratorLoad.java`.
//!
//! `leader` also runs the election with [raw ZooKeeper
//! operations](crate::suites::sdk::raw_election). If the raw version also misses a goal, the server
//! is the bottleneck and no client library could meet that goal.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::{Value, json};
use testkit::java;

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::Spread;
use crate::server::{Fsync, Programs, Server, ServerKind};
use crate::suites::sdk::elections::StepDown;
use crate::suites::sdk::raw_election;
use crate::suites::sdk::recipes::{Load, Recipe, SESSION_TIMEOUT};
use crate::suites::warm_up;

pub(crate) const OURS: &str = "zk-recipes";
pub(crate) const CURATOR: &str = "Curator 5.4";
const RAW: &str = "raw operations";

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
];

pub(crate) struct Plan {
    pub(crate) scenarios: &'static [Scenario],
    pub(crate) rounds: usize,
    pub(crate) kinds: Vec<ServerKind>,
    pub(crate) span: Span,
}

/// The results for one scenario on one server. Holds one entry per round for each library.
///
/// Election scenarios also have results for raw ZooKeeper operations.
pub(crate) struct Row {
    kind: ServerKind,
    fsync: Fsync,
    scenario: Scenario,
    ours: Vec<Value>,
    curator: Vec<Value>,
    raw: Vec<Value>,
}

/// Runs every scenario with both libraries on each server, with fsync on and off.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Vec<Row>> {
    let jars = curator_jars()?;
    programs.require(&plan.kinds)?;
    let scratch = tempfile::Builder::new().prefix("curator-").tempdir_in(dir);
    let scratch = scratch.with_context(|| format!("create a directory in {}", dir.display()))?;
    let mut curator = start_curator(&jars, scratch.path())?;
    let mut ours = LoadProcess::start(
        Command::new(
            std::env::current_exe().with_context(|| "locate the current executable".into())?,
        )
        .arg("recipes"),
    )?;
    let modes = [Fsync::On, Fsync::Off];
    let steps = plan.kinds.len() * modes.len() * plan.scenarios.len() * (plan.rounds + 1);
    bar.set_length(steps as u64);
    let mut rows = Vec::new();
    for (index, (kind, fsync)) in plan
        .kinds
        .iter()
        .flat_map(|kind| modes.map(|fsync| (*kind, fsync)))
        .enumerate()
    {
        let data_dir = scratch.path().join(format!("server-{index}"));
        let (server, _) = Server::start(kind, programs, &data_dir, fsync)?;
        let load = |(_, recipe, contenders), span| Load {
            server: server.target().addr.to_string(),
            path: format!("/zk-bench-{:016x}", fastrand::u64(..)),
            recipe,
            contenders,
            span,
        };
        let first = rows.len();
        bar.set_message(format!("{kind}, {fsync}: warming up"));
        let warm_client = |process: &mut LoadProcess, name, scenario: Scenario, minimum| {
            let label = format!("{name} on {kind}, {fsync}, {}", scenario.0);
            warm_up::until_stable(label, minimum, || {
                let result = process.run(&load(scenario, warm_up::STEP))?;
                let rate = result["rate"].as_f64();
                rate.ok_or_else(|| BenchError::Setup(format!("{name} did not report a rate")))
            })
        };
        // Run the mutex workload first. Elections perform too few operations to warm up the JIT in
        // the Java client and server.
        let mutex = ("mutex", Recipe::Mutex, 8);
        warm_client(&mut curator, "Curator", mutex, warm_up::JVM_MIN_DURATION)?;
        for &scenario in plan.scenarios {
            warm_client(&mut curator, "Curator", scenario, Duration::ZERO)?;
            warm_client(&mut ours, "zk-recipes", scenario, Duration::ZERO)?;
            bar.inc(1);
            rows.push(Row {
                kind,
                fsync,
                scenario,
                ours: Vec::new(),
                curator: Vec::new(),
                raw: Vec::new(),
            });
        }
        for round in 0..plan.rounds {
            for row in &mut rows[first..] {
                bar.set_message(format!("{kind}, {fsync}: round {}", round + 1));
                let mut order = [(&mut ours, &mut row.ours), (&mut curator, &mut row.curator)];
                if round % 2 == 1 {
                    order.reverse();
                }
                for (index, (process, results)) in order.into_iter().enumerate() {
                    if let (1, (_, Recipe::Latch(step_down), participants)) = (index, row.scenario)
                    {
                        let path = load(row.scenario, plan.span).path;
                        let addr = server.target().addr;
                        let latency =
                            raw_election::run(addr, &path, step_down, participants, plan.span)?;
                        row.raw.push(json!({
                            "p50_us": latency.map(|latency| latency.p50),
                            "p99_us": latency.map(|latency| latency.p99),
                        }));
                    }
                    results.push(process.run(&load(row.scenario, plan.span))?);
                }
                bar.inc(1);
            }
        }
        server.kill();
    }
    Ok(rows)
}

/// A child process that reads workloads from stdin and writes their results to stdout.
pub(crate) struct LoadProcess {
    child: Child,
    stdin: ChildStdin,
    lines: Receiver<String>,
}

impl LoadProcess {
    pub(crate) fn start(command: &mut Command) -> BenchResult<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {command:?}"))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (stdin, stdout) = pipes.expect("stdin and stdout are piped");
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut output = BufReader::new(stdout).lines().map_while(Result::ok);
            output.try_for_each(|line| sender.send(line))
        });
        Ok(Self {
            child,
            stdin,
            lines,
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn send(&mut self, line: &str) -> BenchResult<()> {
        writeln!(self.stdin, "{line}")
            .with_context(|| format!("send `{line}` to the client process"))
    }

    /// Returns the next line of output, parsed as JSON.
    pub(crate) fn recv(&mut self, timeout: Duration) -> BenchResult<Value> {
        match self.lines.recv_timeout(timeout) {
            Ok(line) => serde_json::from_str(&line).map_err(|_| {
                BenchError::Validation(format!("the client process printed `{line}`"))
            }),
            Err(RecvTimeoutError::Timeout) => Err(BenchError::TimedOut(
                "waiting for the client process".into(),
            )),
            // The child has already printed the cause to stderr.
            Err(RecvTimeoutError::Disconnected) => Err(BenchError::Validation(
                "the client process exited without returning results".into(),
            )),
        }
    }

    pub(crate) fn run(&mut self, load: &Load) -> BenchResult<Value> {
        self.send(&load.to_string())?;
        self.recv(Duration::MAX)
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

pub(crate) fn start_curator(jars: &[PathBuf], dir: &Path) -> BenchResult<LoadProcess> {
    let source = include_str!("../../../java/CuratorLoad.java");
    LoadProcess::start(&mut java_command("CuratorLoad", source, jars, dir)?)
}

/// Compiles the source code of `class` in `dir`, and returns the command that runs it.
pub(crate) fn java_command(
    class: &str,
    source: &str,
    jars: &[PathBuf],
    dir: &Path,
) -> BenchResult<Command> {
    let file = dir.join(format!("{class}.java"));
    std::fs::write(&file, source).with_context(|| format!("write {}", file.display()))?;
    java::compile(&file, jars, dir).map_err(BenchError::Setup)?;
    let class_path = [jars, &[dir.to_owned()]].concat();
    let mut command = Command::new(java::runtime().map_err(BenchError::Setup)?);
    command.args(["-cp", &java::class_path(&class_path), class]);
    Ok(command)
}

/// Returns the client's CPU time per lock acquisition or queue item, in microseconds.
fn cpu_us(result: &Value) -> Option<f64> {
    let rate = result["rate"].as_f64().filter(|rate| *rate > 0.0)?;
    Some(result["cores"].as_f64()? * 1e6 / rate)
}

impl Row {
    /// Returns the median and range of `metric` for `zk-recipes`, Curator and raw operations, in
    /// that order.
    fn spreads(&self, metric: impl Fn(&Value) -> Option<f64>) -> [Option<Spread>; 3] {
        let clients = [&self.ours, &self.curator, &self.raw];
        clients.map(|rounds| Spread::of(rounds.iter().filter_map(&metric)))
    }

    /// Returns the ratio of the `zk-recipes` median to the Curator median for `metric`.
    fn ratio(&self, metric: impl Fn(&Value) -> Option<f64>) -> Option<f64> {
        let [ours, curator, _] = self.spreads(metric);
        Some(ours?.median / curator?.median)
    }

    /// Returns the ratio of the handoff latency with raw ZooKeeper operations to the handoff
    /// latency with Curator.
    ///
    /// This is treated as the best ratio that any client library could achieve on this server.
    fn raw_ratio(&self) -> Option<f64> {
        let [_, curator, raw] = self.spreads(|result| result["p50_us"].as_f64());
        Some(raw?.median / curator?.median)
    }

    /// Returns `true` if this row is for a leader election scenario.
    ///
    /// Only handoff latency is reported for elections. Throughput and CPU time are not meaningful,
    /// because each leader sleeps before it steps down.
    fn is_election(&self) -> bool {
        matches!(self.scenario.1, Recipe::Latch(_))
    }

    /// Returns the goals for this row as `(label, value, higher_is_better, required_bound)` tuples.
    fn goals(&self) -> Vec<(&'static str, Option<f64>, bool, Option<f64>)> {
        let mut goals = Vec::new();
        match (self.scenario.1, self.scenario.2) {
            (Recipe::Latch(step_down), _) => {
                let p50 = self.ratio(|result| result["p50_us"].as_f64());
                let must = (step_down == StepDown::CloseLatch).then_some(0.3);
                return vec![("handoff p50 / Curator's", p50, false, must)];
            }
            (Recipe::Mutex, 1) => {}
            (Recipe::Mutex, _) => {
                let p50 = self.ratio(|result| result["p50_us"].as_f64());
                goals.push(("handoff p50 / Curator's", p50, false, Some(0.7)));
            }
            (Recipe::Semaphore(_) | Recipe::Take(_), _) => {
                let rate = self.ratio(|result| result["rate"].as_f64());
                goals.push(("rate / Curator's", rate, true, Some(4.0)));
            }
            (Recipe::Put(_) | Recipe::Cache, _) => {
                let rate = self.ratio(|result| result["rate"].as_f64());
                goals.push(("rate / Curator's", rate, true, None));
            }
        }
        let cpu = self.ratio(cpu_us);
        goals.push(("client CPU / Curator's", cpu, false, Some(1.0 / 3.0)));
        goals
    }
}

/// Formats the results and goals as tables.
pub(crate) fn text(rows: &[Row]) -> String {
    let mut output = Table::new(&[
        "server",
        "scenario",
        "client",
        "grants or items/s",
        "handoff p50 us",
        "p99 us",
        "client CPU us/op",
    ]);
    let mut heading = vec!["server", "scenario", "goal", "value", "must", "verdict"];
    if rows.iter().any(Row::is_election) {
        heading.extend([RAW, "verdict for raw operations"]);
    }
    let mut goals = Table::new(&heading);
    for row in rows {
        let server = format!("{}, {}", row.kind, row.fsync);
        let [rate, p50, p99] =
            ["rate", "p50_us", "p99_us"].map(|field| row.spreads(|result| result[field].as_f64()));
        let unless_election = |spreads: [Option<Spread>; 3]| {
            spreads.map(|spread| spread.filter(|_| !row.is_election()))
        };
        let (rate, cpu) = (unless_election(rate), unless_election(row.spreads(cpu_us)));
        let clients = [OURS, CURATOR, RAW].into_iter().enumerate();
        for (index, client) in clients.take(if row.is_election() { 3 } else { 2 }) {
            output.add_row(vec![
                server.clone(),
                row.scenario.0.to_owned(),
                client.to_owned(),
                table::spread(rate[index]),
                table::spread(p50[index]),
                table::spread(p99[index]),
                table::spread(cpu[index]),
            ]);
        }
        for (goal, value, higher_is_better, must) in row.goals() {
            let verdict = |value: Option<f64>| {
                let gated_value = value.filter(|_| must.is_some());
                let verdict =
                    gated_value.map(|value| Verdict::evaluate(value, higher_is_better, must, None));
                verdict.map_or("-", |verdict| verdict.text(false))
            };
            let mut cells = vec![
                server.clone(),
                row.scenario.0.to_owned(),
                goal.to_owned(),
                table::optional(value),
                table::optional(must),
                verdict(value).to_owned(),
            ];
            if row.is_election() {
                let raw_ratio = row.raw_ratio();
                cells.extend([table::optional(raw_ratio), verdict(raw_ratio).to_owned()]);
            }
            goals.add_row(cells);
        }
    }
    format!(
        "{}, load {}, {} rounds, session timeout {:?}\n\n{}\n{}",
        procfs::machine(),
        procfs::load_average(),
        rows.first().map_or(0, |row| row.ours.len()),
        SESSION_TIMEOUT,
        output.text(),
        goals.text()
    )
}

/// Returns the per-round results as JSON.
pub(crate) fn json(rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        let mut entry = json!({
            "server": row.kind.to_string(),
            "forcing": row.fsync == Fsync::On,
            "work": row.scenario.0,
            OURS: row.ours,
            CURATOR: row.curator,
        });
        if row.is_election() {
            entry[RAW] = json!(row.raw);
        }
        entry
    });
    json!({ "machine": procfs::machine(), "load": procfs::load_average(), "recipes": rows.collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a [`Row`] for an election scenario with the given handoff latencies. The median
    /// latency for raw operations is always 40 us.
    fn election_row(step_down: StepDown, ours: [f64; 3], curator: [f64; 3]) -> Row {
        let rounds = |p50s: [f64; 3]| {
            let result =
                |p50| json!({ "rate": 40.0, "p50_us": p50, "p99_us": 900.0, "cores": 0.1 });
            p50s.map(result).to_vec()
        };
        Row {
            kind: ServerKind::Ours,
            fsync: Fsync::Off,
            scenario: ("an election", Recipe::Latch(step_down), 2),
            ours: rounds(ours),
            curator: rounds(curator),
            raw: rounds([40.0, 1.0, 7_000.0]),
        }
    }

    /// Formats `row` as a report and returns the table cells for the handoff goal.
    ///
    /// The cells are the measured ratio, the bound, the verdict, the ratio for raw operations and
    /// the verdict for raw operations.
    fn goal_cells(row: Row) -> Vec<String> {
        let text = text(&[row]);
        let line = text.lines().find(|line| line.contains("handoff p50 / "));
        let cells = line.unwrap().trim_matches('|').split('|');
        cells.skip(3).map(|cell| cell.trim().to_owned()).collect()
    }

    #[test]
    fn handoff_goal_is_checked_against_median_of_all_rounds() {
        let curator = [200.0, 100.0, 9_000.0];
        let met = election_row(StepDown::CloseLatch, [60.0, 5_000.0, 10.0], curator);
        assert_eq!(goal_cells(met), ["0.30", "0.30", "must", "0.20", "must"]);
        let missed = election_row(StepDown::CloseLatch, [62.0, 5_000.0, 10.0], curator);
        assert_eq!(
            goal_cells(missed),
            ["0.31", "0.30", "SHORT", "0.20", "must"]
        );
    }

    #[test]
    fn report_shows_when_raw_operations_also_miss_the_goal() {
        let row = election_row(StepDown::CloseLatch, [50.0; 3], [100.0; 3]);
        assert_eq!(goal_cells(row), ["0.50", "0.30", "SHORT", "0.40", "SHORT"]);
    }

    #[test]
    fn handoff_goal_does_not_apply_when_leader_session_is_killed() {
        let row = election_row(StepDown::KillSession, [150.0; 3], [100.0; 3]);
        assert_eq!(goal_cells(row), ["1.50", "-", "-", "0.40", "-"]);
    }

    #[test]
    fn goal_is_not_checked_if_no_handoff_was_measured() {
        let mut row = election_row(StepDown::CloseLatch, [1.0; 3], [1.0; 3]);
        row.ours = vec![json!({ "rate": 0.0, "p50_us": null, "p99_us": null, "cores": 0.1 })];
        assert_eq!(goal_cells(row), ["-", "0.30", "-", "40.0", "SHORT"]);
    }
}
