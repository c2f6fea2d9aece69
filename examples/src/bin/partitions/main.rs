//! Distributing partitions across workers with `GroupMember` and one lock per partition.
//!
//! The [`worker`] module contains the code to copy into your application. This file is a harness
//! that starts, pauses, stops and kills worker processes. It checks that no partition is ever
//! processed by two workers at once, and that every partition is reassigned within the maximum
//! failover time. Windows has no signals, so there it only starts and kills workers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, PipeWriter};
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Parser;
use examples::processes::{Process, exit_with_parent, max_failover_time};
use examples::server::Server;
use examples::sys::Signal;
use ledger::Ledger;
use tokio::sync::mpsc;
use zk_client::Client;
use zk_recipes::InterProcessMutex;

mod ledger;
mod worker;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Distribute partitions across workers that join, leave and crash.
#[derive(Debug, Parser)]
#[command(name = "partitions")]
struct Args {
    /// Use this ensemble instead of an embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
    /// Run as a single worker with this name until standard input is closed
    #[arg(long, value_name = "NAME", requires = "connect")]
    worker: Option<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let result = match Args::parse() {
        Args {
            connect: Some(hosts),
            worker: Some(name),
        } => {
            exit_with_parent();
            worker::run(&name, &hosts).await
        }
        Args { connect, .. } => run_demo(connect).await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("partitions: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run_demo(connect: Option<String>) -> Result<(), BoxError> {
    let server = Server::new(connect).await?;
    let mut fleet = Fleet::new(server.hosts()).await?;
    fleet.start("ada")?;
    fleet.wait_rebalanced().await?;
    fleet.start("ben")?;
    fleet.wait_rebalanced().await?;
    fleet.start_while_paused("cleo", "ada").await?;
    fleet.wait_rebalanced().await?;
    fleet.stop("ben").await?;
    fleet.wait_rebalanced().await?;
    // Make two membership changes at once: one worker joins while another crashes.
    fleet.start("dan")?;
    fleet.kill("ada").await?;
    fleet.wait_rebalanced().await?;
    fleet.stop("dan").await?;
    fleet.wait_rebalanced().await?;
    fleet.stop("cleo").await?;
    fleet.wait_rebalanced().await?;
    println!(
        "correct: no partition had two workers at once, and the partitions were rebalanced across \
         {} membership changes",
        fleet.changes
    );
    Ok(())
}

/// Manages the worker processes and collects their output.
struct Fleet {
    /// The client used by the harness. It has the same session timeout as the workers.
    client: Client,
    hosts: String,
    workers: BTreeMap<&'static str, Process>,
    /// A pipe shared by all workers as their standard output. Using a single pipe preserves the
    /// order of lines across workers.
    pipe: PipeWriter,
    lines: mpsc::UnboundedReceiver<io::Result<String>>,
    ledger: Ledger,
    changes: usize,
}

impl Fleet {
    async fn new(hosts: &str) -> Result<Self, BoxError> {
        let client = Client::builder(hosts)?.session_timeout(worker::SESSION_TIMEOUT);
        let (reader, pipe) = io::pipe()?;
        let (sender, lines) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            BufReader::new(reader)
                .lines()
                .try_for_each(|line| sender.send(line))
        });
        Ok(Self {
            client: client.connect().await?,
            hosts: hosts.to_owned(),
            workers: BTreeMap::new(),
            pipe,
            lines,
            ledger: Ledger::default(),
            changes: 0,
        })
    }

    fn start(&mut self, name: &'static str) -> Result<(), BoxError> {
        println!("{name} joins");
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["--connect", &self.hosts, "--worker", name])
            .stdout(self.pipe.try_clone()?);
        self.workers.insert(name, Process::start(command)?);
        self.changes += 1;
        Ok(())
    }

    /// Starts a new worker while an existing worker is paused.
    ///
    /// The paused worker cannot see the membership change, so both workers claim the same
    /// partition. This checks that the partition's lock prevents them from processing it at the
    /// same time.
    async fn start_while_paused(
        &mut self,
        name: &'static str,
        paused: &'static str,
    ) -> Result<(), BoxError> {
        if cfg!(windows) {
            return self.start(name);
        }
        println!("{paused} is paused");
        let before = self.names();
        self.workers[paused].signal(Signal::SIGSTOP)?;
        self.start(name)?;
        let after = self.names();
        let changes_hands = |partition: &usize| {
            worker::owner(*partition, &before) == Some(paused)
                && worker::owner(*partition, &after) == Some(name)
        };
        let partition = (0..worker::PARTITIONS).find(changes_hands);
        let path = worker::lock_path(
            partition
                .ok_or("no partition is reassigned from the paused worker to the new worker")?,
        );
        let lock = InterProcessMutex::new(&self.client, path)?;
        let waits = async {
            while lock.participants().await?.len() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok::<_, BoxError>(())
        };
        let waits = tokio::time::timeout(max_failover_time(&self.client), waits).await;
        waits.map_err(|_| {
            format!("timed out waiting for {name} to queue for a lock held by {paused}")
        })??;
        println!("{paused} resumes");
        Ok(self.workers[paused].signal(Signal::SIGCONT)?)
    }

    fn names(&self) -> BTreeSet<String> {
        self.workers.keys().map(|name| (*name).to_owned()).collect()
    }

    async fn stop(&mut self, name: &'static str) -> Result<(), BoxError> {
        if cfg!(windows) {
            return self.kill(name).await;
        }
        println!("{name} leaves");
        let status = self.take(name)?.stop(Signal::SIGTERM).await?;
        if !status.success() {
            return Err(format!("{name} failed to shut down cleanly: {status}").into());
        }
        Ok(())
    }

    async fn kill(&mut self, name: &'static str) -> Result<(), BoxError> {
        println!("{name} is killed");
        self.ledger.killed(name);
        self.take(name)?.stop(Signal::SIGKILL).await?;
        Ok(())
    }

    fn take(&mut self, name: &'static str) -> Result<Process, BoxError> {
        self.changes += 1;
        Ok(self.workers.remove(name).ok_or("there is no such worker")?)
    }

    /// Waits until every partition is being processed by its owner.
    async fn wait_rebalanced(&mut self) -> Result<(), BoxError> {
        let workers = self.names();
        let expected: BTreeMap<_, _> = (0..worker::PARTITIONS)
            .filter_map(|partition| {
                Some((partition, worker::owner(partition, &workers)?.to_owned()))
            })
            .collect();
        let limit = max_failover_time(&self.client);
        let rebalanced = async {
            while *self.ledger.active() != expected {
                let line = self
                    .lines
                    .recv()
                    .await
                    .ok_or("the workers' output pipe was closed")??;
                println!("  {line}");
                self.ledger.record(&line)?;
            }
            Ok::<_, BoxError>(())
        };
        match tokio::time::timeout(limit, rebalanced).await {
            Ok(rebalanced) => rebalanced,
            Err(_) => {
                let found = self.ledger.active();
                Err(format!("expected {expected:?} within {limit:?}, got {found:?}").into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_assigned_evenly() {
        for count in 1..=worker::PARTITIONS + 1 {
            let workers: BTreeSet<_> = (0..count).map(|number| format!("w{number}")).collect();
            let mut shares: BTreeMap<_, usize> =
                workers.iter().map(|name| (name.as_str(), 0)).collect();
            for partition in 0..worker::PARTITIONS {
                let owner = worker::owner(partition, &workers).expect("there are workers");
                *shares.get_mut(owner).expect("the owner is a worker") += 1;
            }
            let (least, most) = (shares.values().min(), shares.values().max());
            assert!(
                most.zip(least)
                    .is_some_and(|(most, least)| most - least <= 1),
                "{shares:?}"
            );
        }
        assert_eq!(worker::owner(0, &BTreeSet::new()), None);
    }
}
