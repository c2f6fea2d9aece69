//! The `compare --members N` benchmark, which compares multi-process ensembles of `zk-server` and
//! Apache ZooKeeper.
//!
//! It measures startup time, create throughput, single-write latency, the write pause during a
//! [reconfiguration](reconfig), failover time after the leader is killed, and how long a new member
//! takes to [join](crate::suites::server::member_join).

use std::path::Path;
use std::time::{Duration, Instant};

use testkit::dump::SUPER_DIGEST;
use zk_client::Client;
use zk_client::retry::RetryForever;

use super::member_join::Dataset;
use super::{BoxError, find_leader, reconfig};
use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{PIPELINED_CREATES, Run, SINGLE_CREATES, Span, Target};
use crate::machine::{fsync, procfs};
use crate::report::{Figures, Report};
use crate::server::{Fsync, Programs, Server, ServerKind, prepare_ensemble};
use crate::suites::{Harness, warm_up};

/// Benchmark parameters.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) members: usize,
    pub(crate) span: Span,
    /// Number of znodes in the data tree when a new member joins. Zero skips the join benchmark.
    pub(crate) nodes: usize,
}

/// Runs the benchmark for each kind of server.
pub(crate) fn run(harness: &Harness, plan: &Plan) -> BenchResult<Report> {
    let (programs, scratch) = (&harness.programs, harness.scratch()?);
    let dataset = (plan.nodes > 0).then(|| Dataset::create(programs, scratch.path(), plan.nodes));
    let dataset = dataset.transpose()?;
    harness.run_rounds(|kind, dir, figures| {
        if let Some(dataset) = &dataset {
            let join_dir = harness.scratch()?;
            let joined = dataset.measure_join(kind, programs, join_dir.path(), plan.members)?;
            figures.add("sync of an empty member, ms", kind, joined.elapsed_ms);
            figures.add("total RSS after the sync, MiB", kind, joined.resident_mib);
        }
        measure_round(plan, kind, programs, dir, figures)
    })
}

fn measure_round(
    plan: &Plan,
    kind: ServerKind,
    programs: &Programs,
    dir: &Path,
    figures: &mut Figures,
) -> BenchResult<()> {
    let mut add = |label: &str, value| figures.add(label, kind, value);
    let mut members = prepare_ensemble(kind, dir, Fsync::On, plan.members)?;
    let start = Instant::now();
    for member in &mut members {
        member.configure("reconfigEnabled", &true);
        member.configure("DigestAuthenticationProvider.superDigest", &SUPER_DIGEST);
        member.launch(programs)?;
    }
    for member in &mut members {
        member.wait_until_serving("/")?;
    }
    add(
        "start until all serve, ms",
        start.elapsed().as_secs_f64() * 1e3,
    );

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
    add("pipelined creates/s", creates_per_sec);
    add("total CPU per create, us", cpu_us);

    let leader = find_leader(&members)?;
    let target = Target {
        pid: None,
        ..members[leader].target()
    };
    let floor_us = fsync::floor_us(dir, plan.members, plan.span.measure / 2)?;
    let single = SINGLE_CREATES.run(target, plan.span)?.sample.latency;
    let single = single
        .ok_or_else(|| BenchError::Setup("no create completed during the measurement".into()))?;
    add("single create, p50 us", single.p50);
    add("fsync floor, p50 us", floor_us);

    let runtime = tokio::runtime::Runtime::new().with_context(|| "build a Tokio runtime".into())?;
    let pauses = runtime.block_on(reconfig::measure(&members));
    let pauses = pauses
        .map_err(|error| BenchError::Setup(format!("reconfig measurement failed: {error}")))?;
    add("longest write without a reconfig, ms", pauses.idle_ms);
    add(
        "longest write in a follower's reconfig, ms",
        pauses.follower_ms,
    );
    add(
        "longest write in the leader's reconfig, ms",
        pauses.leader_ms,
    );

    let leader = find_leader(&members)?;
    let failover = runtime.block_on(measure_failover(members, leader));
    let failover_ms = failover
        .map_err(|error| BenchError::Setup(format!("failover measurement failed: {error}")))?;
    add("leader killed to next write, ms", failover_ms);
    Ok(())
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

async fn measure_failover(mut members: Vec<Server>, leader: usize) -> Result<f64, BoxError> {
    let hosts: Vec<_> = members
        .iter()
        .map(|member| member.target().addr.to_string())
        .collect();
    // Reconnect and retry at once, so that client backoff does not inflate the measurement.
    let builder = Client::builder(hosts.join(","))?.without_reconnect_jitter();
    let client = builder.connect().await?;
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
