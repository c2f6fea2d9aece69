//! The [`QueueBuilder`] type, which is shared by the queue recipes.

use std::sync::Arc;

use zk_client::Client;
use zk_proto::ZPathBuf;

use super::acks::BackgroundAcks;
use super::failures::Failures;
use super::names::Kind;
use super::put::Shared;
use super::store::ItemStore;
use crate::error::{Error, ErrorKind};
use crate::kit::commit_marker::CommitMarkers;
use crate::kit::session::client_views::{with_bounded_retry, with_unlimited_retry};

/// A queue type that [`QueueBuilder`] can build.
pub(super) trait Queue: Clone + Send + Sync + 'static {
    const KIND: Kind;

    fn from_shared(shared: Arc<Shared>) -> Self;

    fn shared(&self) -> &Shared;
}

/// A builder for a distributed queue.
///
/// Created by the `builder` function of each queue type.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
///
/// // Equivalent to lockPath("/jobs-locks") and maxItems(1000) in Curator.
/// let jobs = DistributedQueue::builder(&client, "/jobs")
///     .lock_path("/jobs-locks")
///     .max_items(1000)
///     .build()?;
/// # drop(jobs);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct QueueBuilder<Q> {
    client: Client,
    path: String,
    lock_path: Option<String>,
    dead_letter_path: Option<String>,
    max_items: Option<u32>,
    queue: std::marker::PhantomData<fn() -> Q>,
}

#[expect(
    private_bounds,
    reason = "the trait is private so that only this crate's queue types can implement it"
)]
impl<Q: Queue> QueueBuilder<Q> {
    pub(super) fn new(client: &Client, path: &str) -> Self {
        Self {
            client: client.clone(),
            path: path.to_owned(),
            lock_path: None,
            dead_letter_path: None,
            max_items: None,
            queue: std::marker::PhantomData,
        }
    }

    /// Sets the parent path of the lock nodes that consumers create to claim items.
    ///
    /// Defaults to the queue's path followed by `-locks`. All consumers of a queue must use the
    /// same lock path. Curator has no default lock path, so Java consumers must set `lockPath`
    /// explicitly. Otherwise, they take items that other consumers are still processing.
    ///
    /// Curator consumers check for items only when the queue changes. Releasing an item does not
    /// change the queue, so they do not notice a released item until the next change. Consumers
    /// from this crate do not have this limitation. All consumers notice an item that is
    /// [requeued](super::Delivery::requeue).
    #[doc(alias = "lockPath")]
    pub fn lock_path(mut self, path: impl Into<String>) -> Self {
        self.lock_path = Some(path.into());
        self
    }

    /// Sets the path of the dead-letter queue.
    ///
    /// Items are moved to this queue if they are [dead-lettered](super::Delivery::dead_letter) or
    /// cannot be decoded. The default is the main queue's path followed by `-aside`.
    ///
    /// The dead-letter queue has the same type as this queue and can be
    /// [inspected](super::DistributedQueue::peek_many) and consumed like any other. Malformed items
    /// cannot be decoded there either, so read their node data directly.
    #[doc(alias("dead letter"))]
    pub fn dead_letter_path(mut self, path: impl Into<String>) -> Self {
        self.dead_letter_path = Some(path.into());
        self
    }

    /// Limits the number of items in the queue. A put waits while the queue is full.
    ///
    /// As in Curator, this is a soft limit: concurrent producers may each see free capacity and
    /// together exceed it. Setting a limit costs one extra request per put.
    #[doc(alias = "maxItems")]
    pub fn max_items(mut self, items: u32) -> Self {
        self.max_items = Some(items);
        self
    }

    /// Builds the queue without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if a path is malformed.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the queue path, lock path and
    ///   dead-letter path are not all different.
    pub fn build(self) -> Result<Q, Error> {
        let parse_path = |path: String| {
            let path = ZPathBuf::new(&path).map_err(|error| (path, error));
            path.map_err(|(path, error)| Error::new(path, ErrorKind::BadPath(error)))
        };
        let path_or_sibling = |given: Option<String>, suffix: &str| {
            parse_path(given.unwrap_or_else(|| match &*self.path {
                "/" => format!("/{}", &suffix[1..]),
                path => format!("{path}{suffix}"),
            }))
        };
        // Validate the queue path first, so that an error names the path that the caller passed
        // rather than a default derived from it.
        let path = parse_path(self.path.clone())?;
        let lock_path = path_or_sibling(self.lock_path, "-locks")?;
        let dead_letter_path = path_or_sibling(self.dead_letter_path, "-aside")?;
        // If two paths were equal, an item and its claim could be the same node, or an item could
        // be dead-lettered in an endless loop.
        if path == lock_path || path == dead_letter_path || lock_path == dead_letter_path {
            let message = "the queue path, lock path and dead-letter path must all be different";
            return Err(Error::new(self.path, ErrorKind::InvalidArgument(message)));
        }
        let client = with_unlimited_retry(&self.client);
        let store = ItemStore {
            query_client: with_bounded_retry(&self.client),
            kind: Q::KIND,
            path,
            acks: BackgroundAcks::default(),
            failures: Failures::default(),
            commit_markers: CommitMarkers::new(client.clone(), lock_path.clone()),
            client,
            lock_path,
            dead_letter_path,
            max_items: self.max_items,
        };
        Ok(Q::from_shared(Arc::new(Shared::new(store))))
    }
}
