//! Runs the subcommand and prints its results.

mod arguments;

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser as _;
use serde_json::json;
use testkit::jars::Jars;

use self::arguments::{CaseArgs, Cli, Command, CommonArgs};
use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{Span, Target, Workload};
use crate::machine::awake::{self, IdleLoops};
use crate::machine::procfs;
use crate::publish;
use crate::report::Figures;
use crate::server::{Fsync, Programs, ServerKind, current_exe, null};
use crate::suites::Harness;
use crate::suites::compare;
use crate::suites::sdk::scenarios::{self, Group};
use crate::suites::sdk::{caches, client, curator, heartbeats, recipes};

/// Parses the command line and runs the subcommand.
pub(crate) fn run() -> BenchResult<()> {
    let Cli { command, common } = Cli::parse();
    let _awake = common.awake.then(IdleLoops::start).transpose()?;
    let figures = match command {
        Command::Spin => {
            awake::spin();
            return Ok(());
        }
        Command::Publish { docs, resume } => return common.publish(&docs, resume),
        Command::Render { docs } => return publish::render::run(&docs),
        Command::Recipes => return recipes::run_from_stdin(),
        Command::Null { listen } => return null::serve(listen, |addr| println!("{addr}")),
        Command::Run {
            connect,
            workloads,
            pid,
            span,
        } => run_workloads(&connect, pid, &workloads.workload, span.span()),
        Command::Compare {
            members,
            workloads,
            span,
        } => compare::run(
            &common.harness()?,
            members.get(),
            &workloads.workload,
            span.span(),
        ),
        Command::Client {
            seconds,
            without_peers,
        } => client::run(&common.harness()?, seconds, !without_peers),
        Command::Locks { cases, span } => common.recipes(scenarios::LOCKS, cases, span.span()),
        Command::Leader { cases, span } => common.recipes(scenarios::ELECTIONS, cases, span.span()),
        Command::Queue { cases } => {
            // Queue workloads run for a fixed number of items, not a fixed time.
            let span = Span {
                warm_up: Duration::ZERO,
                measure: Duration::ZERO,
            };
            common.recipes(scenarios::QUEUES, cases, span)
        }
        Command::Cache { nodes } => caches::run(&common.harness()?, nodes),
        Command::Heartbeats {
            holders,
            session_timeout,
        } => heartbeats::run(&common.harness()?, &holders, session_timeout),
    };
    common.print(&figures?)
}

impl CommonArgs {
    fn harness(&self) -> BenchResult<Harness> {
        let mut kinds = vec![ServerKind::Ours];
        kinds.extend((!self.without_apache).then_some(ServerKind::Apache));
        let jars = (self.jars.clone()).map_or_else(Jars::from_env, Jars::Directory);
        Ok(Harness {
            programs: Programs::find(self.server.clone(), jars)?,
            dir: self.scratch_dir()?,
            kinds,
            fsync_modes: vec![Fsync::On, Fsync::Off],
            rounds: self.rounds.get(),
        })
    }

    /// Creates the scratch directory and returns its absolute path.
    ///
    /// By default, it is created in the build directory, because the system's temporary directory
    /// may be a tmpfs rather than a real disk.
    fn scratch_dir(&self) -> BenchResult<PathBuf> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => current_exe()?.with_file_name("zk-bench-scratch"),
        };
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        std::path::absolute(&dir).with_context(|| format!("resolve {}", dir.display()))
    }

    fn recipes(&self, groups: &[Group], cases: CaseArgs, span: Span) -> BenchResult<Figures> {
        let mut harness = self.harness()?;
        if cases.quick {
            harness.fsync_modes = vec![Fsync::On];
        }
        let selection = curator::Selection {
            case: cases.case.unwrap_or_default(),
            skips_warm_up: cases.quick,
        };
        curator::run(&harness, groups, &selection, span)
    }

    fn publish(&self, docs: &Path, resume: bool) -> BenchResult<()> {
        if self.json.is_some() || self.awake || self.without_apache {
            return Err(BenchError::Setup(
                "publish does not accept --json, --awake or --without-apache".into(),
            ));
        }
        publish::run(&self.harness()?, docs, resume)
    }

    fn print(&self, figures: &Figures) -> BenchResult<()> {
        if self.awake {
            println!("cores kept awake");
        }
        let (machine, load) = (procfs::machine(), procfs::load_average());
        print!("{machine}, load {load}\n\n{}", figures.text());
        let Some(path) = &self.json else {
            return Ok(());
        };
        let json = json!({
            "command": std::env::args().collect::<Vec<_>>().join(" "),
            "machine": machine,
            "load": load,
            "figures": figures.json(),
        });
        std::fs::write(path, format!("{json:#}\n"))
            .with_context(|| format!("write {}", path.display()))
    }
}

fn resolve(address: &str) -> BenchResult<SocketAddr> {
    let addrs = address.to_socket_addrs();
    let addr = addrs.with_context(|| format!("resolve {address}"))?.next();
    addr.ok_or_else(|| BenchError::Setup(format!("{address} did not resolve to any address")))
}

fn run_workloads(
    server: &str,
    pid: Option<u32>,
    workloads: &[Workload],
    span: Span,
) -> BenchResult<Figures> {
    let target = Target {
        addr: resolve(server)?,
        pids: pid.as_slice(),
        has_data_tree: true,
    };
    let mut figures = Figures::default();
    for workload in workloads {
        let sample = workload.run(target, span)?;
        figures.add_sample(&workload.to_string(), server, &sample);
    }
    Ok(figures)
}
