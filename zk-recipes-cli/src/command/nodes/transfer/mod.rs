//! The `export`, `import` and `cp` commands, which transfer subtrees.
//!
//! `export` and `import` use JSON lines that can be archived, edited or loaded into another
//! ensemble. `cp` writes directly to the destination. Parents always precede their children, so
//! nodes can be created as they are read.

mod copy;
mod deferred_acls;
mod export;
mod identities;
mod import;
mod node_writer;
mod overlap;
mod record;
mod sequence;
mod writer;

use futures_util::future::join_all;
use zk_client::__private::ClientExt as _;
use zk_client::Client;

use super::walk::Node;
use crate::failure::Failure;
use crate::permissions::is_masked;
pub(crate) use copy::Copy;
pub(crate) use export::Export;
pub(crate) use import::Import;
pub(super) use record::Record;
use sequence::next_sequence;

/// Reads the data and ACL of each node and returns them as records, with paths relative to `root`.
///
/// The entry for a deleted node is `None`. Fails if the server masks a password hash in an ACL,
/// because such an ACL cannot be compared or copied.
pub(super) async fn read_records(
    client: &Client,
    root: &str,
    nodes: impl IntoIterator<Item = &Node>,
) -> Result<Vec<Option<Record>>, Failure> {
    let reads = nodes.into_iter().map(|node| async {
        let data = client.get_nullable_data(&node.path);
        match tokio::try_join!(data, client.get_acl(&node.path).send()) {
            Ok((_, acl)) if acl.acl.iter().any(is_masked) => {
                let message = format!(
                    "{}: the server masks the node's ACL; authenticate with --auth as a user who \
                     has ADMIN permission on the node",
                    node.path
                );
                Err(Failure::new(message))
            }
            Ok((data, acl)) => Ok(Some(Record {
                path: relative_path(root, &node.path).to_owned(),
                is_null: match &data {
                    Some(data) => data.is_empty().then_some(false),
                    None => Some(true),
                },
                data: data.unwrap_or_default(),
                acl: acl.acl,
                is_ephemeral: node.is_ephemeral(),
                next_sequence: Some(next_sequence(&node.stat)).filter(|next| *next > 0),
                ..Record::default()
            })),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(error.into()),
        }
    });
    join_all(reads).await.into_iter().collect()
}

/// Counts the nodes in the subtree, including `root`. Returns `None` if the request fails, for
/// example because the server is older than 3.6.
async fn count_nodes(client: &Client, root: &str) -> Option<u64> {
    let descendants = client.get_all_children_number(root).await.ok()?;
    u64::try_from(descendants)
        .ok()
        .map(|descendants| descendants + 1)
}

/// Appends `relative` to `root`. `relative` must be empty or start with a slash.
pub(super) fn join_path(root: &str, relative: &str) -> String {
    match (root.trim_end_matches('/'), relative) {
        ("", "") => "/".to_owned(),
        (root, relative) => format!("{root}{relative}"),
    }
}

/// Returns the parent of a node, or `/` for the root.
fn parent_path(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((parent, _)) => parent,
    }
}

/// Returns `path` relative to `root`. The inverse of [`join_path`].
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
    fn join_path_is_inverse_of_relative_path() {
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
