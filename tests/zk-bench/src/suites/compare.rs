//! The `compare` subcommand, which runs the same workloads on `zk-server` and Apache ZooKeeper.
//!
//! Every server is started twice: once with fsync enabled and once with it disabled. For each
//! workload, the servers are warmed up and then measured over several rounds in alternating order.

use serde_json::json;

use crate::error::BenchResult;
use crate::load::workload::{Span, Workload};
use crate::report::{Figures, Report};
use crate::server::{Fsync, Server};
use crate::suites::{Harness, warm_up};

/// Runs the comparison.
pub(crate) fn run(harness: &Harness, workloads: &[Workload], span: Span) -> BenchResult<Report> {
    harness.programs.require(&harness.kinds)?;
    let (mut figures, mut results) = (Figures::default(), Vec::new());
    for fsync in [Fsync::On, Fsync::Off] {
        let scratch = harness.scratch()?;
        let mut servers = Vec::new();
        for (index, kind) in harness.kinds.iter().enumerate() {
            let dir = scratch.path().join(index.to_string());
            servers.push(Server::start(*kind, &harness.programs, &dir, fsync)?);
        }
        for (position, workload) in workloads.iter().enumerate() {
            if fsync == Fsync::Off && !workload.is_write {
                continue;
            }
            let measure = |index: usize, span| workload.run(servers[index].target(), span);
            let label = format!("{workload}, {fsync}");
            for (index, kind) in harness.kinds.iter().enumerate() {
                let step = || Ok(measure(index, warm_up::STEP)?.rate);
                let minimum = warm_up::min_duration(*kind);
                warm_up::until_stable(format!("{kind}, {label}"), minimum, step)?;
            }
            let mut rounds = vec![Vec::new(); servers.len()];
            for index in harness.turns(servers.len()) {
                let sample = measure(index, span)?;
                figures.add_sample(&label, harness.kinds[index], &sample);
                rounds[index].push(sample.json());
            }
            for (kind, rounds) in harness.kinds.iter().zip(rounds) {
                let result = json!({
                    "workload": workload.to_string(),
                    "forcing": fsync == Fsync::On,
                    "server": kind.to_string(),
                    "rounds": rounds,
                });
                results.push((position, result));
            }
        }
    }
    // The chart shows the two fsync modes of a workload next to each other.
    results.sort_by_key(|(position, _)| *position);
    let results: Vec<_> = results.into_iter().map(|(_, result)| result).collect();
    let json = json!({ "results": results });
    Ok(Report::new(&figures.text(), json))
}
