//! The `client` subcommand, which benchmarks client libraries against the null server.
//!
//! The libraries are measured one at a time, each in its own process. `zk-client` runs in
//! `zk-client-probe`. The other libraries are built by the separate `tests/zk-bench/peers` package, to
//! keep their dependencies out of the workspace. All libraries run the workload in
//! `client_load.rs`.
//!
//! The built-in load generator is also measured. It does not use a client library, so it shows the
//! best performance possible with this server and transport.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{Span, Workload};
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::Spread;
use crate::server::{Fsync, Programs, Server, ServerKind};

const OURS: &str = "zk-client";
const RAW: &str = "raw protocol";
const PEERS: [&str; 3] = ["zookeeper-client", "tokio-zookeeper", "zookeeper-async"];
/// The window sizes (numbers of requests in flight) to benchmark. A window of 1 is used to measure
/// latency, and the larger windows are used to measure throughput.
const WINDOWS: [usize; 3] = [1, 64, 512];

pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) duration: Duration,
    /// Path to `zk-bench-peers`, or `None` to skip the third-party clients.
    pub(crate) peers: Option<PathBuf>,
}

/// The results for one client library and window size, with one entry per round.
pub(crate) struct Row {
    client: &'static str,
    window: usize,
    rounds: Vec<Value>,
}

impl Row {
    fn spread(&self, field: &str) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| round[field].as_f64()))
    }
}

/// Locates `zk-client-probe`, which is built alongside this executable.
fn find_probe() -> BenchResult<PathBuf> {
    let sibling = std::env::current_exe()
        .with_context(|| "locate the current executable".into())?
        .with_file_name("zk-client-probe");
    if sibling.is_file() {
        return Ok(sibling);
    }
    Err(BenchError::Setup(format!(
        "{} not found; build it with `cargo build -p zk-bench` using the same profile",
        sibling.display()
    )))
}

/// Locates `zk-bench-peers` next to this executable or in its package's release directory.
pub(crate) fn find_peers() -> BenchResult<PathBuf> {
    let sibling = std::env::current_exe()
        .with_context(|| "locate the current executable".into())?
        .with_file_name("zk-bench-peers");
    let built = Path::new("tests/zk-bench/peers/target/release/zk-bench-peers");
    let candidates = [sibling.as_path(), built];
    let found = candidates.into_iter().find(|path| path.is_file());
    found.map(Path::to_path_buf).ok_or_else(|| {
        BenchError::Setup(
            "zk-bench-peers not found; build it with `cargo build --release --manifest-path \
             tests/zk-bench/peers/Cargo.toml`, pass its path with --peers, or use --without-peers"
                .into(),
        )
    })
}

/// Starts a null server and measures every client against it.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Vec<Row>> {
    let probe = find_probe()?;
    let scratch = tempfile::Builder::new()
        .prefix("null-")
        .tempdir_in(dir)
        .with_context(|| format!("create a directory in {}", dir.display()))?;
    let (server, _) = Server::start(ServerKind::Null, programs, scratch.path(), Fsync::Off)?;
    let addr = server.target().addr.to_string();
    let mut clients = vec![RAW, OURS];
    if plan.peers.is_some() {
        clients.extend(PEERS);
    }
    let mut rows: Vec<Row> = Vec::new();
    for window in WINDOWS {
        rows.extend(clients.iter().map(|client| Row {
            client,
            window,
            rounds: Vec::new(),
        }));
    }
    bar.set_length((rows.len() * plan.rounds) as u64);
    for round in 0..plan.rounds {
        for row in &mut rows {
            bar.set_message(format!(
                "round {}: {}, {} in flight",
                round + 1,
                row.client,
                row.window
            ));
            let result = match row.client {
                RAW => run_raw_protocol(&server, row.window, plan.duration)?,
                OURS => run_client_process(&probe, None, &addr, row.window, plan.duration)?,
                peer => {
                    let program = plan
                        .peers
                        .as_deref()
                        .expect("peer rows exist only when the peers binary is set");
                    run_client_process(program, Some(peer), &addr, row.window, plan.duration)?
                }
            };
            row.rounds.push(result);
            bar.inc(1);
        }
    }
    server.kill();
    Ok(rows)
}

fn run_client_process(
    program: &Path,
    client: Option<&str>,
    addr: &str,
    window: usize,
    duration: Duration,
) -> BenchResult<Value> {
    let mut command = Command::new(program);
    command.args(client).args([
        addr,
        &window.to_string(),
        &duration.as_secs_f64().to_string(),
    ]);
    let output = command
        .output()
        .with_context(|| format!("run {}", program.display()))?;
    let parsed = serde_json::from_slice(&output.stdout)
        .ok()
        .filter(|_| output.status.success());
    parsed.ok_or_else(|| {
        BenchError::Validation(format!(
            "{command:?} produced no valid results ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        ))
    })
}

fn run_raw_protocol(server: &Server, window: usize, duration: Duration) -> BenchResult<Value> {
    let span = Span {
        warm_up: Duration::from_millis(300),
        measure: duration,
    };
    let sample = Workload::Data {
        sets_per_ten: 0,
        conns: 1,
        window,
    }
    .run(server.target(), span)?
    .sample;
    Ok(json!({
        "rate": sample.rate,
        "cpu_us": sample.generator_cores * 1e6 / sample.rate,
        "p50_us": sample.latency.map(|latency| latency.p50),
    }))
}

/// Formats the results and goals as tables.
pub(crate) fn text(rows: &[Row]) -> String {
    let mut out = format!("{}, load {}\n\n", procfs::machine(), procfs::load_average());
    let mut output = Table::new(&[
        "client",
        "in flight",
        "gets/s",
        "client CPU us/op",
        "p50 us",
        "resident MiB",
    ]);
    for row in rows {
        let resident = row
            .spread("resident")
            .map(|bytes| bytes.median / f64::from(1 << 20));
        output.add_row(vec![
            row.client.to_owned(),
            row.window.to_string(),
            table::spread(row.spread("rate")),
            table::spread(row.spread("cpu_us")),
            table::spread(row.spread("p50_us")),
            table::optional(resident),
        ]);
    }
    out.push_str(&output.text());
    out.push('\n');
    out.push_str(&goals_table(rows).text());
    out
}

fn goals_table(rows: &[Row]) -> Table {
    let median = |client: &str, window: usize, field: &str| {
        let row = rows
            .iter()
            .find(|row| row.client == client && row.window == window)?;
        row.spread(field).map(|spread| spread.median)
    };
    let mut output = Table::new(&["goal", "value", "must", "aim", "verdict"]);
    let mut add_goal =
        |label: String, value: Option<f64>, higher_is_better: bool, must: f64, aim: Option<f64>| {
            let Some(value) = value else { return };
            let verdict =
                Verdict::evaluate(value, higher_is_better, Some(must), aim).text(aim.is_some());
            output.add_row(vec![
                label,
                table::number(value),
                table::number(must),
                table::optional(aim),
                verdict.to_owned(),
            ]);
        };
    for (window, aim) in [(64, 800_000.0), (512, 1_500_000.0)] {
        let ours = median(OURS, window, "rate");
        let best = PEERS
            .iter()
            .filter_map(|peer| median(peer, window, "rate"))
            .max_by(f64::total_cmp);
        add_goal(
            format!("{window} in flight: rate relative to the fastest other client"),
            ours.zip(best).map(|(ours, best)| ours / best),
            true,
            2.0,
            None,
        );
        // This goal is an absolute rate, not a ratio. It is only meaningful on an idle machine that
        // is comparable to the one used to set the goal.
        add_goal(
            format!("{window} in flight: rate"),
            ours,
            true,
            0.0,
            Some(aim),
        );
        add_goal(
            format!("{window} in flight: CPU us/op"),
            median(OURS, window, "cpu_us"),
            false,
            2.5,
            Some(1.0),
        );
    }
    let ratio = median(OURS, 1, "p50_us")
        .zip(median(RAW, 1, "p50_us"))
        .map(|(ours, raw)| ours / raw);
    add_goal(
        "1 in flight: p50 relative to the raw protocol".into(),
        ratio,
        false,
        20.0 / 15.0,
        Some(17.0 / 15.0),
    );
    let resident = median(OURS, 512, "resident").map(|bytes| bytes / f64::from(1 << 20));
    add_goal(
        "512 in flight: resident MiB".into(),
        resident,
        false,
        5.0,
        None,
    );
    output
}

/// Returns the per-round results as JSON.
pub(crate) fn json(rows: &[Row]) -> Value {
    let rows = rows
        .iter()
        .map(|row| json!({ "client": row.client, "in_flight": row.window, "rounds": row.rounds }));
    json!({ "machine": procfs::machine(), "load": procfs::load_average(), "clients": rows.collect::<Vec<_>>() })
}
