//! Runs the subcommand and prints its results.

mod arguments;

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser as _;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use self::arguments::{Cli, Command, CommonArgs, PeerArgs, ScalingArgs, SpanArgs, duration};
use crate::charts;
use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::load::workload::{self, Span, Target, Workload};
use crate::machine::awake::{self, IdleLoops};
use crate::machine::limits::Limits;
use crate::machine::procfs;
use crate::report::table::{self, Table};
use crate::server::null;
use crate::server::{Fsync, Programs, Server, ServerKind};
use crate::suites::sdk::scaling::{self, Library, scenarios};
use crate::suites::sdk::{caches, client, curator, mutex, recipes};
use crate::suites::server::compare::{self, Plan};
use crate::suites::server::lifecycle::{self, Harness};
use crate::suites::server::{ensemble, members, snapshots};
use crate::suites::shells;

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
        Command::ChartData { results, force } => common.measure_charts(results, *force),
        Command::Charts { results } => charts::write(results),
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
            tls,
            baseline,
            peers,
            span,
            ..
        } => {
            let (programs, mut kinds) = common.with_baseline(baseline.as_deref(), peers)?;
            kinds.extend((!tls).then_some(ServerKind::Null));
            let mut workloads = select_workloads(workload)?;
            if *tls && workload.is_empty() {
                workloads.retain(|workload| workload.supports_tls());
            }
            let plan = Plan {
                rounds: *rounds,
                tls: *tls,
                workloads,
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
        Command::Snapshots {
            rounds,
            members,
            megabytes,
            seconds,
            snap_count,
            peers,
        } => {
            let plan = snapshots::Plan {
                members: members.map(usize::from),
                megabytes: usize::from(*megabytes),
                duration: duration(*seconds)?,
                snap_count: *snap_count,
            };
            common.run_lifecycle(*rounds, peers, |harness| snapshots::run(harness, &plan))
        }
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

    fn measure_charts(&self, file: &Path, force: bool) -> BenchResult<()> {
        if self.json.is_some() || self.awake {
            return Err(BenchError::Setup(
                "chart-data does not accept --json or --awake".into(),
            ));
        }
        if let Some(parent) = file.parent() {
            std::fs::create_dir_all(parent)
                .with_context(|| format!("create {}", parent.display()))?;
        }
        let dir = self.scratch_dir()?;
        let mut options = vec!["--dir".into(), dir.clone().into()];
        if let Some(server) = &self.server {
            options.extend(["--server".into(), server.into()]);
        }
        let results = charts::measure::run(&options, &dir, force)?;
        std::fs::write(file, format!("{results:#}\n"))
            .with_context(|| format!("write {}", file.display()))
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
