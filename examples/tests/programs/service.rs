//! Tests failover, exit statuses and the health file of the `service` example.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use examples::processes::{Process, max_failover_time};
use examples::sys::Signal;
use tempfile::TempDir;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually};
use tests::server::TestServer;
use zk_recipes::LeaderSelector;
use zk_recipes::zk_client::Client;
use zk_server_lite::ZkServer;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The session timeout. It is much longer than the test timeouts, so that failover is never caused
/// by session expiry.
const SESSION_TIMEOUT: Duration = Duration::from_secs(600);
const ELECTION: &str = "/service/leader";

/// A running replica process, which is killed on drop.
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
    fn start(hosts: &str, directory: &Path, name: &str) -> Result<Self, BoxError> {
        let health = directory.join(name);
        let mut command = service(hosts);
        command.args(["--id", name]).env("HEALTH_FILE", &health);
        let process = Process::start(command)?;
        Ok(Self { process, health })
    }

    async fn wait_for_health(&self, expected: &str) {
        let health = async || {
            let health = std::fs::read_to_string(&self.health).ok()?;
            (health == expected).then_some(())
        };
        eventually(expected, WAIT_TIMEOUT, health).await;
    }

    /// Sends `signal` to the replica and checks that it shuts down cleanly.
    async fn shut_down(self, signal: Signal) -> Result<(), BoxError> {
        let status = self.process.stop(signal).await?;
        assert!(status.success(), "{signal}: {status}");
        assert!(!self.health.exists(), "the health file was not removed");
        Ok(())
    }
}

#[tokio::test]
async fn next_replica_takes_over_after_sigterm_or_sigint() -> Result<(), BoxError> {
    let timeout = SESSION_TIMEOUT.as_millis();
    let server = TestServer::real(Options::default().set("minSessionTimeout", timeout)).await;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    assert_eq!(client.session_timeout(), SESSION_TIMEOUT);
    let election = LeaderSelector::new(&client, ELECTION)?;
    let directory = TempDir::new()?;
    let mut leader = Replica::start(&hosts, directory.path(), "ada")?;
    leader.wait_for_health("leading").await;

    for (signal, name) in [(Signal::SIGTERM, "ben"), (Signal::SIGINT, "cleo")] {
        let next = Replica::start(&hosts, directory.path(), name)?;
        next.wait_for_health("following").await;
        // Wait for the successor to join the election before sending the signal.
        let queued = async || (election.participants().await.ok()?.len() == 2).then_some(());
        eventually("two participants", WAIT_TIMEOUT, queued).await;

        leader.shut_down(signal).await?;

        // This client may be connected to a lagging server.
        client.sync(ELECTION).await?;
        let remaining = election.participants().await?;
        assert_eq!(remaining.len(), 1, "{remaining:?}");
        assert_eq!(remaining[0].id(), name);
        next.wait_for_health("leading").await;
        leader = next;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn next_replica_takes_over_after_sigkill() -> Result<(), BoxError> {
    let timeout = Duration::from_secs(5).as_millis();
    let options = Options::default().set("maxSessionTimeout", timeout);
    let server = TestServer::real(options).await;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    let directory = TempDir::new()?;
    let leader = Replica::start(&hosts, directory.path(), "ada")?;
    leader.wait_for_health("leading").await;
    let next = Replica::start(&hosts, directory.path(), "ben")?;
    next.wait_for_health("following").await;

    leader.process.stop(Signal::SIGKILL).await?;

    tokio::time::timeout(max_failover_time(&client), next.wait_for_health("leading")).await?;
    next.shut_down(Signal::SIGTERM).await
}

#[tokio::test]
async fn replica_reports_disconnected_state_and_shuts_down_cleanly_during_outage()
-> Result<(), BoxError> {
    let directory = TempDir::new()?;
    // Nothing listens on this port.
    let replica = Replica::start("127.0.0.1:1", directory.path(), "ada")?;
    replica.wait_for_health("disconnected").await;
    replica.shut_down(Signal::SIGTERM).await
}

#[tokio::test]
async fn replica_is_unhealthy_until_its_chroot_exists() -> Result<(), BoxError> {
    let server = TestServer::real(Options::default()).await;
    let hosts = server.connect_string();
    let directory = TempDir::new()?;
    let replica = Replica::start(&format!("{hosts}/app"), directory.path(), "ada")?;
    replica
        .wait_for_health("disconnected from the election")
        .await;
    Client::connect(&hosts).await?.create("/app", "").await?;
    replica.wait_for_health("leading").await;
    replica.shut_down(Signal::SIGTERM).await
}

#[tokio::test]
async fn replica_fails_if_its_login_is_rejected() -> Result<(), BoxError> {
    let server = ZkServer::builder().sasl_user("app", "new").start().await?;
    let mut command = service(&server.connect_string());
    command.envs([("ZK_SASL_USER", "app"), ("ZK_SASL_PASSWORD", "old")]);
    let failed = blocking(move || command.output()).await?;
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");
    let log = String::from_utf8(failed.stderr)?;
    assert!(
        log.contains("AuthFailed") && log.contains("password"),
        "{log}"
    );
    Ok(())
}

#[tokio::test]
async fn exit_status_distinguishes_usage_errors_from_failures() -> Result<(), BoxError> {
    let malformed = service("zk1;zk2").output()?;
    assert_eq!(malformed.status.code(), Some(2), "{malformed:?}");

    let server = TestServer::real(Options::default()).await;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    // Make the election fail by creating a `LeaderLatch` node under the `LeaderSelector`'s path.
    let latch = format!("{ELECTION}/latch-0000000000");
    client.create(latch, "").with_parents().await?;
    let failed = tokio::task::spawn_blocking(move || service(&hosts).output()).await??;
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");
    Ok(())
}

#[test]
fn serve_function_matches_its_copy_in_recipes_docs() {
    let docs: String = include_str!("../../../zk-recipes/src/lib.rs")
        .lines()
        .filter_map(|line| line.strip_prefix("//!"))
        .map(|line| format!("{}\n", line.trim_prefix(' ')))
        .collect();
    let program = include_str!("../../src/bin/service.rs");
    let start = program.find("/// Runs the job whenever").expect("`serve`");
    let end = program
        .find("/// The leader's job.")
        .expect("the doc comment of `job` should follow `serve`");
    let shown = program[start..end].trim_end();
    assert!(
        docs.contains(shown),
        "the crate docs in zk-recipes/src/lib.rs must contain this code:\n{shown}"
    );
}
