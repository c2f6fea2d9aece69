//! The `cache` command, which prints the events of a `CuratorCache`.

use clap::Args;
use zk_recipes::cache::{CacheChange, CuratorCache};

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// Print a subtree with its data, then stream changes
///
/// Each line has three tab-separated fields: the event ("created", "changed" or "deleted"), the
/// path and the data. "live PATH" means that the output has caught up with the server. "stale PATH"
/// means that the connection was lost; changes made in the meantime are printed after reconnecting.
///
/// Unlike watch, this command catches up on changes that it missed while disconnected. Rapid
/// changes may be merged into one event.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk cache /app/config")]
pub(crate) struct Cache {
    /// Root of the subtree (need not exist)
    path: String,
    /// Maximum depth to descend to (0 means only the node itself)
    #[arg(long, value_name = "LEVELS")]
    depth: Option<usize>,
}

impl Cache {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        // Fail if no server is reachable, because the recipe would retry forever.
        client.exists(path).await?;
        let cache = CuratorCache::builder(client, path);
        let cache = cache.max_depth(self.depth.unwrap_or(usize::MAX)).start()?;
        let mut changes = cache.changes();
        loop {
            let change = tokio::select! {
                biased;
                change = changes.next() => change,
                // Exit on a read error, because the recipe would retry forever.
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
                _ => continue,
            };
            output.print(&view::CacheEvent {
                event,
                node: &node,
                old: old.as_ref(),
            })?;
        }
    }
}
