//! Who queues at a path: for locks and latches of this project, of Java Curator and of kazoo.

use clap::Args;
use zk_recipes::Contenders;

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// List who holds a lock and who waits for it
///
/// A line for each, in the order of arrival, with tabs between the fields: holds or waits, the
/// node's name, what the owner wrote into it (an address, unless it was told otherwise), the
/// session, the age. It works for locks and latches of Java Curator and for kazoo's locks, too.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk participants /locks/report"
)]
pub(crate) struct Participants {
    /// The path of the lock
    path: String,
}

impl Participants {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let contenders = Contenders::read(session.client()?, &self.path).await?;
        Ok(output.print(&view::Participants(&contenders))?)
    }
}

/// Explain who holds a lock, who waits for whom, and which nodes take no part
///
/// It works for locks and latches of Java Curator and for kazoo's locks, too.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk explain /locks/report")]
pub(crate) struct Explain {
    /// The path of the lock
    path: String,
}

impl Explain {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let client = session.client()?;
        let contenders = Contenders::read(client, &self.path).await?;
        let is_empty = contenders.by_recipe.is_empty() && contenders.foreign_children.is_empty();
        // Who asks may have mistyped the path. Or nobody has used the lock yet.
        let is_missing = is_empty && client.exists(&self.path).await?.is_none();
        Ok(output.print(&view::Explanation {
            contenders: &contenders,
            is_missing,
        })?)
    }
}
