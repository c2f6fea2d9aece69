//! `shell`: how long a command takes at the command line, and a script of many lines, with `zk` and with ZooKeeper's own `zkCli.sh`, in turn, on one
//! server. The time is that of the process, from its start to its end.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome, Tried};
use crate::goals::Verdict;
use crate::procfs;
use crate::sample::Spread;
use crate::server::{Forcing, Kind, Programs, Server};
use crate::table::{self, Table};

/// Where Debian's package has it.
const ZKCLI: &str = "/usr/share/zookeeper/bin/zkCli.sh";
const SHELLS: [&str; 2] = ["zk", "zkCli.sh 3.8"];
/// What one command may take at most, as a part of the other's time: no Java has to start.
const MUST: f64 = 0.1;
/// The same for a script, whose lines wait for the server.
const MUST_SCRIPT: f64 = 1.0;

/// What to measure.
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    /// The lines of the script.
    pub(crate) lines: usize,
    pub(crate) kinds: Vec<Kind>,
}

/// What took how many milliseconds, with both shells, by round.
pub(crate) struct Row {
    kind: Kind,
    what: String,
    must: f64,
    took: [Vec<f64>; 2],
}

/// Runs both shells in turn on each server.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> Outcome<Vec<Row>> {
    programs.require(&plan.kinds)?;
    let this = std::env::current_exe().tried(|| "find this program".into())?;
    let shells = [this.with_file_name("zk"), PathBuf::from(ZKCLI)];
    let remedies = [
        "build it with `cargo build -p zk-cli` in the same profile",
        "install Debian's package zookeeper",
    ];
    for (shell, remedy) in shells.iter().zip(remedies) {
        if !shell.exists() {
            let text = format!("{} is missing: {remedy}", shell.display());
            return Err(Failure::Missing(text));
        }
    }
    let scratch = tempfile::Builder::new().prefix("shell-").tempdir_in(dir);
    let scratch = scratch.tried(|| format!("create a directory in {}", dir.display()))?;
    bar.set_length((plan.kinds.len() * plan.rounds * 2) as u64);
    let mut rows = Vec::new();
    for (at, kind) in plan.kinds.iter().enumerate() {
        let data = scratch.path().join(format!("server-{at}"));
        let (server, _) = Server::start(*kind, programs, &data, Forcing::Off)?;
        let server_at = server.target().addr.to_string();
        let works = [
            ("one command: ls /".to_owned(), "ls /\n".to_owned()),
            (
                format!("a script of {} lines", plan.lines),
                script(plan.lines),
            ),
        ];
        for (what, script) in works {
            let is_command = script.lines().count() == 1;
            let must = if is_command { MUST } else { MUST_SCRIPT };
            let mut row = Row {
                kind: *kind,
                what,
                must,
                took: [Vec::new(), Vec::new()],
            };
            for round in 0..plan.rounds {
                bar.set_message(format!("{kind}: {}", row.what));
                let mut turns: Vec<_> = shells.iter().zip(&mut row.took).enumerate().collect();
                // Whoever is first finds a server that is at rest.
                turns.rotate_left(round % 2);
                for (which, (shell, took)) in turns {
                    let mut command = Command::new(shell);
                    command.args(["-server", &server_at]);
                    match (is_command, which) {
                        (true, _) => command.args(script.split_whitespace()),
                        (false, 0) => command.arg("shell"),
                        (false, _) => &mut command,
                    };
                    took.push(timed(command, if is_command { "" } else { &script })?);
                }
                bar.inc(1);
            }
            rows.push(row);
        }
        server.kill();
    }
    Ok(rows)
}

/// Writes and reads a node, and ends without one.
fn script(lines: usize) -> String {
    let pairs = (0..lines.saturating_sub(3) / 2)
        .map(|number| format!("set /zk-bench-shell {number}\nget /zk-bench-shell\n"));
    let pairs: String = pairs.collect();
    format!("create /zk-bench-shell x\n{pairs}deleteall /zk-bench-shell\nquit\n")
}

/// Milliseconds.
fn timed(mut command: Command, input: &str) -> Outcome<f64> {
    let name = format!("{:?}", command.get_program());
    let begun = Instant::now();
    let process = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut process = process.spawn().tried(|| format!("start {name}"))?;
    let mut stdin = process.stdin.take().expect("it is a pipe");
    stdin
        .write_all(input.as_bytes())
        .tried(|| format!("write to {name}"))?;
    drop(stdin);
    let status = process.wait().tried(|| format!("wait for {name}"))?;
    let took = begun.elapsed().as_secs_f64() * 1e3;
    match status.success() {
        true => Ok(took),
        false => Err(Failure::Deviation(format!("{name} ended with {status}"))),
    }
}

/// The figures, and the goals.
pub(crate) fn text(plan: &Plan, rows: &[Row]) -> String {
    let [ours, theirs] = SHELLS.map(|shell| format!("{shell}, ms"));
    let mut lines = Table::new(&["server", "what", &ours, &theirs, "ratio", "must", "verdict"]);
    for row in rows {
        let [ours, theirs] = row
            .took
            .each_ref()
            .map(|took| Spread::of(took.iter().copied()));
        let ratio = ours
            .zip(theirs)
            .map(|(ours, theirs)| ours.median / theirs.median);
        let verdict =
            ratio.map(|ratio| Verdict::of(ratio, false, Some(row.must), None).text(false));
        lines.row(vec![
            row.kind.to_string(),
            row.what.clone(),
            table::spread(ours),
            table::spread(theirs),
            table::optional(ratio),
            table::number(row.must),
            verdict.unwrap_or("-").to_owned(),
        ]);
    }
    let (machine, load, rounds) = (procfs::machine(), procfs::load_average(), plan.rounds);
    format!(
        "{machine}, load {load}, {rounds} rounds\n\n{}",
        lines.text()
    )
}

/// Everything, each round by itself.
pub(crate) fn json(rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        let [ours, theirs] = &row.took;
        json!({ "server": row.kind.to_string(), "what": row.what, SHELLS[0]: ours, SHELLS[1]: theirs })
    });
    let rows: Vec<_> = rows.collect();
    json!({ "machine": procfs::machine(), "load": procfs::load_average(), "shells": rows })
}
