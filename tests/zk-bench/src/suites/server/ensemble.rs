//! The `ensemble` subcommand, which measures the startup time, failover time and create throughput
//! of a three-member ensemble.
//!
//! Startup and failover are measured on an in-process ensemble, like the ones used in tests.
//! Failover time is how long writes are unavailable after the leader is killed.
//!
//! Create throughput is measured on both an ensemble and a standalone server. For this measurement,
//! the servers run in a child process (see [`serve`]), so that their CPU time can be measured
//! separately from the load generator's.

use std::io::{BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use zk_client::Client;
use zk_client::retry::RetryForever;
use zk_server_lite::{ZkEnsemble, ZkServer};

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{Span, Target, Workload};
use crate::machine::procfs;
use crate::report::table::{self, Table};
use crate::sample::{Sample, Spread};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const MEMBERS: usize = 3;

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) starts: usize,
    pub(crate) kills: usize,
    /// Number of times to run the create workload.
    pub(crate) rounds: usize,
    pub(crate) workload: Workload,
    pub(crate) span: Span,
}

#[derive(Debug, Default)]
pub(crate) struct Results {
    startup_ms: Vec<f64>,
    failover_ms: Vec<f64>,
    creates: Vec<(Setup, Vec<Sample>)>,
}

/// The server configuration for one run of the create workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Setup {
    topology: Topology,
    /// Whether transaction logs are written to disk and fsynced. If `false`, in-memory storage is
    /// used.
    durable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Topology {
    Standalone,
    /// An ensemble with clients connected to the leader.
    Leader,
    /// An ensemble with clients connected to a follower, which forwards their writes to the leader.
    Follower,
}

impl Topology {
    const ALL: [Self; 3] = [Self::Standalone, Self::Leader, Self::Follower];

    fn text(self) -> &'static str {
        match self {
            Self::Standalone => "standalone server",
            Self::Leader => "three members, through the leader",
            Self::Follower => "three members, through a follower",
        }
    }
}

pub(crate) fn run(plan: &Plan, dir: &Path, bar: &ProgressBar) -> BenchResult<Results> {
    let setup_count = Topology::ALL.len() * 2;
    bar.set_length((plan.starts + plan.kills + plan.rounds * setup_count) as u64);
    let runtime = tokio::runtime::Runtime::new().with_context(|| "build a runtime".into())?;
    let mut results = Results::default();
    let result = runtime.block_on(results.measure_startup_and_failover(plan, bar));
    result.map_err(|error| BenchError::Setup(format!("ensemble failed: {error}")))?;
    for _ in 0..plan.rounds {
        for durable in [false, true] {
            for topology in Topology::ALL {
                bar.set_message(topology.text());
                let setup = Setup { topology, durable };
                let sample = setup.measure_creates(plan, dir)?;
                let existing = results
                    .creates
                    .iter_mut()
                    .find(|(candidate, _)| *candidate == setup);
                match existing {
                    Some((_, samples)) => samples.push(sample),
                    None => results.creates.push((setup, vec![sample])),
                }
                bar.inc(1);
            }
        }
    }
    Ok(results)
}

impl Results {
    async fn measure_startup_and_failover(
        &mut self,
        plan: &Plan,
        bar: &ProgressBar,
    ) -> Result<(), BoxError> {
        bar.set_message("start");
        for _ in 0..plan.starts {
            let start = Instant::now();
            let ensemble = ZkEnsemble::start(MEMBERS).await?;
            self.startup_ms.push(start.elapsed().as_secs_f64() * 1e3);
            drop(ensemble);
            bar.inc(1);
        }
        bar.set_message("kill");
        let mut ensemble = ZkEnsemble::start(MEMBERS).await?;
        let client = Client::connect(ensemble.connect_string()).await?;
        // Retry almost immediately so that client backoff does not inflate the result.
        let client = client.with_retry(RetryForever::new(Duration::from_millis(1)));
        client.create("/pulse", "").await?;
        for _ in 0..plan.kills {
            let leader = ensemble.wait_for_leader().await;
            let killed_at = Instant::now();
            ensemble.kill(leader).await;
            // The old leader has stopped by now, so only a new leader can commit this write.
            client.set_data("/pulse", "").idempotent().await?;
            self.failover_ms
                .push(killed_at.elapsed().as_secs_f64() * 1e3);
            ensemble.restart(leader).await?;
            ensemble.wait_until_serving().await;
            bar.inc(1);
        }
        Ok(client.close().await?)
    }

    pub(crate) fn text(&self, plan: &Plan) -> String {
        let mut times = Table::new(&["metric", "rounds", "median [min-max] ms"]);
        for (label, values) in [
            (
                "startup (until all three members are serving)",
                &self.startup_ms,
            ),
            (
                "failover (from killing the leader to the next acknowledged write)",
                &self.failover_ms,
            ),
        ] {
            let spread = Spread::of(values.iter().copied());
            times.add_row(vec![
                label.to_owned(),
                values.len().to_string(),
                table::spread(spread),
            ]);
        }
        let mut creates = Table::new(&[
            plan.workload.name(),
            "logs",
            "rate/s",
            "p50 us",
            "p99 us",
            "CPU us/op, total for all members",
        ]);
        for (Setup { topology, durable }, samples) in &self.creates {
            let cell = |pick: &dyn Fn(&Sample) -> Option<f64>| {
                table::spread(Spread::of(samples.iter().filter_map(pick)))
            };
            creates.add_row(vec![
                topology.text().to_owned(),
                if *durable { "fsync" } else { "in memory" }.to_owned(),
                cell(&|sample| Some(sample.rate)),
                cell(&|sample| Some(sample.latency?.p50)),
                cell(&|sample| Some(sample.latency?.p99)),
                cell(&|sample| sample.cpu_us),
            ]);
        }
        format!(
            "{}, load {}\n\n{}\n{}",
            procfs::machine(),
            procfs::load_average(),
            times.text(),
            creates.text()
        )
    }

    pub(crate) fn json(&self, plan: &Plan) -> Value {
        let creates = self.creates.iter().map(|(setup, samples)| {
            json!({
                "service": setup.topology.text(),
                "forced": setup.durable,
                "samples": samples.iter().map(Sample::json).collect::<Vec<_>>(),
            })
        });
        json!({
            "machine": procfs::machine(),
            "load": procfs::load_average(),
            "start_ms": self.startup_ms,
            "kill_to_next_write_ms": self.failover_ms,
            "workload": plan.workload.name(),
            "creates": creates.collect::<Vec<_>>(),
        })
    }
}

impl Setup {
    fn measure_creates(self, plan: &Plan, dir: &Path) -> BenchResult<Sample> {
        let scratch = tempfile::Builder::new()
            .prefix("ensemble-")
            .tempdir_in(dir)
            .with_context(|| format!("create a directory in {}", dir.display()))?;
        let members = match self.topology {
            Topology::Standalone => 1,
            Topology::Leader | Topology::Follower => MEMBERS,
        };
        let process = ServerProcess::start(members, self.durable.then_some(scratch.path()))?;
        let addr = match self.topology {
            Topology::Standalone | Topology::Leader => process.leader,
            Topology::Follower => process.follower,
        };
        let target = Target {
            addr,
            pid: Some(process.child.id()),
            has_data_tree: true,
        };
        Ok(plan.workload.run(target, plan.span)?.sample)
    }
}

/// A child process that runs [`serve`]. Killed on drop.
struct ServerProcess {
    child: Child,
    leader: SocketAddr,
    follower: SocketAddr,
}

impl ServerProcess {
    fn start(members: usize, dir: Option<&Path>) -> BenchResult<Self> {
        let exe =
            std::env::current_exe().with_context(|| "locate the current executable".into())?;
        let mut command = Command::new(exe);
        command.args(["serve", &members.to_string()]).args(dir);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| "start the server process".into())?;
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            let read = BufReader::new(stdout).read_line(&mut line);
            read.with_context(|| "read the server addresses".into())?;
        }
        let mut addresses = line.split_whitespace().map(str::parse);
        let (Some(Ok(leader)), Some(Ok(follower))) = (addresses.next(), addresses.next()) else {
            let status = child.kill().and_then(|()| child.wait());
            let status = status.with_context(|| "kill the server process".into())?;
            return Err(BenchError::Setup(format!(
                "servers failed to start: {status}"
            )));
        };
        Ok(Self {
            child,
            leader,
            follower,
        })
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // Ignore errors: if the child exited early, the workload has already failed with a
        // connection error.
        let _status = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Runs an ensemble, or a standalone server if `members` is 1, until stdin is closed.
///
/// Prints the addresses of the leader and of one follower. A standalone server prints its address
/// twice.
pub(crate) fn serve(members: usize, dir: Option<PathBuf>) -> BenchResult<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .with_context(|| "build a runtime".into())?;
    let failed = |error| BenchError::Setup(format!("servers failed to start: {error}"));
    let wait = || {
        // The parent never writes to stdin, so this blocks until EOF.
        let _ = std::io::stdin().read(&mut [0]);
    };
    if members == 1 {
        let mut builder = ZkServer::builder();
        if let Some(dir) = dir {
            builder = builder.data_dir(dir);
        }
        let server = runtime.block_on(builder.start()).map_err(failed)?;
        println!("{0} {0}", server.connect_string());
        wait();
        return Ok(());
    }
    let mut builder = ZkEnsemble::builder().members(members);
    if let Some(dir) = dir {
        builder = builder.data_dir(dir);
    }
    let ensemble = runtime.block_on(builder.start()).map_err(failed)?;
    let leader = runtime.block_on(ensemble.wait_for_leader());
    let address = |member| ensemble.member(member).map(ZkServer::connect_string);
    let follower = (leader + 1) % members;
    if let (Some(leader), Some(follower)) = (address(leader), address(follower)) {
        println!("{leader} {follower}");
    }
    wait();
    Ok(())
}
