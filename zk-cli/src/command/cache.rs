//! `cache`: a copy of all nodes below a path, told as lines.

use clap::Args;
use zk_recipes::{CacheChange, CuratorCache};

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// Print a node and all below it with their data, and a line for each change
///
/// A line is "created", "changed" or "deleted" with the path and the data, and tabs between them.
/// "live PATH" follows when all that the server has was told, and "stale PATH" says that the
/// connection is lost: what changes meanwhile is told when it is back. Unlike watch, this misses
/// nothing, and tells changes that follow each other quickly as one.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk cache /app/config")]
pub(crate) struct Cache {
    /// The node, which need not exist
    path: String,
    /// Only so many levels below the node; 0 is the node itself
    #[arg(long, value_name = "LEVELS")]
    depth: Option<usize>,
}

impl Cache {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let cache = CuratorCache::builder(client, path);
        let cache = cache.max_depth(self.depth.unwrap_or(usize::MAX)).start()?;
        let mut changes = cache.changes();
        loop {
            let change = tokio::select! {
                biased;
                change = changes.next() => change,
                // The recipe would go on trying.
                Err(error) = cache.wait_live() => return Err(error.into()),
            };
            let Some(change) = change else {
                return Ok(());
            };
            let (event, node, old) = match change? {
                CacheChange::Created(node) => ("created", node, None),
                CacheChange::Changed { old, new } => ("changed", new, Some(old)),
                CacheChange::Deleted(node) => ("deleted", node, None),
                state @ (CacheChange::Live | CacheChange::Stale) => {
                    let event = match state {
                        CacheChange::Live => "live",
                        _ => "stale",
                    };
                    let zxid = None;
                    output.print(&view::Event { event, path, zxid })?;
                    continue;
                }
            };
            output.print(&view::CacheEvent {
                event,
                node: &node,
                old: old.as_ref(),
            })?;
        }
    }
}
