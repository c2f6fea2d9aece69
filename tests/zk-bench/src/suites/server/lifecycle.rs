//! The `start`, `memory` and `recovery` subcommands, which measure startup time, memory use and
//! crash recovery time.

use std::process::Command;
use std::time::Instant;

use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{BlockingConn, BufferSize, ConnPool};
use crate::load::{wire, workload};
use crate::machine::procfs;
use crate::report::Report;
use crate::server::{Fsync, Server, ServerKind};
use crate::suites::Harness;

#[expect(
    clippy::cast_precision_loss,
    reason = "memory sizes are far below 2^52 bytes"
)]
pub(super) fn ratio(numerator: u64, denominator: usize) -> f64 {
    numerator as f64 / denominator as f64
}

/// Measures the time from process start to the first successful read, with an empty data directory.
pub(crate) fn start(harness: &Harness) -> BenchResult<Report> {
    harness.run_rounds(|kind, dir, figures| {
        let (server, time) = Server::start(kind, &harness.programs, dir, Fsync::On)?;
        figures.add("startup to first read, ms", kind, time.as_secs_f64() * 1e3);
        server.kill();
        Ok(())
    })
}

/// Measures the resident memory of an idle server, and the memory cost per idle session and per
/// 100-byte node.
pub(crate) fn memory(harness: &Harness, nodes: usize, sessions: usize) -> BenchResult<Report> {
    harness.run_rounds(|kind, dir, figures| {
        let (server, _) = Server::start(kind, &harness.programs, dir, Fsync::On)?;
        let idle = procfs::resident_bytes(server.pid())?;
        figures.add("idle RSS, MiB", kind, ratio(idle, 1 << 20));

        let mut pool = ConnPool::new()?;
        pool.open_sessions(server.target().addr, sessions, BufferSize::Small)?;
        let sessions_rss = procfs::resident_bytes(server.pid())?.saturating_sub(idle);
        figures.add(
            "RSS per idle session, B",
            kind,
            ratio(sessions_rss, sessions),
        );
        drop(pool);
        server.kill();

        let dir = dir.join("filled");
        let (server, _) = Server::start(kind, &harness.programs, &dir, Fsync::On)?;
        let before = procfs::resident_bytes(server.pid())?;
        let filled = workload::fill(server.target().addr, nodes)?;
        let nodes_rss = procfs::resident_bytes(server.pid())?.saturating_sub(before);
        figures.add(
            "RSS per node of 100 B, B",
            kind,
            ratio(nodes_rss, filled.nodes),
        );
        if kind == ServerKind::Apache
            && let Some(live) = live_heap(server.pid())
        {
            figures.add(
                "total live heap per node of 100 B, B",
                kind,
                ratio(live, filled.nodes),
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
pub(crate) fn recovery(harness: &Harness, nodes: usize, kills: usize) -> BenchResult<Report> {
    harness.run_rounds(|kind, dir, figures| {
        let (mut server, _) = Server::start(kind, &harness.programs, dir, Fsync::On)?;
        let filled = workload::fill(server.target().addr, nodes)?;
        for _ in 0..kills {
            server.kill();
            let start = Instant::now();
            server = Server::spawn(kind, &harness.programs, dir, Fsync::On)?;
            server.wait_until_serving(&filled.last_path)?;
            let time = start.elapsed().as_secs_f64() * 1e3;
            figures.add(
                "SIGKILL, start, first read of the last node, ms",
                kind,
                time,
            );
            let found = count_descendants(&server, &filled.root)?;
            ensure!(
                found == filled.nodes + 4,
                "found {found} nodes after recovery, but the server had acknowledged {} creates",
                filled.nodes + 4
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
