//! Streams whose items are produced by calling an async function repeatedly.

use std::fmt;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures_util::stream::{BoxStream, StreamExt as _, poll_fn, unfold};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::coop;
use zk_client::Client;

use crate::error::Error;
use crate::session::backoff::{Backoff, pause};

use crate::sync::Mutex;

/// The number of unread items that a [buffered](Unfold::buffered) stream keeps.
const MAX_BUFFERED_ITEMS: usize = 256;

/// A boxed [`unfold`] stream that can be polled again after it has ended.
///
/// Each item, and each poll after the end, consumes tokio's cooperative budget. A loop over a
/// stream that is always ready therefore lets other tasks run.
pub(crate) struct Unfold<T>(BoxStream<'static, T>);

impl<T> Unfold<T> {
    pub(crate) fn new<S, F>(source: S, step: impl FnMut(S) -> F + Send + 'static) -> Self
    where
        S: Send + 'static,
        F: Future<Output = Option<(T, S)>> + Send + 'static,
    {
        Self(unfold(source, step).fuse().boxed())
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
                    source.0.poll_next_unpin(cx)
                }
                item => item,
            }
        });
        Self(stream.boxed())
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let budget = ready!(coop::poll_proceed(cx));
        let item = ready!(self.0.poll_next_unpin(cx));
        budget.made_progress();
        Poll::Ready(item)
    }
}

impl<T: Send + 'static> Unfold<Result<T, Error>> {
    /// Returns a stream that continues after an error, and backs off before the next `step`.
    ///
    /// The stream ends after reporting that the client is closed, or that the session to which the
    /// client is pinned has ended.
    pub(crate) fn retrying<S, F>(client: &Client, source: S, step: fn(S) -> F) -> Self
    where
        S: Send + 'static,
        F: Future<Output = (Result<T, Error>, S)> + Send + 'static,
    {
        let state = (client.clone(), source, None::<Backoff>);
        Self::buffered(Some(state), move |state| async move {
            let (client, source, mut backoff) = state?;
            if let Some(backoff) = &mut backoff
                && !pause(&client, backoff.next_delay()).await
            {
                return None;
            }
            let (item, source) = step(source).await;
            let backoff = match &item {
                Ok(_) => None,
                Err(error) if error.is_closed() || error.is_lost() => return Some((item, None)),
                Err(_) => backoff.or_else(|| Some(Backoff::new())),
            };
            Some((item, Some((client, source, backoff))))
        })
    }
}

/// Moves items from `source` to `buffer`. `polled` signals that the reader has polled `source`
/// itself, and thereby replaced this task's waker.
async fn read_ahead<T>(
    source: Weak<Mutex<Unfold<T>>>,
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
            let item = ready!(source.poll_next(cx));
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

impl<T> fmt::Debug for Unfold<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unfold").finish_non_exhaustive()
    }
}

/// Implements `Stream` and an inherent `next` method for a type by delegating to its `items` field.
macro_rules! stream {
    // The generic form. This arm must come first because `for` can also start a type.
    ($(#[$attr:meta])* for[$($parameters:tt)*] $type:ty, $item:ty) => {
        impl<$($parameters)*> $type {
            $(#[$attr])*
            ///
            /// # Cancellation
            ///
            /// Cancel safe. No item is lost if the future is dropped.
            pub async fn next(&mut self) -> Option<$item> {
                std::future::poll_fn(|cx| self.items.poll_next(cx)).await
            }
        }

        impl<$($parameters)*> futures_core::Stream for $type {
            type Item = $item;

            fn poll_next(
                mut self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Option<$item>> {
                self.items.poll_next(cx)
            }
        }
    };
    ($(#[$attr:meta])* $type:ty, $item:ty) => {
        $crate::stream::stream! { $(#[$attr])* for[] $type, $item }
    };
}
pub(crate) use stream;
