//! Lets an operation builder be polled as a future.
//!
//! `IntoFuture` is not enough, because combinators such as `instrument` and `try_join_all` need a
//! `Future`. The type of the future that `send` returns cannot be named, so the first poll moves
//! the builder's options into a boxed future, which the builder then holds. Calling `send` directly
//! avoids that allocation.
//!
//! Every builder is `!Unpin`. Polling one therefore pins it, and its options and `send`, which take
//! it by value, can no longer be called.

use std::fmt;
use std::task::{Context, Poll, ready};

use sync_wrapper::SyncWrapper;

use futures_util::future::BoxFuture;

use crate::error::Error;

/// The progress of a builder that is polled as a future.
pub(super) enum InFlight<'a, T> {
    Idle,
    /// The wrapper keeps the builder `Sync`. A mutex would also make it invariant in `'a`.
    Started(SyncWrapper<BoxFuture<'a, Result<T, Error>>>),
    Done,
}

impl<'a, T: Send + 'a> InFlight<'a, T> {
    pub(super) fn is_idle(&self) -> bool {
        matches!(self, Self::Idle)
    }

    pub(super) fn start<F>(send: impl FnOnce() -> F + Send + 'a) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'a,
    {
        Self::Started(SyncWrapper::new(Box::pin(async move {
            let error = match send().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            // An invalid request fails at once, and a loop of them must not starve the runtime.
            // Yielding before the request instead could change the order of requests.
            tokio::task::coop::consume_budget().await;
            Err(error)
        })))
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, Error>> {
        let Self::Started(future) = self else {
            panic!("operation polled after completion");
        };
        let result = ready!(future.get_mut().as_mut().poll(cx));
        *self = Self::Done;
        Poll::Ready(result)
    }
}

impl<T> fmt::Debug for InFlight<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Idle => "Idle",
            Self::Started(_) => "Started",
            Self::Done => "Done",
        })
    }
}

/// Implements `Future` for a builder. The braces list its fields, except `client` and `in_flight`.
macro_rules! impl_future {
    ($builder:ident { $($field:ident),* } => $output:ty) => {
        impl Future for $builder<'_> {
            type Output = Result<$output, $crate::error::Error>;

            fn poll(
                self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Self::Output> {
                let this = self.project();
                if this.in_flight.is_idle() {
                    let builder = Self {
                        client: *this.client,
                        $($field: std::mem::take(this.$field),)*
                        in_flight: InFlight::Idle,
                    };
                    *this.in_flight = InFlight::start(move || builder.send());
                }
                this.in_flight.poll(cx)
            }
        }
    };
}
pub(super) use impl_future;

/// Declares a builder for a read whose only argument is the path, and implements `Future` for it.
macro_rules! read_builder {
    ($(#[$doc:meta])* $name:ident => $output:ty) => {
        pin_project_lite::pin_project! {
            $(#[$doc])*
            #[derive(Debug)]
            #[must_use = "a read does nothing until it is awaited"]
            #[project(!Unpin)]
            pub struct $name<'a> {
                client: &'a Client,
                path: Cow<'a, str>,
                in_flight: InFlight<'a, $output>,
            }
        }

        impl<'a> $name<'a> {
            pub(super) fn new(client: &'a Client, path: Cow<'a, str>) -> Self {
                Self { client, path, in_flight: InFlight::Idle }
            }
        }

        impl_future!($name { path } => $output);
    };
}
pub(super) use read_builder;

/// An option cannot be set after the first poll. The first example shows that the others fail for
/// no other reason.
///
/// ```no_run
/// # async fn f(client: zk_client::Client) {
/// let mut write = std::pin::pin!(client.set_data("/a", "").version(1));
/// let _ = (&mut write).await;
/// # }
/// ```
///
/// ```compile_fail,E0277
/// # async fn f(client: zk_client::Client) {
/// let mut write = client.set_data("/a", "").version(1);
/// let _ = (&mut write).await;
/// # }
/// ```
///
/// ```compile_fail,E0507
/// # async fn f(client: zk_client::Client) {
/// let write = std::pin::pin!(client.set_data("/a", ""));
/// let _ = write.version(1).await;
/// # }
/// ```
#[cfg(doctest)]
struct LateOptions;
