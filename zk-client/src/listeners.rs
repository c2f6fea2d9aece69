//! Delivery of background errors to subscribers.

use std::error::Error as StdError;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::sync::Mutex;

/// The number of errors buffered per subscriber. Once the buffer is full, further errors are logged
/// but not delivered.
const CHANNEL_CAPACITY: usize = 256;

/// An error reported by a background task. See
/// [`Client::background_errors`](crate::Client::background_errors).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackgroundError {
    /// A human-readable description of what failed and what effect the failure has.
    pub context: &'static str,
    /// The underlying error.
    pub error: Arc<dyn StdError + Send + Sync>,
}

impl fmt::Display for BackgroundError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.context, self.error)
    }
}

/// `source` returns `None` because the message already includes the underlying error.
impl StdError for BackgroundError {}

/// The list of subscribers that receive background errors. The list is `None` once the client is
/// closed.
#[derive(Debug)]
pub(crate) struct ErrorListeners(Mutex<Option<Vec<mpsc::Sender<BackgroundError>>>>);

impl Default for ErrorListeners {
    fn default() -> Self {
        Self(Mutex::new(Some(Vec::new())))
    }
}

impl ErrorListeners {
    pub(crate) fn subscribe(&self) -> BackgroundErrors {
        let (listener, errors) = mpsc::channel(CHANNEL_CAPACITY);
        if let Some(listeners) = &mut *self.0.lock() {
            listeners.push(listener);
        }
        BackgroundErrors(errors)
    }

    pub(crate) fn notify(&self, error: &BackgroundError) {
        if let Some(listeners) = &mut *self.0.lock() {
            listeners.retain(|listener| {
                let result = listener.try_send(error.clone());
                !matches!(result, Err(TrySendError::Closed(_)))
            });
        }
    }

    /// Ends all streams. Errors that are already buffered are still delivered.
    pub(crate) fn close(&self) {
        *self.0.lock() = None;
    }
}

/// A stream of background errors, returned by
/// [`Client::background_errors`](crate::Client::background_errors).
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct BackgroundErrors(mpsc::Receiver<BackgroundError>);

impl BackgroundErrors {
    /// Waits for the next error. Returns `None` once the client is closed or dropped.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No error is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<BackgroundError> {
        self.0.recv().await
    }
}

impl Stream for BackgroundErrors {
    type Item = BackgroundError;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx)
    }
}
