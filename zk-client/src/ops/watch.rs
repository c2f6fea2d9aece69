//! Operations that set one-shot and persistent watches.
//!
//! A request is submitted to the session task together with its watch registration. Whether the
//! watch is set depends on the reply. Of the read operations, only `exists` sets a watch on a
//! missing node.
//!
//! See the [`watch`](crate::watch) module for the types that deliver events.

use std::borrow::Cow;

use pin_project_lite::pin_project;
use zk_proto::session::{AddWatchMode, AddWatchRequest, PathWatchRequest, StatResponse};
use zk_proto::{ErrorCode, OpCode, Stat};

use super::call::{Call, Reply, ViewPath};
use super::children::Children;
use super::data::NodeData;
use super::error_hints::await_reply;
use super::future::{InFlight, impl_future, read_builder};
use super::path::IntoPath;
use crate::client::Client;
use crate::core::WatchKind;
use crate::error::Error;
use crate::view::SchemaAction;
use crate::watch::{OneshotWatch, PersistentWatch};

read_builder! {
    /// An `exists` request that also sets a watch, created by
    /// [`Exists::watch`](super::Exists::watch).
    WatchedExists => (Option<Stat>, OneshotWatch)
}
read_builder! {
    /// A `get_data` request that also sets a watch, created by
    /// [`GetData::watch`](super::GetData::watch).
    WatchedGetData => (NodeData, OneshotWatch)
}
read_builder! {
    /// A `get_children` request that also sets a watch, created by
    /// [`GetChildren::watch`](super::GetChildren::watch).
    WatchedGetChildren => (Children, OneshotWatch)
}

/// Sends a read that sets a one-shot watch. `decode` receives the reply and the client path.
async fn read_and_watch<T>(
    client: &Client,
    op: OpCode,
    kind: WatchKind,
    path: Cow<'_, str>,
    decode: impl FnOnce(&Reply<'_>, &str) -> Result<T, Error>,
) -> Result<(T, OneshotWatch), Error> {
    let path = ViewPath::new(client, op, path)?;
    path.check_schema(client, op, SchemaAction::Watch)?;
    let request = PathWatchRequest {
        path: path.server_path().into(),
        watch: true,
    };
    let call = Call::read(client, op, Some(&path)).watch(kind);
    let mut reply = await_reply!(client, call.send(&request));
    let value = decode(&reply, path.client_path())?;
    let (registration, path) = reply.take_registration(&path)?;
    let watch = OneshotWatch::new(registration, client.shared_view(), path);
    Ok((value, watch))
}

impl WatchedExists<'_> {
    /// Returns the node's metadata, or `None` if it does not exist, along with the watch.
    ///
    /// # Errors
    ///
    /// Same as [`Exists::send`](super::Exists::send). No watch is set on error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future leaves no watch behind.
    pub async fn send(self) -> Result<(Option<Stat>, OneshotWatch), Error> {
        read_and_watch(
            self.client,
            OpCode::EXISTS,
            WatchKind::Exists,
            self.path,
            |reply, _| match reply.code() {
                ErrorCode::OK => Ok(Some(reply.decode::<StatResponse>("StatResponse")?.stat)),
                _ => Ok(None),
            },
        )
        .await
    }
}

impl WatchedGetData<'_> {
    /// Returns the node's data and metadata, along with the watch.
    ///
    /// # Errors
    ///
    /// Same as [`GetData::send`](super::GetData::send). No watch is set on error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future leaves no watch behind.
    pub async fn send(self) -> Result<(NodeData, OneshotWatch), Error> {
        read_and_watch(
            self.client,
            OpCode::GET_DATA,
            WatchKind::Data,
            self.path,
            |reply, path| NodeData::from_reply(reply)?.decoded_for(self.client, path),
        )
        .await
    }
}

impl WatchedGetChildren<'_> {
    /// Returns the child names and the node's metadata, along with the watch.
    ///
    /// # Errors
    ///
    /// Same as [`GetChildren::send`](super::GetChildren::send). No watch is set on error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future leaves no watch behind.
    pub async fn send(self) -> Result<(Children, OneshotWatch), Error> {
        read_and_watch(
            self.client,
            OpCode::GET_CHILDREN2,
            WatchKind::Child,
            self.path,
            |reply, _| Children::from_reply(reply),
        )
        .await
    }
}

pin_project! {
    /// Builder for a persistent watch, created by [`Client::watch`].
    ///
    /// Await it directly or call [`send`](Self::send).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/app", "").await?;
    /// use zk_client::EventKind;
    ///
    /// let mut changes = client.watch("/app").recursive().await?;
    /// client.create("/app/config", "on").await?;
    /// while let Some(event) = changes.next().await {
    ///     match event.kind {
    ///         EventKind::Gap => { /* events may have been missed, so reread the subtree */ }
    ///         EventKind::Closed => println!("session ended"),
    ///         kind => println!("{kind:?} {}", event.path),
    ///     }
    /// #   break;
    /// }
    /// # Ok(()) }
    /// ```
    #[derive(Debug)]
    #[must_use = "a watch is not set until it is awaited"]
    #[doc(alias("AddWatchMode", "AddWatchBuilder"))]
    #[project(!Unpin)]
    pub struct Watch<'a> {
        client: &'a Client,
        path: Cow<'a, str>,
        recursive: bool,
        buffer: Option<usize>,
        in_flight: InFlight<'a, PersistentWatch>,
    }
}

impl Watch<'_> {
    /// Also watches all descendants of the path.
    ///
    /// A recursive watch reports node creation, deletion and data changes, but not changes to child
    /// lists.
    #[doc(alias = "PERSISTENT_RECURSIVE")]
    pub fn recursive(mut self) -> Self {
        self.recursive = true;
        self
    }

    /// Limits the number of unread events that are buffered.
    ///
    /// The default is [10,000](PersistentWatch::DEFAULT_BUFFER_EVENTS), and 0 is treated as 1. On
    /// overflow, further events are dropped and the reader receives a
    /// [`Gap`](crate::EventKind::Gap) after the buffered ones. A slow reader never blocks the
    /// client.
    pub fn buffer(mut self, events: usize) -> Self {
        self.buffer = Some(events);
        self
    }

    /// Sets the watch.
    ///
    /// # Errors
    ///
    /// Returns `UNIMPLEMENTED` on servers older than 3.6. Also fails on an invalid path or a
    /// connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future leaves no watch behind.
    pub async fn send(self) -> Result<PersistentWatch, Error> {
        let path = ViewPath::new(self.client, OpCode::ADD_WATCH, self.path)?;
        path.check_schema(self.client, OpCode::ADD_WATCH, SchemaAction::Watch)?;
        let (mode, kind) = if self.recursive {
            (AddWatchMode::PERSISTENT_RECURSIVE, WatchKind::Recursive)
        } else {
            (AddWatchMode::PERSISTENT, WatchKind::Persistent)
        };
        let request = AddWatchRequest {
            path: path.server_path().into(),
            mode,
        };
        let mut reply = Call::read(self.client, OpCode::ADD_WATCH, Some(&path))
            .watch(kind)
            .send(&request)
            .await?;
        let (registration, path) = reply.take_registration(&path)?;
        if let Some(events) = self.buffer {
            registration.set_capacity(events);
        }
        let view = self.client.shared_view();
        Ok(PersistentWatch::new(registration, view, path))
    }
}

impl_future!(Watch { path, recursive, buffer } => PersistentWatch);

impl Client {
    /// Sets a persistent watch on a path, whether or not the node exists.
    ///
    /// The watch covers the node and its child list, or the whole subtree if it is
    /// [recursive](Watch::recursive). Since ZooKeeper 3.8.4 and 3.9.2, no events are delivered for
    /// nodes that this client is not permitted to read.
    ///
    /// Changes made while the client is disconnected are *not* reported. See the
    /// [`watch`](crate::watch) module for the guarantees. The watch ends with the session; use
    /// `PersistentWatcher` from `zk-recipes` for one that survives session expiry.
    ///
    /// To keep an up-to-date copy of node data, use `CuratorCache` from `zk-recipes`. For a single
    /// node, a one-shot watch in a loop is enough.
    #[doc(alias("addWatch", "add_watch", "watches", "watchers"))]
    #[doc(alias("CuratorCache", "NodeCache", "PathChildrenCache", "TreeCache"))]
    pub fn watch<'a>(&'a self, path: impl IntoPath<'a>) -> Watch<'a> {
        Watch {
            client: self,
            path: path.into_path(),
            recursive: false,
            buffer: None,
            in_flight: InFlight::Idle,
        }
    }
}
