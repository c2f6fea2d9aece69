//! The `shell` benchmark, which compares how long `zk` and ZooKeeper's `zkCli.sh` take to run a
//! single command and a long script.
//!
//! The two shells are run in turn against the same server. Each measurement is the wall-clock time
//! from process start to exit.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::error::{BenchError, BenchResult, Context};
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::Spread;
use crate::server::{Fsync, Programs, Server, ServerKind};

/// The path at which Debian's `zookeeper` package installs `zkCli.sh`.
const ZKCLI: &str = "/usr/share/zookeeper/bin/zkCli.sh";
const SHELLS: [&str; 2] = ["zk", "zkCli.sh 3.8"];
/// The maximum time that `zk` may take for a single command, as a fraction of `zkCli.sh`'s time
/// (including JVM startup).
const MAX_COMMAND_RATIO: f64 = 0.1;
/// The maximum time that `zk` may take for a script, as a fraction of `zkCli.sh`'s time. Both
/// shells spend most of that time on round trips to the server.
const MAX_SCRIPT_RATIO: f64 = 1.0;

/// Benchmark parameters.
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    /// Number of lines in the script.
    pub(crate) lines: usize,
    pub(crate) kinds: Vec<ServerKind>,
}

/// The run times of both shells for one combination of server and input, with one entry per round.
pub(crate) struct Row {
    kind: ServerKind,
    label: String,
    max_ratio: f64,
    times_ms: [Vec<f64>; 2],
}

/// Runs the benchmark against each server kind, alternating between the two shells.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Vec<Row>> {
    programs.require(&plan.kinds)?;
    let exe = std::env::current_exe().with_context(|| "locate the current executable".into())?;
    let shells = [exe.with_file_name("zk"), PathBuf::from(ZKCLI)];
    let hints = [
        "build it with `cargo build -p zk-cli` in the same profile",
        "install the Debian package `zookeeper`",
    ];
    for (shell, hint) in shells.iter().zip(hints) {
        if !shell.exists() {
            let text = format!("{} not found; {hint}", shell.display());
            return Err(BenchError::Setup(text));
        }
    }
    let scratch = tempfile::Builder::new().prefix("shell-").tempdir_in(dir);
    let scratch = scratch.with_context(|| format!("create a directory in {}", dir.display()))?;
    bar.set_length((plan.kinds.len() * plan.rounds * 2) as u64);
    let mut rows = Vec::new();
    for (index, kind) in plan.kinds.iter().enumerate() {
        let data_dir = scratch.path().join(format!("server-{index}"));
        let (server, _) = Server::start(*kind, programs, &data_dir, Fsync::Off)?;
        let server_addr = server.target().addr.to_string();
        let cases = [
            ("one command: ls /".to_owned(), "ls /\n".to_owned()),
            (
                format!("a script of {} lines", plan.lines),
                build_script(plan.lines),
            ),
        ];
        for (label, script) in cases {
            let is_command = script.lines().count() == 1;
            let max_ratio = if is_command {
                MAX_COMMAND_RATIO
            } else {
                MAX_SCRIPT_RATIO
            };
            let mut row = Row {
                kind: *kind,
                label,
                max_ratio,
                times_ms: [Vec::new(), Vec::new()],
            };
            for round in 0..plan.rounds {
                bar.set_message(format!("{kind}: {}", row.label));
                let mut turns: Vec<_> = shells.iter().zip(&mut row.times_ms).enumerate().collect();
                // Alternate which shell runs first, for fairness. The shell that runs first finds
                // the server idle, and the second one does not.
                turns.rotate_left(round % 2);
                for (shell_index, (shell, times_ms)) in turns {
                    let mut command = Command::new(shell);
                    command.args(["-server", &server_addr]);
                    match (is_command, shell_index) {
                        (true, _) => command.args(script.split_whitespace()),
                        (false, 0) => command.arg("shell"),
                        (false, _) => &mut command,
                    };
                    times_ms.push(run_timed(command, if is_command { "" } else { &script })?);
                }
                bar.inc(1);
            }
            rows.push(row);
        }
        server.kill();
    }
    Ok(rows)
}

/// Returns a script that creates a node, repeatedly sets and gets it, and then deletes it.
fn build_script(lines: usize) -> String {
    let pairs = (0..lines.saturating_sub(3) / 2)
        .map(|number| format!("set /zk-bench-shell {number}\nget /zk-bench-shell\n"));
    let pairs: String = pairs.collect();
    format!("create /zk-bench-shell x\n{pairs}deleteall /zk-bench-shell\nquit\n")
}

/// Runs `command` with `input` on stdin and returns the elapsed time in milliseconds.
fn run_timed(mut command: Command, input: &str) -> BenchResult<f64> {
    let name = format!("{:?}", command.get_program());
    let start = Instant::now();
    let process = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut process = process.spawn().with_context(|| format!("start {name}"))?;
    let mut stdin = process.stdin.take().expect("stdin is piped");
    stdin
        .write_all(input.as_bytes())
        .with_context(|| format!("write to {name}"))?;
    drop(stdin);
    let status = process.wait().with_context(|| format!("wait for {name}"))?;
    let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
    match status.success() {
        true => Ok(elapsed_ms),
        false => Err(BenchError::Validation(format!("{name} failed ({status})"))),
    }
}

/// Formats the report, showing whether each goal was met.
pub(crate) fn text(plan: &Plan, rows: &[Row]) -> String {
    let [ours, theirs] = SHELLS.map(|shell| format!("{shell}, ms"));
    let mut report = Table::new(&[
        "server", "input", &ours, &theirs, "ratio", "must", "verdict",
    ]);
    for row in rows {
        let [ours, theirs] = row
            .times_ms
            .each_ref()
            .map(|times_ms| Spread::of(times_ms.iter().copied()));
        let ratio = ours
            .zip(theirs)
            .map(|(ours, theirs)| ours.median / theirs.median);
        let verdict = ratio
            .map(|ratio| Verdict::evaluate(ratio, false, Some(row.max_ratio), None).text(false));
        report.add_row(vec![
            row.kind.to_string(),
            row.label.clone(),
            table::spread(ours),
            table::spread(theirs),
            table::optional(ratio),
            table::number(row.max_ratio),
            verdict.unwrap_or("-").to_owned(),
        ]);
    }
    let (machine, load, rounds) = (procfs::machine(), procfs::load_average(), plan.rounds);
    format!(
        "{machine}, load {load}, {rounds} rounds\n\n{}",
        report.text()
    )
}

/// Returns the per-round times as JSON.
pub(crate) fn json(rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        let [ours, theirs] = &row.times_ms;
        json!({ "server": row.kind.to_string(), "what": row.label, SHELLS[0]: ours, SHELLS[1]: theirs })
    });
    let rows: Vec<_> = rows.collect();
    json!({ "machine": procfs::machine(), "load": procfs::load_average(), "shells": rows })
}
