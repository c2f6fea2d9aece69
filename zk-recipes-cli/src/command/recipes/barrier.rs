//! The `barrier` command, which makes clients wait until a barrier node is removed.

use std::time::Duration;

use clap::{Args, Subcommand};
use zk_recipes::DistributedBarrier;

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::session::Session;
use crate::values::parse_duration;

/// Set, remove or wait on a barrier
///
/// The barrier is a persistent node, so it remains after this command exits. Compatible with
/// Curator's DistributedBarrier.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk barrier /app/migration wait && ./serve"
)]
pub(crate) struct Barrier {
    /// Path of the barrier
    path: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Set the barrier, so that clients wait until it is removed
    #[command(after_help = "Example: zk barrier /app/migration set")]
    Set,
    /// Remove the barrier, releasing all waiters
    #[command(after_help = "Example: zk barrier /app/migration remove")]
    Remove,
    /// Wait until the barrier is removed, if it is set
    #[command(after_help = "Example: zk barrier /app/migration wait --timeout 2m")]
    Wait {
        /// Maximum time to wait, such as 5s; exit with status 75 on timeout
        #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
        timeout: Option<Duration>,
    },
}

impl Barrier {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let barrier = DistributedBarrier::new(client, path)?;
        match self.action {
            Action::Set => barrier.set().await?,
            Action::Remove => barrier.remove().await?,
            Action::Wait { timeout: None } => {
                // Fail if no server is reachable, because `wait` would retry forever.
                client.exists(path).await?;
                barrier.wait().await?;
            }
            Action::Wait {
                timeout: Some(timeout),
            } => {
                match barrier.wait_timeout(timeout).await {
                    Err(error) if error.is_timed_out() => {}
                    Err(error) if error.is_unreachable() => {
                        return Err(Failure::no_server_in_time(client, path));
                    }
                    result => return Ok(result?),
                }
                let message = "timed out waiting for the barrier to be removed; increase --timeout \
                    to wait longer";
                return Err(Failure::with_status(
                    EXIT_NOT_ACQUIRED,
                    format!("{path}: {message}"),
                ));
            }
        }
        Ok(())
    }
}
