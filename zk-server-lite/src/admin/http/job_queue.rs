//! Runs blocking work for HTTP requests at a bounded rate.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;

/// Caps the pause after a job, which may have been slow only because the server was stalled.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A queue of jobs that run one at a time, in order.
///
/// After each job the queue pauses for as long as the job took, so a flood of requests can keep it
/// busy only about half of the time. The connection limit bounds the length of the queue.
pub(super) struct JobQueue {
    shared: Arc<Shared>,
    next_start: Arc<Mutex<Instant>>,
}

impl JobQueue {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            shared: Arc::clone(shared),
            next_start: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Runs `job` on a worker thread. Once started, it occupies the queue even if this is canceled.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Shared) -> Result<T, ShuttingDown> + Send + 'static,
    ) -> Result<T, ShuttingDown> {
        let mut next_start = Arc::clone(&self.next_start).lock_owned().await;
        if *next_start > Instant::now() {
            tokio::time::sleep_until(*next_start).await;
        }
        let shared = Arc::clone(&self.shared);
        let task = tokio::task::spawn_blocking(move || {
            let _guard = shared.shutdown.panic_guard("HTTP command");
            let start = Instant::now();
            let result = job(&shared);
            *next_start = Instant::now() + start.elapsed().min(MAX_PAUSE);
            result
        });
        task.await.unwrap_or(Err(ShuttingDown))
    }
}
