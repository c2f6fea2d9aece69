//! The command line: what can be measured, and where the result is written.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::awake::{self, IdleLoops};
use crate::compare::{self, Plan};
use crate::error::{BenchError, BenchResult, Context};
use crate::lifecycle::{self, Harness};
use crate::limits::Limits;
use crate::server::{Programs, ServerKind};
use crate::table::{self, Table};
use crate::workload::{self, Span, Target, Workload};
use crate::{caches, client, curator, ensemble, members, mutex, null, procfs, recipes, shells};

/// Loads a ZooKeeper-protocol server and checks every reply; compares zk-server with Apache ZooKeeper 3.8.0.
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
    /// Write the figures to this file as JSON too.
    #[arg(long, global = true, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Scratch data goes below this directory; take one on a real disk. Default: beside this program.
    #[arg(long, global = true, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The zk-server to measure. Default: the one beside this program.
    #[arg(long, global = true, value_name = "PATH")]
    server: Option<PathBuf>,
    /// Keep the cores from sleeping, with idle loops that give way to everything else. Without it, closed loops on a quiet
    /// machine measure how long a core takes to wake.
    #[arg(long, global = true)]
    awake: bool,
}

#[derive(Subcommand)]
enum Command {
    /// List the workloads.
    List,
    /// Load one running server. It works below nodes of its own and deletes them afterwards.
    Run {
        /// The server, as host:port.
        #[arg(long, value_name = "HOST:PORT")]
        connect: String,
        /// Workloads by name (see list); all by default.
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        workload: Vec<String>,
        /// The process id of a local server, for its CPU time.
        #[arg(long)]
        pid: Option<u32>,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Run the workloads on zk-server and Apache ZooKeeper, alternating, and judge the goals.
    Compare {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Workloads by name (see list); all by default.
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        workload: Vec<String>,
        /// An earlier build of zk-server that takes part, to show what a change costs.
        #[arg(long, value_name = "PATH", conflicts_with = "without_ours")]
        baseline: Option<PathBuf>,
        /// Compare ensembles of so many members instead: their start, creates, the time without writes when the leader is killed, and how a new
        /// member joins.
        #[arg(long, value_name = "N", conflicts_with = "workload", value_parser = clap::value_parser!(u8).range(3..=9))]
        members: Option<u8>,
        /// How many nodes the ensemble has that a new member joins; 0 leaves that out. With a million Apache ZooKeeper takes about a minute a round.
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
    /// What loopback, disk and memory give right now.
    Limits,
    /// Start of the process to the first answered read.
    Start {
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Resident memory: idle, per idle session, per node.
    Memory {
        #[arg(long, default_value_t = 1)]
        rounds: usize,
        #[arg(long, default_value_t = 1_000_000)]
        nodes: usize,
        /// Idle sessions; the limit on open files must allow them.
        #[arg(long, default_value_t = 10_000)]
        sessions: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// SIGKILL with many nodes, restart, first read.
    Recovery {
        #[arg(long, default_value_t = 1)]
        rounds: usize,
        #[arg(long, default_value_t = 1_000_000)]
        nodes: usize,
        /// Kills after each filling.
        #[arg(long, default_value_t = 3)]
        kills: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// How long a command and a script take with `zk`, and with ZooKeeper's own shell.
    Shell {
        #[arg(long, default_value_t = 10)]
        rounds: usize,
        /// The lines of the script.
        #[arg(long, default_value_t = 1_000)]
        lines: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Three servers of ours as one service: their start, the time without writes when the leader is killed, and creates beside a server alone.
    Ensemble {
        /// Starts.
        #[arg(long, default_value_t = 20)]
        starts: usize,
        /// How many times the leader is killed.
        #[arg(long, default_value_t = 50)]
        kills: usize,
        /// Alternations of the creates.
        #[arg(long, default_value_t = 3)]
        rounds: usize,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Our client and peer clients on the null server.
    Client {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Seconds measured per client and window.
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
        /// The program of the package zk-bench/peers. Default: where its build leaves it.
        #[arg(long, value_name = "PATH", conflicts_with = "without_peers")]
        peers: Option<PathBuf>,
        /// Measure zk-client alone.
        #[arg(long)]
        without_peers: bool,
    },
    /// The SDK's mutex beside the same pattern by raw operations.
    Mutex {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[arg(long, default_value_t = 8)]
        contenders: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// The locks of zk-recipes beside those of Apache Curator, on zk-server and Apache ZooKeeper.
    Locks {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// The leader election of zk-recipes beside that of Apache Curator, on zk-server and Apache ZooKeeper: how long it takes until the next
    /// one leads when a leader closes its latch, and when its session is closed from another connection. Raw operations show what the server
    /// takes of that.
    Leader {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// The queue of zk-recipes beside that of Apache Curator, on zk-server and Apache ZooKeeper: how many items are put, and taken and
    /// acknowledged, in a second.
    Queue {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// The cache of zk-recipes beside that of Apache Curator, on zk-server and Apache ZooKeeper: how long it takes until it has all nodes, and
    /// how much memory it takes then.
    Cache {
        /// Alternations.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[arg(long, default_value_t = 100_000)]
        nodes: usize,
        #[command(flatten)]
        peers: PeerArgs,
    },
    /// Run so many servers in this process, for `ensemble`.
    #[command(hide = true)]
    Serve {
        members: usize,
        /// Where they keep their data. Default: in memory.
        dir: Option<PathBuf>,
    },
    /// Contend with zk-recipes as the standard input says, for `locks`, `leader`, `queue` and `cache`.
    #[command(hide = true)]
    Recipes,
    /// An idle loop, for --awake.
    #[command(hide = true)]
    Spin,
    /// Serve canned replies, as a ceiling for servers and a partner for clients.
    Null {
        /// Where to listen; port 0 takes a free one.
        #[arg(long, default_value = "127.0.0.1:0")]
        listen: SocketAddr,
    },
}

#[derive(Args)]
struct SpanArgs {
    /// Seconds measured per workload.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Seconds run before that.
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
    /// Measure zk-server alone, for machines without Java.
    #[arg(long, conflicts_with = "without_ours")]
    without_apache: bool,
    /// Measure Apache ZooKeeper alone.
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

/// Does what the command line says.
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
        Command::Serve { members, dir } => ensemble::serve(*members, dir.clone()),
        Command::Null { listen } => null::serve(*listen, |addr| println!("{addr}")),
        Command::List => {
            let mut rows = Table::new(&["workload", "what"]);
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
            let addr = connect
                .to_socket_addrs()
                .with_context(|| format!("resolve {connect}"))?
                .next();
            let addr =
                addr.ok_or_else(|| BenchError::Setup(format!("{connect} has no address")))?;
            let target = Target {
                addr,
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
            // A run ends with its items.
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

    /// The servers that take part, an earlier build of ours included.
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

    /// Beside the program lies the build's own directory, which is on a disk even where the system's one for temporary
    /// files is memory.
    fn scratch_dir(&self) -> BenchResult<PathBuf> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => std::env::current_exe()
                .with_context(|| "find this program".into())?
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

fn duration(seconds: f64) -> BenchResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|error| BenchError::Setup(format!("{seconds} seconds: {error}")))
}

fn select_workloads(names: &[String]) -> BenchResult<Vec<Workload>> {
    if names.is_empty() {
        return Ok(workload::ALL
            .iter()
            .map(|(_, workload, _)| *workload)
            .collect());
    }
    let find = |name: &String| {
        workload::by_name(name)
            .ok_or_else(|| BenchError::Setup(format!("no workload {name}: see `zk-bench list`")))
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

/// Shown on a terminal only.
fn progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {elapsed} {msg}")
        .expect("the template is valid");
    ProgressBar::new(0).with_style(style)
}
