//! The `start`, `memory` and `recovery` subcommands, which measure startup time, memory use and
//! crash recovery time.
//!
//! Like `compare`, these subcommands measure the servers in turn, report the median and range of
//! each result, and show which goals are met.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::load::conn::{BlockingConn, BufferSize, ConnPool};
use crate::load::wire;
use crate::load::workload;
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::Spread;
use crate::server::{Fsync, Programs, Server, ServerKind};

/// The measurements of one metric on one server, with one value per round. Also holds the goal for
/// that metric.
pub(crate) struct Series {
    label: &'static str,
    kind: ServerKind,
    values: Vec<f64>,
    bounds: Bounds,
}

/// The goal that `zk-server` should meet for a metric. The first field is the required threshold
/// (`must`), and the second is the stretch goal (`aim`).
#[derive(Clone, Copy)]
pub(super) enum Bounds {
    /// The metric should not exceed the `must` and `aim` thresholds.
    AtMost(f64, f64),
    /// `zk-server` must be at least `must` times faster than Apache ZooKeeper. The `aim` threshold
    /// is an absolute upper limit, not a ratio.
    SpeedupOverApache(f64, f64),
    None,
}

/// The results for every metric and server, in the order they were first recorded.
#[derive(Default)]
pub(crate) struct Results {
    series: Vec<Series>,
}

impl Results {
    pub(super) fn add(
        &mut self,
        label: &'static str,
        kind: ServerKind,
        value: f64,
        bounds: Bounds,
    ) {
        match self
            .series
            .iter_mut()
            .find(|series| series.label == label && series.kind == kind)
        {
            Some(series) => series.values.push(value),
            None => self.series.push(Series {
                label,
                kind,
                values: vec![value],
                bounds,
            }),
        }
    }

    fn median(&self, label: &str, kind: ServerKind) -> Option<f64> {
        let series = self
            .series
            .iter()
            .find(|series| series.label == label && series.kind == kind)?;
        Spread::of(series.values.iter().copied()).map(|spread| spread.median)
    }

    fn verdict(&self, series: &Series) -> String {
        let Some(ours) = self
            .median(series.label, ServerKind::Ours)
            .filter(|_| series.kind == ServerKind::Ours)
        else {
            return String::new();
        };
        match series.bounds {
            Bounds::None => String::new(),
            Bounds::AtMost(must, aim) => {
                let verdict = Verdict::evaluate(ours, false, Some(must), Some(aim)).text(true);
                format!(
                    "{verdict} (must {}, aim {})",
                    table::number(must),
                    table::number(aim)
                )
            }
            Bounds::SpeedupOverApache(must, aim) => {
                match self.median(series.label, ServerKind::Apache) {
                    None => "Apache not measured".to_owned(),
                    Some(apache) => {
                        let ratio = apache / ours;
                        let verdict = if ours <= aim {
                            Verdict::MeetsAim
                        } else {
                            Verdict::evaluate(ratio, true, Some(must), None)
                        };
                        format!(
                            "{}x: {} (must {must}x, aim {})",
                            table::number(ratio),
                            verdict.text(true),
                            table::number(aim)
                        )
                    }
                }
            }
        }
    }

    pub(crate) fn text(&self) -> String {
        let mut rows = Table::new(&["metric", "server", "median [min-max]", "verdict"]);
        let mut sorted: Vec<&Series> = self.series.iter().collect();
        sorted.sort_by_key(|series| {
            (
                self.series
                    .iter()
                    .position(|other| other.label == series.label),
                series.kind,
            )
        });
        for series in sorted {
            let spread = Spread::of(series.values.iter().copied());
            rows.add_row(vec![
                series.label.to_owned(),
                series.kind.to_string(),
                table::spread(spread),
                self.verdict(series),
            ]);
        }
        format!(
            "{}, load {}\n\n{}",
            procfs::machine(),
            procfs::load_average(),
            rows.text()
        )
    }

    pub(crate) fn json(&self) -> Value {
        let entries = self.series.iter().map(|series| {
            json!({ "what": series.label, "server": series.kind.to_string(), "values": series.values, "verdict": self.verdict(series) })
        });
        json!({ "machine": procfs::machine(), "load": procfs::load_average(), "figures": entries.collect::<Vec<_>>() })
    }
}

/// The settings shared by the `start`, `memory`, `recovery` and `snapshots` subcommands.
pub(crate) struct Harness<'a> {
    pub(crate) programs: &'a Programs,
    pub(crate) dir: &'a Path,
    pub(crate) kinds: &'a [ServerKind],
    pub(crate) rounds: usize,
    pub(crate) bar: &'a ProgressBar,
}

impl Harness<'_> {
    /// Calls `measure` once per server in each round, passing it a new temporary directory. The
    /// order of the servers is reversed after each round.
    pub(super) fn run_rounds(
        &self,
        mut measure: impl FnMut(ServerKind, &Path, &mut Results) -> BenchResult<()>,
    ) -> BenchResult<Results> {
        self.programs.require(self.kinds)?;
        self.bar.set_length((self.rounds * self.kinds.len()) as u64);
        let mut results = Results::default();
        for round in 0..self.rounds {
            let mut kinds = self.kinds.to_vec();
            if round % 2 == 1 {
                kinds.reverse();
            }
            for kind in kinds {
                self.bar.set_message(format!("round {}: {kind}", round + 1));
                let scratch = tempfile::Builder::new()
                    .prefix("server-")
                    .tempdir_in(self.dir);
                let scratch = scratch
                    .with_context(|| format!("create a directory in {}", self.dir.display()))?;
                measure(kind, scratch.path(), &mut results)?;
                self.bar.inc(1);
            }
        }
        Ok(results)
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "memory sizes are far below 2^52 bytes"
)]
pub(super) fn ratio(numerator: u64, denominator: usize) -> f64 {
    numerator as f64 / denominator as f64
}

/// Measures the time from process start to the first successful read, with an empty data directory.
pub(crate) fn start(harness: &Harness<'_>) -> BenchResult<Results> {
    harness.run_rounds(|kind, dir, results| {
        let (server, time) = Server::start(kind, harness.programs, dir, Fsync::On)?;
        results.add(
            "startup to first read, ms",
            kind,
            time.as_secs_f64() * 1e3,
            Bounds::AtMost(50.0, 10.0),
        );
        server.kill();
        Ok(())
    })
}

/// Measures the resident memory of an idle server, and the memory cost per idle session and per
/// 100-byte node.
pub(crate) fn memory(harness: &Harness<'_>, nodes: usize, sessions: usize) -> BenchResult<Results> {
    harness.run_rounds(|kind, dir, results| {
        let (server, _) = Server::start(kind, harness.programs, dir, Fsync::On)?;
        let idle = procfs::resident_bytes(server.pid())?;
        results.add(
            "idle RSS, MiB",
            kind,
            ratio(idle, 1 << 20),
            Bounds::AtMost(12.0, 5.0),
        );

        let mut pool = ConnPool::new()?;
        let start = Instant::now();
        pool.open_sessions(server.target().addr, sessions, BufferSize::Small)?;
        let seconds = start.elapsed().as_secs_f64();
        let sessions_rss = procfs::resident_bytes(server.pid())?.saturating_sub(idle);
        results.add(
            "RSS per idle session, B",
            kind,
            ratio(sessions_rss, sessions),
            Bounds::AtMost(1_536.0, 600.0),
        );
        results.add(
            "sessions opened/s",
            kind,
            ratio(sessions as u64, 1) / seconds,
            Bounds::None,
        );
        drop(pool);
        server.kill();

        let dir = dir.join("filled");
        let (server, _) = Server::start(kind, harness.programs, &dir, Fsync::On)?;
        let before = procfs::resident_bytes(server.pid())?;
        let filled = workload::fill(server.target().addr, nodes)?;
        let nodes_rss = procfs::resident_bytes(server.pid())?.saturating_sub(before);
        results.add(
            "RSS per node of 100 B, B",
            kind,
            ratio(nodes_rss, filled.nodes),
            Bounds::AtMost(350.0, 240.0),
        );
        results.add(
            "creates/s while filling, 4x256",
            kind,
            ratio(filled.nodes as u64, 1) / filled.seconds,
            Bounds::None,
        );
        if kind == ServerKind::Apache
            && let Some(live) = live_heap(server.pid())
        {
            results.add(
                "total live heap per node of 100 B, B",
                kind,
                ratio(live, filled.nodes),
                Bounds::None,
            );
        }
        server.kill();
        Ok(())
    })
}

/// Returns the JVM's live heap size in bytes after a full GC, or `None` if `jcmd` is unavailable.
fn live_heap(pid: u32) -> Option<u64> {
    let output = Command::new("jcmd")
        .args([&pid.to_string(), "GC.class_histogram"])
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let total = text.lines().rev().find(|line| line.starts_with("Total"))?;
    total.split_whitespace().nth(2)?.parse().ok()
}

/// Measures crash recovery time for a large data tree.
///
/// Kills the server with SIGKILL and restarts it. Recovery is complete when the most recently
/// created node can be read.
pub(crate) fn recovery(harness: &Harness<'_>, nodes: usize, kills: usize) -> BenchResult<Results> {
    harness.run_rounds(|kind, dir, results| {
        let (mut server, _) = Server::start(kind, harness.programs, dir, Fsync::On)?;
        let filled = workload::fill(server.target().addr, nodes)?;
        for _ in 0..kills {
            server.kill();
            let start = Instant::now();
            server = Server::spawn(kind, harness.programs, dir, Fsync::On)?;
            server.wait_until_serving(&filled.last_path)?;
            let time = start.elapsed().as_secs_f64() * 1e3;
            results.add(
                "SIGKILL, start, first read of the last node, ms",
                kind,
                time,
                Bounds::SpeedupOverApache(3.0, 500.0),
            );
            let found = count_descendants(&server, &filled.root)?;
            ensure!(
                found == filled.nodes + 4,
                "found {found} nodes after recovery, but the server had acknowledged {} creates",
                filled.nodes + 4
            );
            results.add(
                "RSS after recovery, MiB",
                kind,
                ratio(procfs::resident_bytes(server.pid())?, 1 << 20),
                Bounds::None,
            );
        }
        server.kill();
        Ok(())
    })
}

/// Returns the number of descendants of `path`, as reported by the server.
fn count_descendants(server: &Server, path: &str) -> BenchResult<usize> {
    let mut conn = BlockingConn::open(server.target().addr)?;
    let (err, body) = conn.call(wire::get_all_children_number(path))?;
    ensure!(
        err == 0,
        "getAllChildrenNumber failed with error code {err}"
    );
    let count = wire::Cursor::new(&body).int()?;
    conn.close()?;
    usize::try_from(count).map_err(|_| {
        BenchError::Validation(format!(
            "getAllChildrenNumber returned a negative count: {count}"
        ))
    })
}
