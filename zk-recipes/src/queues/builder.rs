//! `QueueBuilder`: the options of a queue.

use std::sync::Arc;

use zk_client::Client;
use zk_proto::ZPathBuf;

use super::acks::BackgroundAcks;
use super::failures::Failures;
use super::names::Kind;
use super::put::Shared;
use super::store::ItemStore;
use crate::error::{Error, ErrorKind};
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::commit_marker::CommitMarkers;

/// A kind of queue that a [`QueueBuilder`] can build.
pub(super) trait Queue: Clone + Send + Sync + 'static {
    const KIND: Kind;

    fn from_shared(shared: Arc<Shared>) -> Self;

    fn shared(&self) -> &Shared;
}

/// Options of a queue. From `builder` of its type.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
///
/// // As a Java program has it that calls lockPath("/jobs-locks") and maxItems(1000).
/// let jobs = DistributedQueue::builder(&client, "/jobs").lock_path("/jobs-locks").max_items(1000).build()?;
/// # drop(jobs);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it is built"]
pub struct QueueBuilder<Q> {
    client: Client,
    path: String,
    lock_path: Option<String>,
    dead_letter_path: Option<String>,
    max_items: Option<u32>,
    queue: std::marker::PhantomData<fn() -> Q>,
}

#[expect(private_bounds, reason = "only the queues of this crate can be built")]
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

    /// Below which path consumers say which item they have; by default the queue's path with `-locks` behind it. All consumers of a queue
    /// must have the same one, Java programs too, which have none unless they are told: without it they take items that others work on.
    ///
    /// Consumers of Java Curator look for items when the queue changes. An item that is given back changes nothing, so it waits for one of this
    /// crate or for the next change; one that is [put back](super::Delivery::requeue) is found by all.
    #[doc(alias = "lockPath")]
    pub fn lock_path(mut self, path: impl Into<String>) -> Self {
        self.lock_path = Some(path.into());
        self
    }

    /// Where items go that are [set aside](super::Delivery::dead_letter), and those that cannot be read; by default the queue's path with
    /// `-aside` behind it. It is a queue of the same kind, and can be [looked at](super::DistributedQueue::peek_many) and consumed as such. What
    /// could not be read cannot be read there either: look at the node's bytes.
    #[doc(alias("dead letter"))]
    pub fn dead_letter_path(mut self, path: impl Into<String>) -> Self {
        self.dead_letter_path = Some(path.into());
        self
    }

    /// How many items there may be: a put waits while there are so many. Producers that put at the same time may each add a put
    /// that they had room for, as with Java. It costs one more request for each put.
    #[doc(alias = "maxItems")]
    pub fn max_items(mut self, items: u32) -> Self {
        self.max_items = Some(items);
        self
    }

    /// The queue. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): a path is malformed; [`InvalidArgument`](ErrorKind::InvalidArgument): two of them are the same.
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
        // First, so that an error names the path that was given.
        let path = parse_path(self.path.clone())?;
        let lock_path = path_or_sibling(self.lock_path, "-locks")?;
        let dead_letter_path = path_or_sibling(self.dead_letter_path, "-aside")?;
        // An item would be its own claim, or would be set aside for ever.
        if path == lock_path || path == dead_letter_path || lock_path == dead_letter_path {
            let message = "items, claims and what is set aside need a path each";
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
