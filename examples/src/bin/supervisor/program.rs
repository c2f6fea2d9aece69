//! The command line, the signals and the application's logic.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use zk_recipes::leader::CancellationToken;
use zk_recipes::zk_client::ClientConfig;
use zk_recipes::{Guard, LeaderLatch};

use super::supervisor::{BoxError, Supervisor};

/// Run a command only while this replica leads.
///
/// Set ZK_SERVERS, and optionally ZK_SESSION_TIMEOUT and the client's other variables.
#[derive(Debug, Parser)]
#[command(name = "supervisor")]
struct Settings {
    /// The path of the election
    #[arg(long, default_value = "/supervisor/leader")]
    path: String,
    /// This replica's id in the election
    #[arg(long, default_value = "")]
    id: String,
    /// Seconds between SIGTERM and SIGKILL; at least one less than a quarter of the session timeout
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    grace_period: u16,
    /// The program to run, and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[tokio::main]
pub(crate) async fn main() -> ExitCode {
    let settings = Settings::parse();
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        // Otherwise logging panics once the terminal has been closed.
        .log_internal_errors(false)
        .init();
    match run(settings).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(settings: Settings) -> Result<(), BoxError> {
    let shutdown = shutdown_on_signal()?;
    // `start` does not wait for a connection, so the replica can start and stop during an outage.
    let client = ClientConfig::from_env()?.builder()?.start()?;
    let latch = LeaderLatch::builder(&client, &settings.path).id(settings.id);
    let mut command = Command::new(&settings.command[0]);
    command.args(&settings.command[1..]);
    let supervisor = Supervisor {
        latch: latch.start()?,
        command,
        grace_period: Duration::from_secs(settings.grace_period.into()),
        shutdown,
    };
    let result = supervisor.run(logic).await;
    // Closing the session ends leadership, so it has to wait until the child has exited.
    if let Err(error) = client.close().await {
        tracing::warn!(%error, "failed to close the session");
    }
    result
}

/// The application's work beside the child, such as promoting a database and checking its health.
/// If it returns or panics, the child is stopped and the next replica leads.
async fn logic(term: Guard) -> Result<(), BoxError> {
    let mut states = term.state_changes();
    while let Some(state) = states.next().await {
        tracing::info!("leadership is {state}");
    }
    Ok(())
}

/// Handles the signals that would otherwise end the supervisor and leave its child running.
fn shutdown_on_signal() -> io::Result<CancellationToken> {
    let shutdown = CancellationToken::new();
    for kind in [
        SignalKind::terminate(),
        SignalKind::interrupt(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ] {
        let mut signals = signal(kind)?;
        let shutdown = shutdown.clone();
        tokio::spawn(async move {
            signals.recv().await;
            shutdown.cancel();
        });
    }
    Ok(shutdown)
}
