//! Builders for the operations of a [`Client`].
//!
//! | Module | Contents |
//! |---|---|
//! | `create`, `create_options`, `protected`, `parents` | creating nodes |
//! | `delete` | deleting nodes |
//! | `data`, `children`, `acl` | reading and updating a single node |
//! | `multi`, `multi_results`, `multi_read` | transactions and batched reads |
//! | `watch` | one-shot and persistent watches |
//! | `admin` | sync, identities, ephemerals, configuration |
//! | `noop_commit` | the write that keeps later reads from being stale |
//! | `call` | sending and retrying requests |
//! | `future` | polling a builder as a future |
//! | `error_hints` | adding context to server errors |
//!
//! A builder does nothing until it, or the future returned by its `send` method, is awaited.
//! Requests are ordered by when they are first polled, not by when they are built. To pipeline
//! requests, join their futures in the desired order.

mod acl;
mod admin;
mod call;
mod children;
pub(crate) mod chroot;
mod create;
mod create_options;
mod data;
pub(crate) mod delete;
mod error_hints;
mod future;
mod into_data;
mod multi;
mod multi_read;
mod multi_results;
mod noop_commit;
mod parents;
mod path;
pub mod protected;
mod watch;

pub use acl::{AclList, GetAcl, SetAcl};
pub use admin::{Identity, Reconfig, WatcherType};
pub use children::{Children, GetChildren};
pub use create::{Create, Created};
pub use data::{Exists, GetData, NodeData, SetData};
pub use delete::Delete;
pub use into_data::IntoData;
pub use multi::{Multi, MultiCheck, MultiCreate, MultiDelete, MultiSetData};
pub use multi_read::{MultiRead, MultiReadOutcome, MultiReadResults};
pub use multi_results::{Done, Handle, MultiCreated, MultiError, MultiOutcome, MultiResults};
pub use path::IntoPath;
pub use watch::{Watch, WatchedExists, WatchedGetChildren, WatchedGetData};

pub(crate) use self::call::ANY_VERSION;
pub(crate) use admin::CONFIG_PATH;
pub(crate) use noop_commit::commit_noop;
pub(crate) use parents::{Parents, container_guard};

use crate::client::Client;

/// Joins `parent` and `name` into a path.
///
/// The arguments are not validated. The caller must have validated them already or received them
/// from the server.
pub(crate) fn join(parent: &str, name: &str) -> String {
    if parent == "/" {
        format!("/{name}")
    } else {
        format!("{parent}/{name}")
    }
}

impl Client {
    /// Creates a node.
    ///
    /// By default, the node is persistent, its ACL allows anyone to access it, and missing parents
    /// are not created. To store the same payload that Curator uses by default, pass
    /// [`default_data`](Self::default_data) as `data`.
    pub fn create<'a>(&'a self, path: impl IntoPath<'a>, data: impl IntoData) -> Create<'a> {
        Create::new(self, path.into_path(), data.into_data())
    }

    /// Deletes a node.
    ///
    /// By default, the node is deleted regardless of its version, and the operation fails if the
    /// node has children.
    pub fn delete<'a>(&'a self, path: impl IntoPath<'a>) -> Delete<'a> {
        Delete::new(self, path.into_path())
    }

    /// Checks whether a node exists, returning its metadata or `None`.
    #[doc(alias = "checkExists")]
    pub fn exists<'a>(&'a self, path: impl IntoPath<'a>) -> Exists<'a> {
        Exists::new(self, path.into_path())
    }

    /// Reads a node's data and metadata.
    #[doc(alias = "getData")]
    #[doc(alias = "get")]
    #[doc(alias = "DataWatch")]
    pub fn get_data<'a>(&'a self, path: impl IntoPath<'a>) -> GetData<'a> {
        GetData::new(self, path.into_path())
    }

    /// Replaces a node's data.
    ///
    /// By default, the data is replaced regardless of the node's version.
    #[doc(alias = "setData")]
    #[doc(alias = "set")]
    pub fn set_data<'a>(&'a self, path: impl IntoPath<'a>, data: impl IntoData) -> SetData<'a> {
        SetData::new(self, path.into_path(), data.into_data())
    }

    /// Returns the names of a node's children and the node's metadata. The names are in no
    /// particular order.
    #[doc(alias = "getChildren")]
    #[doc(alias = "ChildrenWatch")]
    pub fn get_children<'a>(&'a self, path: impl IntoPath<'a>) -> GetChildren<'a> {
        GetChildren::new(self, path.into_path())
    }

    /// Reads a node's ACL and metadata.
    #[doc(alias("getACL", "get_acls"))]
    pub fn get_acl<'a>(&'a self, path: impl IntoPath<'a>) -> GetAcl<'a> {
        GetAcl::new(self, path.into_path())
    }

    /// Replaces a node's ACL.
    ///
    /// By default, the ACL is replaced regardless of its version (`aversion`).
    #[doc(alias("setACL", "set_acls"))]
    pub fn set_acl<'a>(
        &'a self,
        path: impl IntoPath<'a>,
        acl: impl Into<Vec<zk_proto::Acl>>,
    ) -> SetAcl<'a> {
        SetAcl::new(self, path.into_path(), acl.into())
    }

    /// Starts a transaction, which applies several operations atomically.
    #[doc(alias(
        "transaction",
        "inTransaction",
        "transactionOp",
        "CuratorMultiTransaction"
    ))]
    pub fn multi(&self) -> Multi<'_> {
        Multi::new(self)
    }

    /// Starts a batch of reads that is sent as a single request.
    ///
    /// The batch is not atomic, and each read succeeds or fails independently.
    #[doc(alias = "multiRead")]
    pub fn multi_read(&self) -> MultiRead<'_> {
        MultiRead::new(self)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn join_handles_root_parent() {
        assert_eq!(
            (super::join("/", "a"), super::join("/a", "b")),
            ("/a".to_owned(), "/a/b".to_owned())
        );
    }
}
