//! Runs the program `service` as separate processes: when the leader gets SIGTERM or SIGINT, the
//! next one takes over at once. What service managers and probes see is right: the exit status and
//! the health file.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use examples::processes::Process;
use nix::sys::signal::Signal;
use tempfile::TempDir;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tests::target::Target;
use zk_client::Client;
use zk_recipes::LeaderSelector;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// What the server makes of every session timeout: far beyond what the test waits for.
const SESSION_TIMEOUT: Duration = Duration::from_secs(600);
const ELECTION: &str = "/service/leader";

/// A running replica; killed when dropped.
struct Replica {
    process: Process,
    health: PathBuf,
}

fn service(hosts: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
    command.env("ZK_SERVERS", hosts);
    command
}

impl Replica {
    fn start(hosts: &str, directory: &Path, name: &str) -> Result<Self, Failure> {
        let health = directory.join(name);
        let mut command = service(hosts);
        command.args(["--id", name]).env("HEALTH_FILE", &health);
        let process = Process::start(command)?;
        Ok(Self { process, health })
    }

    async fn is(&self, wanted: &str) {
        let health = async || {
            let health = std::fs::read_to_string(&self.health).ok()?;
            (health == wanted).then_some(())
        };
        eventually(wanted, WAIT_TIMEOUT, health).await;
    }

    /// Ends it with a signal: it must end as it was asked to.
    async fn ends(self, signal: Signal) -> Result<(), Failure> {
        let status = self.process.end(signal).await?;
        assert!(status.success(), "{signal}: {status}");
        assert!(!self.health.exists(), "a probe would think that it lives");
        Ok(())
    }
}

#[tokio::test]
async fn the_next_replica_takes_over_when_the_leader_is_told_to_end() -> Result<(), Failure> {
    let timeout = SESSION_TIMEOUT.as_millis();
    let server = Target::start_async(Options::default().set("minSessionTimeout", timeout)).await?;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    assert_eq!(client.session_timeout(), SESSION_TIMEOUT);
    let election = LeaderSelector::new(&client, ELECTION)?;
    let directory = TempDir::new()?;
    let mut leader = Replica::start(&hosts, directory.path(), "ada")?;
    leader.is("leading").await;

    for (signal, name) in [(Signal::SIGTERM, "ben"), (Signal::SIGINT, "cleo")] {
        let next = Replica::start(&hosts, directory.path(), name)?;
        next.is("following").await;
        // In the queue before the signal is sent.
        let queued = async || (election.participants().await.ok()?.len() == 2).then_some(());
        eventually("two take part", WAIT_TIMEOUT, queued).await;

        leader.ends(signal).await?;

        // This client may have another server, which lags.
        client.sync(ELECTION).await?;
        let left = election.participants().await?;
        assert_eq!(left.len(), 1, "{left:?}");
        assert_eq!(left[0].id(), name);
        next.is("leading").await;
        leader = next;
    }
    Ok(())
}

#[tokio::test]
async fn a_replica_without_a_server_says_so_and_can_be_stopped() -> Result<(), Failure> {
    let directory = TempDir::new()?;
    // Nobody can listen there.
    let replica = Replica::start("127.0.0.1:1", directory.path(), "ada")?;
    replica.is("disconnected").await;
    replica.ends(Signal::SIGTERM).await
}

#[tokio::test]
async fn the_exit_status_tells_whether_a_start_can_help() -> Result<(), Failure> {
    let malformed = service("zk1;zk2").output()?;
    assert_eq!(malformed.status.code(), Some(2), "{malformed:?}");

    let server = Target::start_async(Options::default()).await?;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    // A latch is on the path: the election fails.
    let latch = format!("{ELECTION}/latch-0000000000");
    client.create(latch, "").with_parents().await?;
    let refused = tokio::task::spawn_blocking(move || service(&hosts).output()).await??;
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    Ok(())
}

/// Whoever changes one of the two changes both.
#[test]
fn the_page_of_the_recipes_shows_this_service() {
    let page: String = include_str!("../../../zk-recipes/src/lib.rs")
        .lines()
        .filter_map(|line| line.strip_prefix("//!"))
        .map(|line| format!("{}\n", line.strip_prefix(' ').unwrap_or(line)))
        .collect();
    let program = include_str!("../../src/bin/service.rs");
    let start = program.find("/// Runs the job whenever").expect("`serve`");
    let end = program.find("/// The job.").expect("the end of `serve`");
    let shown = program[start..end].trim_end();
    assert!(
        page.contains(shown),
        "zk-recipes/src/lib.rs has to show:\n{shown}"
    );
}
