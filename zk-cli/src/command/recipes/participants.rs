//! The `participants` and `explain` commands, which show the holders and waiters of a lock.
//!
//! They recognize locks created by zk-recipes, Curator and kazoo.

use clap::Args;
use zk_recipes::Contenders;

use crate::failure::Failure;
use crate::inspect;
use crate::output::{Output, view};
use crate::session::Session;

/// List the holders and waiters of a lock
///
/// Prints one line per participant, in order of arrival, with these tab-separated fields: "holds"
/// or "waits", node name, owner data (an address by default), session ID and age. Also works with
/// Curator's locks and latches, and with kazoo's locks.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk participants /locks/report"
)]
pub(crate) struct Participants {
    /// Path of the lock
    path: String,
}

impl Participants {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let contenders = Contenders::read(session.client()?, &self.path).await?;
        Ok(output.print(&view::Participants(&contenders))?)
    }
}

/// Explain who holds a lock and what each waiter is blocked on
///
/// Also lists child nodes that are not part of the lock. Works with Curator's locks and latches,
/// and with kazoo's locks.
///
/// If the lock has waiters, scans up to 5,000 nodes for other locks, and reports a possible
/// deadlock if a holder is among sessions that wait for each other.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk explain /locks/report")]
pub(crate) struct Explain {
    /// Path of the lock
    path: String,
    /// Do not scan the tree for deadlocks
    #[arg(long)]
    no_scan: bool,
}

impl Explain {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let client = session.client()?;
        let contenders = Contenders::read(client, &self.path).await?;
        let is_empty = contenders.by_recipe.is_empty() && contenders.foreign_children.is_empty();
        // A missing node means either a mistyped path or a lock that has not been used yet.
        let is_missing = is_empty && client.exists(&self.path).await?.is_none();
        let mut participants = contenders.by_recipe.iter().flat_map(|(_, queue)| queue);
        let check = match !self.no_scan && participants.any(|one| !one.is_holder()) {
            true => Some(inspect::check_holders(client, &contenders).await?),
            false => None,
        };
        Ok(output.print(&view::Explanation {
            contenders: &contenders,
            is_missing,
            check,
        })?)
    }
}
