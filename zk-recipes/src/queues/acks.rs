//! Acknowledgements that nobody waits for, one by one. `flush` of the queue waits for all.

use std::sync::Arc;

use tokio::sync::Semaphore;
use zk_client::Client;

use super::failures::Failures;
use crate::error::Error;

/// How many may be on their way.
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
    /// Begins one, as soon as there is room for it.
    ///
    /// # Cancellation
    ///
    /// Safe: `ack` is dropped.
    pub(super) async fn spawn(
        &self,
        client: &Client,
        failures: &Failures,
        ack: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.expect("it is never closed");
        let failures = failures.clone();
        let client = client.clone();
        tokio::spawn(async move {
            if let Err(error) = ack.await {
                let context =
                    "an item that was acknowledged in the background may be delivered again";
                client.report_background_error(context, error.clone());
                failures.record(error);
            }
            drop(permit);
        });
    }

    /// Waits for all that have begun.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(super) async fn flush(&self) {
        let all = self.permits.acquire_many(MAX_IN_FLIGHT_ACKS).await;
        drop(all.expect("it is never closed"));
    }
}
