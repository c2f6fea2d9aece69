//! The `compare` subcommand, which runs the same workloads on `zk-server` and Apache ZooKeeper.
//!
//! Every server is started twice: once with fsync enabled and once with it disabled. For each
//! workload, the servers are warmed up and then measured over several rounds in alternating order.
//! The null server and the machine's raw loopback, disk and memory performance are measured as
//! well. The report lists the median and range of each result and shows which goals are met.
//!
//! An earlier build of `zk-server` can be included as a baseline, to show the effect of a change.
//! The two builds are compared round by round, because the machine's speed varies between rounds.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use testkit::tls::Certificates;

use crate::error::{BenchResult, Context};
use crate::load::workload::{Span, Workload};
use crate::machine::limits::Limits;
use crate::machine::procfs;
use crate::report::goals::{GOALS, Goal, Metric, Verdict};
use crate::report::table::{self, Table};
use crate::sample::{Sample, Spread};
use crate::server::{Fsync, Programs, Server, ServerKind};
use crate::suites::warm_up;

pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) workloads: Vec<Workload>,
    pub(crate) kinds: Vec<ServerKind>,
    pub(crate) span: Span,
    /// Whether the measured requests use mutual TLS.
    pub(crate) tls: bool,
}

/// Per-round samples, keyed by workload index, fsync mode and server.
#[derive(Default)]
pub(crate) struct Results {
    samples: BTreeMap<(usize, Fsync, ServerKind), Vec<Sample>>,
    startup_ms: BTreeMap<ServerKind, Vec<f64>>,
    limits: Vec<Limits>,
}

/// Returns `true` if `workload` should be run for the given server kind and fsync mode.
fn should_run(kind: ServerKind, fsync: Fsync, workload: Workload) -> bool {
    match (kind, fsync) {
        (ServerKind::Null, Fsync::On) => false,
        (ServerKind::Null, Fsync::Off) => workload.supports_null_server(),
        (_, Fsync::On) => true,
        // With fsync off, run only the pipelined create workloads and the workloads that have a
        // goal for this mode.
        (_, Fsync::Off) => {
            GOALS
                .iter()
                .any(|goal| goal.fsync == Fsync::Off && goal.workload == workload.name())
                || matches!(workload, Workload::Create { window, .. } if workload.writes() && window > 1)
        }
    }
}

/// Runs the comparison, keeping scratch data under `dir`.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Results> {
    programs.require(&plan.kinds)?;
    bar.set_length(2 * plan.workloads.len() as u64);
    let mut results = Results::default();
    bar.set_message("limits");
    for _ in 0..plan.rounds {
        let limits = Limits::measure(&dir.join("limits"), Duration::from_millis(500))?;
        results.limits.push(limits);
    }
    let certificates = plan.tls.then(Certificates::generate);
    for fsync in [Fsync::On, Fsync::Off] {
        let scratch = tempfile::Builder::new().prefix("servers-").tempdir_in(dir);
        let scratch =
            scratch.with_context(|| format!("create a directory in {}", dir.display()))?;
        let (mut servers, mut endpoints) = (Vec::new(), BTreeMap::new());
        for (index, kind) in plan.kinds.iter().enumerate() {
            let data_dir = scratch.path().join(index.to_string());
            let mut server = Server::prepare(*kind, &data_dir, fsync)?;
            if let Some(certificates) = &certificates {
                endpoints.insert(*kind, server.enable_tls(certificates)?);
            }
            let start = Instant::now();
            server.launch(programs)?;
            server.wait_until_serving("/")?;
            let starts = results.startup_ms.entry(*kind).or_default();
            starts.push(start.elapsed().as_secs_f64() * 1e3);
            servers.push(server);
        }
        for (index, workload) in plan.workloads.iter().enumerate() {
            bar.set_message(format!("{}, {fsync}", workload.name()));
            let is_included = |server: &&Server| should_run(server.kind, fsync, *workload);
            let mut order: Vec<_> = servers.iter().filter(is_included).collect();
            let measure = |server: &Server, span| -> BenchResult<Sample> {
                let run = workload.run_over(endpoints.get(&server.kind), server.target(), span)?;
                // Delete the nodes that this run created. Otherwise, the faster server would start
                // the next run with a larger data tree.
                run.clean_up()?;
                Ok(run.sample)
            };
            for server in order
                .iter()
                .filter(|server| server.kind != ServerKind::Null)
            {
                let label = format!("{}, {fsync}, {}", server.kind, workload.name());
                let step = || Ok(measure(server, warm_up::STEP)?.rate);
                warm_up::until_stable(label, warm_up::min_duration(server.kind), step)?;
            }
            for _ in 0..plan.rounds {
                for server in &order {
                    let samples = results.samples.entry((index, fsync, server.kind));
                    samples.or_default().push(measure(server, plan.span)?);
                }
                order.reverse();
            }
            bar.inc(1);
        }
        servers.into_iter().for_each(Server::kill);
    }
    Ok(results)
}

impl Results {
    fn samples_for(&self, index: usize, fsync: Fsync, kind: ServerKind) -> &[Sample] {
        self.samples
            .get(&(index, fsync, kind))
            .map_or(&[], Vec::as_slice)
    }

    fn rate(&self, index: usize, fsync: Fsync, kind: ServerKind) -> Option<Spread> {
        Spread::of(
            self.samples_for(index, fsync, kind)
                .iter()
                .map(|sample| sample.rate),
        )
    }

    fn p50(&self, index: usize, fsync: Fsync, kind: ServerKind) -> Option<Spread> {
        Spread::of(
            self.samples_for(index, fsync, kind)
                .iter()
                .filter_map(|sample| sample.latency)
                .map(|latency| latency.p50),
        )
    }

    fn cpu(&self, index: usize, fsync: Fsync, kind: ServerKind) -> Option<Spread> {
        Spread::of(
            self.samples_for(index, fsync, kind)
                .iter()
                .filter_map(|sample| sample.cpu_us),
        )
    }

    /// Computes the metric for `goal`, using the median results across all rounds. Returns `None`
    /// if a required measurement is missing.
    fn goal_value(&self, plan: &Plan, goal: &Goal) -> Option<f64> {
        let index = plan
            .workloads
            .iter()
            .position(|workload| workload.name() == goal.workload)?;
        let rate = |kind, fsync| self.rate(index, fsync, kind).map(|rate| rate.median);
        let p50 = |kind, fsync| self.p50(index, fsync, kind).map(|p50| p50.median);
        match goal.metric {
            Metric::RateToApache => {
                Some(rate(ServerKind::Ours, goal.fsync)? / rate(ServerKind::Apache, goal.fsync)?)
            }
            Metric::ApacheLatencyToOurs => {
                Some(p50(ServerKind::Apache, goal.fsync)? / p50(ServerKind::Ours, goal.fsync)?)
            }
            Metric::RateToNull => {
                Some(rate(ServerKind::Ours, goal.fsync)? / rate(ServerKind::Null, Fsync::Off)?)
            }
            Metric::LatencyToNull => {
                Some(p50(ServerKind::Ours, goal.fsync)? / p50(ServerKind::Null, Fsync::Off)?)
            }
            Metric::AboveFloorUs => {
                let sync = Spread::of(self.limits.iter().map(|limits| limits.sync_zeroed_us))?;
                Some(
                    p50(ServerKind::Ours, goal.fsync)?
                        - p50(ServerKind::Null, Fsync::Off)?
                        - sync.median,
                )
            }
            Metric::CpuUs => self
                .cpu(index, goal.fsync, ServerKind::Ours)
                .map(|cpu| cpu.median),
            Metric::TailRatio => {
                let samples = self
                    .samples_for(index, goal.fsync, ServerKind::Ours)
                    .iter()
                    .filter_map(|sample| sample.latency);
                Spread::of(samples.map(|latency| latency.p999 / latency.p50))
                    .map(|tail| tail.median)
            }
        }
    }

    /// Formats the report as text tables.
    pub(crate) fn text(&self, plan: &Plan) -> String {
        let mut out = format!(
            "{}, load {}, {} rounds\n\n",
            procfs::machine(),
            procfs::load_average(),
            plan.rounds
        );
        out.push_str(&limits_table(&self.limits).text());
        out.push('\n');
        let mut rows = Table::new(&[
            "workload",
            "server",
            "rate/s",
            "p50 us",
            "p99 us",
            "CPU us/op",
            "rate / Apache's",
            "generator cores",
        ]);
        for (index, workload) in plan.workloads.iter().enumerate() {
            for fsync in [Fsync::On, Fsync::Off] {
                for kind in [
                    ServerKind::Ours,
                    ServerKind::Baseline,
                    ServerKind::Apache,
                    ServerKind::Null,
                ] {
                    let samples = self.samples_for(index, fsync, kind);
                    if samples.is_empty() {
                        continue;
                    }
                    let rate = self.rate(index, fsync, kind);
                    let ratio = match kind {
                        ServerKind::Apache => None,
                        _ => rate
                            .zip(self.rate(index, fsync, ServerKind::Apache))
                            .map(|(ours, apache)| ours.median / apache.median),
                    };
                    let p99 = Spread::of(
                        samples
                            .iter()
                            .filter_map(|sample| sample.latency)
                            .map(|latency| latency.p99),
                    );
                    let generator = Spread::of(samples.iter().map(|sample| sample.generator_cores));
                    let mode = if kind == ServerKind::Null {
                        String::new()
                    } else {
                        format!(", {fsync}")
                    };
                    rows.add_row(vec![
                        format!("{}{mode}", workload.name()),
                        kind.to_string(),
                        table::spread(rate),
                        table::spread(self.p50(index, fsync, kind)),
                        table::optional(p99.map(|p99| p99.median)),
                        table::spread(self.cpu(index, fsync, kind)),
                        table::optional(ratio),
                        table::optional(generator.map(|cores| cores.median)),
                    ]);
                }
            }
        }
        out.push_str(&rows.text());
        out.push('\n');
        let mut starts = Table::new(&["time from startup to first read, ms", ""]);
        for (kind, millis) in &self.startup_ms {
            starts.add_row(vec![
                kind.to_string(),
                table::spread(Spread::of(millis.iter().copied())),
            ]);
        }
        out.push_str(&starts.text());
        out.push('\n');
        if plan.tls {
            out.push_str("The measured requests used TLS 1.3 with AES-128-GCM.\n");
        } else {
            out.push_str(&self.goals_table(plan).text());
        }
        if plan.kinds.contains(&ServerKind::Baseline) {
            out.push('\n');
            out.push_str(&self.baseline_table(plan).text());
        }
        out
    }

    /// Computes the ratio of the `zk-server` result to the baseline result for each round. Returns
    /// the median and range of the ratios.
    fn baseline_ratio(
        &self,
        index: usize,
        fsync: Fsync,
        value: impl Fn(&Sample) -> Option<f64>,
    ) -> Option<Spread> {
        let ours = self.samples_for(index, fsync, ServerKind::Ours).iter();
        let rounds = ours.zip(self.samples_for(index, fsync, ServerKind::Baseline));
        Spread::of(rounds.filter_map(|(ours, baseline)| Some(value(ours)? / value(baseline)?)))
    }

    fn baseline_table(&self, plan: &Plan) -> Table {
        let mut rows = Table::new(&["zk-server / baseline", "rate", "p50", "CPU per operation"]);
        for (index, workload) in plan.workloads.iter().enumerate() {
            for fsync in [Fsync::On, Fsync::Off] {
                let rate = self.baseline_ratio(index, fsync, |sample| Some(sample.rate));
                if rate.is_none() {
                    continue;
                }
                let p50 = self.baseline_ratio(index, fsync, |sample| Some(sample.latency?.p50));
                let cpu = self.baseline_ratio(index, fsync, |sample| sample.cpu_us);
                rows.add_row(vec![
                    format!("{}, {fsync}", workload.name()),
                    table::spread(rate),
                    table::spread(p50),
                    table::spread(cpu),
                ]);
            }
        }
        rows
    }

    fn goals_table(&self, plan: &Plan) -> Table {
        let mut rows = Table::new(&["goal", "metric", "value", "must", "aim", "verdict"]);
        for goal in GOALS {
            let Some(value) = self.goal_value(plan, &goal) else {
                continue;
            };
            let verdict =
                Verdict::evaluate(value, goal.metric.higher_is_better(), goal.must, goal.aim);
            rows.add_row(vec![
                format!("{}, {}", goal.workload, goal.fsync),
                goal.metric.text().to_owned(),
                table::number(value),
                table::optional(goal.must),
                table::optional(goal.aim),
                verdict.text(goal.aim.is_some()).to_owned(),
            ]);
        }
        rows
    }

    /// Returns the results as JSON, including the samples from each round.
    pub(crate) fn json(&self, plan: &Plan) -> Value {
        let entries = self.samples.iter().map(|((index, fsync, kind), samples)| {
            json!({
                "workload": plan.workloads[*index].name(),
                "forcing": *fsync == Fsync::On,
                "server": kind.to_string(),
                "rate": self.rate(*index, *fsync, *kind).map(Spread::json),
                "p50_us": self.p50(*index, *fsync, *kind).map(Spread::json),
                "server_cpu_us": self.cpu(*index, *fsync, *kind).map(Spread::json),
                "rounds": samples.iter().map(Sample::json).collect::<Vec<_>>(),
            })
        });
        // The goals apply to plaintext.
        let goals = GOALS.iter().filter(|_| !plan.tls).filter_map(|goal| {
            let value = self.goal_value(plan, goal)?;
            let verdict =
                Verdict::evaluate(value, goal.metric.higher_is_better(), goal.must, goal.aim);
            Some(json!({
                "workload": goal.workload,
                "forcing": goal.fsync == Fsync::On,
                "measure": goal.metric.text(),
                "value": value,
                "must": goal.must,
                "aim": goal.aim,
                "verdict": verdict.text(goal.aim.is_some()),
            }))
        });
        let starts = self
            .startup_ms
            .iter()
            .map(|(kind, millis)| json!({ "server": kind.to_string(), "ms": millis }));
        json!({
            "machine": procfs::machine(),
            "load": procfs::load_average(),
            "limits": self.limits.iter().map(Limits::json).collect::<Vec<_>>(),
            "results": entries.collect::<Vec<_>>(),
            "tls": plan.tls,
            "starts": starts.collect::<Vec<_>>(),
            "goals": goals.collect::<Vec<_>>(),
        })
    }
}

/// Formats the machine's loopback, disk and memory performance as a table, summarized across all
/// rounds.
pub(crate) fn limits_table(limits: &[Limits]) -> Table {
    let cell = |field: fn(&Limits) -> f64| table::spread(Spread::of(limits.iter().map(field)));
    let mut rows = Table::new(&["hardware performance during this run", ""]);
    rows.add_row(vec![
        "loopback round trip of 100 B, p50 us".into(),
        cell(|limits| limits.round_trip_us),
    ]);
    rows.add_row(vec![
        "4 KiB write + fdatasync, preallocated file, p50 us".into(),
        cell(|limits| limits.sync_zeroed_us),
    ]);
    rows.add_row(vec![
        "4 KiB write + fdatasync, growing file, p50 us".into(),
        cell(|limits| limits.sync_growing_us),
    ]);
    rows.add_row(vec![
        "memcpy of 64 MiB blocks, GiB/s".into(),
        cell(|limits| limits.memcpy_gib),
    ]);
    rows
}
