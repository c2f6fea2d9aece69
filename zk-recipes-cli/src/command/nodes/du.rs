//! The `du` command, which reports the size of subtrees.

use clap::Args;

use super::walk::Walk;
use crate::failure::{EXIT_FAILURE, Failure};
use crate::output::Output;
use crate::output::view::Subtree;
use crate::session::Session;

/// Show the data size and node count of subtrees, largest first
///
/// Each line has three tab-separated fields: bytes of data, number of nodes, and path. The totals
/// cover the node and all its descendants. They exclude the server's overhead for each node, which
/// is its path plus about 100 bytes.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk du --depth 2 /app")]
pub(crate) struct Du {
    /// Root of the subtree
    #[arg(default_value = "/")]
    path: String,
    /// Maximum depth of the subtrees to list (0 means only the node itself)
    ///
    /// The totals always include all descendants.
    #[arg(long, value_name = "LEVELS", default_value = "1")]
    depth: usize,
}

impl Du {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let mut walk = Walk::new(session.client()?, &self.path).skip_unreadable();
        // Running totals for each node on the path from the root to the last visited node.
        let mut stack: Vec<Subtree> = Vec::new();
        let mut subtrees = Vec::new();
        loop {
            let node = walk.next().await?;
            let depth = node.as_ref().map_or(0, |node| node.depth);
            while stack.len() > depth
                && let Some(subtree) = stack.pop()
            {
                if let Some(parent) = stack.last_mut() {
                    parent.bytes += subtree.bytes;
                    parent.nodes += subtree.nodes;
                }
                if stack.len() <= self.depth {
                    subtrees.push(subtree);
                }
            }
            let Some(node) = node else {
                break;
            };
            stack.push(Subtree {
                bytes: node.data_len() as u64,
                nodes: 1,
                path: node.path,
            });
        }
        subtrees.sort_by(|left, right| {
            let order = (right.bytes, right.nodes).cmp(&(left.bytes, left.nodes));
            order.then_with(|| left.path.cmp(&right.path))
        });
        output.print_all(&subtrees).await?;
        Ok(if walk.has_skipped { EXIT_FAILURE } else { 0 })
    }
}
