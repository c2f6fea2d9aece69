//! The `compare --members N` benchmark, which compares multi-process ensembles of `zk-server` and
//! Apache ZooKeeper.
//!
//! It measures startup time, create throughput, single-write latency, the write pause during a
//! [reconfiguration](reconfig), failover time after the leader is killed, and how long a new member
//! takes to [join](crate::suites::server::member_join).

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::dump::SUPER_DIGEST;
use zk_client::Client;
use zk_client::retry::RetryForever;

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{PIPELINED_CREATES, Run, SINGLE_CREATES, Span, Target};
use crate::machine::limits::{ParallelFsync, parallel_fsync};
use crate::machine::procfs;
use crate::report::goals::Verdict;
use crate::report::table::{self, Table};
use crate::sample::Spread;
use crate::server::{Fsync, Programs, Server, ServerKind, prepare_ensemble};
use crate::suites::server::member_join::{Dataset, JoinResult};
use crate::suites::server::reconfig::{self, Pauses};
use crate::suites::warm_up;

/// Benchmark parameters.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) members: usize,
    pub(crate) kinds: Vec<ServerKind>,
    pub(crate) span: Span,
    /// Number of znodes in the data tree when a new member joins. Zero skips the join benchmark.
    pub(crate) nodes: usize,
}

/// The measurements from one benchmark round on one ensemble.
#[derive(Debug)]
struct Round {
    /// Time from spawning the processes until every member has served a read.
    start_ms: f64,
    /// Total throughput, with clients connected to every member.
    creates_per_sec: f64,
    /// CPU time per create, summed over all members.
    cpu_us: f64,
    /// Median create latency with no concurrent writes.
    write_us: f64,
    /// Median time of one write and fsync with the disk otherwise idle.
    lone_fsync_us: f64,
    /// One fsync per member, all in parallel. Both fsync times are measured immediately before
    /// `write_us`, on the members' disk.
    parallel_fsync: ParallelFsync,
    /// Time from killing the leader until the next write is acknowledged.
    failover_ms: f64,
    pauses: Pauses,
    joined: Option<JoinResult>,
}

/// A metric and its goal, shown as one row of the report.
struct Metric {
    label: &'static str,
    value: fn(&Round) -> Option<f64>,
    goal: Goal,
}

/// The goal that `zk-server` should meet for a metric.
#[derive(Clone, Copy)]
enum Goal {
    AtMost(f64),
    /// An upper limit on the ratio of the `zk-server` result to the Apache ZooKeeper result.
    RatioAtMost(f64),
    RatioAtLeast(f64),
    None,
}

const METRICS: [Metric; 15] = [
    Metric {
        label: "startup (until all members serve reads), ms",
        value: |round| Some(round.start_ms),
        goal: Goal::AtMost(300.0),
    },
    Metric {
        label: "pipelined creates/s, all members",
        value: |round| Some(round.creates_per_sec),
        goal: Goal::RatioAtLeast(12.0),
    },
    Metric {
        label: "CPU per create, all members, us",
        value: |round| Some(round.cpu_us),
        goal: Goal::AtMost(20.0),
    },
    Metric {
        label: "single create, p50 us",
        value: |round| Some(round.write_us),
        goal: Goal::None,
    },
    Metric {
        label: "lone write + fdatasync, preallocated file, p50 us",
        value: |round| Some(round.lone_fsync_us),
        goal: Goal::None,
    },
    Metric {
        label: "fsync floor (a quorum of one fsync per member), p50 us",
        value: |round| Some(round.parallel_fsync.quorum_us),
        goal: Goal::None,
    },
    Metric {
        label: "slowest of one fsync per member, p50 us",
        value: |round| Some(round.parallel_fsync.all_us),
        goal: Goal::None,
    },
    Metric {
        label: "single create / lone fsync",
        value: |round| Some(round.write_us / round.lone_fsync_us),
        goal: Goal::None,
    },
    Metric {
        label: "single create / fsync floor",
        value: |round| Some(round.write_us / round.parallel_fsync.quorum_us),
        goal: Goal::AtMost(1.3),
    },
    Metric {
        label: "failover (from killing the leader to the next write), ms",
        value: |round| Some(round.failover_ms),
        goal: Goal::AtMost(100.0),
    },
    Metric {
        label: "longest write without a reconfig, ms",
        value: |round| Some(round.pauses.idle_ms),
        goal: Goal::None,
    },
    Metric {
        label: "longest write while a follower is removed and added, ms",
        value: |round| Some(round.pauses.follower_ms),
        goal: Goal::RatioAtMost(0.5),
    },
    Metric {
        label: "longest write while the leader is removed and added, ms",
        value: |round| Some(round.pauses.leader_ms),
        goal: Goal::RatioAtMost(0.5),
    },
    Metric {
        label: "time for a new member to join and sync, ms",
        value: |round| Some(round.joined?.elapsed_ms),
        goal: Goal::RatioAtMost(0.4),
    },
    Metric {
        label: "total resident memory after the join, MiB",
        value: |round| Some(round.joined?.resident_mib),
        goal: Goal::RatioAtMost(0.35),
    },
];

/// The results of all rounds, grouped by server kind.
#[derive(Debug, Default)]
pub(crate) struct Results(Vec<(ServerKind, Vec<Round>)>);

/// Runs the benchmark for each server kind in the plan.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> BenchResult<Results> {
    programs.require(&plan.kinds)?;
    bar.set_length((plan.rounds * plan.kinds.len()) as u64);
    bar.set_message("creating nodes");
    let scratch = create_scratch_dir(dir)?;
    let dataset = match plan.nodes {
        0 => None,
        nodes => Some(Dataset::create(programs, scratch.path(), nodes)?),
    };
    let mut results = Results(plan.kinds.iter().map(|kind| (*kind, Vec::new())).collect());
    for round in 0..plan.rounds {
        // Rotate the order so that no server kind always runs first.
        for step in 0..plan.kinds.len() {
            let index = (round + step) % plan.kinds.len();
            let (kind, rounds) = &mut results.0[index];
            bar.set_message(kind.to_string());
            rounds.push(measure_round(plan, *kind, programs, dir, dataset.as_ref())?);
            bar.inc(1);
        }
    }
    Ok(results)
}

fn create_scratch_dir(dir: &Path) -> BenchResult<TempDir> {
    let mut builder = tempfile::Builder::new();
    let created = builder.prefix("members-").tempdir_in(dir);
    created.with_context(|| format!("create a directory in {}", dir.display()))
}

fn measure_round(
    plan: &Plan,
    kind: ServerKind,
    programs: &Programs,
    dir: &Path,
    dataset: Option<&Dataset>,
) -> BenchResult<Round> {
    let joined = match dataset {
        None => None,
        Some(dataset) => Some(dataset.measure_join(
            kind,
            programs,
            create_scratch_dir(dir)?.path(),
            plan.members,
        )?),
    };
    let scratch = create_scratch_dir(dir)?;
    let mut members = prepare_ensemble(kind, scratch.path(), Fsync::On, plan.members)?;
    let start = Instant::now();
    for member in &mut members {
        member.configure("reconfigEnabled", &true);
        member.configure("DigestAuthenticationProvider.superDigest", &SUPER_DIGEST);
        member.launch(programs)?;
    }
    for member in &mut members {
        member.wait_until_serving("/")?;
    }
    let start_ms = start.elapsed().as_secs_f64() * 1e3;

    let label = format!("{kind}, {} members", plan.members);
    let step = || Ok(create_on_all(&members, warm_up::STEP)?.0);
    warm_up::until_stable(label, warm_up::min_duration(kind), step)?;
    // Use no warm-up period here, so that the CPU time and the rate are measured over the same
    // requests.
    let span = Span {
        warm_up: Duration::ZERO,
        ..plan.span
    };
    let (creates_per_sec, cpu) = create_on_all(&members, span)?;
    let cpu_us = cpu.as_secs_f64() * 1e6 / (creates_per_sec * span.measure.as_secs_f64());

    let leader = find_leader(&members)?;
    let target = Target {
        pid: None,
        ..members[leader].target()
    };
    let fsync = |files| parallel_fsync(scratch.path(), files, plan.span.measure / 2);
    let lone_fsync_us = fsync(1)?.all_us;
    let parallel_fsync = fsync(plan.members)?;
    let single = SINGLE_CREATES.run(target, plan.span)?.sample.latency;
    let single = single
        .ok_or_else(|| BenchError::Setup("no create completed during the measurement".into()))?;

    let runtime = tokio::runtime::Runtime::new().with_context(|| "build a Tokio runtime".into())?;
    let pauses = runtime.block_on(reconfig::measure(&members));
    let pauses = pauses
        .map_err(|error| BenchError::Setup(format!("reconfig measurement failed: {error}")))?;
    let leader = find_leader(&members)?;
    let failover = runtime.block_on(measure_failover(members, leader));
    let failover_ms = failover
        .map_err(|error| BenchError::Setup(format!("failover measurement failed: {error}")))?;
    Ok(Round {
        start_ms,
        creates_per_sec,
        cpu_us,
        write_us: single.p50,
        lone_fsync_us,
        parallel_fsync,
        failover_ms,
        pauses,
        joined,
    })
}

/// Creates nodes through all members concurrently, then deletes them.
///
/// Returns the total create rate and the CPU time that the members spent on the creates.
fn create_on_all(members: &[Server], span: Span) -> BenchResult<(f64, Duration)> {
    let cpu = || -> BenchResult<Duration> {
        let times = members
            .iter()
            .map(|member| procfs::process_cpu_time(member.pid()));
        times.sum()
    };
    let before = cpu()?;
    let runs = std::thread::scope(|scope| {
        let targets = members.iter().map(Server::target);
        let run = |target| scope.spawn(move || PIPELINED_CREATES.run(target, span));
        let threads: Vec<_> = targets.map(run).collect();
        let runs = threads.into_iter().map(|thread| thread.join());
        runs.map(|run| run.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect::<BenchResult<Vec<_>>>()
    })?;
    let cpu_used = cpu()?.saturating_sub(before);
    runs.iter().try_for_each(Run::clean_up)?;
    Ok((runs.iter().map(|run| run.sample.rate).sum(), cpu_used))
}

/// Returns the index of the leader in `members`.
pub(super) fn find_leader(members: &[Server]) -> BenchResult<usize> {
    for (index, member) in members.iter().enumerate() {
        let addr = member.target().addr;
        let mut reply = String::new();
        let queried = TcpStream::connect(addr).and_then(|mut stream| {
            stream.write_all(b"srvr")?;
            stream.read_to_string(&mut reply)
        });
        queried.with_context(|| format!("send srvr to {addr}"))?;
        if reply.contains("Mode: leader") {
            return Ok(index);
        }
    }
    Err(BenchError::Validation("the ensemble has no leader".into()))
}

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn measure_failover(mut members: Vec<Server>, leader: usize) -> Result<f64, BoxError> {
    let hosts: Vec<_> = members
        .iter()
        .map(|member| member.target().addr.to_string())
        .collect();
    let client = Client::connect(hosts.join(",")).await?;
    // Retry almost immediately so that client backoff does not inflate the measurement.
    let client = client.with_retry(RetryForever::new(Duration::from_millis(1)));
    client.create("/pulse", "").await?;
    let leader = members.remove(leader);
    let killed = Instant::now();
    leader.kill();
    // The old leader is dead by now, so only a new leader can commit this write.
    client.set_data("/pulse", "").idempotent().await?;
    let failover_ms = killed.elapsed().as_secs_f64() * 1e3;
    client.close().await?;
    Ok(failover_ms)
}

impl Results {
    fn spread(&self, kind: ServerKind, metric: &Metric) -> Option<Spread> {
        let (_, rounds) = self.0.iter().find(|(candidate, _)| *candidate == kind)?;
        Spread::of(rounds.iter().filter_map(metric.value))
    }

    /// Returns the ratio of the `zk-server` median to the median of `other` for `metric`.
    fn ratio(&self, metric: &Metric, other: ServerKind) -> Option<f64> {
        let ours = self.spread(ServerKind::Ours, metric)?;
        Some(ours.median / self.spread(other, metric)?.median)
    }

    /// Formats the metric's goal and whether it was met.
    fn verdict(&self, metric: &Metric) -> String {
        let ours = self
            .spread(ServerKind::Ours, metric)
            .map(|ours| ours.median);
        let to_apache = self.ratio(metric, ServerKind::Apache);
        let (value, higher_is_better, bound, suffix) = match metric.goal {
            Goal::None => return String::new(),
            Goal::AtMost(max) => (ours, false, max, ""),
            Goal::RatioAtMost(max) => (to_apache, false, max, " of Apache's"),
            Goal::RatioAtLeast(min) => (to_apache, true, min, " of Apache's"),
        };
        let verdict = value.map_or("not measured", |value| {
            Verdict::evaluate(value, higher_is_better, Some(bound), None).text(false)
        });
        let limit = if higher_is_better {
            "at least"
        } else {
            "at most"
        };
        format!("{verdict} ({limit} {bound}{suffix})")
    }

    pub(crate) fn text(&self, plan: &Plan) -> String {
        let kinds: Vec<_> = plan.kinds.iter().map(ToString::to_string).collect();
        let mut heading = vec!["metric"];
        heading.extend(kinds.iter().map(String::as_str));
        let mut ratios = vec![("ours / Apache's", ServerKind::Apache)];
        if plan.kinds.contains(&ServerKind::Baseline) {
            ratios.push(("ours / baseline", ServerKind::Baseline));
        }
        heading.extend(ratios.iter().map(|(title, _)| *title));
        heading.push("goal");
        let mut report = Table::new(&heading);
        for metric in &METRICS {
            let mut row = vec![metric.label.to_owned()];
            let spread_for = |kind| self.spread(kind, metric);
            row.extend(
                plan.kinds
                    .iter()
                    .map(|kind| table::spread(spread_for(*kind))),
            );
            for (_, other) in &ratios {
                row.push(table::optional(self.ratio(metric, *other)));
            }
            row.push(self.verdict(metric));
            report.add_row(row);
        }
        format!(
            "{}, load {}; {} members, {} rounds, fsync on, {}, {} nodes before a member joins\n\n{}",
            procfs::machine(),
            procfs::load_average(),
            plan.members,
            plan.rounds,
            PIPELINED_CREATES.name(),
            plan.nodes,
            report.text()
        )
    }

    pub(crate) fn json(&self, plan: &Plan) -> Value {
        let kinds = self.0.iter().map(|(kind, rounds)| {
            let rounds = rounds.iter().map(|round| {
                json!({
                    "start_ms": round.start_ms,
                    "creates_per_second": round.creates_per_sec,
                    "cpu_us_per_create": round.cpu_us,
                    "single_create_us": round.write_us,
                    "lone_fsync_us": round.lone_fsync_us,
                    "quorum_fsync_us": round.parallel_fsync.quorum_us,
                    "forces_at_once_us": round.parallel_fsync.all_us,
                    "kill_to_next_write_ms": round.failover_ms,
                    "join_ms": round.joined.map(|joined| joined.elapsed_ms),
                    "resident_mib": round.joined.map(|joined| joined.resident_mib),
                })
            });
            json!({ "kind": kind.to_string(), "rounds": rounds.collect::<Vec<_>>() })
        });
        json!({
            "machine": procfs::machine(),
            "load": procfs::load_average(),
            "members": plan.members,
            "nodes": plan.nodes,
            "kinds": kinds.collect::<Vec<_>>(),
        })
    }
}
