//! `barrier`: hold others up until it is removed.

use std::time::Duration;

use clap::{Args, Subcommand};
use zk_recipes::DistributedBarrier;

use crate::arguments::parse_duration;
use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::session::Session;

/// Hold others up for a while: set a barrier, remove it, or wait until it is removed
///
/// The barrier is a node, which stays when this command ends. Java programs can use the same one
/// with Curator's DistributedBarrier.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk barrier /app/migration wait && ./serve"
)]
pub(crate) struct Barrier {
    /// The path of the barrier
    path: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Hold up whoever waits from now on
    #[command(after_help = "Example: zk barrier /app/migration set")]
    Set,
    /// Let all go on
    #[command(after_help = "Example: zk barrier /app/migration remove")]
    Remove,
    /// Wait until the barrier is removed, or is not there
    #[command(after_help = "Example: zk barrier /app/migration wait --timeout 2m")]
    Wait {
        /// Wait no longer than this (500ms, 5s, 2m); the exit status is 75 then
        #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
        timeout: Option<Duration>,
    },
}

impl Barrier {
    pub(super) async fn run(self, session: &Session) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let barrier = DistributedBarrier::new(client, path)?;
        match self.action {
            Action::Set => barrier.set().await?,
            Action::Remove => barrier.remove().await?,
            Action::Wait { timeout: None } => {
                // A wait alone would go on for ever where there is no server.
                client.exists(path).await?;
                barrier.wait().await?;
            }
            Action::Wait {
                timeout: Some(timeout),
            } => {
                if barrier.wait_timeout(timeout).await? {
                    return Ok(());
                }
                if !client.state().is_connected() {
                    return Err(Failure::unreachable(format!(
                        "{path}: no server answers in time"
                    )));
                }
                let message = "not removed in time; a longer --timeout waits longer";
                return Err(Failure::with_status(
                    EXIT_NOT_ACQUIRED,
                    format!("{path}: {message}"),
                ));
            }
        }
        Ok(())
    }
}
