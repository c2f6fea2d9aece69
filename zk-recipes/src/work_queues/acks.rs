//! Acknowledgements that nobody waits for, one by one. `flush` of the queue waits for all.

use std::sync::Arc;

use tokio::sync::Semaphore;
use zk_client::Client;

use super::failures::Failures;
use crate::error::Error;

/// How many may be on their way.
const MOST: u32 = 256;

#[derive(Debug)]
pub(super) struct Acks {
    room: Arc<Semaphore>,
}

impl Default for Acks {
    fn default() -> Self {
        Self {
            room: Arc::new(Semaphore::new(MOST as usize)),
        }
    }
}

impl Acks {
    /// Begins one, as soon as there is room for it.
    ///
    /// # Cancellation
    ///
    /// Safe: `ack` is dropped.
    pub(super) async fn begin(
        &self,
        client: &Client,
        failures: &Failures,
        ack: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) {
        let room = Arc::clone(&self.room).acquire_owned().await;
        let room = room.expect("it is never closed");
        let failures = failures.clone();
        let client = client.clone();
        tokio::spawn(async move {
            if let Err(error) = ack.await {
                let what = "an item that was acknowledged in the background may be delivered again";
                client.report_background_error(what, error.clone());
                failures.record(error);
            }
            drop(room);
        });
    }

    /// Waits for all that have begun.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(super) async fn flush(&self) {
        let all = self.room.acquire_many(MOST).await;
        drop(all.expect("it is never closed"));
    }
}
