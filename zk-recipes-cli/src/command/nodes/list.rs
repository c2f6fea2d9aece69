//! The node listing commands `ls` and `tree`.

use clap::Args;
use zk_client::Client;

use super::walk::{Node, Walk};
use crate::failure::{EXIT_FAILURE, Failure, FailureKind};
use crate::output::Output;
use crate::output::view::{self, Tree};
use crate::session::Session;
use crate::watches::{WatchKind, add_persistent_watch, report_event, report_watch};

/// List the children of a node
#[derive(Debug, Args)]
#[command(after_help = "Example: zk ls -R /app")]
pub(crate) struct Ls {
    /// Path of the node
    #[arg(default_value = "/")]
    path: String,
    /// Recursively list the full paths of the node and all its descendants
    #[arg(short = 'R')]
    recursive: bool,
    /// Also print the node's stat
    #[arg(short)]
    stat: bool,
    /// Report the next change to the children (or the subtree, with -R)
    #[arg(short)]
    watch: bool,
}

impl Ls {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, &self.path);
        if self.recursive {
            let watch = if self.watch {
                Some(add_persistent_watch(client, path, true).await?)
            } else {
                None
            };
            let mut paths = Vec::new();
            let (tree, walk_result) = read_tree(client, path).await?;
            collect_paths(&tree, "", &mut paths);
            let stat = if self.stat {
                client.exists(path).await?
            } else {
                None
            };
            output.print(&view::Paths {
                path,
                paths: &paths,
                stat,
            })?;
            let Some(mut watch) = watch else {
                return walk_result;
            };
            let event = async move {
                watch
                    .next()
                    .await
                    .expect("a persistent watch yields a Closed event before it ends")
            };
            return report_event(
                path.clone(),
                event,
                WatchKind::Children,
                session.watches(),
                output,
            )
            .await;
        }
        let get = client.get_children(path);
        let (mut children, watch) = if self.watch {
            get.watch()
                .await
                .map(|(children, watch)| (children, Some(watch)))?
        } else {
            (get.await?, None)
        };
        children.names.sort_unstable();
        output.print(&view::Children {
            path,
            names: &children.names,
            stat: self.stat.then_some(children.stat),
        })?;
        report_watch(watch, WatchKind::Children, session.watches(), output).await
    }
}

/// Print a node and its descendants as a tree
#[derive(Debug, Args)]
#[command(after_help = "Example: zk tree /app")]
pub(crate) struct TreeCommand {
    /// Root of the subtree
    #[arg(default_value = "/")]
    path: String,
}

impl TreeCommand {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (tree, walk_result) = read_tree(session.client()?, &self.path).await?;
        output.print(&tree)?;
        walk_result
    }
}

/// Reads the subtree at `root`, skipping nodes that are deleted during the traversal.
///
/// Nodes that the client is not allowed to read are reported on stderr and skipped. In that case,
/// the second element of the returned tuple is a silent [`Failure`]. The caller should print the
/// tree and then return that failure.
async fn read_tree(client: &Client, root: &str) -> Result<(Tree, Result<(), Failure>), Failure> {
    let mut walk = Walk::new(client, root).skip_unreadable();
    // The nodes on the path from the root to the last visited node.
    let mut stack: Vec<Tree> = Vec::new();
    loop {
        let node = walk.next().await?;
        let depth = node.as_ref().map_or(1, |node| node.depth);
        while stack.len() > depth
            && let Some(tree) = stack.pop()
            && let Some(parent) = stack.last_mut()
        {
            parent.children.push(tree);
        }
        let Some(Node { path, .. }) = node else {
            let walk_result = if walk.has_skipped {
                Err(Failure::silent(EXIT_FAILURE).with_kind(FailureKind::Refusal))
            } else {
                Ok(())
            };
            return if stack.is_empty() {
                Err(Failure::silent(EXIT_FAILURE).with_kind(FailureKind::Refusal))
            } else {
                Ok((stack.remove(0), walk_result))
            };
        };
        let name = match path.rsplit_once('/') {
            Some((_, name)) if depth > 0 => name.to_owned(),
            _ => path,
        };
        let children = Vec::new();
        stack.push(Tree { name, children });
    }
}

/// Appends the paths of all nodes in `tree` to `paths`, in pre-order.
fn collect_paths(tree: &Tree, prefix: &str, paths: &mut Vec<String>) {
    let path = format!("{prefix}{}", tree.name);
    let child_prefix = format!("{}/", path.trim_end_matches('/'));
    paths.push(path);
    for child in &tree.children {
        collect_paths(child, &child_prefix, paths);
    }
}
