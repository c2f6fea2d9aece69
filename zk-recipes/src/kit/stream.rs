//! Streams whose items are produced by calling an async function repeatedly.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

type StepFuture<S, T> = Pin<Box<dyn Future<Output = Option<(T, S)>> + Send>>;

/// A stream that threads a source `S` through an async step function.
///
/// Each step consumes the source and returns it with the next item, or returns `None` to end the
/// stream.
pub(crate) struct Unfold<S, T> {
    step: fn(S) -> StepFuture<S, T>,
    /// The step in progress, or `None` once the stream has ended.
    next: Option<StepFuture<S, T>>,
}

impl<S, T> Unfold<S, T> {
    pub(crate) fn new(source: S, step: fn(S) -> StepFuture<S, T>) -> Self {
        Self {
            next: Some(step(source)),
            step,
        }
    }

    /// Polls for the next item. An item is consumed only when this call returns it.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let Some(next) = &mut self.next else {
            return Poll::Ready(None);
        };
        let Some((item, source)) = ready!(next.as_mut().poll(cx)) else {
            self.next = None;
            return Poll::Ready(None);
        };
        self.next = Some((self.step)(source));
        Poll::Ready(Some(item))
    }
}

impl<S, T> fmt::Debug for Unfold<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unfold")
            .field("ended", &self.next.is_none())
            .finish_non_exhaustive()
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
        $crate::kit::stream::stream! { $(#[$attr])* for[] $type, $item }
    };
}
pub(crate) use stream;
