//! Background puts, which a task batches into transactions in the order of their calls.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use zk_client::__private::{ClientExt as _, PendingItems};
use zk_client::Outcome;

use super::capacity::{Capacity, blocked_error, no_room};
use super::room_share::RoomShare;
use crate::error::Error;
use crate::operation::{Operation, WriteFlag};
use crate::queues::store::{ItemStore, NewItem};
use crate::session::{ConnectionMonitor, ConnectionState};
use crate::znode::MAX_DATA_BYTES;

/// The capacity of the buffer for background puts.
const MAX_BUFFERED_BYTES: u32 = 8 << 20;
/// The maximum number of items in one batch of background puts.
const MAX_BATCH_ITEMS: usize = 256;

/// A handle to the task that batches background puts.
#[derive(Debug)]
pub(crate) struct PutBuffer {
    store: Arc<ItemStore>,
    commands: mpsc::UnboundedSender<Command>,
    /// A semaphore that applies backpressure when the buffer is full. Each permit represents one
    /// byte of buffer space.
    buffer_permits: Arc<Semaphore>,
}

#[derive(Debug)]
enum Command {
    /// Adds items to the queue. The permit reserves buffer space for the items.
    Put(BufferedPut, OwnedSemaphorePermit),
    Flush(oneshot::Sender<()>),
}

/// The items of one background put.
#[derive(Debug)]
struct BufferedPut {
    items: Vec<NewItem>,
    pending: PendingItems,
}

impl PutBuffer {
    /// Spawns the task, which exits once this handle is dropped and the buffer is drained.
    pub(super) fn start(store: Arc<ItemStore>, capacity: Arc<Capacity>) -> Self {
        let (commands, receiver) = mpsc::unbounded_channel();
        tokio::spawn(run_background_puts(Arc::clone(&store), capacity, receiver));
        Self {
            store,
            commands,
            buffer_permits: Arc::new(Semaphore::new(MAX_BUFFERED_BYTES as usize)),
        }
    }

    /// Waits for room in the buffer, and passes `items` to the task.
    pub(super) fn put(
        &self,
        items: Vec<NewItem>,
        timeout: Option<Duration>,
        fail_if_full: bool,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let store = &self.store;
            store.check_limits(&items)?;
            let size = u32::try_from(store.request_size(&items)).unwrap_or(MAX_BUFFERED_BYTES);
            if store.client.is_closing() || ConnectionState::of(&store.client).is_final() {
                return Err(self.closed_error());
            }
            let permits = || Arc::clone(&self.buffer_permits);
            let permit = match permits().try_acquire_many_owned(size) {
                Ok(permit) => permit,
                Err(_) if fail_if_full => return Err(no_room(store.path.as_str(), Duration::ZERO)),
                Err(_) => {
                    let room = Operation::read(&store.user_client, store.path.as_str(), async {
                        let permit = permits().acquire_many_owned(size).await;
                        Ok(permit.expect("the semaphore is never closed"))
                    });
                    let permit = room.timeout_if_some(timeout).await;
                    permit.map_err(|error| blocked_error(error, timeout))?
                }
            };
            let pending = store.client.try_pending_items(items.len());
            let pending = pending.ok_or_else(|| self.closed_error())?;
            self.send(Command::Put(BufferedPut { items, pending }, permit))
        })
    }

    /// Waits until the task has handled all earlier puts.
    pub(super) async fn flush(&self) -> Result<(), Error> {
        let (reply, done) = oneshot::channel();
        self.send(Command::Flush(reply))?;
        done.await.map_err(|_| self.closed_error())
    }

    fn send(&self, command: Command) -> Result<(), Error> {
        self.commands.send(command).map_err(|_| self.closed_error())
    }

    fn closed_error(&self) -> Error {
        Error::closed(&self.store.client, &self.store.path)
    }
}

/// Background puts that are committed in one transaction.
struct Batch {
    puts: Vec<BufferedPut>,
    /// The buffer space that the puts occupy.
    permits: Vec<OwnedSemaphorePermit>,
    item_count: usize,
    bytes: usize,
}

impl Batch {
    /// Adds the puts that are waiting in `commands`, as long as they fit into one transaction and
    /// `room` items. Returns the command that ended the batch, if any.
    fn fill(
        &mut self,
        commands: &mut mpsc::UnboundedReceiver<Command>,
        room: usize,
    ) -> Option<Command> {
        let max_items = MAX_BATCH_ITEMS.min(room);
        while let Ok(command) = commands.try_recv() {
            match command {
                Command::Put(put, permit)
                    if self.item_count + put.items.len() <= max_items
                        && self.bytes + permit.num_permits() <= MAX_DATA_BYTES =>
                {
                    self.item_count += put.items.len();
                    self.bytes += permit.num_permits();
                    self.puts.push(put);
                    self.permits.push(permit);
                }
                other => return Some(other),
            }
        }
        None
    }
}

/// Batches buffered puts into transactions until the command channel closes.
async fn run_background_puts(
    store: Arc<ItemStore>,
    capacity: Arc<Capacity>,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    // The command that ended the previous batch.
    let mut held_over = None;
    let mut share = RoomShare::new();
    loop {
        // After a pause, the last batch says nothing about who else has started to put.
        if held_over.is_none() && commands.is_empty() {
            share = RoomShare::new();
        }
        let command = match held_over.take() {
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
        let fail_if_full = false;
        let admission = capacity.admit(first.items.len(), fail_if_full).await;
        let mut batch = Batch {
            item_count: first.items.len(),
            bytes: store.request_size(&first.items),
            puts: vec![first],
            permits: vec![permit],
        };
        if let Ok(admission) = &admission {
            let room = admission.room;
            // A closing client has little time, and loses the items that it does not store.
            let max_items = if store.client.is_closing() {
                room.items
            } else {
                share.next_limit(room)
            };
            held_over = batch.fill(&mut commands, max_items);
            share.on_batch(room, batch.item_count);
        }
        match admission {
            Ok(admission) => {
                let _reservation = admission.reserve(batch.item_count);
                put_batch(&store, batch.puts).await;
            }
            Err(error) => settle(&store, batch.puts, Err(error)),
        }
        drop(batch.permits);
    }
}

/// Commits several puts in one transaction.
async fn put_batch(store: &ItemStore, puts: Vec<BufferedPut>) {
    let items: Vec<_> = puts.iter().flat_map(|put| &put.items).cloned().collect();
    let result = put_at_least_once(store, &items).await;
    let is_rejected = |error: &Error| {
        let outcome = error.client_error().map(zk_client::Error::outcome);
        outcome == Some(Outcome::NotDone) && !error.is_final()
    };
    if puts.len() == 1 || !result.as_ref().is_err_and(is_rejected) {
        return settle(store, puts, result);
    }
    // Retry the puts individually, so that a rejected put does not fail the others.
    let mut failed = Vec::new();
    let mut result = Ok(());
    for put in puts {
        match put_at_least_once(store, &put.items).await {
            Ok(()) => put.pending.confirm(),
            Err(error) => {
                failed.push(put);
                result = result.and(Err(error));
            }
        }
    }
    settle(store, failed, result);
}

/// Records the `result` of `puts` for `flush` and for the client's `close`.
fn settle(store: &ItemStore, puts: Vec<BufferedPut>, result: Result<(), Error>) {
    let Err(error) = result else {
        return puts.into_iter().for_each(|put| put.pending.confirm());
    };
    let context = "failed to add queue items in the background; the items may be lost";
    // Every remaining batch fails too, and `close` or the client reports that once.
    if error.is_final() && (store.client.is_closing() || error.is_auth_failed()) {
        store.client.report_logged_error(context, error.clone());
    } else {
        store.client.report_background_error(context, error.clone());
    }
    let failed_items = puts.iter().map(|put| put.items.len()).sum();
    puts.into_iter().for_each(|put| put.pending.fail());
    store.failures.record(error, failed_items);
}

/// Adds `items`, and sends them again if their outcome is unknown. There is no caller who could
/// decide, and a duplicate is better than a lost item.
async fn put_at_least_once(store: &ItemStore, items: &[NewItem]) -> Result<(), Error> {
    let mut connection = ConnectionMonitor::new(&store.client);
    let written = WriteFlag::default();
    loop {
        let put = store.put_ignoring_capacity(items, &written).await;
        let is_reply_lost =
            |error: &Error| error.outcome() == Outcome::Unknown && error.is_temporary();
        if !put.as_ref().is_err_and(is_reply_lost) {
            return put;
        }
        let is_closed = connection.wait_connected().await.session().is_none();
        if is_closed {
            return put;
        }
    }
}
