//! `du`: where the bytes are.

use clap::Args;

use super::walk::Walk;
use crate::failure::{EXIT_FAILURE, Failure};
use crate::output::Output;
use crate::output::view::Subtree;
use crate::session::Session;

/// Show how many bytes and nodes are in each subtree, the largest first
///
/// A line has the bytes of data, the number of nodes, and the path, with tabs between them. Each
/// line counts the node itself and all below it. Servers keep some 100 bytes more for each node, and
/// its path.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk du --depth 2 /app")]
pub(crate) struct Du {
    /// The node
    #[arg(default_value = "/")]
    path: String,
    /// Show the subtrees of nodes so many levels below the node; 0 is the node itself. All levels are counted
    #[arg(long, value_name = "LEVELS", default_value = "1")]
    depth: usize,
}

impl Du {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let mut walk = Walk::new(session.client()?, &self.path).skip_unreadable();
        // From the topmost node to the one that was reached last.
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
