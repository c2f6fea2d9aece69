//! Client workloads that run while faults are injected.
//!
//! Each module's `run` function generates load until the faults are cleared, checks its invariants,
//! and returns a summary.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use zk_client::{Client, Error, Outcome};

pub(crate) mod counter;
pub(crate) mod creates;
pub(crate) mod lock;
pub(crate) mod register;
pub(crate) mod roaming;
pub(crate) mod sequence;
pub(crate) mod watches;

/// The session timeout of the workload clients. Pauses and partitions can last longer than this.
const SESSION_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay between a client's requests. Keeps the final data trees small enough to compare
/// quickly.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);

/// The connect string and stop signal shared by all workloads.
#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    hosts: Arc<str>,
    is_stopped: Arc<AtomicBool>,
}

impl Scenario {
    /// Creates a scenario for the ensemble with the connect string `hosts`.
    #[must_use]
    pub(crate) fn new(hosts: &str) -> Self {
        Self {
            hosts: hosts.into(),
            is_stopped: Arc::default(),
        }
    }

    /// Signals that the faults are cleared, so workloads should stop and run their final checks.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
    }

    /// Sleeps until the next request is due, and returns whether the workload should continue.
    async fn tick(&self) -> bool {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        !self.is_stopped.load(Ordering::Acquire)
    }

    /// Connects a client with a new session.
    pub(super) async fn client(&self) -> Result<Client, String> {
        let builder = Client::builder(&*self.hosts).map_err(|error| error.to_string())?;
        let client = builder.session_timeout(SESSION_TIMEOUT).connect().await;
        client.map_err(|error| error.to_string())
    }
}

/// Returns the [`Outcome`] of a failed request, which indicates whether the request may have taken
/// effect.
///
/// # Errors
/// If the failure cannot have been caused by an injected fault.
pub(super) fn outcome(error: &Error) -> Result<Outcome, String> {
    match error.outcome() {
        Outcome::NotDone if !error.is_transient() => Err(error.to_string()),
        outcome => Ok(outcome),
    }
}
