//! How does a service of several replicas run a job on one of them? Start this program once for
//! each replica.
//!
//! The replicas elect a leader, which runs the job. On SIGTERM (`kill`, systemd, Kubernetes) and
//! SIGINT (Ctrl-C) a replica stops the job, gives the leadership back and closes its session: the
//! next one begins at once. When a replica is killed, or its machine fails, the next one begins
//! when the servers have ended its session: after the session timeout, and one tick of theirs more
//! at most. `cargo run -p examples -F full --bin failover` shows both with this program.
//!
//! The exit status is 0 after a stop that was asked for, 1 if the job or the election failed, so
//! that a start may help, and 2 if an argument is wrong. `docs/recipes.md` has a unit for systemd
//! and a probe for Kubernetes.

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use zk_client::Client;
use zk_recipes::{FencingToken, LeaderSelector, LeaderState};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// One replica of a service. RUST_LOG chooses what it logs.
#[derive(Debug, Parser)]
#[command(name = "service")]
struct Settings {
    /// The ZooKeeper servers: `host:port[,host:port...][/chroot]`
    #[arg(long, env = "ZK_SERVERS", value_name = "HOSTS", default_value = "127.0.0.1:2181", value_parser = hosts)]
    connect: String,
    /// By what the others know this replica; by default the address of this host
    #[arg(long, env = "HOSTNAME", default_value = "")]
    id: String,
    /// How many seconds the servers wait for a replica that is silent, before another one can lead
    ///
    /// At most as long as the job may rest after a replica was killed. At least twice as long as
    /// the longest pause that must not cost a replica the leadership: a slow network, a busy
    /// machine, the time in which an ensemble elects its own leader. Servers keep it between 2 and
    /// 20 of their ticks: between 4 and 40 seconds where `tickTime` is 2000.
    #[arg(long, env = "SESSION_TIMEOUT", value_name = "SECONDS", default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=3600))]
    session_timeout: u64,
    /// A file that says how this replica is: `leading`, `following` or `disconnected`
    ///
    /// It is written anew every second, and removed at the end. One that is older was left by a
    /// process that was killed, or hangs.
    #[arg(long, env = "HEALTH_FILE", value_name = "FILE")]
    health_file: Option<PathBuf>,
}

/// Refuses a malformed connect string before anything is started.
fn hosts(text: &str) -> Result<String, zk_client::Error> {
    Client::builder(text).map(|_| text.to_owned())
}

// `pub(crate)` is for the program `failover`, which runs this one.
#[tokio::main]
pub(crate) async fn main() -> ExitCode {
    let settings = Settings::parse();
    let level = EnvFilter::builder().with_default_directive(LevelFilter::INFO.into());
    tracing_subscriber::fmt()
        .with_env_filter(level.from_env_lossy())
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .init();
    match run(&settings).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            tracing::error!("{failure}");
            ExitCode::FAILURE
        }
    }
}

async fn run(settings: &Settings) -> Result<(), Failure> {
    // Without a handler either signal would end the process at once, and leave the leadership to
    // the session timeout.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };

    // `start` does not wait for a server: a replica can be started, and stopped, while there is
    // none.
    let client = Client::builder(&settings.connect)?
        .session_timeout(Duration::from_secs(settings.session_timeout))
        .start()?;
    let selector = LeaderSelector::builder(&client, "/service/leader")
        .id(&settings.id)
        .auto_requeue()
        .build()?;
    let health = async {
        match &settings.health_file {
            Some(file) => report(file, &client, &selector).await,
            None => std::future::pending().await,
        }
    };
    let served = tokio::select! {
        served = serve(&selector, shutdown) => served,
        unwritable = health => unwritable,
    };
    if let Some(file) = &settings.health_file {
        // An error means that there is none.
        let _ = fs::remove_file(file);
    }
    // Ends the session at the server, and with it whatever this replica had there.
    match client.close().await {
        Ok(()) => tracing::info!("session closed"),
        Err(error) => tracing::warn!("{error}"),
    }
    served
}

/// Runs the job whenever this replica leads, until `shutdown` is ready.
async fn serve(
    selector: &LeaderSelector,
    shutdown: impl Future<Output = ()>,
) -> Result<(), Failure> {
    tokio::select! {
        // Drops the job at the await point where it is, and after that gives the leadership back.
        () = shutdown => Ok(()),
        // The job is also dropped before another replica can lead, and begins again in the next
        // term. With `auto_requeue` only an error ends this: that of the election, or that of the
        // job.
        ended = selector.run(|term| job(term.fencing_token())) => Ok(ended??),
    }
}

/// The job. Whatever it writes to takes the token along, and refuses a smaller one than it has
/// seen.
async fn job(token: FencingToken) -> Result<(), io::Error> {
    tracing::info!(%token, "the job begins");
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        tracing::debug!(%token, "the job goes on");
    }
}

/// Keeps the health file up to date, until it cannot be written. It belongs on a file system in
/// memory, such as `/run`: a disk that hangs would stop this replica.
async fn report(file: &Path, client: &Client, selector: &LeaderSelector) -> Result<(), Failure> {
    let (mut terms, mut connection) = (selector.state_changes(), client.state_changes());
    loop {
        let health = match selector.state() {
            _ if !client.state().is_connected() => "disconnected",
            LeaderState::Leading(_) => "leading",
            _ => "following",
        };
        // Renamed, so that nobody reads half of it.
        let new = file.with_extension("new");
        fs::write(&new, health)
            .and_then(|()| fs::rename(&new, file))
            .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
        tokio::select! {
            Some(_) = terms.next() => {}
            Some(_) = connection.next() => {}
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
}
