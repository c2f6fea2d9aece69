//! Errors of what runs in the background, where no caller is there to get them: to the log, and to whoever listens.

use std::error::Error as StdError;
use std::sync::Arc;

use crate::client::Client;
use crate::listeners::{BackgroundError, BackgroundErrors};

impl Client {
    /// Errors of what runs in the background, such as a delete that the server refuses, or a node that a recipe cannot keep. They are in the log, too;
    /// this is for services that count them or raise an alarm.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/app/config", "on").with_parents().await?;
    /// let mut errors = client.background_errors();
    /// client.delete_in_background(zk_client::zpath!("/app")); // it has a child
    /// let error = errors.next().await.ok_or("the client is closed")?;
    /// assert_eq!(error.context, "a background delete is given up");
    /// # Ok(()) }
    /// ```
    ///
    /// All clones and views of a client have the same errors. Each call returns a stream of its own, with what happens from now on. Up to 256 errors
    /// wait for a slow reader; further ones are only in the log. The stream ends with the client.
    #[doc(alias("UnhandledErrorListener", "getUnhandledErrorListenable"))]
    pub fn background_errors(&self) -> BackgroundErrors {
        self.listeners().subscribe()
    }

    /// Writes an error to the log and gives it to all who [listen](Self::background_errors). For recipes, and for background work of your own.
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
