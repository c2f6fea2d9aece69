//! Two-step lock acquisition, which lets the caller inspect its queue position before waiting.

use std::sync::Arc;
use std::time::Duration;

use zk_proto::ZPath;

use crate::error::Error;
use crate::guard::Guard;
use crate::kit::contention::acquisition::Acquisition;
use crate::kit::contention::contender::Contender;
use crate::kit::contention::queue::Queue;
use crate::kit::hold::Hold;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::wait_timeout::WaitTimeout;

/// A lock acquisition that has joined the wait queue but has not completed yet.
///
/// The lock's `enter()` method returns a `PendingAcquire` once the contender's node has been
/// created. Dropping the `PendingAcquire` removes the contender from the queue.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let holder = mutex.acquire().await?;
/// let mut pending = mutex.enter().await?;
/// assert_eq!(pending.position(), 1); // one contender is ahead
///
/// holder.release().await?;
/// let guard = pending.wait().await?;
/// # guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a `PendingAcquire` gives up its place in the queue"]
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

    /// Returns the number of contenders that were ahead of the caller when the queue was last read.
    ///
    /// The queue is first read by `enter()`. It is read again each time the caller's predecessor
    /// leaves the queue. For an up-to-date view, call the recipe's `participants()`.
    pub fn position(&self) -> usize {
        let contender = self.acquisition.contender();
        contender.map_or(0, Contender::position)
    }

    /// Returns the path of this contender's node.
    ///
    /// Returns `None` after the lock has been granted, and while rejoining the queue after a
    /// session expiry.
    pub fn path(&self) -> Option<ZPath<'_>> {
        self.acquisition.contender().map(Contender::path)
    }

    /// Waits until the lock is granted.
    ///
    /// If the session expires, the contender rejoins at the back of the queue, unless the recipe is
    /// configured to fail instead. Calling `wait` again after the lock has been granted also
    /// rejoins the queue.
    ///
    /// # Errors
    ///
    /// Same as the recipe's `acquire`.
    ///
    /// # Panics
    ///
    /// Same as the recipe's `acquire`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future keeps the queue position, and a later call resumes waiting.
    pub async fn wait(&mut self) -> Result<Guard, Error> {
        loop {
            if let Some(guard) = self.wait_within(&WaitTimeout::default()).await? {
                return Ok(guard);
            }
        }
    }

    /// Waits up to `timeout` for the lock to be granted. See [`wait`](Self::wait).
    ///
    /// On timeout, the contender keeps its queue position.
    ///
    /// # Errors
    ///
    /// Same as the recipe's `acquire_timeout`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future keeps the queue position.
    pub async fn wait_timeout(&mut self, timeout: Duration) -> Result<Guard, Error> {
        let (queue, timeout) = (self.acquisition.queue(), WaitTimeout::new(timeout));
        let (client, path) = (queue.client.clone(), queue.path.clone());
        timeout
            .wait(&client, path.as_str(), self.wait_within(&timeout))
            .await
    }

    async fn wait_within(&mut self, timeout: &WaitTimeout) -> Result<Option<Guard>, Error> {
        let result = self.acquisition.acquire(timeout).await;
        into_guard(self.acquisition.queue(), result)
    }

    /// Leaves the queue and waits until this contender's node is deleted.
    ///
    /// # Errors
    ///
    /// [`Request`](crate::ErrorKind::Request) if the server rejects the delete, or
    /// [`Closed`](crate::ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the client's background worker deletes the node.
    pub async fn leave(self) -> Result<(), Error> {
        let path = self.acquisition.queue().path.clone();
        let result = self.acquisition.leave().await;
        result.map_err(|error| Error::from_attempt(path.as_path(), error))
    }
}

/// Converts the result of an acquisition attempt to the public guard and error types.
pub(crate) fn into_guard(
    queue: &Queue,
    result: Result<Option<Hold>, AttemptError>,
) -> Result<Option<Guard>, Error> {
    match result {
        Ok(hold) => Ok(hold.map(|hold| Guard::from_holds(queue.path(), vec![hold]))),
        Err(error) => Err(Error::from_attempt(queue.path(), error)),
    }
}
