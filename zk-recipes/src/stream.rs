//! [`Changes`], the stream through which recipes report changes.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::stream::{BoxStream, StreamExt as _, poll_fn, unfold};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::coop;
use zk_client::{Client, ZPath};

use crate::error::Error;
use crate::session::backoff::{Backoff, pause};
use crate::session::check_unseen_chroot;
use crate::sync::Mutex;

/// The number of unread items that a [buffered](Changes::buffered) stream keeps.
const MAX_BUFFERED_ITEMS: usize = 256;

/// A [`Stream`] of changes, returned by the `changes` and `state_changes` methods of the recipes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::shared::SharedCount;
///
/// let workers = SharedCount::new(&client, "/app/workers", 4)?;
/// let mut changes = workers.changes();
/// assert_eq!(changes.next().await.transpose()?, Some(4));
/// workers.set(8).await?;
/// assert_eq!(changes.next().await.transpose()?, Some(8));
/// # Ok(()) }
/// ```
///
/// Each stream is independent of the others, and continues after the recipe that returned it is
/// dropped, unless that method says otherwise. It can be polled again after it has ended.
///
/// # Buffering
///
/// A stream starts with the state at its first poll. From then on, a background task buffers up to
/// 256 unread items, so a busy reader still sees a change that was later undone. While the buffer
/// is full, further changes are coalesced, but the latest state is never lost. A buffered item can
/// be out of date, so call the recipe's `state` method for the current one.
///
/// A `Configuration` stream has no buffer, and always yields the latest value.
///
/// # Errors
///
/// A stream of `Result`s survives connection loss and session expiry. If the server refuses a
/// request, or the client's chroot is missing, the stream yields the error and retries with
/// backoff. It ends after reporting that the client is [closed](Error::is_closed), that its [login
/// was rejected](Error::is_auth_failed), or that the session to which it is
/// [pinned](Client::with_session) has ended.
#[must_use = "streams do nothing unless polled"]
pub struct Changes<T> {
    /// The mutex is never locked. It only makes the stream `Sync`.
    items: Mutex<BoxStream<'static, T>>,
}

impl<T> Changes<T> {
    /// Waits for the next item. Returns `None` once the stream has ended.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No item is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<T> {
        std::future::poll_fn(|cx| self.poll_item(cx)).await
    }

    /// Waits for an item that matches `predicate`, and returns it. Returns `None` if the stream
    /// ends first.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, except that the items that did not match have been discarded.
    pub async fn wait_for(&mut self, mut predicate: impl FnMut(&T) -> bool) -> Option<T> {
        loop {
            let item = self.next().await?;
            if predicate(&item) {
                return Some(item);
            }
        }
    }

    fn from_stream(items: impl Stream<Item = T> + Send + 'static) -> Self {
        let items = Mutex::new(items.boxed());
        Self { items }
    }

    /// Returns a stream whose items are produced by calling `step` repeatedly.
    pub(crate) fn new<S, F>(source: S, step: impl FnMut(S) -> F + Send + 'static) -> Self
    where
        S: Send + 'static,
        F: Future<Output = Option<(T, S)>> + Send + 'static,
    {
        Self::from_stream(unfold(source, step).fuse())
    }

    /// Like [`new`](Self::new), but from the first poll on, a task drives the stream while its
    /// reader is busy. Otherwise, a stream that compares states would miss a change that is undone
    /// between two polls.
    pub(crate) fn buffered<S, F>(source: S, step: impl FnMut(S) -> F + Send + 'static) -> Self
    where
        T: Send + 'static,
        S: Send + 'static,
        F: Future<Output = Option<(T, S)>> + Send + 'static,
    {
        let source = Arc::new(Mutex::new(Self::new(source, step)));
        let (sender, mut buffer) = mpsc::channel(MAX_BUFFERED_ITEMS);
        let polled = Arc::new(Notify::new());
        let mut task = Some(read_ahead(
            Arc::downgrade(&source),
            sender,
            Arc::clone(&polled),
        ));
        let stream = poll_fn(move |cx| {
            if let Some(task) = task.take()
                && let Ok(runtime) = Handle::try_current()
            {
                runtime.spawn(task);
            }
            let mut source = source.lock();
            match buffer.poll_recv(cx) {
                // Do not wait for the task. It may be gone, and after a process pause, the reader
                // must learn of a lost lock before it does anything else.
                Poll::Pending | Poll::Ready(None) if buffer.is_empty() => {
                    polled.notify_one();
                    source.items.get_mut().poll_next_unpin(cx)
                }
                item => item,
            }
        });
        Self::from_stream(stream)
    }

    /// Converts each item when the reader takes it.
    pub(crate) fn map<U>(mut self, convert: impl FnMut(T) -> U + Send + 'static) -> Changes<U>
    where
        T: 'static,
    {
        let items = poll_fn(move |cx| self.items.get_mut().poll_next_unpin(cx));
        Changes::from_stream(items.map(convert))
    }

    /// Consumes tokio's cooperative budget, so that a loop over a stream that is always ready lets
    /// other tasks run.
    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let budget = ready!(coop::poll_proceed(cx));
        let item = ready!(self.items.get_mut().poll_next_unpin(cx));
        budget.made_progress();
        Poll::Ready(item)
    }
}

impl<T: Send + 'static> Changes<Result<T, Error>> {
    /// Returns a stream that continues after an error, and backs off before the next `step`.
    ///
    /// The stream ends after reporting that `client` can no longer be used.
    pub(crate) fn retrying<S, F>(
        client: &Client,
        path: ZPath<'_>,
        source: S,
        step: fn(S) -> F,
    ) -> Self
    where
        S: Send + 'static,
        F: Future<Output = (Result<T, Error>, S)> + Send + 'static,
    {
        let state = (client.clone(), path.to_owned(), source, None::<Backoff>);
        Self::buffered(Some(state), move |state| async move {
            let (client, path, source, mut backoff) = state?;
            if let Some(backoff) = &mut backoff
                && !pause(&client, backoff.next_delay()).await
            {
                return Some((Err(Error::closed(&client, path)), None));
            }
            let (item, source) = match check_unseen_chroot(&client).await {
                Ok(()) => step(source).await,
                Err(error) => (Err(Error::from_client(&path, error)), source),
            };
            let backoff = match &item {
                Ok(_) => None,
                Err(error) if error.is_final() || error.is_lost() => return Some((item, None)),
                Err(_) => backoff.or_else(|| Some(Backoff::new())),
            };
            Some((item, Some((client, path, source, backoff))))
        })
    }
}

/// Moves items from `source` to `buffer`. `polled` signals that the reader has polled `source`
/// itself, and thereby replaced this task's waker.
async fn read_ahead<T>(
    source: Weak<Mutex<Changes<T>>>,
    buffer: mpsc::Sender<T>,
    polled: Arc<Notify>,
) {
    while let Ok(permit) = buffer.reserve().await {
        let mut permit = Some(permit);
        let forward = std::future::poll_fn(|cx| {
            let Some(source) = source.upgrade() else {
                return Poll::Ready(None);
            };
            // Send under the lock, so that the reader cannot take a later item first.
            let mut source = source.lock();
            let item = ready!(source.poll_item(cx));
            Poll::Ready(
                permit
                    .take()
                    .zip(item)
                    .map(|(permit, item)| permit.send(item)),
            )
        });
        tokio::select! {
            biased;
            () = buffer.closed() => return,
            () = polled.notified() => {}
            sent = forward => if sent.is_none() {
                return;
            },
        }
    }
}

impl<T> fmt::Debug for Changes<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

impl<T> Stream for Changes<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.poll_item(cx)
    }
}
