//! The [`PersistentWatcher`] recipe, a watch that survives connection loss and session expiry.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::task::coop;
use zk_client::{Client, IntoPath, PersistentWatch, WatchedEvent, ZPath};

use crate::error::Error;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::znode::persistent_watch::{ManagedWatch, WatchScope};
use crate::znode::validate_path;

/// A stream of watch events for a node or subtree.
///
/// The stream survives connection loss and session expiry, because the watch is registered again on
/// every new connection and session.
///
/// The stream yields a [`Gap`](zk_client::EventKind::Gap) whenever events may have been missed:
/// after a connection loss, in a new session, or when the event buffer overflows. To stay up to
/// date, read the watched nodes once at the start and again after each `Gap` event.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::zk_client::EventKind;
/// use zk_recipes::cache::PersistentWatcher;
///
/// let mut changes = PersistentWatcher::builder(&client, "/config").recursive().start().await?;
/// // Read the initial state here. All later changes are reported.
/// client.create("/config", "").await?;
/// client.create("/config/color", "blue").await?;
/// # server.expire_session(client.session_id());
/// while let Some(event) = changes.next().await.transpose()? {
///     match event.kind {
///         EventKind::Gap => println!("events may have been missed; reload the state"),
///         kind => println!("{kind:?} {}", event.path),
///     }
/// #   if event.kind == EventKind::Gap { break; }
/// }
/// # Ok(()) }
/// ```
///
/// The watched node does not have to exist, and may be deleted and recreated. Since ZooKeeper 3.8.4
/// and 3.9.2, no events are reported for nodes that the client has no permission to read. If the
/// server rejects the watch in a new session, the stream yields the error and retries with backoff.
/// When the client is closed, it yields an error and ends. It never yields a
/// [`Closed`](zk_client::EventKind::Closed) event.
///
/// A client can have several watchers on the same path. Dropping one removes its watch without
/// affecting the others. A watcher that is not polled buffers a bounded number of events and does
/// not block the client.
#[derive(Debug)]
#[must_use = "the watch is removed when the watcher is dropped"]
pub struct PersistentWatcher {
    watch: ManagedWatch,
}

/// A builder for a [`PersistentWatcher`].
///
/// Created by [`PersistentWatcher::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct PersistentWatcherBuilder {
    client: Client,
    path: String,
    recursive: bool,
    buffer: usize,
}

impl PersistentWatcher {
    /// Starts watching the node at `path` and its list of children.
    ///
    /// # Errors
    ///
    /// See [`PersistentWatcherBuilder::start`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future leaves no watch behind.
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Self> {
        Self::builder(client, path).start()
    }

    /// Returns a builder for a watcher on `path`.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> PersistentWatcherBuilder {
        PersistentWatcherBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            recursive: false,
            buffer: PersistentWatch::DEFAULT_BUFFER_EVENTS,
        }
    }

    /// Returns the watched path.
    pub fn path(&self) -> ZPath<'_> {
        self.watch.path()
    }

    /// Returns the next event, or `None` once the stream has ended.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No events are lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<WatchedEvent, Error>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for PersistentWatcher {
    type Item = Result<WatchedEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let budget = ready!(coop::poll_proceed(cx));
        let event = ready!(self.watch.poll_next(cx));
        budget.made_progress();
        let failed = |error| Error::from_attempt(self.watch.client(), self.watch.path(), error);
        Poll::Ready(event.map(|event| event.map_err(failed)))
    }
}

impl PersistentWatcherBuilder {
    /// Watches all descendants of the path as well.
    ///
    /// A recursive watch reports each node that is created, deleted or updated. It does not report
    /// separate events for changes to a list of children.
    #[doc(alias = "PERSISTENT_RECURSIVE")]
    pub fn recursive(mut self) -> Self {
        self.recursive = true;
        self
    }

    /// Sets the maximum number of unread events to buffer.
    ///
    /// The default is 10,000 and the minimum is 1. If the buffer overflows, the stream yields a
    /// [`Gap`](zk_client::EventKind::Gap) after the buffered events.
    pub fn buffer(mut self, events: usize) -> Self {
        self.buffer = events;
        self
    }

    /// Registers the watch and waits for the server to confirm it.
    ///
    /// Every change after that point is reported.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the watch. Servers
    ///   older than ZooKeeper 3.6 reject it with the [error code](Error::code) `UNIMPLEMENTED`.
    ///   The code is `NO_NODE` if the client's chroot is missing.
    /// * An [unreachable](Error::is_unreachable) error if the retry policy gives up or the
    ///   [timeout](Operation::timeout) elapses.
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future leaves no watch behind.
    pub fn start(self) -> Operation<'static, PersistentWatcher> {
        let client = self.client.clone();
        let path = self.path.clone();
        Operation::read(&client, path, async move {
            let scope = WatchScope {
                path: validate_path(&self.path)?,
                recursive: self.recursive,
                buffer: self.buffer,
            };
            match ManagedWatch::start(with_unlimited_retry(&self.client), scope).await {
                Ok(watch) => Ok(PersistentWatcher { watch }),
                Err(error) => Err(Error::from_attempt(&self.client, &self.path, error)),
            }
        })
    }
}
