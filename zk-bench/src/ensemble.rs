//! `ensemble`: three servers that are one service. How long they take to start, how long no write is possible when the leader is killed,
//! and how many nodes they create in a second, beside a server that stands alone.
//!
//! Starts and kills are measured where tests have them: the ensemble runs in this process. For the creates it runs in a process of its own,
//! so that its CPU time can be told from the generator's; see [`serve`].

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

use crate::failure::{Failure, Outcome, Tried};
use crate::procfs;
use crate::sample::{Sample, Spread};
use crate::table::{self, Table};
use crate::workload::{Span, Target, Workload};

type Lost = Box<dyn std::error::Error + Send + Sync>;

const MEMBERS: usize = 3;

/// What to measure.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) starts: usize,
    pub(crate) kills: usize,
    /// Alternations of the creates.
    pub(crate) rounds: usize,
    pub(crate) workload: Workload,
    pub(crate) span: Span,
}

/// What was measured.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    /// In milliseconds.
    starts: Vec<f64>,
    /// In milliseconds.
    pauses: Vec<f64>,
    creates: Vec<(Setting, Vec<Sample>)>,
}

/// Who creates the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Setting {
    service: Service,
    /// Whether the logs are in files, and forced, or in memory.
    forced: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Alone,
    /// An ensemble whose leader has the clients.
    Leader,
    /// An ensemble with the clients at another member, which sends their writes to the leader.
    Follower,
}

impl Service {
    const ALL: [Self; 3] = [Self::Alone, Self::Leader, Self::Follower];

    fn text(self) -> &'static str {
        match self {
            Self::Alone => "one server alone",
            Self::Leader => "three members, through the leader",
            Self::Follower => "three members, through a follower",
        }
    }
}

/// Measures all of it.
pub(crate) fn run(plan: &Plan, dir: &Path, bar: &ProgressBar) -> Outcome<Figures> {
    let settings = Service::ALL.len() * 2;
    bar.set_length((plan.starts + plan.kills + plan.rounds * settings) as u64);
    let runtime = tokio::runtime::Runtime::new().tried(|| "make a runtime".into())?;
    let mut figures = Figures::default();
    let lifetimes = runtime.block_on(figures.lifetimes(plan, bar));
    lifetimes.map_err(|error| Failure::Missing(format!("the ensemble failed: {error}")))?;
    for _ in 0..plan.rounds {
        for forced in [false, true] {
            for service in Service::ALL {
                bar.set_message(service.text());
                let setting = Setting { service, forced };
                let sample = setting.creates(plan, dir)?;
                let known = figures
                    .creates
                    .iter_mut()
                    .find(|(known, _)| *known == setting);
                match known {
                    Some((_, samples)) => samples.push(sample),
                    None => figures.creates.push((setting, vec![sample])),
                }
                bar.inc(1);
            }
        }
    }
    Ok(figures)
}

impl Figures {
    async fn lifetimes(&mut self, plan: &Plan, bar: &ProgressBar) -> Result<(), Lost> {
        bar.set_message("start");
        for _ in 0..plan.starts {
            let begun = Instant::now();
            let ensemble = ZkEnsemble::start(MEMBERS).await?;
            self.starts.push(begun.elapsed().as_secs_f64() * 1e3);
            drop(ensemble);
            bar.inc(1);
        }
        bar.set_message("kill");
        let mut ensemble = ZkEnsemble::start(MEMBERS).await?;
        let client = Client::connect(ensemble.connect_string()).await?;
        // Its own pauses are not what is measured.
        let client = client.with_retry(RetryForever::new(Duration::from_millis(1)));
        client.create("/pulse", "").await?;
        for _ in 0..plan.kills {
            let leader = ensemble.wait_for_leader().await;
            let killed = Instant::now();
            ensemble.kill(leader).await;
            // Sent when the old leader is gone for certain, so nobody else can have answered it.
            client.set_data("/pulse", "").idempotent().await?;
            self.pauses.push(killed.elapsed().as_secs_f64() * 1e3);
            ensemble.restart(leader).await?;
            ensemble.wait_until_serving().await;
            bar.inc(1);
        }
        Ok(client.close().await?)
    }

    pub(crate) fn text(&self, plan: &Plan) -> String {
        let mut times = Table::new(&["what", "rounds", "median [min-max] ms"]);
        for (what, values) in [
            ("start of three members until all serve", &self.starts),
            (
                "leader killed until the next acknowledged write",
                &self.pauses,
            ),
        ] {
            let spread = Spread::of(values.iter().copied());
            times.row(vec![
                what.to_owned(),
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
            "CPU us/op of all members",
        ]);
        for (Setting { service, forced }, samples) in &self.creates {
            let of = |pick: &dyn Fn(&Sample) -> Option<f64>| {
                table::spread(Spread::of(samples.iter().filter_map(pick)))
            };
            creates.row(vec![
                service.text().to_owned(),
                if *forced { "forced" } else { "in memory" }.to_owned(),
                of(&|sample| Some(sample.rate)),
                of(&|sample| Some(sample.latency?.p50)),
                of(&|sample| Some(sample.latency?.p99)),
                of(&|sample| sample.cpu_us),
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
        let creates = self.creates.iter().map(|(setting, samples)| {
            json!({
                "service": setting.service.text(),
                "forced": setting.forced,
                "samples": samples.iter().map(Sample::json).collect::<Vec<_>>(),
            })
        });
        json!({
            "machine": procfs::machine(),
            "load": procfs::load_average(),
            "start_ms": self.starts,
            "kill_to_next_write_ms": self.pauses,
            "workload": plan.workload.name(),
            "creates": creates.collect::<Vec<_>>(),
        })
    }
}

impl Setting {
    fn creates(self, plan: &Plan, dir: &Path) -> Outcome<Sample> {
        let scratch = tempfile::Builder::new()
            .prefix("ensemble-")
            .tempdir_in(dir)
            .tried(|| format!("create a directory in {}", dir.display()))?;
        let members = match self.service {
            Service::Alone => 1,
            Service::Leader | Service::Follower => MEMBERS,
        };
        let process = Process::start(members, self.forced.then_some(scratch.path()))?;
        let addr = match self.service {
            Service::Alone | Service::Leader => process.leader,
            Service::Follower => process.other,
        };
        let target = Target {
            addr,
            pid: Some(process.child.id()),
            exact: true,
        };
        Ok(plan.workload.run(target, plan.span)?.sample)
    }
}

/// A process that [serves](serve), killed when it is dropped.
struct Process {
    child: Child,
    leader: SocketAddr,
    other: SocketAddr,
}

impl Process {
    fn start(members: usize, dir: Option<&Path>) -> Outcome<Self> {
        let this = std::env::current_exe().tried(|| "find this program".into())?;
        let mut command = Command::new(this);
        command.args(["serve", &members.to_string()]).args(dir);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .tried(|| "start the process of the servers".into())?;
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            let read = BufReader::new(stdout).read_line(&mut line);
            read.tried(|| "read where the servers listen".into())?;
        }
        let mut addresses = line.split_whitespace().map(str::parse);
        let (Some(Ok(leader)), Some(Ok(other))) = (addresses.next(), addresses.next()) else {
            let ended = child.kill().and_then(|()| child.wait());
            let ended = ended.tried(|| "end the process of the servers".into())?;
            return Err(Failure::Missing(format!(
                "the servers did not start: {ended}"
            )));
        };
        Ok(Self {
            child,
            leader,
            other,
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // If it has ended by itself, its user has seen that as a lost connection.
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Runs an ensemble of so many members, or a server alone, until the standard input ends. Prints the address of the leader, and that of
/// another member.
pub(crate) fn serve(members: usize, dir: Option<PathBuf>) -> Outcome<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .tried(|| "make a runtime".into())?;
    let failed = |error| Failure::Missing(format!("the servers did not start: {error}"));
    let wait = || {
        // Nothing is ever written: this returns when the other end is closed.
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
    let other = (leader + 1) % members;
    if let (Some(leader), Some(other)) = (address(leader), address(other)) {
        println!("{leader} {other}");
    }
    wait();
    Ok(())
}
