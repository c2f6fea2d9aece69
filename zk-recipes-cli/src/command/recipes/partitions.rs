//! The `partitions` command, which shows a partitioned group and changes its stored set.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use zk_recipes::partitions::PartitionSet;

use crate::failure::Failure;
use crate::inspect::layout::Layout;
use crate::inspect::status::{Status, recognize};
use crate::output::{Output, view};
use crate::session::Session;

/// Show a partitioned group, or change its stored set of partitions
///
/// Does not join the group. Concurrent changes all take effect.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk partitions /tenants add acme"
)]
pub(crate) struct Partitions {
    /// Path of the group
    path: String,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the members and their shares (the default)
    #[command(after_help = "Example: zk partitions /tenants status")]
    Status,
    /// Print the names in the stored set
    #[command(after_help = "Example: zk partitions /tenants list")]
    List,
    /// Add names to the stored set, and print how many are new
    #[command(after_help = "Example: zk partitions /tenants add --create acme globex")]
    Add {
        /// Create the set if the group has none
        #[arg(long)]
        create: bool,
        /// Names of the partitions
        #[arg(required_unless_present = "create", value_parser = NonEmptyStringValueParser::new())]
        names: Vec<String>,
    },
    /// Remove names from the stored set, and print how many were in it
    #[command(after_help = "Example: zk partitions /tenants remove acme")]
    Remove {
        /// Names of the partitions
        #[arg(required = true)]
        names: Vec<String>,
    },
}

impl Partitions {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let set = PartitionSet::new(client, path)?;
        let (verb, requested, change) = match self.action.unwrap_or(Action::Status) {
            Action::Status if recognize(client, path).await? != Some(Layout::Partitions) => {
                return Err(Failure::new(format!(
                    "{path}: there is no partitioned group here; check the path"
                )));
            }
            Action::Status => {
                let status = Status::read(client, path, Layout::Partitions).await?;
                return Ok(output.print(&view::RecipeStatus(path, status))?);
            }
            Action::List => return Ok(output.print(&view::StoredSet(path, set.names().await?))?),
            Action::Add {
                create: true,
                names,
            } => ("added", names.len(), set.create_or_add(names)),
            Action::Add { names, .. } => ("added", names.len(), set.add(names)),
            Action::Remove { names } => ("removed", names.len(), set.remove(names)),
        };
        let changed = change.await?;
        Ok(output.print(&view::SetChange {
            path,
            verb,
            changed,
            requested,
        })?)
    }
}
