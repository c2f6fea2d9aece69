//! What clients do while members fail. Each kind of work is a file with what has to come of it: its `run` works until the faults are over, looks at
//! what there is then, and says how much it was.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use zk_client::{Client, Error, Outcome};

pub mod counter;
pub mod creates;
pub mod lock;
pub mod register;
pub mod roaming;
pub mod sequence;
pub mod watches;

/// The session timeout. Pauses and partitions can last longer.
const SESSION_TIMEOUT: Duration = Duration::from_secs(8);
/// Between two requests of a client, so that the nodes that there are at the end can be compared in a short time.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);

/// What all clients are told.
#[derive(Debug, Clone)]
pub struct Scenario {
    hosts: Arc<str>,
    is_stopped: Arc<AtomicBool>,
}

impl Scenario {
    /// With these members.
    #[must_use]
    pub fn new(hosts: &str) -> Self {
        Self {
            hosts: hosts.into(),
            is_stopped: Arc::default(),
        }
    }

    /// The faults are over: clients come to an end, and look at what there is.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
    }

    /// Waits a little before the next request; whether there is to be one.
    async fn tick(&self) -> bool {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        !self.is_stopped.load(Ordering::Acquire)
    }

    /// Another client, with a session of its own.
    pub(super) async fn client(&self) -> Result<Client, String> {
        let builder = Client::builder(&*self.hosts).map_err(|error| error.to_string())?;
        let client = builder.session_timeout(SESSION_TIMEOUT).connect().await;
        client.map_err(|error| error.to_string())
    }
}

/// What is known of a request that has failed.
///
/// # Errors
/// When no fault of a member explains that it has.
fn outcome(error: &Error) -> Result<Outcome, String> {
    match error.outcome() {
        Outcome::NotDone if !error.is_transient() => Err(error.to_string()),
        outcome => Ok(outcome),
    }
}
