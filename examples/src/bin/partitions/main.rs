//! How do workers divide numbered partitions among themselves? Processes join, leave, are paused
//! and killed, while each partition is worked on by one of them at a time.
//!
//! [`worker`] is the program to copy. Here is what starts and ends the workers, and judges them:
//! two must never be at work on one partition, and after each change every partition must have its
//! worker again, within the time that servers take to notice a killed one. The exit status is 0
//! only if both were so. Without arguments it starts a server of its own inside this process.

use std::collections::{BTreeMap, BTreeSet};
use std::io::PipeWriter;
use std::os::fd::OwnedFd;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Parser;
use examples::processes::{Process, end_with_parent, takeover};
use examples::server::Server;
use ledger::Ledger;
use nix::sys::signal::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::unix::pipe::Receiver;
use zk_client::Client;
use zk_recipes::InterProcessMutex;

mod ledger;
mod worker;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Workers divide partitions among themselves, while they join, leave and are killed.
#[derive(Debug, Parser)]
#[command(name = "partitions")]
struct Arguments {
    /// A real ensemble instead of the embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
    /// Be one worker, with this name, for as long as standard input is open
    #[arg(long, value_name = "NAME", requires = "connect")]
    worker: Option<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let ended = match Arguments::parse() {
        Arguments {
            connect: Some(hosts),
            worker: Some(name),
        } => {
            end_with_parent();
            worker::run(&name, &hosts).await
        }
        Arguments { connect, .. } => demonstrate(connect).await,
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("partitions: {failure}");
            ExitCode::FAILURE
        }
    }
}

async fn demonstrate(connect: Option<String>) -> Result<(), Failure> {
    let server = Server::new(connect).await?;
    let mut fleet = Fleet::new(server.hosts()).await?;
    fleet.start("ada")?;
    fleet.settled().await?;
    fleet.start("ben")?;
    fleet.settled().await?;
    fleet.start_unnoticed("cleo", "ada").await?;
    fleet.settled().await?;
    fleet.stop("ben").await?;
    fleet.settled().await?;
    // Two changes at once.
    fleet.start("dan")?;
    fleet.kill("ada").await?;
    fleet.settled().await?;
    fleet.stop("dan").await?;
    fleet.settled().await?;
    fleet.stop("cleo").await?;
    fleet.settled().await?;
    println!(
        "correct: never two workers at one partition, and after each of {} changes one at each",
        fleet.changes
    );
    Ok(())
}

/// The workers, and what they say.
struct Fleet {
    /// With the session timeout of a worker.
    client: Client,
    hosts: String,
    workers: BTreeMap<&'static str, Process>,
    /// All workers write into one pipe, so that their lines come in the order in which they were
    /// written.
    pipe: PipeWriter,
    lines: Lines<BufReader<Receiver>>,
    ledger: Ledger,
    changes: usize,
}

impl Fleet {
    async fn new(hosts: &str) -> Result<Self, Failure> {
        let client = Client::builder(hosts)?.session_timeout(worker::SESSION_TIMEOUT);
        let (reader, pipe) = std::io::pipe()?;
        let reader = Receiver::from_owned_fd(OwnedFd::from(reader))?;
        Ok(Self {
            client: client.connect().await?,
            hosts: hosts.to_owned(),
            workers: BTreeMap::new(),
            pipe,
            lines: BufReader::new(reader).lines(),
            ledger: Ledger::default(),
            changes: 0,
        })
    }

    fn start(&mut self, name: &'static str) -> Result<(), Failure> {
        println!("{name} joins");
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["--connect", &self.hosts, "--worker", name])
            .stdout(self.pipe.try_clone()?);
        self.workers.insert(name, Process::start(command)?);
        self.changes += 1;
        Ok(())
    }

    /// Starts a worker while another one is paused, which goes on with partitions that are not its
    /// own any more: the new one has to wait for the locks. Without these there would be two at
    /// work.
    async fn start_unnoticed(
        &mut self,
        name: &'static str,
        paused: &'static str,
    ) -> Result<(), Failure> {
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
        let path = worker::lock_path(partition.ok_or("the new worker gets nothing of the other")?);
        let lock = InterProcessMutex::new(&self.client, path)?;
        let waits = async {
            while lock.participants().await?.len() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok::<_, Failure>(())
        };
        let waits = tokio::time::timeout(takeover(&self.client), waits).await;
        waits.map_err(|_| format!("{name} does not wait for {paused}"))??;
        println!("{paused} goes on");
        Ok(self.workers[paused].signal(Signal::SIGCONT)?)
    }

    fn names(&self) -> BTreeSet<String> {
        self.workers.keys().map(|name| (*name).to_owned()).collect()
    }

    async fn stop(&mut self, name: &'static str) -> Result<(), Failure> {
        println!("{name} leaves");
        let status = self.take(name)?.end(Signal::SIGTERM).await?;
        if !status.success() {
            return Err(format!("{name} was stopped, and ended with {status}").into());
        }
        Ok(())
    }

    async fn kill(&mut self, name: &'static str) -> Result<(), Failure> {
        println!("{name} is killed");
        self.ledger.killed(name);
        self.take(name)?.end(Signal::SIGKILL).await?;
        Ok(())
    }

    fn take(&mut self, name: &'static str) -> Result<Process, Failure> {
        self.changes += 1;
        Ok(self.workers.remove(name).ok_or("there is no such worker")?)
    }

    /// Waits until each partition is worked on by its owner.
    async fn settled(&mut self) -> Result<(), Failure> {
        let workers = self.names();
        let wanted: BTreeMap<_, _> = (0..worker::PARTITIONS)
            .filter_map(|partition| {
                Some((partition, worker::owner(partition, &workers)?.to_owned()))
            })
            .collect();
        let limit = takeover(&self.client);
        let settled = async {
            while *self.ledger.at_work() != wanted {
                let line = self.lines.next_line().await?.ok_or("the pipe is closed")?;
                println!("  {line}");
                self.ledger.learn(&line)?;
            }
            Ok::<_, Failure>(())
        };
        match tokio::time::timeout(limit, settled).await {
            Ok(settled) => settled,
            Err(_) => {
                let found = self.ledger.at_work();
                Err(format!("{found:?} are at work after {limit:?}, not {wanted:?}").into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_dealt_out_evenly() {
        for count in 1..=worker::PARTITIONS + 1 {
            let workers: BTreeSet<_> = (0..count).map(|number| format!("w{number}")).collect();
            let mut shares: BTreeMap<_, usize> =
                workers.iter().map(|name| (name.as_str(), 0)).collect();
            for partition in 0..worker::PARTITIONS {
                let owner = worker::owner(partition, &workers).expect("there are workers");
                *shares.get_mut(owner).expect("one of them") += 1;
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
