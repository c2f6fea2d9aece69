//! The `leader` command, which shows the current leader of an election.
//!
//! The command does not take part in the election.

use clap::Args;
use zk_recipes::inspect::Participant;
use zk_recipes::leader::LeaderObserver;

use crate::failure::{Failure, FailureKind};
use crate::output::{Output, View, view};
use crate::session::Session;

/// Show an election's leader
///
/// Prints "leader PATH id=ID token=N" without joining the election, or exits with status 1 if there
/// is no leader. Works with latch and elect, and with Curator's LeaderLatch and LeaderSelector.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk leader /app/leader")]
pub(crate) struct Leader {
    /// Path of the election
    path: String,
    /// Keep running and print each leader change
    ///
    /// Prints "no-leader PATH" when there is no leader. If the session is lost, reports that on
    /// stderr, and prints the leader again after reconnecting.
    #[arg(short, long)]
    watch: bool,
}

impl Leader {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let path = self.path.as_str();
        let observer = LeaderObserver::new(session.client()?, path)?;
        // Read the leader even with `--watch`, so that the command fails instead of waiting forever
        // if no server is reachable.
        let leader = observer.leader().await?;
        if !self.watch {
            let Some(leader) = leader else {
                let message = "the election has no leader; use --watch to wait for one";
                return Err(
                    Failure::new(format!("{path}: {message}")).with_kind(FailureKind::Negative)
                );
            };
            return Ok(output.print(&*leader_view(path, Some(&leader)))?);
        }
        let mut leaders = observer.changes();
        while let Some(leader) = leaders.next().await {
            match leader {
                Err(error) if error.is_unreachable() => {
                    let reason = error.client_error().and_then(zk_client::Error::reason);
                    let reason = reason.map(|reason| format!(" ({reason})"));
                    let message = format!(
                        "{path}: the leader is unknown, because the session was lost{}; \
                         reconnecting",
                        reason.unwrap_or_default()
                    );
                    Failure::new(message).report();
                }
                leader => output.print(&*leader_view(path, leader?.as_ref()))?,
            }
        }
        Ok(())
    }
}

fn leader_view<'a>(path: &'a str, leader: Option<&'a Participant>) -> Box<dyn View + 'a> {
    match leader {
        Some(leader) => Box::new(view::Leader {
            path,
            id: &leader.data,
            token: leader.has_metadata().then_some(leader.fencing_token),
        }),
        None => Box::new(view::Event {
            event: "no-leader",
            path,
            zxid: None,
        }),
    }
}
