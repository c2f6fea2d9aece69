//! Error reporting for background tasks, which cannot return errors to a caller.

use std::error::Error as StdError;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::client::Client;
use crate::sync::Mutex;

/// The number of errors buffered per subscriber. Once the buffer is full, further errors are logged
/// but not delivered.
const CHANNEL_CAPACITY: usize = 256;

impl Client {
    /// Returns a stream of errors from background tasks.
    ///
    /// For example, an error is reported when the server rejects a background delete, or when a
    /// recipe fails to maintain its node. These errors are always logged; subscribe if you also
    /// want to count them or alert on them.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/app/config", "on").with_parents().await?;
    /// let mut errors = client.background_errors();
    /// client.delete_in_background(zk_client::zpath!("/app")); // Fails: `/app` has a child.
    /// let error = errors.next().await.ok_or("the client is closed")?;
    /// eprintln!("background task failed: {error}");
    /// # Ok(()) }
    /// ```
    ///
    /// The stream includes errors from all clones and views of the client. Each call returns an
    /// independent stream of the errors reported after that call. Up to 256 errors are buffered for
    /// a slow reader; once the buffer is full, further errors are logged but not delivered. The
    /// stream ends when the client is closed or dropped.
    #[doc(alias("UnhandledErrorListener", "getUnhandledErrorListenable"))]
    pub fn background_errors(&self) -> BackgroundErrors {
        self.listeners().subscribe()
    }
}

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
