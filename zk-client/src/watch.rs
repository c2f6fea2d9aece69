//! One-shot and persistent watches.
//!
//! A [`OneshotWatch`] is a future that resolves to one event, and a [`PersistentWatch`] is a stream
//! of events. Dropping either removes the watch. Event paths are relative to the view that set the
//! watch.
//!
//! # Connection loss
//!
//! * **One-shot watches** do not miss changes. After reconnecting, the client restores them and
//!   sends the last zxid that it saw. A watch fires immediately if its node has changed since that
//!   zxid. A node that was deleted and recreated in the meantime appears as a single change.
//! * **Persistent watches** are also restored, but servers do not replay missed events. The stream
//!   yields a [`Gap`](EventKind::Gap) instead; reread the watched nodes when you receive one.
//! * **All watches** end when the session ends. Each watch yields a final
//!   [`Closed`](EventKind::Closed) event. Watches do not carry over to a new session.
//!
//! # Multiple watches on one path
//!
//! Watches on the same path are independent, and dropping one does not remove the others. Servers
//! before 3.9 keep only one watch per path and client, so the client registers a single watch that
//! covers all of its local watches on that path. With those older servers, a recursive watch
//! affects the other watches on its path in two ways:
//!
//! * [`ChildrenChanged`](EventKind::ChildrenChanged) is not reported for a child that the client
//!   has no permission to read.
//! * A persistent watch yields a `Gap` when the recursive watch is dropped.
//!
//! # Ordering
//!
//! A watch always receives the event for a change before the client returns any reply that reflects
//! that change. There is no ordering guarantee between different watches.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::task::coop;
use zk_proto::session::{EventType, KeeperState};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use crate::core::SessionEvent;
use crate::driver::mailbox::Registration;
use crate::view::View;

/// The kind of change that a [`WatchedEvent`] reports.
///
/// An event describes a change either to a node or to the state of the watch itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
#[doc(alias = "EventType")]
#[non_exhaustive]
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
    /// Events may have been missed. Only persistent watches yield this.
    ///
    /// Either the client has reconnected, or the watch's [buffer](crate::Watch::buffer) overflowed.
    Gap,
    /// The watch has ended because the session expired or the client was closed.
    ///
    /// Use [`Client::state`](crate::Client::state) to tell the two cases apart. A persistent watch
    /// also ends if the client reconnects and finds only servers older than ZooKeeper 3.6.
    Closed,
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Created => "created",
            Self::Deleted => "deleted",
            Self::DataChanged => "data changed",
            Self::ChildrenChanged => "children changed",
            Self::Gap => "gap",
            Self::Closed => "closed",
        })
    }
}

/// An event delivered by a watch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
#[doc(alias = "CuratorEvent")]
pub struct WatchedEvent {
    /// The type of event.
    pub kind: EventKind,
    /// The path of the affected node.
    ///
    /// This is normally the watched path. For a recursive watch, it can also be a descendant of
    /// that path. For a child watch, it is the path of the parent, not the child.
    pub path: ZPathBuf,
    /// The zxid of the transaction that changed the node.
    ///
    /// This is `None` if the server is older than 3.9. It is also `None` if the event was triggered
    /// by restoring the watch after a reconnect.
    pub zxid: Option<Zxid>,
}

/// A future that resolves when a one-shot watch fires. It is created by calling `.watch()` on a
/// read request.
///
/// Dropping the future removes the watch. The client also removes the server-side watch when no
/// other local watch needs it.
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
///     println!("old: {:?}, new: {:?}", node.data, client.get_data("/config").await?.data);
/// }
/// # Ok(()) }
/// ```
///
/// # Cancellation
///
/// Cancel safe. You can poll `&mut watch` in a `select!` repeatedly; the event is kept until it is
/// returned.
#[derive(Debug)]
#[must_use = "dropping a watch removes it"]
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

    /// Returns the watched path.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }
}

impl Future for OneshotWatch {
    type Output = WatchedEvent;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<WatchedEvent> {
        self.inner.poll(cx)
    }
}

/// A [`Stream`] of watch events that lasts until the session ends.
///
/// Created by [`Client::watch`](crate::Client::watch). Dropping it removes the watch. A reader that
/// falls behind by more than the [`buffer`](crate::Watch::buffer) size receives a
/// [`Gap`](EventKind::Gap) in place of the excess events.
///
/// # Cancellation
///
/// Cancel safe. An event is consumed only when [`next`](Self::next) returns it.
#[derive(Debug)]
#[must_use = "dropping a watch removes it"]
#[doc(alias("PersistentWatcher", "Watcher", "CuratorWatcher", "removeWatches"))]
pub struct PersistentWatch {
    inner: Inner,
    closed: bool,
}

impl PersistentWatch {
    /// The default limit on unread events. A full buffer uses a few megabytes of memory.
    pub const DEFAULT_BUFFER_EVENTS: usize = 10_000;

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

    /// Returns the watched path.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }

    /// Waits for the next event. Returns `None` after the [`Closed`](EventKind::Closed) event.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<WatchedEvent> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for PersistentWatch {
    type Item = WatchedEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<WatchedEvent>> {
        if self.closed {
            // A loop that keeps polling an ended watch must not starve the runtime.
            ready!(coop::poll_proceed(cx)).made_progress();
            return Poll::Ready(None);
        }
        self.inner.poll(cx).map(|event| {
            self.closed = event.kind == EventKind::Closed;
            Some(event)
        })
    }
}

struct Inner {
    registration: Registration,
    view: Arc<View>,
    path: ZPathBuf,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Inner {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<WatchedEvent> {
        self.registration.poll_event(cx).map(|event| match event {
            Some(event) => self.to_watched_event(event),
            // If the registration ends without an event, the client was closed.
            None => WatchedEvent {
                kind: EventKind::Closed,
                path: self.path.clone(),
                zxid: None,
            },
        })
    }

    fn to_watched_event(&self, event: SessionEvent) -> WatchedEvent {
        // Event paths should lie inside the view. A path outside the view is passed through
        // unchanged, and a malformed path is replaced with the watched path.
        let path =
            ZPathBuf::new(self.view.strip_root(&event.path)).unwrap_or_else(|_| self.path.clone());
        WatchedEvent {
            kind: match event.kind {
                EventType::NODE_CREATED => EventKind::Created,
                EventType::NODE_DELETED => EventKind::Deleted,
                EventType::NODE_DATA_CHANGED => EventKind::DataChanged,
                EventType::NODE_CHILDREN_CHANGED => EventKind::ChildrenChanged,
                // The session task filters out other node events, so this is a connection state
                // change.
                _ if event.state == KeeperState::SYNC_CONNECTED => EventKind::Gap,
                _ => EventKind::Closed,
            },
            path,
            zxid: event.zxid,
        }
    }
}
