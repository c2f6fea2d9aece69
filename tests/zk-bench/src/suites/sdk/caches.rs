//! The `cache` subcommand, which measures the initial load time and memory use of a large cache.
//!
//! It compares `zk-recipes` with Apache Curator, alternating between them on the same server.
//! Each library runs in a separate process and warms up by reopening the cache until the load time
//! is stable. The measurements are taken in [`measure_cache`] and in
//! `tests/zk-bench/java/CuratorLoad.java`.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use zk_recipes::cache::CuratorCache;

use crate::error::{BenchError, BenchResult};
use crate::load::workload::Span;
use crate::machine::procfs;
use crate::report::Figures;
use crate::server::{Fsync, Server};
use crate::suites::sdk::curator::start_libraries;
use crate::suites::sdk::load::{Load, Recipe, connect, runtime};
use crate::suites::{Harness, warm_up};

const NODE_DATA: [u8; 100] = [b'x'; 100];
/// Number of leaf nodes under each parent. A parent and its leaves are created in one `multi`.
const CHILDREN_PER_PARENT: usize = 1000;
/// Number of parent nodes in each shard (subtree) of the test tree.
///
/// A Curator 5.4 cache is limited to 65,535 nodes (CURATOR-690), so the Curator benchmark opens one
/// cache per shard.
const PARENTS_PER_SHARD: usize = 50;
const PATH: &str = "/zk-bench-cache";

/// The label, JSON field and divisor of each reported metric.
const METRICS: [(&str, &str, f64); 4] = [
    ("initial load ms", "live_ms", 1.0),
    ("client CPU ms", "cpu_ms", 1.0),
    ("cache memory MiB", "kept", 1_048_576.0),
    // A JVM's RSS depends on its heap settings more than on the cache.
    ("process RSS MiB", "resident", 1_048_576.0),
];

/// Loads the test tree into a `zk-recipes` cache and returns the load time, memory use and CPU
/// time.
pub(crate) fn measure_cache(load: &Load) -> BenchResult<Value> {
    /// The RSS of this process before it opened its first cache.
    static BASELINE_RSS: OnceLock<u64> = OnceLock::new();
    let failed =
        |error: &dyn std::fmt::Display| BenchError::Validation(format!("cache error: {error}"));
    runtime()?.block_on(async {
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
pub(crate) fn run(harness: &Harness, nodes: usize) -> BenchResult<Figures> {
    harness.programs.require(&harness.kinds)?;
    let mut figures = Figures::default();
    for kind in &harness.kinds {
        let scratch = harness.scratch()?;
        // Start new client processes for each server, so that memory retained from the previous run
        // is not counted.
        let mut clients = start_libraries(&harness.programs, scratch.path())?;
        let data_dir = scratch.path().join("server");
        let server = Server::start(*kind, 1, &harness.programs, &data_dir, Fsync::Off)?;
        let addr = server.target().addr.to_string();
        let load = Load {
            recipe: Recipe::Cache,
            path: PATH.into(),
            contenders: create_nodes(&addr, nodes)?,
            server: addr,
            span: Span {
                warm_up: Duration::ZERO,
                measure: Duration::ZERO,
            },
        };
        let minimums = [warm_up::min_duration(*kind, 1), warm_up::JVM_MIN_DURATION];
        for (client, minimum) in clients.iter_mut().zip(minimums) {
            let name = client.name.clone();
            warm_up::until_stable(format!("{name} on {}", server.name), minimum, || {
                let live_ms = client.run(&load)?["live_ms"].as_f64();
                let missing = || BenchError::Setup(format!("{name} did not report a load time"));
                Ok(1e6 / live_ms.ok_or_else(missing)?)
            })?;
        }
        for index in harness.turns(clients.len()) {
            let result = clients[index].run(&load)?;
            for (label, field, unit) in METRICS {
                if let Some(value) = result[field].as_f64() {
                    figures.add(&server.name, label, &clients[index].name, value / unit);
                }
            }
        }
    }
    Ok(figures)
}

/// Creates the test tree and returns its total node count, including parent nodes.
///
/// The number of leaves is `nodes`, rounded up to a multiple of 1,000.
fn create_nodes(server: &str, nodes: usize) -> BenchResult<usize> {
    let created = runtime()?.block_on(async {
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
