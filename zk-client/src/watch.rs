//! Watches: a future for one event, or a stream of events. Dropping one removes the watch.
//!
//! Paths are those of the view that set the watch. The session core keeps the list of watches, restores them after a
//! reconnect and decides what is delivered; this file has what the user holds.
//!
//! # What a lost connection means
//!
//! * **One-shot watches** lose nothing. They are set again together with the last zxid that this client has seen, and a change
//!   since then fires them at once. A node that was deleted and created again meanwhile shows as one change.
//! * **Persistent watches** are set again too, but servers send no events for what happened meanwhile. The stream then
//!   yields a [`Gap`](EventKind::Gap): read again what you watch.
//! * **The end of the session** ends every watch. It yields an [`Closed`](EventKind::Closed), and then the stream is over. A new
//!   session has no watches.
//!
//! # Several watches on one path
//!
//! They do not disturb each other, and dropping one leaves the others. Servers before 3.9 keep one watch for each path and client,
//! so this client asks them for one that tells enough for all. Two things show there if a recursive watch is among them: a
//! [`ChildrenChanged`](EventKind::ChildrenChanged) is not told for a child that this client may not read, and a persistent
//! watch yields a `Gap` when the recursive one is dropped.
//!
//! # Order
//!
//! When a caller has the reply of a request that shows a change, the event of that change is in its watch already. There is no
//! order between two watches.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use zk_proto::session::{EventType, KeeperState};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use crate::core::SessionEvent;
use crate::driver::mailbox::Registration;
use crate::view::View;

/// What a watch tells: of a node, or of the watch itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[doc(alias = "EventType")]
pub enum EventKind {
    /// The node was created.
    #[doc(alias = "NodeCreated")]
    Created,
    /// The node was deleted.
    #[doc(alias = "NodeDeleted")]
    Deleted,
    /// The node's data was set.
    #[doc(alias = "NodeDataChanged")]
    DataChanged,
    /// A child of the node was created or deleted.
    #[doc(alias = "NodeChildrenChanged")]
    ChildrenChanged,
    /// Changes may have gone by unseen: the connection was lost and is back, or more events came than the watch
    /// [keeps](crate::Watch::buffer). Only persistent watches yield this.
    Gap,
    /// The watch is over because its session is, or because the client was closed: [`Client::state`](crate::Client::state)
    /// tells which.
    Closed,
}

/// What a watch tells.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "CuratorEvent")]
pub struct WatchedEvent {
    /// What happened.
    pub kind: EventKind,
    /// Which node: the one watched, or for a recursive watch one below it; for a child watch the parent.
    pub path: ZPathBuf,
    /// The transaction that changed the node; servers before 3.9, and events made good after a reconnect, do not say.
    pub zxid: Option<Zxid>,
}

impl WatchedEvent {
    /// A [`Gap`](EventKind::Gap) at this path: for code that hands events on and knows that some are missing.
    pub fn gap(path: ZPathBuf) -> Self {
        Self {
            kind: EventKind::Gap,
            path,
            zxid: None,
        }
    }
}

/// A watch that fires once: a future of the one event. From `.watch()` on a read.
///
/// Dropping it unregisters it, here and (once no other watch of this client needs it) at the server.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # client.create("/config", "on").await?;
/// use zk_client::EventKind;
///
/// let (node, changed) = client.get_data("/config").watch().await?;
/// # client.set_data("/config", "off").await?;
/// let event = changed.await;
/// if event.kind != EventKind::Closed {
///     println!("{:?} was; now {:?}", node.data, client.get_data("/config").await?.data);
/// }
/// # Ok(()) }
/// ```
///
/// # Cancellation
///
/// Safe: `&mut watch` can be polled in a `select!` and kept; the event stays until it is taken.
#[derive(Debug)]
#[must_use = "a watch that is dropped is unregistered"]
#[doc(alias("Watcher", "CuratorWatcher", "removeWatches", "removeAllWatches"))]
pub struct OneshotWatch {
    inner: Inner,
}

impl OneshotWatch {
    pub(crate) fn new(registration: Registration, view: Arc<View>, path: ZPathBuf) -> Self {
        Self {
            inner: Inner {
                registration,
                view,
                path,
            },
        }
    }

    /// The path that is watched.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }
}

impl Future for OneshotWatch {
    type Output = WatchedEvent;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<WatchedEvent> {
        // A registration that ends without an event was ended by the client.
        self.inner
            .poll(cx)
            .map(|event| event.unwrap_or_else(|| self.inner.closed_event()))
    }
}

/// A watch that goes on: a [`Stream`] of events until the session ends. From [`Client::watch`](crate::Client::watch).
///
/// Dropping it unregisters it. A watch that nobody polls holds every event that came, unless
/// [`buffer`](crate::Watch::buffer) says how many.
///
/// # Cancellation
///
/// Safe: an event is taken only when [`next`](Self::next) returns it.
#[derive(Debug)]
#[must_use = "a watch that is dropped is unregistered"]
#[doc(alias("PersistentWatcher", "Watcher", "CuratorWatcher", "removeWatches"))]
pub struct PersistentWatch {
    inner: Inner,
    closed: bool,
}

impl PersistentWatch {
    pub(crate) fn new(registration: Registration, view: Arc<View>, path: ZPathBuf) -> Self {
        Self {
            inner: Inner {
                registration,
                view,
                path,
            },
            closed: false,
        }
    }

    /// The path that is watched.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }

    /// The next event; `None` after the one that is the [`Closed`](EventKind::Closed).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn next(&mut self) -> Option<WatchedEvent> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for PersistentWatch {
    type Item = WatchedEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<WatchedEvent>> {
        if self.closed {
            return Poll::Ready(None);
        }
        self.inner.poll(cx).map(|event| {
            let event = event.unwrap_or_else(|| self.inner.closed_event());
            self.closed = event.kind == EventKind::Closed;
            Some(event)
        })
    }
}

#[derive(Debug)]
struct Inner {
    registration: Registration,
    view: Arc<View>,
    path: ZPathBuf,
}

impl Inner {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchedEvent>> {
        self.registration
            .poll_event(cx)
            .map(|event| event.map(|event| self.to_watched_event(event)))
    }

    fn to_watched_event(&self, event: SessionEvent) -> WatchedEvent {
        // The event of a watch lies in its view; a path that the server made up is shown as it is, or as the watch's.
        let path =
            ZPathBuf::new(self.view.strip_root(&event.path)).unwrap_or_else(|_| self.path.clone());
        WatchedEvent {
            kind: match event.kind {
                EventType::NODE_CREATED => EventKind::Created,
                EventType::NODE_DELETED => EventKind::Deleted,
                EventType::NODE_DATA_CHANGED => EventKind::DataChanged,
                EventType::NODE_CHILDREN_CHANGED => EventKind::ChildrenChanged,
                // The session's task lets no others through: it is the connection that changed.
                _ if event.state == KeeperState::SYNC_CONNECTED => EventKind::Gap,
                _ => EventKind::Closed,
            },
            path,
            zxid: event.zxid,
        }
    }

    fn closed_event(&self) -> WatchedEvent {
        WatchedEvent {
            kind: EventKind::Closed,
            path: self.path.clone(),
            zxid: None,
        }
    }
}
