//! The run that `docs/performance.md` publishes.
//!
//! [`run`] measures and writes a results file. [`render`] turns that file into the page's tables
//! and charts, so that they always show the same run.

pub(crate) mod render;
mod svg;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{Span, Workload};
use crate::machine::awake::IdleLoops;
use crate::machine::procfs;
use crate::report::Figures;
use crate::server::{Fsync, ServerKind};
use crate::suites::sdk::{caches, client, curator, scenarios};
use crate::suites::{Harness, compare};

/// The results file, relative to the documentation directory.
const RESULTS_FILE: &str = "charts/results.json";
/// The share of the machine's CPU time that other processes may use.
const MAX_BUSY_SHARE: f64 = 0.1;
const IDLE_CHECK_DURATION: Duration = Duration::from_secs(2);
const MIN_ROUNDS: usize = 5;
const SPAN: Span = Span {
    warm_up: Duration::from_millis(300),
    measure: Duration::from_secs(1),
};

type Suite = fn(&Harness) -> BenchResult<Figures>;

/// Each suite with its key in the results. `client` is first, so that a missing `zk-bench-peers`
/// fails the run at once.
const SUITES: [(&str, Suite); 5] = [
    ("client", measure_clients),
    ("recipes", measure_recipes),
    ("cache", measure_cache),
    ("standalone", |harness| measure_servers(harness, 1)),
    ("ensemble", |harness| measure_servers(harness, 3)),
];

fn measure_clients(harness: &Harness) -> BenchResult<Figures> {
    let _awake = IdleLoops::start()?;
    client::run(harness, SPAN.measure, true)
}

/// Runs all scenarios together, so that the JVMs of Apache ZooKeeper and Curator warm up only once.
fn measure_recipes(harness: &Harness) -> BenchResult<Figures> {
    // The locks are last, because their overloads and cold keys leave the server with work to do.
    let groups = [scenarios::QUEUES, scenarios::ELECTIONS, scenarios::LOCKS].concat();
    curator::run(
        &with_fsync(harness, &[ServerKind::Apache]),
        &groups,
        &curator::Selection::default(),
        SPAN,
    )
}

fn measure_cache(harness: &Harness) -> BenchResult<Figures> {
    let harness = Harness {
        kinds: vec![ServerKind::Apache],
        ..harness.clone()
    };
    caches::run(&harness, 100_000)
}

fn measure_servers(harness: &Harness, members: usize) -> BenchResult<Figures> {
    let workloads = [(false, 4, 64), (true, 4, 64), (true, 1, 1)];
    let workloads = workloads.map(|(is_write, conns, window)| Workload {
        is_write,
        conns,
        window,
    });
    let span = Span {
        measure: Duration::from_secs(2),
        ..SPAN
    };
    compare::run(
        &with_fsync(harness, &harness.kinds),
        members,
        &workloads,
        span,
    )
}

/// Returns a harness that measures `kinds`, and only with fsync.
fn with_fsync(harness: &Harness, kinds: &[ServerKind]) -> Harness {
    Harness {
        kinds: kinds.to_vec(),
        fsync_modes: vec![Fsync::On],
        ..harness.clone()
    }
}

/// Runs the suites, saves the results in `docs` after each, and renders them.
///
/// With `resume`, skips the suites whose results are already saved.
pub(crate) fn run(harness: &Harness, docs: &Path, resume: bool) -> BenchResult<()> {
    if cfg!(debug_assertions) {
        return Err(BenchError::Setup(
            "refusing to publish the results of a debug build".into(),
        ));
    }
    if harness.rounds < MIN_ROUNDS {
        return Err(BenchError::Setup(format!(
            "refusing to publish fewer than {MIN_ROUNDS} rounds"
        )));
    }
    harness.programs.require(&harness.kinds)?;
    let setup = json!({
        "machine": procfs::machine(),
        "disk": procfs::disk(&harness.dir)?,
        "commit": current_commit()?,
        "server": harness.programs.name(ServerKind::Apache)?,
        "library": harness.programs.curator_name()?,
        "rounds": harness.rounds.to_string(),
    });
    let mut results = if resume {
        read_results(docs)?
    } else {
        let date = format!("{:.0}", jiff::Timestamp::now());
        json!({ "date": date, "setup": setup })
    };
    if results["setup"] != setup {
        return Err(BenchError::Setup(format!(
            "cannot resume: the saved results are from {}, but this is {setup}",
            results["setup"]
        )));
    }
    require_idle_machine()?;
    for (name, suite) in SUITES {
        if results.get(name).is_some() {
            continue;
        }
        let figures = suite(harness)?;
        println!("{}", figures.text());
        require_idle_machine()?;
        results[name] = figures.json();
        write(&docs.join(RESULTS_FILE), &format!("{results:#}\n"))?;
    }
    render::run(docs)
}

/// Returns the commit that is checked out. The version number does not identify the measured code,
/// because it stays the same between releases.
fn current_commit() -> BenchResult<String> {
    let output = Command::new("git")
        .args(["rev-parse", "--short=8", "HEAD"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .with_context(|| "run git".to_owned())?;
    if !output.status.success() {
        return Err(BenchError::Setup(format!(
            "failed to find the current commit: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Checks a few times, because a suite's files may still be being flushed or deleted.
fn require_idle_machine() -> BenchResult<()> {
    for _ in 0..3 {
        if procfs::busy_share(IDLE_CHECK_DURATION)? <= MAX_BUSY_SHARE {
            return Ok(());
        }
    }
    Err(BenchError::Setup(
        "the machine is busy; stop other programs and try again".into(),
    ))
}

fn read_results(docs: &Path) -> BenchResult<Value> {
    let file = docs.join(RESULTS_FILE);
    serde_json::from_str(&read(&file)?)
        .map_err(|error| BenchError::Setup(format!("failed to parse {}: {error}", file.display())))
}

fn read(file: &Path) -> BenchResult<String> {
    fs::read_to_string(file).with_context(|| format!("read {}", file.display()))
}

fn write(file: &Path, content: &str) -> BenchResult<()> {
    fs::write(file, content).with_context(|| format!("write {}", file.display()))
}
