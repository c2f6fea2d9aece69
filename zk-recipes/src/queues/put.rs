//! `Put`: how items get into a queue, with or without waiting for each.
//!
//! Without waiting they go to a task, which puts many in one transaction, in their order.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use zk_client::Outcome;

use super::store::{ItemStore, NewItem};
use crate::error::{Error, ErrorKind};
use crate::kit::node::MAX_DATA_BYTES;

/// How many bytes may wait to be put in the background.
const MAX_BUFFERED_BYTES: u32 = 8 << 20;
/// How many items the background puts in one transaction.
const MAX_BATCH_ITEMS: usize = 256;

/// Puts items into a queue. From the `put` methods.
///
/// Awaited, it returns when the items are on the server, all of them or none:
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
/// // Both, in one transaction.
/// jobs.put_all(["resize 18.png", "resize 19.png"]).await?;
///
/// // Without waiting for each: many items share a transaction.
/// for number in 20..100 {
///     jobs.put(format!("resize {number}.png")).in_background().await?;
/// }
/// jobs.flush().await?;
/// assert_eq!(jobs.len().await?, 83);
/// # Ok(()) }
/// ```
#[must_use = "nothing is put until it is awaited"]
pub struct Put<'q> {
    queue: &'q Shared,
    items: Vec<NewItem>,
}

impl<'q> Put<'q> {
    pub(super) fn new(queue: &'q Shared, items: Vec<NewItem>) -> Self {
        Self { queue, items }
    }

    /// Puts the items. It waits while the queue is full, and through lost connections.
    ///
    /// # Errors
    ///
    /// [`TooLarge`](ErrorKind::TooLarge) and [`TooManyItems`](ErrorKind::TooManyItems): nothing was sent. [`Closed`](ErrorKind::Closed).
    /// [`Request`](ErrorKind::Request): a server refuses them; or the session ended while the answer was on its way, which is the only case
    /// in which it is not known whether they are in the queue (see [`outcome`](zk_client::Error::outcome)).
    ///
    /// # Cancellation
    ///
    /// Unknown outcome: the items may be in the queue, all of them.
    pub async fn send(self) -> Result<(), Error> {
        self.queue.store.put(&self.items).await
    }

    /// Returns as soon as there is room for the items in a buffer of 8 MiB, from which a task puts them, many in one transaction, in
    /// their order. `flush` of the queue waits until they are on the server, and tells if some could not be put. What is in the buffer is lost
    /// if the process ends.
    ///
    /// # Errors
    ///
    /// [`TooLarge`](ErrorKind::TooLarge) and [`TooManyItems`](ErrorKind::TooManyItems).
    ///
    /// # Cancellation
    ///
    /// Safe: nothing is put.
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

/// A queue as its user has it. Clones share it.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) store: Arc<ItemStore>,
    background: OnceLock<BackgroundPuts>,
}

/// Puts what nobody waits for, many items in one transaction.
#[derive(Debug)]
struct BackgroundPuts {
    commands: mpsc::UnboundedSender<Command>,
    /// A permit for each byte that may wait.
    buffer_permits: Arc<Semaphore>,
}

#[derive(Debug)]
enum Command {
    /// With the room that it needs.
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
            // It ends when the last clone is gone and all is put.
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
        let permit = permit.expect("it is never closed");
        let command = Command::Put(items, permit);
        background
            .commands
            .send(command)
            .map_err(|_| self.closed_error())
    }

    /// Waits for all background puts and acks. Their errors are in `ItemStore::failures`.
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

/// The task of the background.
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
                // Whoever asked may have gone.
                let _ = reply.send(());
                continue;
            }
            Command::Put(first, permit) => (first, permit),
        };
        // As many as there is room for: all of them at once may never have any.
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
            let context = "items are lost that were put in the background";
            store.client.report_background_error(context, error.clone());
            store.failures.record(error);
        }
        drop(permits);
    }
}

/// Puts that share a transaction.
struct Batch {
    items: Vec<NewItem>,
    /// How many items each put has.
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

    /// An error is that of the first put that has failed.
    async fn put(self, store: &ItemStore) -> Result<(), Error> {
        let put = store.put_ignoring_capacity(&self.items).await;
        let is_rejected = |error: &Error| {
            let outcome = error.client_error().map(zk_client::Error::outcome);
            outcome == Some(Outcome::NotDone) && !error.is_closed()
        };
        if self.put_sizes.len() == 1 || !put.as_ref().is_err_and(is_rejected) {
            return put;
        }
        // One that is refused takes no other with it.
        let (mut rest, mut result) = (&self.items[..], Ok(()));
        for count in self.put_sizes {
            let (put, others) = rest.split_at(count);
            result = result.and(store.put_ignoring_capacity(put).await);
            rest = others;
        }
        result
    }
}
