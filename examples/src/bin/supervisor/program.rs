//! The command line, the signals and the application's logic.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::process::Command;
use tokio::runtime::Runtime;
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
    /// Seconds between SIGTERM and SIGKILL; at most a quarter of the session timeout, minus 1
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    grace_period: u16,
    /// The program to run, and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> ExitCode {
    let settings = Settings::parse();
    // A full pipe must not block the supervisor. This drops lines instead.
    let (writer, _flush_on_exit) = tracing_appender::non_blocking(io::stderr());
    tracing_subscriber::fmt()
        .with_writer(writer)
        .with_ansi(io::stderr().is_terminal())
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
    let latch = LeaderLatch::builder(&client, &settings.path)
        .id(settings.id)
        .start()?;
    let mut command = Command::new(&settings.command[0]);
    command.args(&settings.command[1..]);
    let logic_runtime = Runtime::new()?;
    let supervisor = Supervisor {
        latch,
        command,
        grace_period: Duration::from_secs(settings.grace_period.into()),
        shutdown,
        logic_runtime: logic_runtime.handle().clone(),
    };
    let result = supervisor.run(logic).await;
    logic_runtime.shutdown_background();
    // Closing the session ends leadership, so it has to wait until the child has exited.
    if let Err(error) = client.close().await {
        tracing::warn!(%error, "failed to close the session");
    }
    result
}

/// The application's work beside the child, such as promoting a database and checking its health.
/// If it returns or panics, the child is stopped and the next replica leads. If it blocks its
/// thread, the child is still stopped in time, but a release has to wait for it.
async fn logic(term: Guard) -> Result<(), BoxError> {
    let mut states = term.state_changes();
    while let Some(state) = states.next().await {
        tracing::info!("leadership is {state}");
    }
    Ok(())
}

/// Handles the signals that request a shutdown. Like SIGKILL, any other signal that ends the
/// supervisor leaves its child running.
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
