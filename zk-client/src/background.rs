//! Error reporting for background tasks, which cannot return errors to a caller.

use std::error::Error as StdError;
use std::sync::Arc;

use crate::client::Client;
use crate::listeners::{BackgroundError, BackgroundErrors};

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

    /// Logs an error and publishes it to all [`background_errors`](Self::background_errors)
    /// streams.
    ///
    /// Recipes use this to report failures, and your own background tasks can too.
    pub fn report_background_error(
        &self,
        context: &'static str,
        error: impl StdError + Send + Sync + 'static,
    ) {
        tracing::warn!(%error, "{context}");
        let error = Arc::new(error);
        self.listeners().notify(&BackgroundError { context, error });
    }
}
