//! A stream whose items come from an async function, one after the other.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

type StepFuture<S, T> = Pin<Box<dyn Future<Output = Option<(T, S)>> + Send>>;

/// Each step takes the source `S` and gives it back with the next item; `None` is the end.
pub(crate) struct Unfold<S, T> {
    step: fn(S) -> StepFuture<S, T>,
    /// `None` after the end.
    next: Option<StepFuture<S, T>>,
}

impl<S, T> Unfold<S, T> {
    pub(crate) fn new(source: S, step: fn(S) -> StepFuture<S, T>) -> Self {
        Self {
            next: Some(step(source)),
            step,
        }
    }

    /// An item is taken only when this returns it.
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
        f.debug_struct("Series")
            .field("ended", &self.next.is_none())
            .finish_non_exhaustive()
    }
}

/// Makes a public type a stream of what its field `items` yields.
macro_rules! stream {
    // With the parameters of the type. This comes first, because `for` can begin a type.
    ($(#[$attr:meta])* for[$($parameters:tt)*] $type:ty, $item:ty) => {
        impl<$($parameters)*> $type {
            $(#[$attr])*
            ///
            /// # Cancellation
            ///
            /// Safe: nothing is taken that is not returned.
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
