//! The `scaling` subcommand, which measures how the cost of each recipe grows with the number of
//! participants and items, next to Apache Curator 5.4.
//!
//! Each library runs each of the [`scenarios`] in a new [`worker`] process, whose sessions connect
//! through a [`relay`] that counts their traffic. A JVM cannot be reused, because it closes only
//! ten ZooKeeper clients per second.

mod relay;
mod run;
pub(crate) mod scenarios;
pub(crate) mod worker;

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::java;
use tokio::runtime::Runtime;
use zk_client::Client;

use self::relay::{Relay, Traffic};
use self::scenarios::Scenario;
use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::machine::procfs;
use crate::report::table::{self, Table};
use crate::server::current_exe;
use crate::suites::sdk::curator::{self, CURATOR, LoadProcess, OURS};
use crate::suites::sdk::load::connect;

/// The name of the recipe's node under the root path of a run.
const RECIPE_NODE: &str = "recipe";
/// The time limit for the unmeasured steps before and after a measurement.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const CREATES_PER_MULTI: usize = 1000;

/// A recipe library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Library {
    Ours,
    Curator,
}

impl fmt::Display for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ours => OURS,
            Self::Curator => CURATOR,
        })
    }
}

impl Library {
    /// Returns the command that starts the library's worker process.
    fn command(self, dir: &Path) -> BenchResult<Command> {
        if self == Self::Ours {
            let mut command = Command::new(current_exe()?);
            command.arg("scaling-worker");
            return Ok(command);
        }
        let mut jars = curator::curator_jars()?;
        let discovery =
            java::debian_jars(&["curator-x-discovery.jar"], "libcurator-discovery-java");
        jars.extend(discovery.map_err(BenchError::Setup)?);
        let source = include_str!("../../../../java/CuratorScaling.java");
        curator::java_command("CuratorScaling", source, &jars, dir)
    }
}

pub(crate) struct Plan {
    pub(crate) scenarios: Vec<&'static Scenario>,
    pub(crate) participants: Vec<usize>,
    pub(crate) items: Vec<usize>,
    pub(crate) libraries: Vec<Library>,
    /// The time limit for one measurement.
    pub(crate) timeout: Duration,
    /// The server's name in the report.
    pub(crate) server: String,
    pub(crate) addr: SocketAddr,
}

/// A scenario at one size.
#[derive(Clone, Copy)]
struct Case {
    scenario: &'static Scenario,
    participants: usize,
    items: usize,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.scenario.name;
        write!(f, "{name} {} {}", self.participants, self.items)
    }
}

struct Cost {
    traffic: Traffic,
    elapsed: Duration,
    cpu: Duration,
    /// The longest executor stall. Curator has no executor to stall.
    stall_ms: Option<f64>,
}

/// The results of one case.
pub(crate) struct Row {
    case: Case,
    results: Vec<(Library, BenchResult<Cost>)>,
}

impl Plan {
    fn cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        for &scenario in &self.scenarios {
            let case = |participants, items| Case {
                scenario,
                participants,
                items,
            };
            let fixed = scenario.items.as_ref().map(|items| items.fixed_count);
            let participants = self.participants.iter().filter(|count| **count > 0);
            let participants = participants.map(|count| scenario.max_participants.min(*count));
            cases.extend(participants.map(|count| case(count, fixed.unwrap_or(0))));
            let items = self.items.iter().filter(|n| **n > 0 && fixed.is_some());
            cases.extend(items.map(|count| case(1, *count)));
        }
        cases
    }
}

/// Runs every case with every library. A case that fails or times out does not end the run.
pub(crate) fn run(plan: &Plan, dir: &Path) -> BenchResult<Vec<Row>> {
    // The relay needs two descriptors per participant. The workers inherit the limit.
    rlimit::increase_nofile_limit(u64::MAX).with_context(|| "raise the open file limit".into())?;
    let mut commands = Vec::new();
    for library in &plan.libraries {
        commands.push((*library, library.command(dir)?));
    }
    let runtime = Runtime::new().with_context(|| "build a Tokio runtime".into())?;
    let setup_failed = |error| BenchError::Setup(format!("failed to manage test nodes: {error}"));
    let admin = runtime.block_on(connect(&plan.addr.to_string()));
    let admin = admin.map_err(setup_failed)?;
    let mut rows = Vec::new();
    for case in plan.cases() {
        let mut results = Vec::new();
        for (library, command) in &mut commands {
            if *library == Library::Curator && !case.scenario.has_curator {
                continue;
            }
            eprintln!("measuring {library}: {case}");
            let root = format!("/zk-bench-{:08x}", fastrand::u32(..));
            let created = runtime.block_on(create_nodes(&admin, &root, case));
            created.map_err(setup_failed)?;
            let result = measure(plan, &runtime, LoadProcess::start(command)?, &root, case);
            let deleted = runtime.block_on(admin.delete(root).with_children().into_future());
            deleted.map_err(setup_failed)?;
            results.push((*library, result));
        }
        rows.push(Row { case, results });
    }
    runtime.block_on(admin.close()).map_err(setup_failed)?;
    Ok(rows)
}

async fn create_nodes(client: &Client, root: &str, case: Case) -> Result<(), zk_client::Error> {
    client.create(root, "").await?;
    for suffix in case.scenario.parents {
        client
            .create(format!("{root}/{RECIPE_NODE}{suffix}"), "")
            .await?;
    }
    let Some(items) = &case.scenario.items else {
        return Ok(());
    };
    for first in (0..case.items).step_by(CREATES_PER_MULTI) {
        let mut multi = client.multi();
        for (name, data) in (first..case.items).take(CREATES_PER_MULTI).map(items.node) {
            multi.create(format!("{root}/{RECIPE_NODE}/{name}"), data);
        }
        multi.commit().await?;
    }
    Ok(())
}

/// Runs one case in `worker`, following the protocol that the [`worker`] module describes.
fn measure(
    plan: &Plan,
    runtime: &Runtime,
    mut worker: LoadProcess,
    root: &str,
    case: Case,
) -> BenchResult<Cost> {
    let relay = runtime.block_on(Relay::start(plan.addr));
    let relay = relay.with_context(|| "start the relay".into())?;
    let pid = worker.pid();
    // Serves the worker until it sends `expected` or ends the run.
    let mut step = |line: &str, expected: Option<&str>, timeout: Duration| {
        let deadline = Instant::now() + timeout;
        worker.send(line)?;
        loop {
            let remaining = deadline.checked_duration_since(Instant::now());
            let message =
                worker.recv(remaining.ok_or_else(|| BenchError::TimedOut(case.to_string()))?)?;
            if let Some(error) = message["error"].as_str() {
                return Err(BenchError::Validation(error.to_owned()));
            }
            if message.is_string() {
                runtime.block_on(relay.settle());
            }
            if message.as_str() == expected {
                return Ok(message);
            }
            ensure!(message == "settle", "unexpected message {message}");
            worker.send("")?;
        }
    };
    let line = format!("{} {root} {case}", relay.addr);
    step(&line, Some("start"), SETUP_TIMEOUT)?;
    relay.take_traffic();
    let (start, cpu_before) = (Instant::now(), procfs::process_cpu_time(pid)?);
    step("", Some("stop"), plan.timeout)?;
    let (elapsed, traffic) = (start.elapsed(), relay.take_traffic());
    let cpu = procfs::process_cpu_time(pid)?.saturating_sub(cpu_before);
    ensure!(traffic.connections == 0, "a client lost its connection");
    let stall_ms = step("", None, SETUP_TIMEOUT)?["stall_ms"].as_f64();
    Ok(Cost {
        traffic,
        elapsed,
        cpu,
        stall_ms,
    })
}

fn status(result: &BenchResult<Cost>) -> &'static str {
    match result {
        Ok(_) => "ok",
        Err(BenchError::TimedOut(_)) => "timed out",
        Err(_) => "failed",
    }
}

/// Returns `true` if a `zk-recipes` scenario failed for a reason other than a timeout.
pub(crate) fn has_failures(rows: &[Row]) -> bool {
    let mut results = rows.iter().flat_map(|row| &row.results);
    results.any(|(library, result)| *library == Library::Ours && status(result) == "failed")
}

/// Formats the results as a table, followed by the causes of any failures.
#[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]
pub(crate) fn text(plan: &Plan, rows: &[Row]) -> String {
    let mut output = Table::new(&[
        "scenario",
        "participants",
        "items",
        "client",
        "requests",
        "heartbeats",
        "watch events",
        "KiB sent",
        "KiB received",
        "CPU ms",
        "stall ms",
    ]);
    let count = |count: u64| table::with_thousands_separators(count as f64);
    let kib = |bytes: u64| table::number(bytes as f64 / 1024.0);
    let mut failures = String::new();
    for Row { case, results } in rows {
        for (library, result) in results {
            let mut cells = vec![
                case.scenario.name.to_owned(),
                count(case.participants as u64),
                count(case.items as u64),
                library.to_string(),
            ];
            match result {
                Ok(cost) => cells.extend([
                    count(cost.traffic.total_requests()),
                    count(cost.traffic.heartbeats),
                    count(cost.traffic.events),
                    kib(cost.traffic.sent_bytes),
                    kib(cost.traffic.received_bytes),
                    table::with_thousands_separators(cost.cpu.as_secs_f64() * 1e3),
                    table::optional(cost.stall_ms),
                ]),
                Err(BenchError::TimedOut(_)) => cells.push(status(result).to_owned()),
                Err(error) => {
                    cells.push(status(result).to_owned());
                    failures += &format!("\n{library}, {case}: {error}\n");
                }
            }
            output.add_row(cells);
        }
    }
    format!(
        "{}, timeout {:?}\n\n{}{failures}",
        plan.server,
        plan.timeout,
        output.text()
    )
}

/// Returns the results as JSON.
pub(crate) fn json(plan: &Plan, rows: &[Row]) -> Value {
    let rows = rows.iter().map(|Row { case, results }| {
        let mut entry = json!({
            "scenario": case.scenario.name,
            "participants": case.participants,
            "items": case.items,
        });
        for (library, result) in results {
            entry[library.to_string()] = match result {
                Ok(cost) => json!({
                    "status": status(result),
                    "requests": cost.traffic.total_requests(),
                    "requests_by_type": cost.traffic.requests,
                    "heartbeats": cost.traffic.heartbeats,
                    "events": cost.traffic.events,
                    "sent_bytes": cost.traffic.sent_bytes,
                    "received_bytes": cost.traffic.received_bytes,
                    "elapsed_ms": cost.elapsed.as_secs_f64() * 1e3,
                    "cpu_ms": cost.cpu.as_secs_f64() * 1e3,
                    "stall_ms": cost.stall_ms,
                }),
                Err(error) => json!({ "status": status(result), "error": error.to_string() }),
            };
        }
        entry
    });
    json!({
        "server": plan.server,
        "timeout_s": plan.timeout.as_secs_f64(),
        "scaling": rows.collect::<Vec<_>>(),
    })
}
