//! The `cache` subcommand, which measures the initial load time and memory use of a large cache.
//!
//! It compares `zk-recipes` with Apache Curator 5.4, alternating between them on the same server.
//! Each library runs in a separate process and warms up by reopening the cache until the load time
//! is stable. The measurements are taken in [`measure_cache`] and in
//! `tests/zk-bench/java/CuratorLoad.java`.

use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use zk_recipes::CuratorCache;

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::Span;
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::Spread;
use crate::server::{Fsync, Programs, Server, ServerKind};
use crate::suites::sdk::curator::{LoadProcess, curator_jars, start_curator};
use crate::suites::sdk::recipes::{Load, Recipe, connect};
use crate::suites::warm_up;

const NODE_DATA: [u8; 100] = [b'x'; 100];
/// Number of leaf nodes under each parent. A parent and its leaves are created in one `multi`.
const CHILDREN_PER_PARENT: usize = 1000;
/// Number of parent nodes in each shard (subtree) of the test tree.
///
/// A Curator 5.4 cache is limited to 65,535 nodes (CURATOR-690), so the Curator benchmark opens one
/// cache per shard.
const PARENTS_PER_SHARD: usize = 50;
const PATH: &str = "/zk-bench-cache";

const CLIENTS: [&str; 2] = ["zk-recipes", "Curator 5.4"];

/// The metrics shown in the report.
///
/// Each entry is `(label, field, divisor, max_ratio)`. The value is read from the JSON field
/// `field` and divided by `divisor` for display. `max_ratio` is the highest acceptable ratio of the
/// `zk-recipes` result to the Curator result.
const METRICS: [(&str, &str, f64, Option<f64>); 4] = [
    ("initial load, ms", "live_ms", 1.0, Some(0.5)),
    ("process RSS, MiB", "resident", 1_048_576.0, None),
    // The memory goal applies to this metric rather than to RSS, because a JVM's RSS depends on its
    // heap settings, not on the cache.
    ("cache memory, MiB", "kept", 1_048_576.0, Some(0.5)),
    ("client CPU, ms", "cpu_ms", 1.0, None),
];

pub(crate) struct Plan {
    pub(crate) nodes: usize,
    pub(crate) rounds: usize,
    pub(crate) kinds: Vec<ServerKind>,
}

/// The results for both libraries on one server, with one entry per round.
pub(crate) struct Row {
    kind: ServerKind,
    results: [Vec<Value>; 2],
}

/// Loads the test tree into a `zk-recipes` cache and returns the load time, memory use and CPU
/// time.
pub(crate) fn measure_cache(load: &Load) -> BenchResult<Value> {
    /// The RSS of this process before it opened its first cache.
    static BASELINE_RSS: OnceLock<u64> = OnceLock::new();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.with_context(|| "build a runtime".into())?;
    let failed =
        |error: &dyn std::fmt::Display| BenchError::Validation(format!("cache error: {error}"));
    runtime.block_on(async {
        let client = connect(&load.server)
            .await
            .map_err(|error| failed(&error))?;
        let process = std::process::id();
        let before = *BASELINE_RSS.get_or_init(|| procfs::resident_bytes(process).unwrap_or(0));
        let (cpu, start) = (procfs::process_cpu_time(process)?, Instant::now());
        let cache =
            CuratorCache::start(&client, load.path.as_str()).map_err(|error| failed(&error))?;
        cache.wait_live().await.map_err(|error| failed(&error))?;
        let (elapsed, cpu) = (
            start.elapsed(),
            procfs::process_cpu_time(process)?.saturating_sub(cpu),
        );
        let resident = procfs::resident_bytes(process)?;
        if cache.snapshot().len() != load.contenders {
            return Err(failed(&format!(
                "loaded {} nodes, expected {}",
                cache.snapshot().len(),
                load.contenders
            )));
        }
        drop(cache);
        client.close().await.map_err(|error| failed(&error))?;
        Ok(json!({
            "live_ms": elapsed.as_secs_f64() * 1e3,
            "resident": resident,
            "kept": resident.saturating_sub(before),
            "cpu_ms": cpu.as_secs_f64() * 1e3,
        }))
    })
}

/// Runs the cache benchmark. For each server, creates the test tree and then measures the two
/// libraries in turn.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Vec<Row>> {
    let jars = curator_jars()?;
    programs.require(&plan.kinds)?;
    let scratch = tempfile::Builder::new().prefix("cache-").tempdir_in(dir);
    let scratch = scratch.with_context(|| format!("create a directory in {}", dir.display()))?;
    bar.set_length((plan.kinds.len() * (plan.rounds + 1)) as u64);
    let mut rows = Vec::new();
    for (index, kind) in plan.kinds.iter().enumerate() {
        // Start new client processes for each server, so that memory retained from the previous run
        // is not counted.
        let exe =
            std::env::current_exe().with_context(|| "locate the current executable".into())?;
        let mut clients = [
            LoadProcess::start(Command::new(exe).arg("recipes"))?,
            start_curator(&jars, scratch.path())?,
        ];
        let data_dir = scratch.path().join(format!("server-{index}"));
        let (server, _) = Server::start(*kind, programs, &data_dir, Fsync::Off)?;
        let addr = server.target().addr.to_string();
        bar.set_message(format!("{kind}: creating nodes"));
        let load = Load {
            recipe: Recipe::Cache,
            path: PATH.into(),
            contenders: create_nodes(&addr, plan.nodes)?,
            server: addr,
            span: Span {
                warm_up: Duration::ZERO,
                measure: Duration::ZERO,
            },
        };
        let mut row = Row {
            kind: *kind,
            results: [Vec::new(), Vec::new()],
        };
        let minimums = [warm_up::min_duration(*kind), warm_up::JVM_MIN_DURATION];
        for ((client, name), minimum) in clients.iter_mut().zip(CLIENTS).zip(minimums) {
            warm_up::until_stable(format!("{name} on {kind}"), minimum, || {
                let live_ms = client.run(&load)?["live_ms"].as_f64();
                let missing = || BenchError::Setup(format!("{name} did not report a load time"));
                Ok(1e6 / live_ms.ok_or_else(missing)?)
            })?;
        }
        bar.inc(1);
        for round in 1..=plan.rounds {
            bar.set_message(format!("{kind}: round {round}"));
            let mut order: Vec<_> = clients.iter_mut().zip(&mut row.results).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            for (client, results) in order {
                results.push(client.run(&load)?);
            }
            bar.inc(1);
        }
        server.kill();
        rows.push(row);
    }
    Ok(rows)
}

/// Creates the test tree and returns its total node count, including parent nodes.
///
/// The number of leaves is `nodes`, rounded up to a multiple of 1,000.
fn create_nodes(server: &str, nodes: usize) -> BenchResult<usize> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.with_context(|| "build a runtime".into())?;
    let created = runtime.block_on(async {
        let client = connect(server).await?;
        client.create(PATH, "").await?;
        let parents = nodes.div_ceil(CHILDREN_PER_PARENT);
        for parent in 0..parents {
            let shard = format!("{PATH}/{}", parent / PARENTS_PER_SHARD);
            if parent % PARENTS_PER_SHARD == 0 {
                client.create(&shard, "").await?;
            }
            let mut multi = client.multi();
            let parent = format!("{shard}/{parent:04}");
            multi.create(&parent, "");
            for child in 0..CHILDREN_PER_PARENT {
                multi.create(format!("{parent}/node-{child:06}"), &NODE_DATA[..]);
            }
            multi.commit().await?;
        }
        client.close().await?;
        Ok(1 + parents.div_ceil(PARENTS_PER_SHARD) + parents * (1 + CHILDREN_PER_PARENT))
    });
    created.map_err(|error: zk_client::Error| {
        BenchError::Validation(format!("failed to create the test tree: {error}"))
    })
}

impl Row {
    fn spreads(&self, field: &str, unit: f64) -> [Option<Spread>; 2] {
        self.results.each_ref().map(|rounds| {
            let values = rounds.iter().filter_map(|result| result[field].as_f64());
            Spread::of(values.map(|value| value / unit))
        })
    }
}

/// Formats the results as a table that also shows whether each goal was met.
pub(crate) fn text(plan: &Plan, rows: &[Row]) -> String {
    let mut output = Table::new(&[
        "server",
        "metric",
        CLIENTS[0],
        CLIENTS[1],
        "ours / Curator's",
        "must",
        "verdict",
    ]);
    for row in rows {
        for (name, field, unit, must) in METRICS {
            let [ours, curator] = row.spreads(field, unit);
            let ratio = ours
                .zip(curator)
                .map(|(ours, curator)| ours.median / curator.median);
            let gated_ratio = ratio.filter(|_| must.is_some());
            let verdict =
                gated_ratio.map(|ratio| Verdict::evaluate(ratio, false, must, None).text(false));
            output.add_row(vec![
                row.kind.to_string(),
                name.to_owned(),
                table::spread(ours),
                table::spread(curator),
                table::optional(ratio),
                table::optional(must),
                verdict.unwrap_or("-").to_owned(),
            ]);
        }
    }
    format!(
        "{}, load {}, {} rounds, {} nodes with {} bytes each\n\n{}",
        procfs::machine(),
        procfs::load_average(),
        plan.rounds,
        plan.nodes,
        NODE_DATA.len(),
        output.text()
    )
}

/// Returns the per-round results as JSON.
pub(crate) fn json(plan: &Plan, rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        let [ours, curator] = &row.results;
        json!({ "server": row.kind.to_string(), CLIENTS[0]: ours, CLIENTS[1]: curator })
    });
    json!({
        "machine": procfs::machine(),
        "load": procfs::load_average(),
        "nodes": plan.nodes,
        "caches": rows.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_load_time_and_cache_memory_are_checked_against_goals() {
        let result =
            |ms, resident| json!({ "live_ms": ms, "resident": resident, "kept": 1, "cpu_ms": 1 });
        let row = Row {
            kind: ServerKind::Ours,
            results: [vec![result(50, 600)], vec![result(100, 1000)]],
        };
        let plan = Plan {
            nodes: 1,
            rounds: 1,
            kinds: vec![ServerKind::Ours],
        };
        let text = text(&plan, &[row]);
        let verdict = |name: &str| {
            let line = text.lines().find(|line| line.contains(name)).unwrap();
            line.trim_end_matches([' ', '|'])
                .rsplit(' ')
                .next()
                .unwrap()
                .to_owned()
        };
        assert_eq!(
            ["initial load", "process RSS", "cache memory"].map(verdict),
            ["must", "-", "SHORT"]
        );
    }
}
