//! Cooperative lock revocation, compatible with Curator.
//!
//! A client requests revocation by writing [`REVOKE_MESSAGE`] to the holder's node. A holder that
//! supports revocation watches its node for this message, but is free to ignore it.

use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use crate::contender::order::{LATCH_NAME, split_name};
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::revocations::REVOKE_MESSAGE;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;

/// A helper for asking a lock holder to release its lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
/// use zk_recipes::locks::Revoker;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// let mut revocations = guard.revocations();
///
/// // In another process:
/// let participants = mutex.participants().await?;
/// Revoker::attempt_revoke(&client, &participants[0].path).await?;
///
/// // In the holder:
/// revocations.next().await;
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Revoker;

impl Revoker {
    /// Asks the owner of the node at `path` to release its lock.
    ///
    /// `path` is the path of a [`Participant`](crate::inspect::Participant). If the node no longer
    /// exists, the lock has already been released, so the call succeeds.
    ///
    /// # Errors
    ///
    /// * [`NotRevocable`](crate::error::LockError::NotRevocable) if the node belongs to a
    ///   [`LeaderLatch`](crate::LeaderLatch). No request is sent.
    /// * [`Request`](ErrorKind::Request) if the write fails. The
    ///   [outcome](Error::outcome) shows whether the holder may have received the request.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the request may or may not have reached the holder. It is safe to
    /// retry.
    pub fn attempt_revoke<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, ()> {
        let path = path.into_path().into_owned();
        Operation::write(
            client,
            path.clone(),
            Self::revoke(with_unlimited_retry(client), path),
        )
        .idempotent()
    }

    async fn revoke(client: Client, path: String) -> Result<(), Error> {
        let name = ZPath::new(&path).ok().and_then(|path| path.name());
        // Curator's latches wait on this node with a one-shot watch. A write would consume the
        // watch, and no successor would be elected.
        if name.is_some_and(|name| split_name(name, LATCH_NAME).is_some()) {
            return Err(Error::new(&*path, ErrorKind::Lock(LockError::NotRevocable)));
        }
        // Repeating the write after a lost reply only repeats the request.
        match client
            .set_data(&*path, REVOKE_MESSAGE)
            .idempotent()
            .send()
            .await
        {
            Err(error) if error.is_no_node() => Ok(()),
            Err(error) => Err(Error::from_write(&path, error)),
            Ok(_) => Ok(()),
        }
    }
}
