//! Joining a lock's queue in a known order, so that an example can check that the lock is fair.

use tokio::task::JoinHandle;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, Guard, InterProcessMutex};

/// Spawns a task that acquires `mutex` and calls `on_grant`. Returns once `client`'s session is in
/// the queue.
///
/// # Errors
///
/// Returns an error if the queue cannot be listed.
pub async fn enqueue(
    client: &Client,
    mutex: &InterProcessMutex,
    on_grant: impl FnOnce(&Guard) + Send + 'static,
) -> Result<JoinHandle<Result<Guard, Error>>, Error> {
    let waiter = mutex.clone();
    let task = tokio::spawn(async move { waiter.acquire().await.inspect(on_grant) });
    while !task.is_finished() {
        let queue = mutex.participants().await?;
        if queue.iter().any(|node| node.session == client.session_id()) {
            break;
        }
    }
    Ok(task)
}
