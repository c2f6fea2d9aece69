//! Two-step lock acquisition, which lets the caller inspect its queue position before waiting.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop;
use zk_proto::ZPath;

use super::lock::QueueLock;
use crate::error::Error;
use crate::guard::Guard;
use crate::operation::Operation;
use crate::session::wait_timeout::WaitTimeout;
use crate::wait_queue::acquisition::Acquisition;
use crate::wait_queue::contender::Contender;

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
    lock: QueueLock,
    acquisition: Acquisition,
}

impl PendingAcquire {
    pub(super) async fn enter(lock: &QueueLock) -> Result<Self, Error> {
        coop::consume_budget().await;
        let mut acquisition = Acquisition::new(&lock.queue);
        if !lock.can_reenter() {
            let result = acquisition.enqueue().await;
            result.map_err(|error| Error::from_attempt(lock.path(), error))?;
        }
        let lock = lock.clone();
        Ok(Self { lock, acquisition })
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
    /// Returns `None` if the lock has been granted or reentered, and while rejoining the queue
    /// after a session expiry.
    pub fn path(&self) -> Option<ZPath<'_>> {
        self.acquisition.contender().map(Contender::path)
    }

    /// Waits until the lock is granted.
    ///
    /// If the session expires, the contender rejoins at the back of the queue, unless the recipe is
    /// configured to fail instead. Calling `wait` again after the lock has been granted also
    /// rejoins the queue. A caller that can [reenter](crate::InterProcessMutex#reentrancy) the lock
    /// does so, and gives up its place in the queue.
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
        coop::consume_budget().await;
        if self.lock.can_reenter() {
            self.acquisition = Acquisition::new(&self.lock.queue);
            return self.lock.reenter(timeout).await;
        }
        let wait = self.acquisition.acquire(timeout);
        self.lock.wait_in_queue(timeout, wait).await
    }

    /// Leaves the queue and waits until this contender's node is deleted.
    ///
    /// # Errors
    ///
    /// [`Request`](crate::error::ErrorKind::Request) if the server rejects the delete, or
    /// [`Closed`](crate::error::ErrorKind::Closed) if the client is closed. If the delete is not
    /// confirmed [in time](Operation#shutdown), the error is [unreachable](Error::is_unreachable)
    /// and the node is deleted in the background.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the client's background worker deletes the node.
    pub fn leave(self) -> Operation<'static, ()> {
        let queue = Arc::clone(&self.lock.queue);
        Operation::shutdown(
            &self.lock.queue.user_client,
            queue.path.to_string(),
            async move {
                let result = self.acquisition.leave().await;
                result.map_err(|error| Error::from_attempt(queue.path(), error))
            },
        )
    }
}
