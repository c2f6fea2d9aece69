//! Values whose node another recipe has created as its parent.
//!
//! A lock at `/limit/lock` creates `/limit` as a container, which the server deletes once it has no
//! children, whatever its data. A client cannot see that a node is a container, but such a parent
//! is empty and has never been written. Before a value is first stored in a node like that, the
//! node gets a persistent child, the *keeper*.

use bytes::Bytes;
use zk_client::{Client, Multi, NodeData, Outcome};
use zk_proto::ZPath;

use super::{child_path, is_unreadable};
use crate::error::Error;

/// The keeper is named like a commit marker, so whatever skips or deletes those covers it too. The
/// name does not end in digits, which would look like a sequence number.
pub(crate) const KEEPER_NAME: &str = "commit-ffffffff-ffff-ffff-ffff-ffffffffffff";

/// Returns whether `node` is empty and has never been written, like a parent that was created on
/// demand.
fn is_bare(node: &NodeData) -> bool {
    node.stat.version == 0 && node.data.is_empty()
}

/// Whether a value's data can be empty.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Encoding {
    /// It can, and Curator and earlier releases store an empty value as a [bare](is_bare) node.
    Bytes,
    /// It is a number or JSON, so a bare node has no value.
    NeverEmpty,
}

impl Encoding {
    pub(crate) fn has_value(self, node: &NodeData) -> bool {
        matches!(self, Self::Bytes) || !is_bare(node)
    }
}

/// Returns whether the server might delete `node`, now or once it has had a child.
fn may_be_container(node: &NodeData) -> bool {
    is_bare(node) && node.stat.ephemeral_owner.0 == 0
}

/// Like [`may_be_container`], for a node that has had a child.
pub(crate) fn may_be_used_container(node: &NodeData) -> bool {
    may_be_container(node) && node.stat.cversion != 0
}

/// Adds the create of a value's node to `multi`. An empty value is also written, so that its node
/// is not [bare](is_bare) and needs no keeper.
pub(crate) fn add_create(multi: &mut Multi<'_>, path: ZPath<'_>, data: &Bytes) {
    multi.create(path, data);
    if data.is_empty() {
        multi.set_data(path, data);
    }
}

/// Whether a value has children of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Children {
    /// It is a leaf, as in Curator, so it needs no permission for children unless it has had some.
    None,
    /// The write creates a commit marker, after which the server would delete a container.
    Markers,
}

/// Creates the keeper of `node`, which is at `path`, if it needs one. Returns `false` if that node
/// no longer exists.
pub(crate) async fn keep(
    client: &Client,
    path: ZPath<'_>,
    node: &NodeData,
    children: Children,
) -> Result<bool, Error> {
    if !may_be_container(node) {
        return Ok(true);
    }
    let keeper = child_path(path, KEEPER_NAME);
    match client.create(keeper.as_str(), "").idempotent().send().await {
        Ok(_) => Ok(true),
        Err(error) if error.is_node_exists() => Ok(true),
        Err(error) if error.is_no_node() => Ok(false),
        // If the client has failed instead, so does the write.
        Err(_) if children == Children::None && !may_be_used_container(node) => Ok(true),
        Err(error) => {
            let hint = "the value was not stored, because its node may be a container, which the \
                        server would delete without this child; allow the child, or create the \
                        node with a value first";
            Err(not_stored(path, error).with_hint(hint))
        }
    }
}

/// Like [`keep`], but reads the node first. Returns whether it exists.
pub(crate) async fn read_and_keep(
    client: &Client,
    path: ZPath<'_>,
    children: Children,
) -> Result<bool, Error> {
    match client.get_data(path).send().await {
        Ok(node) => keep(client, path, &node, children).await,
        Err(error) if error.is_no_node() => Ok(false),
        // Overwriting a value needs neither permission to read it nor data that can be read.
        Err(error) if is_unreadable(&error) => Ok(true),
        Err(error) => Err(not_stored(path, error)),
    }
}

fn not_stored(path: ZPath<'_>, error: zk_client::Error) -> Error {
    Error::from_client(path, error).with_outcome(Outcome::NotDone)
}
