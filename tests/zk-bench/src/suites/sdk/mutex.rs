//! The `mutex` benchmark, which compares `InterProcessMutex` with an equivalent lock that uses raw
//! ZooKeeper operations.
//!
//! The two implementations are measured in turn against the same server. Each contender has its own
//! session, and all contenders share one thread. A contender that acquires the lock releases it
//! immediately and tries to acquire it again. Handoff latency is the time from a call to `release`
//! until the next contender returns from `acquire`.

use std::net::SocketAddr;
use std::path::Path;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::error::{BenchResult, Context};
use crate::load::workload::{Span, Workload};
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::{Sample, Spread};
use crate::server::{Fsync, Programs, Server, ServerKind};
use crate::suites::sdk::recipes::{self, Load, Recipe};
use crate::suites::warm_up;

const RAW: &str = "raw operations";
const RECIPE: &str = "InterProcessMutex";

/// Runs the lock contention workload with `InterProcessMutex`.
fn run_recipe(addr: SocketAddr, contenders: usize, span: Span) -> BenchResult<Sample> {
    let result = recipes::run(&Load {
        server: addr.to_string(),
        path: format!("/zk-bench-mutex-{:016x}", fastrand::u64(..)),
        recipe: Recipe::Mutex,
        contenders,
        span,
    })?;
    Ok(Sample {
        rate: result.rate,
        latency: result.handoff,
        cpu_us: None,
        generator_cores: result.cores,
    })
}

/// The results for one combination of lock implementation, server and fsync mode. Holds one sample
/// per round.
pub(crate) struct Row {
    implementation: &'static str,
    kind: ServerKind,
    fsync: Fsync,
    samples: Vec<Sample>,
}

impl Row {
    fn spread(&self, field: impl Fn(&Sample) -> Option<f64>) -> Option<Spread> {
        Spread::of(self.samples.iter().filter_map(field))
    }

    fn p50(&self) -> Option<Spread> {
        self.spread(|sample| sample.latency.map(|latency| latency.p50))
    }
}

/// Benchmark parameters.
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) contenders: usize,
    pub(crate) kinds: Vec<ServerKind>,
    pub(crate) span: Span,
}

/// Runs both implementations against each server kind, with fsync on and off.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Vec<Row>> {
    programs.require(&plan.kinds)?;
    let mut rows = Vec::new();
    let modes = [Fsync::On, Fsync::Off];
    bar.set_length((plan.kinds.len() * modes.len() * plan.rounds) as u64);
    for kind in &plan.kinds {
        for fsync in modes {
            let scratch = tempfile::Builder::new().prefix("server-").tempdir_in(dir);
            let scratch =
                scratch.with_context(|| format!("create a directory in {}", dir.display()))?;
            let (server, _) = Server::start(*kind, programs, scratch.path(), fsync)?;
            let contenders = plan.contenders;
            let lock = Workload::Lock { contenders };
            let step = || Ok(lock.run(server.target(), warm_up::STEP)?.sample.rate);
            warm_up::until_stable(
                format!("{kind}, {fsync}"),
                warm_up::min_duration(*kind),
                step,
            )?;
            let mut pair = [RAW, RECIPE].map(|implementation| Row {
                implementation,
                kind: *kind,
                fsync,
                samples: Vec::new(),
            });
            for round in 0..plan.rounds {
                bar.set_message(format!("{kind}, {fsync}: round {}", round + 1));
                let target = server.target();
                pair[0].samples.push(lock.run(target, plan.span)?.sample);
                pair[1]
                    .samples
                    .push(run_recipe(target.addr, plan.contenders, plan.span)?);
                bar.inc(1);
            }
            rows.extend(pair);
            server.kill();
        }
    }
    Ok(rows)
}

/// Formats the report, including the recipe's handoff latency relative to raw operations.
pub(crate) fn text(rows: &[Row]) -> String {
    let mut report = Table::new(&[
        "server",
        "implementation",
        "grants/s",
        "handoff p50 us",
        "client cores",
        "p50 / raw",
        "verdict",
    ]);
    let mut raw = None;
    for row in rows {
        let p50 = row.p50().map(|p50| p50.median);
        let (ratio, verdict) = if row.implementation == RAW {
            raw = p50;
            (None, String::new())
        } else {
            let ratio = p50.zip(raw).map(|(recipe, raw)| recipe / raw);
            let verdict = ratio
                .map(|ratio| Verdict::evaluate(ratio, false, Some(1.2), Some(1.05)).text(true));
            (
                ratio,
                format!("{} (must 1.2, aim 1.05)", verdict.unwrap_or("-")),
            )
        };
        report.add_row(vec![
            format!("{}, {}", row.kind, row.fsync),
            row.implementation.to_owned(),
            table::spread(row.spread(|sample| Some(sample.rate))),
            table::spread(row.p50()),
            table::spread(row.spread(|sample| Some(sample.generator_cores))),
            table::optional(ratio),
            verdict,
        ]);
    }
    format!(
        "{}, load {}\n\n{}",
        procfs::machine(),
        procfs::load_average(),
        report.text()
    )
}

/// Returns the per-round samples as JSON.
pub(crate) fn json(rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        json!({
            "way": row.implementation,
            "server": row.kind.to_string(),
            "forcing": row.fsync == Fsync::On,
            "rounds": row.samples.iter().map(Sample::json).collect::<Vec<_>>(),
        })
    });
    json!({ "machine": procfs::machine(), "load": procfs::load_average(), "mutex": rows.collect::<Vec<_>>() })
}
