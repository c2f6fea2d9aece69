//! `Put`: how items get into a queue, with or without waiting for each.
//!
//! Without waiting they go to a task, which puts many in one transaction, in their order.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use zk_client::Outcome;

use super::items::{Items, NewItem};
use crate::error::{Error, ErrorKind};
use crate::kit::node::MAX_DATA;

/// How many bytes may wait to be put in the background.
const MAX_WAITING: u32 = 8 << 20;
/// How many items the background puts in one transaction.
const BATCH: usize = 256;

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
        self.queue.items.put(&self.items).await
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
        self.queue.put_later(self.items).await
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
            .field("path", &self.queue.items.path)
            .field("items", &self.items.len())
            .finish()
    }
}

/// A queue as its user has it. Clones share it.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) items: Arc<Items>,
    background: OnceLock<Background>,
}

/// Puts what nobody waits for, many items in one transaction.
#[derive(Debug)]
struct Background {
    orders: mpsc::UnboundedSender<Order>,
    /// A permit for each byte that may wait.
    room: Arc<Semaphore>,
}

#[derive(Debug)]
enum Order {
    /// With the room that it needs.
    Put(Vec<NewItem>, OwnedSemaphorePermit),
    Flush(oneshot::Sender<()>),
}

impl Shared {
    pub(super) fn new(items: Items) -> Self {
        Self {
            items: Arc::new(items),
            background: OnceLock::new(),
        }
    }

    fn background(&self) -> &Background {
        self.background.get_or_init(|| {
            let (orders, taken) = mpsc::unbounded_channel();
            // It ends when the last clone is gone and all is put.
            tokio::spawn(work(Arc::clone(&self.items), taken));
            Background {
                orders,
                room: Arc::new(Semaphore::new(MAX_WAITING as usize)),
            }
        })
    }

    fn closed(&self) -> Error {
        Error::new(self.items.path.as_str(), ErrorKind::Closed)
    }

    async fn put_later(&self, items: Vec<NewItem>) -> Result<(), Error> {
        self.items.check(&items)?;
        let size = u32::try_from(self.items.size(&items)).unwrap_or(MAX_WAITING);
        let background = self.background();
        let room = Arc::clone(&background.room).acquire_many_owned(size).await;
        let room = room.expect("it is never closed");
        let order = Order::Put(items, room);
        background.orders.send(order).map_err(|_| self.closed())
    }

    /// Waits for all background puts and acks. Their errors are in `Items::failures`.
    pub(super) async fn flush(&self) -> Result<(), Error> {
        if let Some(background) = self.background.get() {
            let (reply, done) = oneshot::channel();
            let sent = background.orders.send(Order::Flush(reply));
            sent.map_err(|_| self.closed())?;
            done.await.map_err(|_| self.closed())?;
        }
        self.items.acks.flush().await;
        Ok(())
    }
}

/// The task of the background.
async fn work(items: Arc<Items>, mut orders: mpsc::UnboundedReceiver<Order>) {
    let mut next = None;
    loop {
        let order = match next.take() {
            Some(order) => order,
            None => match orders.recv().await {
                Some(order) => order,
                None => return,
            },
        };
        let (first, buffer) = match order {
            Order::Flush(told) => {
                // Whoever asked may have gone.
                let _ = told.send(());
                continue;
            }
            Order::Put(first, buffer) => (first, buffer),
        };
        // As many as there is room for: all of them at once may never have any.
        let room = items.room(first.len()).await;
        let mut batch = Batch::new(&items, first);
        let mut buffers = vec![buffer];
        while let (Ok(room), Ok(order)) = (&room, orders.try_recv()) {
            match order {
                Order::Put(more, buffer) if batch.has_room(&items, &more, *room) => {
                    batch.add(&items, &more);
                    buffers.push(buffer);
                }
                other => {
                    next = Some(other);
                    break;
                }
            }
        }
        let put = match room {
            Ok(_) => batch.put(&items).await,
            Err(error) => Err(error),
        };
        if let Err(error) = put {
            let what = "items are lost that were put in the background";
            items.client.report_background_error(what, error.clone());
            items.failures.record(error);
        }
        drop(buffers);
    }
}

/// Puts that share a transaction.
struct Batch {
    items: Vec<NewItem>,
    /// How many items each put has.
    puts: Vec<usize>,
    bytes: usize,
}

impl Batch {
    fn new(queue: &Items, first: Vec<NewItem>) -> Self {
        Self {
            puts: vec![first.len()],
            bytes: queue.size(&first),
            items: first,
        }
    }

    fn has_room(&self, queue: &Items, more: &[NewItem], room: usize) -> bool {
        let count = self.items.len() + more.len();
        count <= BATCH.min(room) && self.bytes + queue.size(more) <= MAX_DATA
    }

    fn add(&mut self, queue: &Items, more: &[NewItem]) {
        self.puts.push(more.len());
        self.bytes += queue.size(more);
        self.items.extend_from_slice(more);
    }

    /// An error is that of the first put that has failed.
    async fn put(self, queue: &Items) -> Result<(), Error> {
        let put = queue.put_now(&self.items).await;
        let is_refused = |error: &Error| {
            let outcome = error.client_error().map(zk_client::Error::outcome);
            outcome == Some(Outcome::NotDone) && !error.is_closed()
        };
        if self.puts.len() == 1 || !put.as_ref().is_err_and(is_refused) {
            return put;
        }
        // One that is refused takes no other with it.
        let (mut rest, mut result) = (&self.items[..], Ok(()));
        for count in self.puts {
            let (put, others) = rest.split_at(count);
            result = result.and(queue.put_now(put).await);
            rest = others;
        }
        result
    }
}
