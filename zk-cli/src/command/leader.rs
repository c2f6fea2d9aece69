//! `leader`: who leads, and who does next, for those who take no part.

use clap::Args;
use zk_recipes::{LeaderObserver, Participant};

use crate::failure::Failure;
use crate::output::{Output, View, view};
use crate::session::Session;

/// Print who leads, or choose who leads next, without taking part
///
/// Prints "leader PATH id=ID token=N". If nobody leads, the exit status is 1. It works for latch
/// and elect, and for Java programs with Curator's LeaderLatch and LeaderSelector.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk leader /app/leader")]
pub(crate) struct Leader {
    /// The path of the election
    path: String,
    /// Go on, and print a line for each change: "no-leader PATH" if nobody leads
    #[arg(short, long)]
    watch: bool,
    /// Let the one who waits with this ID lead next. The present leader goes on until it leaves: stop its process for that
    #[arg(long, value_name = "ID", conflicts_with = "watch")]
    next: Option<String>,
}

impl Leader {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let path = self.path.as_str();
        let observer = LeaderObserver::new(session.client()?, path)?;
        if let Some(id) = &self.next {
            // The library names its method.
            let result = observer.set_successor(id).await;
            return result.map(drop).map_err(|error| {
                let hint = format!("explain {path} lists who waits");
                Failure::from(error).replace_in_message("see participants()", &hint)
            });
        }
        // Also before it watches: that would wait for a server for ever.
        let leader = observer.leader().await?;
        if !self.watch {
            let Some(leader) = leader else {
                let message = "nobody leads; with --watch this waits for a leader";
                return Err(Failure::new(format!("{path}: {message}")));
            };
            return Ok(output.print(&*leader_view(path, Some(&leader)))?);
        }
        let mut leaders = observer.changes();
        while let Some(leader) = leaders.next().await {
            output.print(&*leader_view(path, leader?.as_ref()))?;
        }
        Ok(())
    }
}

fn leader_view<'a>(path: &'a str, leader: Option<&'a Participant>) -> Box<dyn View + 'a> {
    match leader {
        Some(leader) => Box::new(view::Leader {
            path,
            id: &leader.data,
            token: leader.fencing_token,
        }),
        None => Box::new(view::Event {
            event: "no-leader",
            path,
            zxid: None,
        }),
    }
}
