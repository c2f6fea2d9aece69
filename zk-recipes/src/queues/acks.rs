//! Tracks acknowledgments that are sent in the background, so that the queue's `flush` method can
//! wait for them.

use std::sync::Arc;

use tokio::sync::Semaphore;
use zk_client::Client;

use super::failures::Failures;
use crate::error::Error;

const MAX_IN_FLIGHT_ACKS: u32 = 256;

#[derive(Debug)]
pub(super) struct BackgroundAcks {
    permits: Arc<Semaphore>,
}

impl Default for BackgroundAcks {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT_ACKS as usize)),
        }
    }
}

impl BackgroundAcks {
    /// Runs `ack` in a background task.
    ///
    /// If [`MAX_IN_FLIGHT_ACKS`] acks are already in flight, this first waits for one to complete.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, `ack` is never started.
    pub(super) async fn spawn(
        &self,
        client: &Client,
        failures: &Failures,
        ack: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let failures = failures.clone();
        let client = client.clone();
        tokio::spawn(async move {
            if let Err(error) = ack.await {
                let context = "background ack failed; the queue item may be redelivered";
                client.report_background_error(context, error.clone());
                failures.record(error);
            }
            drop(permit);
        });
    }

    /// Waits for all in-flight acks to complete.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(super) async fn flush(&self) {
        let all = self.permits.acquire_many(MAX_IN_FLIGHT_ACKS).await;
        drop(all.expect("the semaphore is never closed"));
    }
}
