//! The `compare` subcommand, which runs the same workloads on `zk-server` and Apache ZooKeeper.
//!
//! Every server is started once per fsync mode. For each workload, the servers are warmed up and
//! then measured over several rounds in alternating order.

use crate::error::BenchResult;
use crate::load::workload::{Span, Workload};
use crate::report::Figures;
use crate::server::{Fsync, Server};
use crate::suites::{Harness, warm_up};

/// Compares ensembles of `members`, or standalone servers if that is one.
pub(crate) fn run(
    harness: &Harness,
    members: usize,
    workloads: &[Workload],
    span: Span,
) -> BenchResult<Figures> {
    harness.programs.require(&harness.kinds)?;
    let mut figures = Figures::default();
    for &fsync in &harness.fsync_modes {
        let scratch = harness.scratch()?;
        let mut servers = Vec::new();
        for (index, kind) in harness.kinds.iter().enumerate() {
            let dir = scratch.path().join(index.to_string());
            servers.push(Server::start(
                *kind,
                members,
                &harness.programs,
                &dir,
                fsync,
            )?);
        }
        for workload in workloads {
            if fsync == Fsync::Off && !workload.is_write {
                continue;
            }
            let measure = |index: usize, span| workload.run(servers[index].target(), span);
            let label = format!("{workload}, {fsync}");
            for (index, kind) in harness.kinds.iter().enumerate() {
                let step = || Ok(measure(index, warm_up::STEP)?.rate);
                let minimum = warm_up::min_duration(*kind, members);
                warm_up::until_stable(format!("{}, {label}", servers[index].name), minimum, step)?;
            }
            for index in harness.turns(servers.len()) {
                let sample = measure(index, span)?;
                figures.add_sample(&label, &servers[index].name, &sample);
            }
        }
    }
    Ok(figures)
}
