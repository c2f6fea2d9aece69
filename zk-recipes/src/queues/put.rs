//! Operations that add items to a queue, either directly or in the background.
//!
//! A background put is sent to a task that batches multiple puts into one transaction. The task
//! preserves the order of the puts.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use zk_client::Outcome;

use super::store::{ItemStore, NewItem};
use crate::error::{Error, ErrorKind};
use crate::kit::node::MAX_DATA_BYTES;

/// The capacity of the buffer for background puts.
const MAX_BUFFERED_BYTES: u32 = 8 << 20;
/// The maximum number of items in one batch of background puts.
const MAX_BATCH_ITEMS: usize = 256;

/// A request to add items to a queue, returned by the `put` methods.
///
/// Awaiting it adds the items atomically and completes once the server has committed them:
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
/// // Add both items in one transaction.
/// jobs.put_all(["resize 18.png", "resize 19.png"]).await?;
///
/// // Background puts return early and are batched into transactions.
/// for number in 20..100 {
///     jobs.put(format!("resize {number}.png")).in_background().await?;
/// }
/// jobs.flush().await?;
/// assert_eq!(jobs.len().await?, 83);
/// # Ok(()) }
/// ```
#[must_use = "a put does nothing unless awaited"]
pub struct Put<'q> {
    queue: &'q Shared,
    items: Vec<NewItem>,
}

impl<'q> Put<'q> {
    pub(super) fn new(queue: &'q Shared, items: Vec<NewItem>) -> Self {
        Self { queue, items }
    }

    /// Adds the items to the queue and waits for the server to commit them.
    ///
    /// This waits while the queue is full, and retries after a connection loss.
    ///
    /// # Errors
    ///
    /// * [`TooLarge`](ErrorKind::TooLarge) or [`TooManyItems`](crate::QueueError::TooManyItems) if
    ///   the items exceed the size limit or the queue's capacity. No request was sent.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the server rejects the items, or if the session ended
    ///   while the request was in flight. If the session ended, the items may or may not have been
    ///   added. This is the only case in which the [`outcome`](zk_client::Error::outcome) is
    ///   unknown.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the outcome is unknown: either all items were added or none were.
    pub async fn send(self) -> Result<(), Error> {
        self.queue.store.put(&self.items).await
    }

    /// Buffers the items and adds them to the queue in the background.
    ///
    /// This method returns as soon as there is room for the items in the 8 MiB buffer. A background
    /// task sends buffered items in order, batching many items into each transaction. Call the
    /// queue's `flush` method to wait for the items to be committed and to check for errors.
    /// Buffered items are lost if the process exits.
    ///
    /// # Errors
    ///
    /// Returns [`TooLarge`](ErrorKind::TooLarge) or
    /// [`TooManyItems`](crate::QueueError::TooManyItems) if the items exceed the size limit or the
    /// queue's capacity.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, no items are added.
    #[doc(alias("putInBackground", "setPutInBackground"))]
    pub async fn in_background(self) -> Result<(), Error> {
        self.queue.put_in_background(self.items).await
    }
}

impl<'q> IntoFuture for Put<'q> {
    type Output = Result<(), Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'q>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl fmt::Debug for Put<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Put")
            .field("path", &self.queue.store.path)
            .field("items", &self.items.len())
            .finish()
    }
}

/// The state shared by all clones of a queue handle.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) store: Arc<ItemStore>,
    background: OnceLock<BackgroundPuts>,
}

/// A handle to the task that batches background puts.
#[derive(Debug)]
struct BackgroundPuts {
    commands: mpsc::UnboundedSender<Command>,
    /// A semaphore that applies backpressure when the buffer is full. Each permit represents one
    /// byte of buffer space.
    buffer_permits: Arc<Semaphore>,
}

#[derive(Debug)]
enum Command {
    /// Adds items to the queue. The permit reserves buffer space for the items.
    Put(Vec<NewItem>, OwnedSemaphorePermit),
    Flush(oneshot::Sender<()>),
}

impl Shared {
    pub(super) fn new(store: ItemStore) -> Self {
        Self {
            store: Arc::new(store),
            background: OnceLock::new(),
        }
    }

    fn background(&self) -> &BackgroundPuts {
        self.background.get_or_init(|| {
            let (commands, receiver) = mpsc::unbounded_channel();
            // The task exits once the last queue handle is dropped and the buffer is drained.
            tokio::spawn(run_background_puts(Arc::clone(&self.store), receiver));
            BackgroundPuts {
                commands,
                buffer_permits: Arc::new(Semaphore::new(MAX_BUFFERED_BYTES as usize)),
            }
        })
    }

    fn closed_error(&self) -> Error {
        Error::new(self.store.path.as_str(), ErrorKind::Closed)
    }

    async fn put_in_background(&self, items: Vec<NewItem>) -> Result<(), Error> {
        self.store.check_limits(&items)?;
        let size = u32::try_from(self.store.request_size(&items)).unwrap_or(MAX_BUFFERED_BYTES);
        let background = self.background();
        let permit = Arc::clone(&background.buffer_permits)
            .acquire_many_owned(size)
            .await;
        let permit = permit.expect("the semaphore is never closed");
        let command = Command::Put(items, permit);
        background
            .commands
            .send(command)
            .map_err(|_| self.closed_error())
    }

    /// Waits for all background puts and acks to complete.
    ///
    /// Errors from those operations are recorded in `ItemStore::failures` instead of being
    /// returned.
    pub(super) async fn flush(&self) -> Result<(), Error> {
        if let Some(background) = self.background.get() {
            let (reply, done) = oneshot::channel();
            let sent = background.commands.send(Command::Flush(reply));
            sent.map_err(|_| self.closed_error())?;
            done.await.map_err(|_| self.closed_error())?;
        }
        self.store.acks.flush().await;
        Ok(())
    }
}

/// Batches buffered puts into transactions until the command channel closes.
async fn run_background_puts(
    store: Arc<ItemStore>,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    let mut next = None;
    loop {
        let command = match next.take() {
            Some(command) => command,
            None => match commands.recv().await {
                Some(command) => command,
                None => return,
            },
        };
        let (first, permit) = match command {
            Command::Flush(reply) => {
                // The caller of `flush` may have been canceled.
                let _ = reply.send(());
                continue;
            }
            Command::Put(first, permit) => (first, permit),
        };
        // Wait only until the queue has room for the first put, then batch as many further puts as
        // fit. The queue might never have room for all buffered puts at once.
        let capacity = store.wait_for_capacity(first.len()).await;
        let mut batch = Batch::new(&store, first);
        let mut permits = vec![permit];
        while let (Ok(capacity), Ok(command)) = (&capacity, commands.try_recv()) {
            match command {
                Command::Put(more, permit) if batch.can_fit(&store, &more, *capacity) => {
                    batch.add(&store, &more);
                    permits.push(permit);
                }
                other => {
                    next = Some(other);
                    break;
                }
            }
        }
        let put = match capacity {
            Ok(_) => batch.put(&store).await,
            Err(error) => Err(error),
        };
        if let Err(error) = put {
            let context = "failed to add queue items in the background; the items are lost";
            store.client.report_background_error(context, error.clone());
            store.failures.record(error);
        }
        drop(permits);
    }
}

/// A group of puts that are committed in one transaction.
struct Batch {
    items: Vec<NewItem>,
    /// The number of items in each put.
    put_sizes: Vec<usize>,
    bytes: usize,
}

impl Batch {
    fn new(store: &ItemStore, first: Vec<NewItem>) -> Self {
        Self {
            put_sizes: vec![first.len()],
            bytes: store.request_size(&first),
            items: first,
        }
    }

    fn can_fit(&self, store: &ItemStore, more: &[NewItem], capacity: usize) -> bool {
        let count = self.items.len() + more.len();
        count <= MAX_BATCH_ITEMS.min(capacity)
            && self.bytes + store.request_size(more) <= MAX_DATA_BYTES
    }

    fn add(&mut self, store: &ItemStore, more: &[NewItem]) {
        self.put_sizes.push(more.len());
        self.bytes += store.request_size(more);
        self.items.extend_from_slice(more);
    }

    /// Commits the batch. If any put fails, returns the first error.
    async fn put(self, store: &ItemStore) -> Result<(), Error> {
        let put = store.put_ignoring_capacity(&self.items).await;
        let is_rejected = |error: &Error| {
            let outcome = error.client_error().map(zk_client::Error::outcome);
            outcome == Some(Outcome::NotDone) && !error.is_closed()
        };
        if self.put_sizes.len() == 1 || !put.as_ref().is_err_and(is_rejected) {
            return put;
        }
        // Retry the puts individually, so that a rejected put does not fail the others.
        let (mut rest, mut result) = (&self.items[..], Ok(()));
        for count in self.put_sizes {
            let (put, others) = rest.split_at(count);
            result = result.and(store.put_ignoring_capacity(put).await);
            rest = others;
        }
        result
    }
}
