//! `export`, `import` and `cp`: a node with all below it, as lines of JSON that can be kept, changed, and given to another ensemble, or
//! straight to another place.
//!
//! A node comes before those below it, so that it can be created as it comes.

mod copy;
mod export;
mod import;
mod overlap;
mod progress;
mod record;
mod writer;

use futures_util::future::join_all;
use zk_client::{Acl, Client};

use super::walk::Node;
use crate::failure::Failure;
pub(crate) use copy::Copy;
pub(crate) use export::Export;
pub(crate) use import::Import;
pub(super) use record::Record;

/// Nodes below `root` with their data and access lists; nothing for those that are gone. A node whose access list is hidden is a failure:
/// nobody could tell what it says, or use a copy.
pub(super) async fn read_records(
    client: &Client,
    root: &str,
    nodes: impl IntoIterator<Item = &Node>,
) -> Result<Vec<Option<Record>>, Failure> {
    let reads = nodes.into_iter().map(|node| async {
        let (data, acl) = (client.get_data(&node.path), client.get_acl(&node.path));
        match tokio::try_join!(data.send(), acl.send()) {
            Ok((_, acl)) if acl.acl.iter().any(is_masked) => {
                let message = format!(
                    "{}: the server hides who may use the node; name a user with --auth who may change its access list",
                    node.path
                );
                Err(Failure::new(message))
            }
            Ok((data, acl)) => Ok(Some(Record {
                path: relative_path(root, &node.path).to_owned(),
                data: data.data,
                acl: acl.acl,
                is_ephemeral: node.is_ephemeral(),
            })),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(error.into()),
        }
    });
    join_all(reads).await.into_iter().collect()
}

/// Servers show the hash of a password only to those who may change the access list.
fn is_masked(entry: &Acl) -> bool {
    entry.id.scheme == "digest" && entry.id.id.ends_with(":x")
}

/// How many nodes are there, with the topmost one. A server before 3.6 does not know.
async fn count_nodes(client: &Client, root: &str) -> Option<u64> {
    let descendants = client.get_all_children_number(root).await.ok()?;
    u64::try_from(descendants)
        .ok()
        .map(|descendants| descendants + 1)
}

/// The path of what is at `below` below `root`.
pub(super) fn join_path(root: &str, relative: &str) -> String {
    match (root.trim_end_matches('/'), relative) {
        ("", "") => "/".to_owned(),
        (root, relative) => format!("{root}{relative}"),
    }
}

/// Where a node is below `root`: what [`join_path`] adds.
pub(super) fn relative_path<'a>(root: &str, path: &'a str) -> &'a str {
    match path.strip_prefix(root.trim_end_matches('/')) {
        Some("/") | None => "",
        Some(relative) => relative,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_and_join_path_round_trip() {
        for (root, path, expected) in [
            ("/", "/", ""),
            ("/", "/a/b", "/a/b"),
            ("/a", "/a", ""),
            ("/a", "/a/b", "/b"),
        ] {
            assert_eq!(relative_path(root, path), expected);
            assert_eq!(join_path(root, expected), path);
        }
    }
}
