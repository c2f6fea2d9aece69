//! Blocking access to watches and other streams.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

use super::runtime::{AsyncContextError, Runtime};
use crate::watch::{OneshotWatch, WatchedEvent};

/// Receives the events of a watch, or the items of another stream.
///
/// A one-shot watch yields one event and then [ends](RecvError::Ended). Dropping the receiver
/// removes the watch.
///
/// ```
/// # let server = zk_server_lite::ZkServer::start_blocking()?;
/// # let client = zk_client::blocking::Client::connect(server.connect_string())?;
/// use std::time::Duration;
/// use zk_client::blocking::RecvError;
///
/// let mut events = client.watch("/jobs").recursive().send()?;
/// assert_eq!(events.recv_timeout(Duration::ZERO).unwrap_err(), RecvError::TimedOut);
///
/// client.create("/jobs", "").send()?;
/// assert_eq!(events.recv()?.path.as_str(), "/jobs");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "dropping the receiver discards its events"]
pub struct Receiver<T> {
    /// `None` once the stream has ended.
    stream: Option<Pin<Box<dyn Stream<Item = T> + Send>>>,
    runtime: Arc<Runtime>,
}

/// The reason that a [`Receiver`] returned no item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecvError {
    /// The timeout passed. The receiver remains usable, and no item is lost.
    #[error("timed out waiting for an event")]
    TimedOut,
    /// The stream has ended, for example because the client was closed.
    #[error("there will be no more events")]
    Ended,
    /// The call was made from async code.
    #[error(transparent)]
    AsyncContext(#[from] AsyncContextError),
}

impl<T> Receiver<T> {
    pub(super) fn new(
        runtime: &Arc<Runtime>,
        stream: impl Stream<Item = T> + Send + 'static,
    ) -> Self {
        Self {
            stream: Some(Box::pin(stream)),
            runtime: Arc::clone(runtime),
        }
    }

    /// Blocks until the next item arrives.
    ///
    /// # Errors
    ///
    /// Fails if the stream has ended, or if called from async code.
    pub fn recv(&mut self) -> Result<T, RecvError> {
        self.recv_timeout(Duration::MAX)
    }

    /// Like [`recv`](Self::recv), but waits for at most `timeout`. With a zero timeout, it returns
    /// an item only if one is ready.
    ///
    /// # Errors
    ///
    /// [`TimedOut`](RecvError::TimedOut), or the errors of `recv`.
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<T, RecvError> {
        let stream = self.stream.as_mut().ok_or(RecvError::Ended)?;
        let next = poll_fn(|cx| stream.as_mut().poll_next(cx));
        let next = async { tokio::time::timeout(timeout, next).await };
        let item = self.runtime.block_on(next)?.or(Err(RecvError::TimedOut))?;
        if item.is_none() {
            self.stream = None;
        }
        item.ok_or(RecvError::Ended)
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").finish_non_exhaustive()
    }
}

/// A one-shot watch as a stream of one event.
pub(super) struct Once(pub(super) Option<OneshotWatch>);

impl Stream for Once {
    type Item = WatchedEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<WatchedEvent>> {
        let Some(watch) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let event = ready!(Pin::new(watch).poll(cx));
        self.0 = None;
        Poll::Ready(Some(event))
    }
}
