//! How long does a job rest when its leader ends? Three processes of the program `service` run, and
//! two leaders end: the first is stopped, the second is killed.
//!
//! * A leader that is stopped has given the leadership back when its process has ended, so the next
//!   one begins at once.
//! * A leader that is killed is followed after the session timeout and one tick of the server, at
//!   the latest.
//!
//! The exit status is 0 only if both were so. Without arguments it starts a server of its own
//! inside this process.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use examples::processes::{Process, end_with_parent, takeover};
use examples::server::Server;
use nix::sys::signal::Signal;
use zk_client::Client;
use zk_recipes::LeaderObserver;

#[path = "service.rs"]
mod service;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Where the replicas elect their leader: see `service.rs`.
const ELECTION: &str = "/service/leader";
/// The path below which the replicas have their nodes, so that they do not meet those of a real
/// service.
const CHROOT: &str = "/examples/failover";
/// In seconds.
const SESSION_TIMEOUT: u64 = 6;
/// No step takes longer, unless something is wrong.
const STEP: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    // The replicas are this program under another name.
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == "service")
    {
        end_with_parent();
        return service::main();
    }
    match demonstrate() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("failover: {failure}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main]
async fn demonstrate() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let root = server.client().await?;
    root.create(CHROOT, "").with_parents().or_set_data().await?;
    let hosts = format!("{}{CHROOT}", server.hosts());
    let client = Client::builder(&hosts)?
        .session_timeout(Duration::from_secs(SESSION_TIMEOUT))
        .connect()
        .await?;
    let election = LeaderObserver::new(&client, ELECTION)?;
    let directory = tempfile::tempdir()?;
    let mut replicas = Vec::new();
    for name in ["ada", "ben", "cleo"] {
        replicas.push(Replica::start(name, &hosts, directory.path())?);
    }

    let leader = next_leader(&mut replicas).await?;
    println!("{} leads, and is stopped", leader.name);
    let stopped = Instant::now();
    let status = leader.process.end(Signal::SIGTERM).await?;
    if !status.success() {
        return Err(format!("{} was stopped, and ended with {status}", leader.name).into());
    }
    // This client may have another server, which lags.
    client.sync(ELECTION).await?;
    if election
        .leader()
        .await?
        .is_some_and(|still| still.id() == leader.name)
    {
        return Err(format!("{} has ended, and still leads", leader.name).into());
    }
    let leader = next_leader(&mut replicas).await?;
    let after_stop = stopped.elapsed();

    println!(
        "{} leads after {after_stop:.1?}, and is killed",
        leader.name
    );
    let killed = Instant::now();
    leader.process.end(Signal::SIGKILL).await?;
    let leader = next_leader(&mut replicas).await?;
    let (after_kill, limit) = (killed.elapsed(), takeover(&client));
    println!("{} leads after {after_kill:.1?}", leader.name);
    if after_kill > limit {
        return Err(
            format!("nobody led for {after_kill:.1?}, which is more than {limit:?}").into(),
        );
    }

    let status = leader.process.end(Signal::SIGTERM).await?;
    client.sync(ELECTION).await?;
    if !status.success() || election.leader().await?.is_some() {
        return Err(format!("the last one ended with {status}, and somebody leads").into());
    }
    client.close().await?;
    root.close().await?;
    println!(
        "correct: the job rested for {after_stop:.1?} after a stop, and for {after_kill:.1?} after \
         a kill"
    );
    Ok(())
}

/// One process of the service.
struct Replica {
    name: &'static str,
    health: PathBuf,
    process: Process,
}

impl Replica {
    fn start(name: &'static str, hosts: &str, directory: &Path) -> Result<Self, Failure> {
        let health = directory.join(name);
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg0("service")
            .args(["--connect", hosts, "--id", name])
            .args(["--session-timeout", &SESSION_TIMEOUT.to_string()])
            .arg("--health-file")
            .arg(&health);
        let process = Process::start(command)?;
        Ok(Self {
            name,
            health,
            process,
        })
    }

    fn leads(&self) -> bool {
        // There is no file before it has started.
        std::fs::read_to_string(&self.health).is_ok_and(|health| health == "leading")
    }
}

/// Waits until one of them leads, and takes it out.
async fn next_leader(replicas: &mut Vec<Replica>) -> Result<Replica, Failure> {
    let deadline = Instant::now() + STEP;
    loop {
        if let Some(leader) = replicas.iter().position(Replica::leads) {
            return Ok(replicas.swap_remove(leader));
        }
        if Instant::now() > deadline {
            return Err(format!("nobody leads after {STEP:?}").into());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
