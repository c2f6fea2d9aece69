//! A place in a queue for users who want to see it: enter, look, and wait for the turn.

use std::sync::Arc;
use std::time::Duration;

use zk_proto::ZPath;

use crate::error::Error;
use crate::guard::Guard;
use crate::kit::acquisition::Acquisition;
use crate::kit::attempt_error::AttemptError;
use crate::kit::connection::ConnectionMonitor;
use crate::kit::contender::Contender;
use crate::kit::hold::Hold;
use crate::kit::queue::Queue;
use crate::kit::wait_timeout::WaitTimeout;

/// A place in the queue of a recipe. From its `enter()`, when the place is certain; dropping it gives the place up.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let holder = mutex.acquire().await?;
/// let mut waiting = mutex.enter().await?;
/// assert_eq!(waiting.position(), 1); // one has to go first
///
/// holder.release().await?;
/// let guard = waiting.turn().await?;
/// # guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a place that is dropped is given up"]
pub struct PendingAcquire {
    acquisition: Acquisition,
}

impl PendingAcquire {
    pub(crate) async fn enter(queue: &Arc<Queue>) -> Result<Self, Error> {
        let mut acquisition = Acquisition::new(queue);
        let result = acquisition.enqueue().await;
        result.map_err(|error| Error::from_attempt(queue.path(), error))?;
        Ok(Self { acquisition })
    }

    /// How many had to go first when the queue was last looked at: on entering, and whenever the one that is waited for is gone.
    /// The recipe's `participants()` asks anew.
    pub fn position(&self) -> usize {
        let contender = self.acquisition.contender();
        contender.map_or(0, Contender::position)
    }

    /// The own node; `None` once it has had its turn, and while a new place is sought after a lost session.
    pub fn path(&self) -> Option<ZPath<'_>> {
        self.acquisition.contender().map(Contender::path)
    }

    /// Waits for the turn; after a lost session in a new place at the back, unless the recipe is told otherwise. After a turn it
    /// queues again.
    ///
    /// # Errors
    ///
    /// As the recipe's `acquire`.
    ///
    /// # Panics
    ///
    /// As the recipe's `acquire`.
    ///
    /// # Cancellation
    ///
    /// Safe: the place stays, and the wait can be taken up again.
    pub async fn wait(&mut self) -> Result<Guard, Error> {
        loop {
            if let Some(guard) = self.wait_within(&WaitTimeout::default()).await? {
                return Ok(guard);
            }
        }
    }

    /// As [`turn`](Self::turn), but waits for `timeout` at most; `None` when the time is up. The place stays.
    ///
    /// # Errors
    ///
    /// As the recipe's `acquire`.
    ///
    /// # Cancellation
    ///
    /// As [`turn`](Self::turn).
    pub async fn wait_timeout(&mut self, timeout: Duration) -> Result<Option<Guard>, Error> {
        let wait_timeout = WaitTimeout::new(timeout);
        let connection = ConnectionMonitor::new(&self.acquisition.queue().client);
        let result = wait_timeout
            .run(connection, self.wait_within(&wait_timeout))
            .await;
        result.unwrap_or(Ok(None))
    }

    async fn wait_within(&mut self, timeout: &WaitTimeout) -> Result<Option<Guard>, Error> {
        let result = self.acquisition.acquire(timeout).await;
        into_guard(self.acquisition.queue(), result)
    }

    /// Gives the place up, and waits until the node is gone.
    ///
    /// # Errors
    ///
    /// [`Request`](crate::ErrorKind::Request), where the server refuses that; [`Closed`](crate::ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// Safe: the client's background worker finishes.
    pub async fn leave(self) -> Result<(), Error> {
        let path = self.acquisition.queue().path.clone();
        let result = self.acquisition.leave().await;
        result.map_err(|error| Error::from_attempt(path.as_path(), error))
    }
}

/// What came of an attempt, as users see it.
pub(crate) fn into_guard(
    queue: &Queue,
    result: Result<Option<Hold>, AttemptError>,
) -> Result<Option<Guard>, Error> {
    match result {
        Ok(hold) => Ok(hold.map(|hold| Guard::from_holds(queue.path(), vec![hold]))),
        Err(error) => Err(Error::from_attempt(queue.path(), error)),
    }
}
