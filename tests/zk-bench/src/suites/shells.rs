//! The `shell` benchmark, which compares how long `zk` and ZooKeeper's `zkCli.sh` take to run a
//! single command and a long script.
//!
//! The two shells are run in turn against the same server. Each measurement is the wall-clock time
//! from process start to exit.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::error::{BenchError, BenchResult, Context};
use crate::report::{Figures, Report};
use crate::server::{Fsync, Server, current_exe};
use crate::suites::Harness;

/// The path at which Debian's `zookeeper` package installs `zkCli.sh`.
const ZKCLI: &str = "/usr/share/zookeeper/bin/zkCli.sh";
const SHELLS: [&str; 2] = ["zk", "zkCli.sh 3.8"];
const SCRIPT_LINES: usize = 1_000;

/// Runs the benchmark against each server kind, alternating between the two shells.
pub(crate) fn run(harness: &Harness) -> BenchResult<Report> {
    harness.programs.require(&harness.kinds)?;
    let shells = [current_exe()?.with_file_name("zk"), PathBuf::from(ZKCLI)];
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
    let mut figures = Figures::default();
    for kind in &harness.kinds {
        let scratch = harness.scratch()?;
        let (server, _) = Server::start(*kind, &harness.programs, scratch.path(), Fsync::Off)?;
        let addr = server.target().addr.to_string();
        // Each case has a label, the arguments for each shell, and the input.
        let cases: [(&str, [&[&str]; 2], String); 2] = [
            ("ls /", [&["ls", "/"], &["ls", "/"]], String::new()),
            ("script", [&["shell"], &[]], build_script()),
        ];
        for (label, args, input) in cases {
            for index in harness.turns(shells.len()) {
                let mut command = Command::new(&shells[index]);
                command.args(["-server", &addr]).args(args[index]);
                let elapsed_ms = run_timed(command, &input)?;
                figures.add(format!("{kind}: {label}, ms"), SHELLS[index], elapsed_ms);
            }
        }
    }
    Ok(figures.report())
}

/// Returns a script that creates a node, repeatedly sets and gets it, and then deletes it.
fn build_script() -> String {
    let pairs = (0..(SCRIPT_LINES - 3) / 2)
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
