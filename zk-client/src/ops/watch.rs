//! Reads that leave a watch, and watches that go on.
//!
//! The request and the registration go to the session as one: whether the watch exists is decided by the reply (an absent
//! node gets an exists watch, but neither data nor child watch). The values that users hold are in [`watch`](crate::watch).
//! It must not know the registry.

use std::borrow::Cow;

use zk_proto::session::{AddWatchMode, AddWatchRequest, PathWatchRequest, StatResponse};
use zk_proto::{ErrorCode, OpCode, Stat};

use super::call::{Call, ViewPath};
use super::children::Children;
use super::data::NodeData;
use super::error_hints::await_reply;
use super::into_future;
use super::path::IntoPath;
use crate::client::Client;
use crate::core::WatchKind;
use crate::error::Error;
use crate::schema::SchemaAction;
use crate::watch::{OneshotWatch, PersistentWatch};

macro_rules! watched {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug)]
        #[must_use = "a read does nothing until it is awaited"]
        pub struct $name<'a> {
            client: &'a Client,
            path: Cow<'a, str>,
        }

        impl<'a> $name<'a> {
            pub(super) fn new(client: &'a Client, path: Cow<'a, str>) -> Self {
                Self { client, path }
            }
        }
    };
}

watched! {
    /// Asks whether a node is there, and watches. From [`Exists::watch`](super::Exists::watch).
    WatchedExists
}
watched! {
    /// Reads a node, and watches. From [`GetData::watch`](super::GetData::watch).
    WatchedGetData
}
watched! {
    /// Lists children, and watches. From [`GetChildren::watch`](super::GetChildren::watch).
    WatchedGetChildren
}

impl WatchedExists<'_> {
    /// The node's metadata, `None` if there is no node; and the watch, in both cases.
    ///
    /// # Errors
    ///
    /// As [`Exists::send`](super::Exists::send). An error leaves no watch.
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
    pub async fn send(self) -> Result<(Option<Stat>, OneshotWatch), Error> {
        let path = ViewPath::new(self.client, OpCode::EXISTS, self.path)?;
        path.check_schema(self.client, OpCode::EXISTS, SchemaAction::Watch)?;
        let request = PathWatchRequest {
            path: path.server_path().into(),
            watch: true,
        };
        let call = Call::read(self.client, OpCode::EXISTS, Some(&path)).watch(WatchKind::Exists);
        let mut reply = await_reply!(self.client, call.send(&request));
        let stat = match reply.code() {
            ErrorCode::OK => Some(reply.decode::<StatResponse>("StatResponse")?.stat),
            _ => None,
        };
        let (registration, path) = reply.take_registration(&path)?;
        Ok((
            stat,
            OneshotWatch::new(registration, self.client.shared_view(), path),
        ))
    }
}

into_future!(WatchedExists => (Option<Stat>, OneshotWatch));

impl WatchedGetData<'_> {
    /// The node's data and metadata, and the watch.
    ///
    /// # Errors
    ///
    /// As [`GetData::send`](super::GetData::send). An error leaves no watch.
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
    pub async fn send(self) -> Result<(NodeData, OneshotWatch), Error> {
        let path = ViewPath::new(self.client, OpCode::GET_DATA, self.path)?;
        path.check_schema(self.client, OpCode::GET_DATA, SchemaAction::Watch)?;
        let request = PathWatchRequest {
            path: path.server_path().into(),
            watch: true,
        };
        let call = Call::read(self.client, OpCode::GET_DATA, Some(&path)).watch(WatchKind::Data);
        let mut reply = await_reply!(self.client, call.send(&request));
        let node = NodeData::from_reply(&reply)?.decoded_for(self.client, path.client_path())?;
        let (registration, path) = reply.take_registration(&path)?;
        Ok((
            node,
            OneshotWatch::new(registration, self.client.shared_view(), path),
        ))
    }
}

into_future!(WatchedGetData => (NodeData, OneshotWatch));

impl WatchedGetChildren<'_> {
    /// The children's names and the node's metadata, and the watch.
    ///
    /// # Errors
    ///
    /// As [`GetChildren::send`](super::GetChildren::send). An error leaves no watch.
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
    pub async fn send(self) -> Result<(Children, OneshotWatch), Error> {
        let path = ViewPath::new(self.client, OpCode::GET_CHILDREN2, self.path)?;
        path.check_schema(self.client, OpCode::GET_CHILDREN2, SchemaAction::Watch)?;
        let request = PathWatchRequest {
            path: path.server_path().into(),
            watch: true,
        };
        let call =
            Call::read(self.client, OpCode::GET_CHILDREN2, Some(&path)).watch(WatchKind::Child);
        let mut reply = await_reply!(self.client, call.send(&request));
        let children = Children::from_reply(&reply)?;
        let (registration, path) = reply.take_registration(&path)?;
        Ok((
            children,
            OneshotWatch::new(registration, self.client.shared_view(), path),
        ))
    }
}

into_future!(WatchedGetChildren => (Children, OneshotWatch));

/// A watch that goes on, being described. From [`Client::watch`]; await it, or call [`send`](Self::send).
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
///         EventKind::Gap => { /* events may be missing: read everything again */ }
///         EventKind::Closed => println!("the session is over"),
///         kind => println!("{kind:?} {}", event.path),
///     }
/// #   break;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a watch is not set until it is awaited"]
#[doc(alias("AddWatchMode", "AddWatchBuilder"))]
pub struct Watch<'a> {
    client: &'a Client,
    path: Cow<'a, str>,
    recursive: bool,
    buffer: Option<usize>,
}

impl Watch<'_> {
    /// Watches everything below the path, too: it tells of nodes that come, go and change, but not of lists of children.
    #[doc(alias = "PERSISTENT_RECURSIVE")]
    pub fn recursive(mut self) -> Self {
        self.recursive = true;
        self
    }

    /// Lets so many events wait for their reader (at least one), instead of any number. Where more come, the reader finds a
    /// [`Gap`](crate::EventKind::Gap) after those. Nothing is held up by a reader that is slow.
    pub fn buffer(mut self, events: usize) -> Self {
        self.buffer = Some(events);
        self
    }

    /// Sets the watch.
    ///
    /// # Errors
    ///
    /// A refused path; `UNIMPLEMENTED` from servers before 3.6; connection errors.
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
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

into_future!(Watch => PersistentWatch);

impl Client {
    /// Watches a path from now on, whether or not there is a node: itself and its list of children, or
    /// [everything below](Watch::recursive).
    ///
    /// What happens while the connection is down is *not* told; see [the page on watches](crate::watch) for what is. A watch that is
    /// to go on in the next session, too, is the `PersistentWatcher` of `zk-recipes`.
    ///
    /// Nodes that this client may not read are not told of.
    ///
    /// To have the newest data of nodes, use the `CuratorCache` of `zk-recipes`. For one node a one-shot watch and a loop are enough:
    /// `examples/src/follow.rs` in the repository shows them.
    #[doc(alias("addWatch", "add_watch", "watches", "watchers"))]
    #[doc(alias("CuratorCache", "NodeCache", "PathChildrenCache", "TreeCache"))]
    pub fn watch<'a>(&'a self, path: impl IntoPath<'a>) -> Watch<'a> {
        Watch {
            client: self,
            path: path.into_path(),
            recursive: false,
            buffer: None,
        }
    }
}
