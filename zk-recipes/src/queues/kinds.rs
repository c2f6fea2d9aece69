//! The queues that differ in what is said of an item when it is put.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use zk_client::{Client, IntoData, IntoPath, ZPath};

use super::builder::{Queue, QueueBuilder};
use super::consumer::QueueConsumer;
use super::failures::FailureCursor;
use super::names::{self, Kind};
use super::put::{Put, Shared};
use super::store::{NewItem, QueuedItem};
use crate::error::Error;

/// What all of them can do.
macro_rules! queue {
    ($queue:ident, $kind:expr) => {
        impl Queue for $queue {
            const KIND: Kind = $kind;

            fn from_shared(shared: Arc<Shared>) -> Self {
                let failures = shared.store.failures.cursor();
                Self { shared, failures }
            }

            fn shared(&self) -> &Shared {
                &self.shared
            }
        }

        impl $queue {
            /// The queue at this path. Nothing is sent.
            ///
            /// # Errors
            ///
            /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
            pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
                Self::builder(client, path).build()
            }

            /// For a queue with options.
            pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> QueueBuilder<Self> {
                QueueBuilder::new(client, &path.into_path())
            }

            /// The path below which the items are.
            pub fn path(&self) -> ZPath<'_> {
                self.shared.store.path()
            }

            /// Begins to take items. Several consumers may do so at the same time, in this process and in others.
            ///
            /// # Panics
            ///
            /// Outside of a tokio runtime with a timer.
            #[doc(alias = "buildQueue")]
            pub fn consume(&self) -> QueueConsumer {
                QueueConsumer::start(&self.shared.store, false)
            }

            /// Begins to take items, each out of the queue before it is handed out: one whose work fails, or whose process dies, is lost. Java
            /// programs without a `lockPath` do so. All consumers of a queue must do it the same way.
            ///
            /// End the consumer with [`close`](QueueConsumer::close), which returns the items
            /// that it has removed but not delivered.
            ///
            /// # Panics
            ///
            /// Outside of a tokio runtime with a timer.
            pub fn consume_at_most_once(&self) -> QueueConsumer {
                QueueConsumer::start(&self.shared.store, true)
            }

            /// The first item, which stays in the queue; somebody may be at work on it.
            ///
            /// # Errors
            ///
            /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn peek(&self) -> Result<Option<QueuedItem>, Error> {
                self.shared.store.peek().await
            }

            /// The first items in their order, up to so many; they stay in the queue. Each costs a request. Nodes that cannot be read are
            /// left out.
            ///
            /// # Errors
            ///
            /// As [`peek`](Self::peek).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn peek_many(&self, count: usize) -> Result<Vec<QueuedItem>, Error> {
                self.shared.store.peek_many(count).await
            }

            /// How many items there are, with those that somebody is at work on.
            ///
            /// # Errors
            ///
            /// As [`peek`](Self::peek).
            ///
            /// # Cancellation
            ///
            /// Safe.
            #[doc(alias = "getLastMessageCount")]
            pub async fn len(&self) -> Result<u32, Error> {
                self.shared.store.len().await
            }

            /// Whether there is no item.
            ///
            /// # Errors
            ///
            /// As [`peek`](Self::peek).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn is_empty(&self) -> Result<bool, Error> {
                Ok(self.len().await? == 0)
            }

            /// Waits until everything is on the server that was put [in the background](Put::in_background) by this instance and its
            /// clones, and all that their consumers have [acknowledged so](crate::Delivery::ack_in_background).
            ///
            /// # Errors
            ///
            /// The latest failure that this handle has not reported yet. The items of a failed put
            /// are lost; those of a failed ack are delivered again. Every failure is also a
            /// [background error](Client::background_errors).
            ///
            /// Each clone reports a failure once, whichever clone caused it, and so do concurrent
            /// calls on one handle. Give each task its own clone, and flush the one that it put
            /// through. A new clone reports an earlier failure only if no other handle has reported
            /// it.
            ///
            /// # Cancellation
            ///
            /// Safe: the next call reports the failure.
            #[doc(alias = "flushPuts")]
            pub async fn flush(&self) -> Result<(), Error> {
                self.failures.report_after(self.shared.flush()).await
            }

            fn put_with_prefix(
                &self,
                name: &str,
                items: impl IntoIterator<Item = impl IntoData>,
            ) -> Put<'_> {
                let name: Arc<str> = name.into();
                let items = items.into_iter().map(|item| NewItem {
                    name: Arc::clone(&name),
                    data: item.into_data(),
                });
                Put::new(&self.shared, items.collect())
            }
        }
    };
}

/// Items in the order in which they were put. It uses the same nodes as Curator's `DistributedQueue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
///
/// let jobs = DistributedQueue::new(&client, "/jobs")?;
/// jobs.put("resize 17.png").await?;
///
/// let mut consumer = jobs.consume();
/// let job = consumer.next().await.ok_or("the client is closed")??;
/// println!("{:?}", job.data());
/// job.ack().await?; // else it is delivered again
/// # Ok(()) }
/// ```
///
/// A clone is the same instance.
#[derive(Clone, Debug)]
pub struct DistributedQueue {
    shared: Arc<Shared>,
    failures: FailureCursor,
}

queue!(DistributedQueue, Kind::Plain);

impl DistributedQueue {
    /// Puts an item at the end.
    pub fn put(&self, item: impl IntoData) -> Put<'_> {
        self.put_all([item])
    }

    /// Puts items at the end, all of them in one transaction.
    #[doc(alias = "putMulti")]
    pub fn put_all(&self, items: impl IntoIterator<Item = impl IntoData>) -> Put<'_> {
        self.put_with_prefix(Kind::Plain.item_prefix(), items)
    }
}

/// Items of which the most urgent come first. It uses the same nodes as Curator's `DistributedPriorityQueue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedPriorityQueue;
///
/// let jobs = DistributedPriorityQueue::new(&client, "/jobs")?;
/// jobs.put("clean up", 10).await?;
/// jobs.put("put out the fire", -1).await?;
/// let first = jobs.peek().await?.ok_or("empty")?;
/// assert_eq!(first.data, "put out the fire");
/// # Ok(()) }
/// ```
///
/// A clone is the same instance.
#[derive(Clone, Debug)]
pub struct DistributedPriorityQueue {
    shared: Arc<Shared>,
    failures: FailureCursor,
}

queue!(DistributedPriorityQueue, Kind::Priority);

impl DistributedPriorityQueue {
    /// Puts an item behind all of the same priority, and before all with a greater number.
    pub fn put(&self, item: impl IntoData, priority: i32) -> Put<'_> {
        self.put_all([item], priority)
    }

    /// Puts items of one priority, all of them in one transaction.
    #[doc(alias = "putMulti")]
    pub fn put_all(
        &self,
        items: impl IntoIterator<Item = impl IntoData>,
        priority: i32,
    ) -> Put<'_> {
        self.put_with_prefix(&names::priority_prefix(priority), items)
    }
}

/// Items that are delivered from a certain time on. It uses the same nodes as Curator's `DistributedDelayQueue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::time::Duration;
/// use zk_recipes::DistributedDelayQueue;
///
/// let reminders = DistributedDelayQueue::new(&client, "/reminders")?;
/// reminders.put("later", Duration::from_millis(50)).await?;
/// reminders.put("now", Duration::ZERO).await?;
/// let mut consumer = reminders.consume();
/// for expected in ["now", "later"] {
///     let reminder = consumer.next().await.ok_or("the client is closed")??;
///     assert_eq!(reminder.data(), expected);
///     reminder.ack().await?;
/// }
/// # Ok(()) }
/// ```
///
/// The producer's clock says from when on, and the consumer's clock when that is: where they differ, items come so much sooner or later.
///
/// A clone is the same instance.
#[derive(Clone, Debug)]
pub struct DistributedDelayQueue {
    shared: Arc<Shared>,
    failures: FailureCursor,
}

queue!(DistributedDelayQueue, Kind::Delay);

impl DistributedDelayQueue {
    /// Puts an item that is delivered after this time.
    pub fn put(&self, item: impl IntoData, delay: Duration) -> Put<'_> {
        self.put_all([item], delay)
    }

    /// Puts items that are delivered after this time, all of them in one transaction.
    #[doc(alias = "putMulti")]
    pub fn put_all(
        &self,
        items: impl IntoIterator<Item = impl IntoData>,
        delay: Duration,
    ) -> Put<'_> {
        let now = SystemTime::now();
        // Beyond what a clock can show nobody waits for it.
        let due = now.checked_add(delay);
        let latest = SystemTime::UNIX_EPOCH + Duration::from_millis(u64::from(u32::MAX) << 16);
        self.put_with_prefix(&names::delay_prefix(due.unwrap_or(latest)), items)
    }

    /// Puts an item that is delivered from `due` on.
    pub fn put_at(&self, item: impl IntoData, due: SystemTime) -> Put<'_> {
        self.put_with_prefix(&names::delay_prefix(due), [item])
    }
}

/// Items with ids, by which they can be removed. It uses the same nodes as Curator's `DistributedIdQueue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedIdQueue;
///
/// let jobs = DistributedIdQueue::new(&client, "/jobs")?;
/// jobs.put("resize 17.png", "17").await?;
/// assert_eq!(jobs.remove("17").await?, 1);
/// assert!(jobs.is_empty().await?);
/// # Ok(()) }
/// ```
///
/// `/` and `|` become `_` in an id, as in Java. A clone is the same instance.
#[derive(Clone, Debug)]
pub struct DistributedIdQueue {
    shared: Arc<Shared>,
    failures: FailureCursor,
}

queue!(DistributedIdQueue, Kind::Id);

impl DistributedIdQueue {
    /// Puts an item at the end. Others may have the same id.
    pub fn put(&self, item: impl IntoData, id: &str) -> Put<'_> {
        self.put_all([item], id)
    }

    /// Puts items with one id at the end, all of them in one transaction.
    #[doc(alias = "putMulti")]
    pub fn put_all(&self, items: impl IntoIterator<Item = impl IntoData>, id: &str) -> Put<'_> {
        self.put_with_prefix(&names::id_prefix(id), items)
    }

    /// Removes all items with this id, except those that somebody is at work on; returns how many there were.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request): some may be removed.
    ///
    /// # Cancellation
    ///
    /// Some may be removed.
    pub async fn remove(&self, id: &str) -> Result<u32, Error> {
        self.shared.store.remove(id).await
    }
}
