//! [`Put`], the request that adds items to a queue.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use pin_project_lite::pin_project;

use super::Producer;
use super::capacity::blocked_error;
use crate::error::{Error, ErrorKind};
use crate::operation::{Operation, TimeLimit};
use crate::queues::serializer::{IntoItem, Serializer};
use crate::queues::store::NewItem;

pin_project! {
    /// A request to add items to a queue, returned by the `put` methods.
    ///
    /// A put is not fenced by a lock or an election. If consumers must ignore a former leader's
    /// items, include the [fencing token](crate::guard::FencingToken) in each item.
    ///
    /// Awaiting a put adds the items atomically and completes once the server has committed them:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::time::Duration;
    /// use zk_recipes::DistributedQueue;
    ///
    /// let jobs = DistributedQueue::new(&client, "/jobs")?;
    /// jobs.put("resize 17.png").await?;
    /// // Add both items in one transaction.
    /// jobs.put_all(["resize 18.png", "resize 19.png"]).timeout(Duration::from_secs(10)).await?;
    ///
    /// // Background puts return early and are batched into transactions.
    /// for number in 20..100 {
    ///     jobs.put(format!("resize {number}.png")).buffered().await?;
    /// }
    /// jobs.flush().await?;
    /// assert_eq!(jobs.len().await?, 83);
    /// # Ok(()) }
    /// ```
    ///
    /// As with an [`Operation`], setting an option after the first poll does not compile.
    #[must_use = "a put does nothing unless awaited"]
    #[project(!Unpin)]
    pub struct Put<'q> {
        producer: &'q Producer,
        // The items, or the reason why they cannot be put.
        items: Result<Vec<NewItem>, Error>,
        time_limit: Option<TimeLimit>,
        fail_if_full: bool,
        // Set by the first poll, which moves the items into it.
        started: Option<BoxFuture<'q, Result<(), Error>>>,
    }
}

impl<'q> Put<'q> {
    /// Creates a put for `items`, whose node names start with `name`.
    pub(crate) fn new<T>(
        producer: &'q Producer,
        serializer: &Serializer<T>,
        name: &str,
        items: impl IntoIterator<Item = impl IntoItem<T>>,
    ) -> Self {
        let mut put = Self::empty(producer);
        let name = name.into();
        for item in items {
            if !put.push(&name, serializer.serialize(item)) {
                break;
            }
        }
        put
    }

    /// Creates a put that fails without sending a request.
    pub(crate) fn refused(producer: &'q Producer, kind: ErrorKind) -> Self {
        let mut put = Self::empty(producer);
        put.items = Err(Error::new(producer.store.path.as_str(), kind));
        put
    }

    fn empty(producer: &'q Producer) -> Self {
        Self {
            producer,
            items: Ok(Vec::new()),
            time_limit: None,
            fail_if_full: false,
            started: None,
        }
    }

    /// Adds a serialized item. Returns `false` if its serialization has failed.
    fn push(&mut self, name: &Arc<str>, data: Result<Bytes, String>) -> bool {
        let name = Arc::clone(name);
        let path = self.producer.store.path.as_str();
        match data {
            Ok(data) => {
                if let Ok(items) = &mut self.items {
                    items.push(NewItem { name, data });
                }
            }
            Err(reason) => self.items = Err(Error::new(path, ErrorKind::Serialize(reason.into()))),
        }
        self.items.is_ok()
    }

    /// Fails the put with [`TimedOut`](ErrorKind::TimedOut) instead of waiting for room.
    ///
    /// The put still waits for the server, so set a [`timeout`](Self::timeout) too. It does not
    /// overtake an earlier put that is waiting for room. A [background put](Self::buffered)
    /// needs room only in the buffer.
    #[doc(alias("try_put", "try_send", "put_nowait"))]
    pub fn fail_if_full(mut self) -> Self {
        self.fail_if_full = true;
        self
    }

    /// Fails the put if it has not completed `timeout` after it is first polled.
    ///
    /// This includes the wait for the server, so a put with a zero timeout always fails, and sends
    /// nothing. To skip only the wait for room, use [`fail_if_full`](Self::fail_if_full).
    ///
    /// The client's retry policy can still give up earlier. For a [background
    /// put](Self::buffered), the timeout limits only the wait for room in the buffer.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.time_limit = Some(TimeLimit::Timeout(timeout));
        self
    }

    /// Like [`timeout`](Self::timeout), but for an absolute deadline, which holds however late the
    /// put is awaited. The last call to either method applies.
    pub fn deadline(mut self, deadline: tokio::time::Instant) -> Self {
        self.time_limit = Some(TimeLimit::Deadline(deadline));
        self
    }

    /// Adds the items to the queue and waits for the server to commit them.
    ///
    /// This waits while the queue is full. Like an [`Operation`], it recovers from connection loss
    /// until the client's retry policy gives up.
    ///
    /// # Errors
    ///
    /// * [`Serialize`](ErrorKind::Serialize), [`TooLarge`](ErrorKind::TooLarge) or
    ///   [`TooManyItems`](crate::error::QueueError::TooManyItems) if the items cannot be
    ///   serialized, or exceed the size limit or the queue's capacity. No request was sent.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the items' id contains `/` or `|`.
    /// * [`TimedOut`](ErrorKind::TimedOut) if the queue was full until the
    ///   [timeout](Self::timeout), or is full and [`fail_if_full`](Self::fail_if_full) is set.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the server rejects the items or is
    ///   [unreachable](Error::is_unreachable). The [`outcome`](Error::outcome) is unknown if a
    ///   reply was lost and the put ran out of time, the session ended, or its
    ///   [commit marker](crate::queues::QueueBuilder::lock_path) was refused or deleted.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the outcome is unknown: either all items were added or none were.
    pub async fn send(self) -> Result<(), Error> {
        self.await
    }

    /// Buffers the items and adds them to the queue in the background.
    ///
    /// This method returns as soon as there is room for the items in the 8 MiB buffer. A background
    /// task sends buffered items in order, batching many items into each transaction. Call the
    /// queue's `flush` method to wait for the items to be committed and to check for errors.
    /// The task keeps retrying during an outage. [`Client::close`](zk_client::Client::close) waits
    /// briefly for buffered items. It fails if any remain, or have failed without a `flush`
    /// reporting that. Buffered items are lost if the process exits.
    ///
    /// If a batch's outcome cannot be determined, as when the session expires while it is in
    /// flight, the task sends it again, as Curator does. Those items may then be added twice.
    ///
    /// # Errors
    ///
    /// * [`Serialize`](ErrorKind::Serialize), [`TooLarge`](ErrorKind::TooLarge),
    ///   [`InvalidArgument`](ErrorKind::InvalidArgument) or
    ///   [`TooManyItems`](crate::error::QueueError::TooManyItems), as for [`send`](Self::send).
    /// * [`Closed`](ErrorKind::Closed) if the client is closed or closing, or if the runtime of the
    ///   background task has shut down.
    /// * [`TimedOut`](ErrorKind::TimedOut) or an [unreachable](Error::is_unreachable) error if the
    ///   buffer stays full until the timeout, or until the client's retry policy gives up.
    ///
    /// In all cases, the items are not added.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, no items are added.
    #[doc(alias("in_background", "putInBackground", "setPutInBackground"))]
    pub async fn buffered(self) -> Result<(), Error> {
        tokio::task::coop::consume_budget().await;
        let timeout = self.time_limit.map(TimeLimit::timeout_from_now);
        let items = self.items?;
        let buffer = self.producer.buffer();
        buffer.put(items, timeout, self.fail_if_full).await
    }
}

/// Adds `items` in one transaction, and waits for the server.
async fn put_and_wait(
    producer: &Producer,
    items: Result<Vec<NewItem>, Error>,
    time_limit: Option<TimeLimit>,
    fail_if_full: bool,
) -> Result<(), Error> {
    let timeout = time_limit.map(TimeLimit::timeout_from_now);
    let store = &producer.store;
    let put = Operation::staged_write(
        &store.user_client,
        store.path.as_str(),
        |written| async move { producer.put(&items?, fail_if_full, &written).await },
    );
    let Err(error) = put.timeout_if_some(timeout).await else {
        return Ok(());
    };
    if !fail_if_full && time_limit == Some(TimeLimit::Timeout(Duration::ZERO)) {
        let hint = "a zero timeout leaves no time to write; allow for a round trip, and use \
                    fail_if_full for a put that must not wait for room";
        return Err(error.with_hint(hint));
    }
    let may_have_waited = !fail_if_full && timeout != Some(Duration::ZERO);
    if may_have_waited && producer.capacity.is_full() {
        return Err(blocked_error(error, timeout));
    }
    Err(error)
}

impl Future for Put<'_> {
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let put = this.started.get_or_insert_with(|| {
            let items = std::mem::replace(this.items, Ok(Vec::new()));
            Box::pin(put_and_wait(
                this.producer,
                items,
                *this.time_limit,
                *this.fail_if_full,
            ))
        });
        put.as_mut().poll(cx)
    }
}

impl fmt::Debug for Put<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Put")
            .field("path", &self.producer.store.path)
            .field("items", &self.items.as_ref().map(Vec::len))
            .field("time_limit", &self.time_limit)
            .field("fail_if_full", &self.fail_if_full)
            .finish()
    }
}
