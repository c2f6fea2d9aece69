//! `PersistentWatcher`: what happens at a path, or below it, through lost connections and sessions.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use zk_client::{Client, IntoPath, WatchedEvent, ZPath};

use super::persistent_node::validate_path;
use crate::error::Error;
use crate::kit::client_views::with_unlimited_retry;
use crate::kit::persistent_watch::{DEFAULT_BUFFER_EVENTS, ManagedWatch, WatchScope};

/// Tells of each change of a node, or of all nodes below a path, for as long as it lives: a stream of events. The watch is set again on
/// each connection and in each session.
///
/// Where changes may have gone by unseen, the stream has a [`Gap`](zk_client::EventKind::Gap): after a lost connection, in a new
/// session, and where more events came than wait for their reader. Whoever reads the nodes at the start and after each gap misses no
/// last state.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::EventKind;
/// use zk_recipes::PersistentWatcher;
///
/// let mut changes = PersistentWatcher::builder(&client, "/config").recursive().start().await?;
/// // Read everything now: what changes from here on is told.
/// client.create("/config", "").await?;
/// client.create("/config/colour", "blue").await?;
/// # server.expire_session(client.session_id());
/// while let Some(event) = changes.next().await.transpose()? {
///     match event.kind {
///         EventKind::Gap => println!("read everything again"),
///         kind => println!("{kind:?} {}", event.path),
///     }
/// #   if event.kind == EventKind::Gap { break; }
/// }
/// # Ok(()) }
/// ```
///
/// There need not be a node at the path; it may be deleted and made again. Nodes that the client may not read are not told of. An
/// error is the last item: the client was closed, or a server does not take the watch. There is never an
/// [`Closed`](zk_client::EventKind::Closed).
///
/// Several watchers of one client may have the same path. Dropping one removes its watch, and leaves the others theirs. A watcher that
/// nobody reads holds nothing up, and keeps a limited number of events.
#[derive(Debug)]
#[must_use = "a watcher that is dropped removes its watch"]
pub struct PersistentWatcher {
    watch: ManagedWatch,
}

/// A [`PersistentWatcher`] being described. From [`PersistentWatcher::builder`].
#[derive(Clone, Debug)]
#[must_use = "nothing is watched before start()"]
pub struct PersistentWatcherBuilder {
    client: Client,
    path: String,
    recursive: bool,
    buffer: usize,
}

impl PersistentWatcher {
    /// Watches a node and the list of its children. See [`start`](PersistentWatcherBuilder::start) of the builder.
    ///
    /// # Errors
    ///
    /// As there.
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
    pub async fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).start().await
    }

    /// With options.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> PersistentWatcherBuilder {
        PersistentWatcherBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            recursive: false,
            buffer: DEFAULT_BUFFER_EVENTS,
        }
    }

    /// The path that is watched.
    pub fn path(&self) -> ZPath<'_> {
        self.watch.path()
    }

    /// The next event, or why there are no more; `None` after that.
    ///
    /// # Cancellation
    ///
    /// Safe: nothing is taken that is not returned.
    pub async fn next(&mut self) -> Option<Result<WatchedEvent, Error>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for PersistentWatcher {
    type Item = Result<WatchedEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.watch.poll_next(cx).map(|event| {
            event.map(|event| event.map_err(|error| Error::from_attempt(self.watch.path(), error)))
        })
    }
}

impl PersistentWatcherBuilder {
    /// Watches everything below the path, too. Then there is an event for each node that is created, deleted or written, and none
    /// for a list of children.
    #[doc(alias = "PERSISTENT_RECURSIVE")]
    pub fn recursive(mut self) -> Self {
        self.recursive = true;
        self
    }

    /// How many events wait for a reader: 10,000 if nothing is said, and at least one. Where more come, the reader finds a
    /// [`Gap`](zk_client::EventKind::Gap) after those.
    pub fn buffer(mut self, events: usize) -> Self {
        self.buffer = events;
        self
    }

    /// Sets the watch, and waits until a server has taken it: each change from then on is told. Waits for as long as there is no
    /// connection.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    /// * [`Request`](crate::ErrorKind::Request): a server refuses the watch. Servers before ZooKeeper 3.6 do, with the
    ///   [code](Error::code) `UNIMPLEMENTED`.
    /// * [`Closed`](crate::ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
    pub async fn start(self) -> Result<PersistentWatcher, Error> {
        let scope = WatchScope {
            path: validate_path(&self.path)?,
            recursive: self.recursive,
            buffer: self.buffer,
        };
        let watch = ManagedWatch::start(with_unlimited_retry(&self.client), scope).await;
        match watch {
            Ok(watch) => Ok(PersistentWatcher { watch }),
            Err(error) => Err(Error::from_attempt(&self.path, error)),
        }
    }
}
