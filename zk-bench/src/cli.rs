//! Command-line parsing, dispatch and output.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::awake::{self, IdleLoops};
use crate::compare::{self, Plan};
use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::lifecycle::{self, Harness};
use crate::limits::Limits;
use crate::scaling::{self, Library, scenarios};
use crate::server::{Fsync, Programs, Server, ServerKind};
use crate::table::{self, Table};
use crate::workload::{self, Span, Target, Workload};
use crate::{caches, client, curator, ensemble, members, mutex, null, procfs, recipes, shells};

/// Benchmark a ZooKeeper server, or compare zk-server with Apache ZooKeeper 3.8.0. Every reply is
/// validated.
#[derive(Parser)]
#[command(name = "zk-bench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Args)]
struct CommonArgs {
    /// Also write the results to this file as JSON.
    #[arg(long, global = true, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Directory for scratch data; should be on a real disk [default: next to this executable]
    #[arg(long, global = true, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Path to the zk-server binary [default: next to this executable]
    #[arg(long, global = true, value_name = "PATH")]
    server: Option<PathBuf>,
    /// Keep CPU cores awake with idle-priority busy loops.
    ///
    /// On a lightly loaded machine, cores go to sleep between requests. Without this option, their
    /// wake-up time skews the results of workloads that send one request at a time.
    #[arg(long, global = true)]
    awake: bool,
}

#[derive(Subcommand)]
enum Command {
    /// List the workloads.
    List,
    /// Run workloads against a running server.
    ///
    /// Each workload uses a dedicated subtree, which is deleted afterward.
    Run {
        /// Address of the server.
        #[arg(long, value_name = "HOST:PORT")]
        connect: String,
        /// Workloads to run (see `list`) [default: all]
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        workload: Vec<String>,
        /// Process ID of a local server, used to measure its CPU time.
        #[arg(long)]
        pid: Option<u32>,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare zk-server with Apache ZooKeeper and check the performance goals.
    Compare {
        /// Number of rounds; the order of the servers is reversed after each round.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Workloads to run (see `list`) [default: all]
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        workload: Vec<String>,
        /// Also measure this earlier zk-server build, to show the effect of a change.
        #[arg(long, value_name = "PATH", conflicts_with = "without_ours")]
        baseline: Option<PathBuf>,
        /// Compare ensembles of N members instead of standalone servers.
        ///
        /// Measures startup time, create throughput, how long writes are unavailable after the
        /// leader is killed, and how long a new member takes to join.
        #[arg(long, value_name = "N", conflicts_with = "workload", value_parser = clap::value_parser!(u8).range(3..=9))]
        members: Option<u8>,
        /// Number of znodes in the data tree when a new member joins; 0 skips the join benchmark.
        ///
        /// With a million znodes, Apache ZooKeeper takes about a minute per round.
        #[arg(
            long,
            value_name = "N",
            requires = "members",
            default_value_t = 100_000
        )]
        nodes: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Measure this machine's current loopback, disk and memory performance.
    Limits,
    /// Measure the time from process start to the first successful read.
    Start {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Measure the resident memory of an idle server, and the memory cost per idle session and per
    /// node.
    Memory {
        /// Number of rounds.
        #[arg(long, default_value_t = 1)]
        rounds: usize,
        /// Number of nodes to create.
        #[arg(long, default_value_t = 1_000_000)]
        nodes: usize,
        /// Number of idle sessions to open. The open file limit must allow this many connections.
        #[arg(long, default_value_t = 10_000)]
        sessions: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Measure the time to recover a large data tree after SIGKILL.
    Recovery {
        /// Number of rounds.
        #[arg(long, default_value_t = 1)]
        rounds: usize,
        /// Number of nodes to create.
        #[arg(long, default_value_t = 1_000_000)]
        nodes: usize,
        /// Number of times to kill the server in each round.
        #[arg(long, default_value_t = 3)]
        kills: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Compare how long `zk` and `zkCli.sh` take to run a single command and a script.
    Shell {
        /// Number of rounds.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
        /// Number of lines in the script.
        #[arg(long, default_value_t = 1_000)]
        lines: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Benchmark a three-member embedded ensemble.
    ///
    /// Measures startup time and how long writes are unavailable after the leader is killed. Also
    /// compares create throughput between the ensemble and a standalone server.
    Ensemble {
        /// Number of times to start the ensemble.
        #[arg(long, default_value_t = 20)]
        starts: usize,
        /// Number of times to kill the leader.
        #[arg(long, default_value_t = 50)]
        kills: usize,
        /// Number of times to run the create workload.
        #[arg(long, default_value_t = 3)]
        rounds: usize,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare zk-client with other client libraries, using a null server that sends canned
    /// replies.
    Client {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Duration of each measurement, in seconds. Each client is measured at several concurrency
        /// levels.
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
        /// Path to the zk-bench-peers binary [default: next to this executable, or in
        /// zk-bench/peers/target/release]
        #[arg(long, value_name = "PATH", conflicts_with = "without_peers")]
        peers: Option<PathBuf>,
        /// Measure only zk-client.
        #[arg(long)]
        without_peers: bool,
    },
    /// Compare the zk-recipes mutex with an equivalent lock that uses raw ZooKeeper operations.
    Mutex {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Number of sessions that contend for the mutex.
        #[arg(long, default_value_t = 8)]
        contenders: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare the lock recipes in zk-recipes and Apache Curator.
    ///
    /// Runs against both zk-server and Apache ZooKeeper.
    Locks {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare leader election in zk-recipes and Apache Curator.
    ///
    /// Measures how long the next leader takes to take over in two cases: the leader closes its
    /// latch, or another connection closes the leader's session. The election is also run with raw
    /// ZooKeeper operations, to show how much of that time is spent in the server. Runs against
    /// both zk-server and Apache ZooKeeper.
    Leader {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare the queue recipes in zk-recipes and Apache Curator.
    ///
    /// Measures how fast producers add items, and how fast consumers receive and acknowledge them.
    /// Runs against both zk-server and Apache ZooKeeper.
    Queue {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Compare the cache recipes in zk-recipes and Apache Curator.
    ///
    /// Measures how long the cache takes to load all nodes, and how much memory it then uses. Runs
    /// against both zk-server and Apache ZooKeeper.
    Cache {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Number of nodes to cache.
        #[arg(long, default_value_t = 100_000)]
        nodes: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Measure how the cost of each recipe grows with its size, in zk-recipes and Apache Curator.
    ///
    /// Counts requests, bytes and watch events on the wire, and measures client CPU time and the
    /// longest executor stall. A scenario that fails or times out is reported without figures.
    Scaling(ScalingArgs),
    /// Read scenarios from stdin and run them with zk-recipes (used by `scaling`).
    #[command(hide = true)]
    ScalingWorker,
    /// Run the given number of servers in this process (used by `ensemble`).
    #[command(hide = true)]
    Serve {
        members: usize,
        /// Data directory [default: keep data in memory]
        dir: Option<PathBuf>,
    },
    /// Read zk-recipes workloads from stdin and run them (used by `locks`, `leader`, `queue` and
    /// `cache`).
    #[command(hide = true)]
    Recipes,
    /// Run a busy loop (used by --awake).
    #[command(hide = true)]
    Spin,
    /// Run the null server, a stub that sends canned replies.
    ///
    /// Its throughput is an upper bound on the throughput of a real server. It is also used to
    /// benchmark client libraries.
    Null {
        /// Address to listen on; port 0 picks a free port.
        #[arg(long, default_value = "127.0.0.1:0")]
        listen: SocketAddr,
    },
}

#[derive(Args)]
struct SpanArgs {
    /// Measurement time in seconds for each workload.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Warm-up time in seconds before each measurement.
    #[arg(long, default_value_t = 0.3)]
    warm: f64,
}

impl SpanArgs {
    fn span(&self) -> BenchResult<Span> {
        Ok(Span {
            warm_up: duration(self.warm)?,
            measure: duration(self.seconds)?,
        })
    }
}

#[derive(Args)]
struct PeerArgs {
    /// Measure only zk-server, for machines without Java.
    #[arg(long, conflicts_with = "without_ours")]
    without_apache: bool,
    /// Measure only Apache ZooKeeper.
    #[arg(long)]
    without_ours: bool,
}

impl PeerArgs {
    fn kinds(&self) -> Vec<ServerKind> {
        let mut kinds = Vec::new();
        if !self.without_ours {
            kinds.push(ServerKind::Ours);
        }
        if !self.without_apache {
            kinds.push(ServerKind::Apache);
        }
        kinds
    }
}

#[derive(Args)]
struct ScalingArgs {
    /// Scenarios to run, such as mutex or queue-idle [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    scenario: Vec<String>,
    /// Numbers of participants, each with its own session; 0 skips these runs.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "10,100,1000"
    )]
    participants: Vec<usize>,
    /// Numbers of items or members, for runs with one participant; 0 skips these runs.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "1000,100000"
    )]
    items: Vec<usize>,
    /// Time limit in seconds for one scenario at one size.
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    timeout: f64,
    /// Measure only zk-recipes, for machines without Java.
    #[arg(long, conflicts_with = "only_curator")]
    without_curator: bool,
    /// Measure only Apache Curator.
    #[arg(long)]
    only_curator: bool,
    /// Start Apache ZooKeeper instead of zk-server.
    #[arg(long, conflicts_with = "connect")]
    apache: bool,
    /// Use a running server. Each scenario uses a dedicated subtree, which is deleted afterward.
    #[arg(long, value_name = "HOST:PORT")]
    connect: Option<String>,
}

/// Parses the command line and runs the subcommand.
pub(crate) fn run() -> BenchResult<()> {
    let cli = Cli::parse();
    let common = &cli.common;
    let _awake = common.awake.then(IdleLoops::start).transpose()?;
    match &cli.command {
        Command::Spin => {
            awake::spin();
            Ok(())
        }
        Command::Recipes => recipes::run_from_stdin(),
        Command::Scaling(args) => common.run_scaling(args),
        Command::ScalingWorker => scaling::worker::run_from_stdin(),
        Command::Serve { members, dir } => ensemble::serve(*members, dir.clone()),
        Command::Null { listen } => null::serve(*listen, |addr| println!("{addr}")),
        Command::List => {
            let mut rows = Table::new(&["workload", "description"]);
            for (name, _, description) in workload::ALL {
                rows.add_row(vec![name.to_owned(), description.to_owned()]);
            }
            print!("{}", rows.text());
            Ok(())
        }
        Command::Run {
            connect,
            workload,
            pid,
            span,
        } => {
            let target = Target {
                addr: resolve(connect)?,
                pid: *pid,
                has_data_tree: true,
            };
            let (text, value) = run_workloads(target, &select_workloads(workload)?, span.span()?)?;
            common.report(&text, &value)
        }
        Command::Compare {
            rounds,
            members: Some(members),
            nodes,
            baseline,
            peers,
            span,
            ..
        } => {
            let (programs, kinds) = common.with_baseline(baseline.as_deref(), peers)?;
            let plan = members::Plan {
                rounds: *rounds,
                members: usize::from(*members),
                kinds,
                span: span.span()?,
                nodes: *nodes,
            };
            let bar = progress_bar();
            let results = members::run(&plan, &programs, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&results.text(&plan), &results.json(&plan))
        }
        Command::Compare {
            rounds,
            members: None,
            workload,
            baseline,
            peers,
            span,
            ..
        } => {
            let (programs, mut kinds) = common.with_baseline(baseline.as_deref(), peers)?;
            kinds.push(ServerKind::Null);
            let plan = Plan {
                rounds: *rounds,
                workloads: select_workloads(workload)?,
                kinds,
                span: span.span()?,
            };
            let bar = progress_bar();
            let results = compare::run(&plan, &programs, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&results.text(&plan), &results.json(&plan))
        }
        Command::Limits => {
            let dir = common.scratch_dir()?;
            let mut samples = Vec::new();
            for _ in 0..3 {
                samples.push(Limits::measure(
                    &dir.join("limits"),
                    Duration::from_secs(1),
                )?);
            }
            let values: Vec<Value> = samples.iter().map(Limits::json).collect();
            common.report(
                &compare::limits_table(&samples).text(),
                &json!({ "machine": procfs::machine(), "limits": values }),
            )
        }
        Command::Client {
            rounds,
            seconds,
            peers,
            without_peers,
        } => {
            let peers = match (peers, without_peers) {
                (_, true) => None,
                (Some(path), false) => Some(path.clone()),
                (None, false) => Some(client::find_peers()?),
            };
            let plan = client::Plan {
                rounds: *rounds,
                duration: duration(*seconds)?,
                peers,
            };
            let bar = progress_bar();
            let rows = client::run(&plan, &common.programs()?, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&client::text(&rows), &client::json(&rows))
        }
        Command::Mutex {
            rounds,
            contenders,
            peers,
            span,
        } => {
            let plan = mutex::Plan {
                rounds: *rounds,
                contenders: *contenders,
                kinds: peers.kinds(),
                span: span.span()?,
            };
            let bar = progress_bar();
            let rows = mutex::run(&plan, &common.programs()?, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&mutex::text(&rows), &mutex::json(&rows))
        }
        Command::Locks {
            rounds,
            peers,
            span,
        } => common.compare_with_curator(curator::LOCKS, *rounds, peers, span),
        Command::Leader {
            rounds,
            peers,
            span,
        } => common.compare_with_curator(curator::ELECTIONS, *rounds, peers, span),
        Command::Queue { rounds, peers } => {
            // Queue workloads run for a fixed number of items, not a fixed time.
            let span = SpanArgs {
                seconds: 0.0,
                warm: 0.0,
            };
            common.compare_with_curator(curator::QUEUES, *rounds, peers, &span)
        }
        Command::Cache {
            rounds,
            nodes,
            peers,
        } => {
            let plan = caches::Plan {
                nodes: *nodes,
                rounds: *rounds,
                kinds: peers.kinds(),
            };
            let bar = progress_bar();
            let rows = caches::run(&plan, &common.programs()?, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&caches::text(&plan, &rows), &caches::json(&plan, &rows))
        }
        Command::Shell {
            rounds,
            lines,
            peers,
        } => {
            let plan = shells::Plan {
                rounds: *rounds,
                lines: *lines,
                kinds: peers.kinds(),
            };
            let bar = progress_bar();
            let rows = shells::run(&plan, &common.programs()?, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&shells::text(&plan, &rows), &shells::json(&rows))
        }
        Command::Ensemble {
            starts,
            kills,
            rounds,
            span,
        } => {
            let plan = ensemble::Plan {
                starts: *starts,
                kills: *kills,
                rounds: *rounds,
                workload: workload::PIPELINED_CREATES,
                span: span.span()?,
            };
            let bar = progress_bar();
            let results = ensemble::run(&plan, &common.scratch_dir()?, &bar)?;
            bar.finish_and_clear();
            common.report(&results.text(&plan), &results.json(&plan))
        }
        Command::Start { rounds, peers } => common.run_lifecycle(*rounds, peers, lifecycle::start),
        Command::Memory {
            rounds,
            nodes,
            sessions,
            peers,
        } => common.run_lifecycle(*rounds, peers, |harness| {
            lifecycle::memory(harness, *nodes, *sessions)
        }),
        Command::Recovery {
            rounds,
            nodes,
            kills,
            peers,
        } => common.run_lifecycle(*rounds, peers, |harness| {
            lifecycle::recovery(harness, *nodes, *kills)
        }),
    }
}

impl CommonArgs {
    fn programs(&self) -> BenchResult<Programs> {
        Programs::find(self.server.clone())
    }

    /// Returns the paths of the server binaries and the list of servers to measure. Includes the
    /// baseline build if `--baseline` was given.
    fn with_baseline(
        &self,
        baseline: Option<&Path>,
        peers: &PeerArgs,
    ) -> BenchResult<(Programs, Vec<ServerKind>)> {
        let (mut programs, mut kinds) = (self.programs()?, peers.kinds());
        if let Some(path) = baseline {
            kinds.insert(0, ServerKind::Baseline);
            programs = programs.with_baseline(path)?;
        }
        Ok((programs, kinds))
    }

    /// Creates the scratch directory and returns its absolute path.
    ///
    /// By default, it is created in the build directory, because the system's temporary directory
    /// may be a tmpfs rather than a real disk.
    fn scratch_dir(&self) -> BenchResult<PathBuf> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => std::env::current_exe()
                .with_context(|| "locate the current executable".into())?
                .with_file_name("zk-bench-scratch"),
        };
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        std::path::absolute(&dir).with_context(|| format!("resolve {}", dir.display()))
    }

    fn compare_with_curator(
        &self,
        scenarios: &'static [curator::Scenario],
        rounds: usize,
        peers: &PeerArgs,
        span: &SpanArgs,
    ) -> BenchResult<()> {
        let plan = curator::Plan {
            scenarios,
            rounds,
            kinds: peers.kinds(),
            span: span.span()?,
        };
        let bar = progress_bar();
        let rows = curator::run(&plan, &self.programs()?, &self.scratch_dir()?, &bar)?;
        bar.finish_and_clear();
        self.report(&curator::text(&rows), &curator::json(&rows))
    }

    fn run_scaling(&self, args: &ScalingArgs) -> BenchResult<()> {
        let selected = args.scenario.iter().map(|name| scenarios::find(name));
        let mut selected = selected.collect::<BenchResult<Vec<_>>>()?;
        if selected.is_empty() {
            selected.extend(scenarios::ALL);
        }
        let dir = self.scratch_dir()?;
        let scratch = tempfile::Builder::new().prefix("scaling-").tempdir_in(&dir);
        let scratch =
            scratch.with_context(|| format!("create a directory in {}", dir.display()))?;
        let (server, addr, _process) = if let Some(connect) = &args.connect {
            (connect.clone(), resolve(connect)?, None)
        } else {
            let kind = if args.apache {
                ServerKind::Apache
            } else {
                ServerKind::Ours
            };
            let (programs, data_dir) = (self.programs()?, scratch.path().join("server"));
            programs.require(&[kind])?;
            let (process, _) = Server::start(kind, &programs, &data_dir, Fsync::Off)?;
            (
                format!("{kind}, {}", Fsync::Off),
                process.target().addr,
                Some(process),
            )
        };
        let libraries = [
            (!args.only_curator).then_some(Library::Ours),
            (!args.without_curator).then_some(Library::Curator),
        ];
        let plan = scaling::Plan {
            scenarios: selected,
            participants: args.participants.clone(),
            items: args.items.clone(),
            libraries: libraries.into_iter().flatten().collect(),
            timeout: duration(args.timeout)?,
            server,
            addr,
        };
        let bar = progress_bar();
        let rows = scaling::run(&plan, scratch.path(), &bar)?;
        bar.finish_and_clear();
        self.report(&scaling::text(&plan, &rows), &scaling::json(&plan, &rows))?;
        ensure!(
            !scaling::has_failures(&rows),
            "a zk-recipes scenario failed"
        );
        Ok(())
    }

    fn run_lifecycle(
        &self,
        rounds: usize,
        peers: &PeerArgs,
        run: impl FnOnce(&Harness<'_>) -> BenchResult<lifecycle::Results>,
    ) -> BenchResult<()> {
        let (programs, dir, kinds, bar) = (
            self.programs()?,
            self.scratch_dir()?,
            peers.kinds(),
            progress_bar(),
        );
        let harness = Harness {
            programs: &programs,
            dir: &dir,
            kinds: &kinds,
            rounds,
            bar: &bar,
        };
        let results = run(&harness)?;
        bar.finish_and_clear();
        self.report(&results.text(), &results.json())
    }

    fn report(&self, text: &str, value: &Value) -> BenchResult<()> {
        if self.awake {
            println!("cores kept awake");
        }
        print!("{text}");
        let Some(path) = &self.json else {
            return Ok(());
        };
        let mut value = value.clone();
        value["command"] = std::env::args().collect::<Vec<_>>().join(" ").into();
        std::fs::write(path, format!("{value:#}\n"))
            .with_context(|| format!("write {}", path.display()))
    }
}

fn resolve(address: &str) -> BenchResult<SocketAddr> {
    let addrs = address.to_socket_addrs();
    let addr = addrs.with_context(|| format!("resolve {address}"))?.next();
    addr.ok_or_else(|| BenchError::Setup(format!("{address} did not resolve to any address")))
}

fn duration(seconds: f64) -> BenchResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|error| {
        BenchError::Setup(format!("invalid duration of {seconds} seconds: {error}"))
    })
}

fn select_workloads(names: &[String]) -> BenchResult<Vec<Workload>> {
    if names.is_empty() {
        return Ok(workload::ALL
            .iter()
            .map(|(_, workload, _)| *workload)
            .collect());
    }
    let find = |name: &String| {
        workload::by_name(name).ok_or_else(|| {
            BenchError::Setup(format!("unknown workload {name}; see `zk-bench list`"))
        })
    };
    names.iter().map(find).collect()
}

fn run_workloads(
    target: Target,
    workloads: &[Workload],
    span: Span,
) -> BenchResult<(String, Value)> {
    let bar = progress_bar();
    bar.set_length(workloads.len() as u64);
    let mut rows = Table::new(&[
        "workload",
        "rate/s",
        "p50 us",
        "p99 us",
        "p99.9 us",
        "server CPU us/op",
        "generator cores",
    ]);
    let mut values = Vec::new();
    for workload in workloads {
        bar.set_message(workload.name());
        let run = workload.run(target, span)?;
        run.clean_up()?;
        let sample = &run.sample;
        let latency =
            |pick: fn(crate::sample::Latency) -> f64| table::optional(sample.latency.map(pick));
        rows.add_row(vec![
            workload.name().to_owned(),
            table::number(sample.rate),
            latency(|latency| latency.p50),
            latency(|latency| latency.p99),
            latency(|latency| latency.p999),
            table::optional(sample.cpu_us),
            table::number(sample.generator_cores),
        ]);
        values.push(json!({ "workload": workload.name(), "figures": sample.json() }));
        bar.inc(1);
    }
    bar.finish_and_clear();
    let conditions = format!("{}, load {}\n\n", procfs::machine(), procfs::load_average());
    Ok((
        conditions + &rows.text(),
        json!({ "machine": procfs::machine(), "load": procfs::load_average(), "results": values }),
    ))
}

/// Returns a progress bar, which is drawn only on a terminal.
fn progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {elapsed} {msg}")
        .expect("the template is valid");
    ProgressBar::new(0).with_style(style)
}
