//! `cache`: how long a cache of many nodes takes until it is live, and how much memory it takes, with `zk-recipes` and with Apache
//! Curator 5.4, in turn, on one server.
//!
//! Each library runs in a separate process, which opens the cache repeatedly until its speed is
//! stable. The measurement is in [`follow`] and in `zk-bench/java/CuratorLoad.java`.

use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use zk_recipes::CuratorCache;

use crate::curator::{Contenders, curator_jars, start_curator};
use crate::failure::{Failure, Outcome, Tried};
use crate::goals::Verdict;
use crate::procfs;
use crate::recipes::{Load, Recipe, connect};
use crate::sample::Spread;
use crate::server::{Forcing, Kind, Programs, Server};
use crate::table::{self, Table};
use crate::warm_up;
use crate::workload::Span;

/// What each node holds.
const DATA: [u8; 100] = [b'x'; 100];
/// How many children a node has. They are created in one transaction.
const CHILDREN: usize = 1000;
/// How many such nodes there are in a part: the caches of Curator 5.4 end at 65,535 nodes (CURATOR-690), and it has one for each part.
const PARENTS: usize = 50;
const PATH: &str = "/zk-bench-cache";

const CLIENTS: [&str; 2] = ["zk-recipes", "Curator 5.4"];

/// Name, field, unit in the figures, and what ours may be at most as a part of Curator's.
const MEASURES: [(&str, &str, f64, Option<f64>); 4] = [
    ("until live, ms", "live_ms", 1.0, Some(0.5)),
    ("process, MiB", "resident", 1_048_576.0, None),
    // The JVM's resident size reflects its heap settings, not the cache.
    ("kept for it, MiB", "kept", 1_048_576.0, Some(0.5)),
    ("client CPU, ms", "cpu_ms", 1.0, None),
];

/// What to measure.
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    pub(crate) rounds: usize,
    pub(crate) kinds: Vec<Kind>,
}

/// The figures of both libraries on one server, by round.
pub(crate) struct Row {
    kind: Kind,
    figures: [Vec<Value>; 2],
}

/// Follows the nodes with `zk-recipes`, and says what that took.
pub(crate) fn follow(load: &Load) -> Outcome<Value> {
    /// Before this process had any cache.
    static BEFORE: OnceLock<u64> = OnceLock::new();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.tried(|| "build a runtime".into())?;
    let failed =
        |error: &dyn std::fmt::Display| Failure::Deviation(format!("a cache failed: {error}"));
    runtime.block_on(async {
        let client = connect(&load.server)
            .await
            .map_err(|error| failed(&error))?;
        let process = std::process::id();
        let before = *BEFORE.get_or_init(|| procfs::resident(process).unwrap_or(0));
        let (cpu, begun) = (procfs::cpu_of(process)?, Instant::now());
        let cache =
            CuratorCache::start(&client, load.path.as_str()).map_err(|error| failed(&error))?;
        cache.wait_live().await.map_err(|error| failed(&error))?;
        let (took, cpu) = (
            begun.elapsed(),
            procfs::cpu_of(process)?.saturating_sub(cpu),
        );
        let resident = procfs::resident(process)?;
        if cache.snapshot().len() != load.contenders {
            return Err(failed(&format!(
                "{} nodes of {}",
                cache.snapshot().len(),
                load.contenders
            )));
        }
        drop(cache);
        client.close().await.map_err(|error| failed(&error))?;
        Ok(json!({
            "live_ms": took.as_secs_f64() * 1e3,
            "resident": resident,
            "kept": resident.saturating_sub(before),
            "cpu_ms": cpu.as_secs_f64() * 1e3,
        }))
    })
}

/// Creates the nodes, and opens caches of them in turn, on each server.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> Outcome<Vec<Row>> {
    let jars = curator_jars()?;
    programs.require(&plan.kinds)?;
    let scratch = tempfile::Builder::new().prefix("cache-").tempdir_in(dir);
    let scratch = scratch.tried(|| format!("create a directory in {}", dir.display()))?;
    bar.set_length((plan.kinds.len() * (plan.rounds + 1)) as u64);
    let mut rows = Vec::new();
    for (at, kind) in plan.kinds.iter().enumerate() {
        // New processes for each server: what one has kept is not the other's.
        let ours = std::env::current_exe().tried(|| "find this program".into())?;
        let mut clients = [
            Contenders::start(Command::new(ours).arg("recipes"))?,
            start_curator(&jars, scratch.path())?,
        ];
        let data = scratch.path().join(format!("server-{at}"));
        let (server, _) = Server::start(*kind, programs, &data, Forcing::Off)?;
        let addr = server.target().addr.to_string();
        bar.set_message(format!("{kind}: creating nodes"));
        let load = Load {
            recipe: Recipe::Cache,
            path: PATH.into(),
            contenders: fill(&addr, plan.nodes)?,
            server: addr,
            span: Span {
                warm: Duration::ZERO,
                measure: Duration::ZERO,
            },
        };
        let mut row = Row {
            kind: *kind,
            figures: [Vec::new(), Vec::new()],
        };
        let minimums = [warm_up::minimum(*kind), warm_up::JVM_MINIMUM];
        for ((client, name), minimum) in clients.iter_mut().zip(CLIENTS).zip(minimums) {
            warm_up::until_stable(format!("{name} on {kind}"), minimum, || {
                let live_ms = client.run(&load)?["live_ms"].as_f64();
                let missing = || Failure::Missing(format!("{name} reported no time"));
                Ok(1e6 / live_ms.ok_or_else(missing)?)
            })?;
        }
        bar.inc(1);
        for round in 1..=plan.rounds {
            bar.set_message(format!("{kind}: round {round}"));
            let mut turns: Vec<_> = clients.iter_mut().zip(&mut row.figures).collect();
            if round % 2 == 1 {
                turns.reverse();
            }
            for (client, figures) in turns {
                figures.push(client.run(&load)?);
            }
            bar.inc(1);
        }
        server.kill();
        rows.push(row);
    }
    Ok(rows)
}

/// Creates so many nodes, or up to a thousand more; returns how many there are in all.
fn fill(server: &str, nodes: usize) -> Outcome<usize> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.tried(|| "build a runtime".into())?;
    let filled = runtime.block_on(async {
        let client = connect(server).await?;
        client.create(PATH, "").await?;
        let parents = nodes.div_ceil(CHILDREN);
        for parent in 0..parents {
            let part = format!("{PATH}/{}", parent / PARENTS);
            if parent % PARENTS == 0 {
                client.create(&part, "").await?;
            }
            let mut multi = client.multi();
            let parent = format!("{part}/{parent:04}");
            multi.create(&parent, "");
            for child in 0..CHILDREN {
                multi.create(format!("{parent}/node-{child:06}"), &DATA[..]);
            }
            multi.commit().await?;
        }
        client.close().await?;
        Ok(1 + parents.div_ceil(PARENTS) + parents * (1 + CHILDREN))
    });
    filled.map_err(|error: zk_client::Error| Failure::Deviation(format!("create nodes: {error}")))
}

impl Row {
    fn all(&self, field: &str, unit: f64) -> [Option<Spread>; 2] {
        self.figures.each_ref().map(|rounds| {
            let values = rounds.iter().filter_map(|figures| figures[field].as_f64());
            Spread::of(values.map(|value| value / unit))
        })
    }
}

/// The figures, and the goals.
pub(crate) fn text(plan: &Plan, rows: &[Row]) -> String {
    let mut lines = Table::new(&[
        "server",
        "what",
        CLIENTS[0],
        CLIENTS[1],
        "ours / Curator's",
        "must",
        "verdict",
    ]);
    for row in rows {
        for (name, field, unit, must) in MEASURES {
            let [ours, curator] = row.all(field, unit);
            let ratio = ours
                .zip(curator)
                .map(|(ours, curator)| ours.median / curator.median);
            let judged = ratio.filter(|_| must.is_some());
            let verdict = judged.map(|ratio| Verdict::of(ratio, false, must, None).text(false));
            lines.row(vec![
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
        DATA.len(),
        lines.text()
    )
}

/// Everything, each round by itself.
pub(crate) fn json(plan: &Plan, rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        let [ours, curator] = &row.figures;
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
    fn a_cache_is_judged_by_time_and_memory() {
        let figures =
            |ms, resident| json!({ "live_ms": ms, "resident": resident, "kept": 1, "cpu_ms": 1 });
        let row = Row {
            kind: Kind::Ours,
            figures: [vec![figures(50, 600)], vec![figures(100, 1000)]],
        };
        let plan = Plan {
            nodes: 1,
            rounds: 1,
            kinds: vec![Kind::Ours],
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
            ["until live", "process", "kept"].map(verdict),
            ["must", "-", "SHORT"]
        );
    }
}
