//! The `getChildren` operation.
//!
//! See the `watch` module for the variant that sets a watch. Child names are returned unmodified,
//! and recipes parse them as needed.

use std::borrow::Cow;

use zk_proto::session::Children2Response;
use zk_proto::{OpCode, Stat};

use super::call::{Call, Reply, ViewPath};
use super::error_hints::await_reply;
use super::future::{InFlight, impl_future, read_builder};
use super::watch::WatchedGetChildren;
use crate::client::Client;
use crate::error::Error;

/// The number of names to copy out of a reply before yielding to other tasks.
const MAX_NAMES_PER_POLL: usize = 10_000;

/// A node's child names and metadata, read atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Children {
    /// The child names, relative to the parent and in no particular order.
    pub names: Vec<String>,
    /// The parent's metadata.
    pub stat: Stat,
}

impl Children {
    pub(super) fn from_reply(reply: &Reply<'_>) -> Result<Self, Error> {
        let Children2Response { children, stat } = reply.decode("Children2Response")?;
        let names = children
            .unwrap_or_default()
            .iter()
            .map(|name| name.or_empty().to_owned())
            .collect();
        Ok(Self { names, stat })
    }
}

/// Decodes a `getChildren2` reply, discarding the `Stat`.
pub(super) fn decode_names(reply: &Reply<'_>) -> Result<Vec<String>, Error> {
    Children::from_reply(reply).map(|children| children.names)
}

read_builder! {
    /// Builder for listing a node's children, created by [`Client::get_children`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/workers", "").await?;
    /// let (children, changed) = client.get_children("/workers").watch().await?;
    /// assert!(children.names.is_empty());
    ///
    /// client.create("/workers/a", "").await?;
    /// changed.await; // a child was created or deleted
    /// assert_eq!(client.get_children("/workers").await?.names, ["a"]);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "GetChildrenBuilder")]
    GetChildren => Children
}

impl<'a> GetChildren<'a> {
    /// Sets a one-shot watch that fires when a child is created or deleted, or the node is deleted.
    ///
    /// No watch is set if the node does not exist.
    #[doc(alias("usingWatcher", "watched", "ChildrenWatch"))]
    pub fn watch(self) -> WatchedGetChildren<'a> {
        WatchedGetChildren::new(self.client, self.path)
    }

    /// Returns the child names and the node's metadata.
    ///
    /// # Errors
    ///
    /// The server can return `NO_NODE` or `NO_AUTH`. Also fails on an invalid path or a connection
    /// error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn send(self) -> Result<Children, Error> {
        let path = ViewPath::new(self.client, OpCode::GET_CHILDREN2, self.path)?;
        let call = Call::read(self.client, OpCode::GET_CHILDREN2, Some(&path));
        let reply = await_reply!(self.client, call.send(&path.unwatched_request()));
        let Children2Response { children, stat } = reply.decode("Children2Response")?;
        let children = children.unwrap_or_default();
        let mut names = Vec::with_capacity(children.len());
        for chunk in children.chunks(MAX_NAMES_PER_POLL) {
            if children.len() > MAX_NAMES_PER_POLL {
                tokio::task::yield_now().await;
            }
            names.extend(chunk.iter().map(|name| name.or_empty().to_owned()));
        }
        Ok(Children { names, stat })
    }
}
