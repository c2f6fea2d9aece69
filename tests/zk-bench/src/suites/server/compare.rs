//! The `compare` subcommand, which runs the same workloads on `zk-server` and Apache ZooKeeper.
//!
//! Every server is started twice: once with fsync enabled and once with it disabled. For each
//! workload, the servers are warmed up and then measured over several rounds in alternating order.

use serde_json::json;
use testkit::tls::Certificates;

use crate::error::BenchResult;
use crate::load::workload::{Span, Workload};
use crate::report::{Figures, Report};
use crate::sample::Sample;
use crate::server::{Fsync, Server};
use crate::suites::{Harness, warm_up};

/// Runs the comparison. If `tls` is set, the measured requests use mutual TLS.
pub(crate) fn run(
    harness: &Harness,
    workloads: &[Workload],
    span: Span,
    tls: bool,
) -> BenchResult<Report> {
    harness.programs.require(&harness.kinds)?;
    let certificates = tls.then(Certificates::generate);
    let (mut figures, mut results) = (Figures::default(), Vec::new());
    for fsync in [Fsync::On, Fsync::Off] {
        let scratch = harness.scratch()?;
        let mut servers = Vec::new();
        for (index, kind) in harness.kinds.iter().enumerate() {
            let mut server =
                Server::prepare(*kind, &scratch.path().join(index.to_string()), fsync)?;
            let endpoint = certificates.as_ref().map(|files| server.enable_tls(files));
            let endpoint = endpoint.transpose()?;
            server.launch(&harness.programs)?;
            server.wait_until_serving("/")?;
            servers.push((server, endpoint));
        }
        for (position, workload) in workloads.iter().enumerate() {
            if fsync == Fsync::Off && !workload.writes() {
                continue;
            }
            let measure = |index: usize, span| -> BenchResult<Sample> {
                let (server, endpoint) = &servers[index];
                let run = workload.run_over(endpoint.as_ref(), server.target(), span)?;
                // Otherwise, the faster server would start the next run with a larger data tree.
                run.clean_up()?;
                Ok(run.sample)
            };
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
    let json = json!({ "results": results, "tls": tls });
    Ok(Report::new(&figures.text(), json))
}
