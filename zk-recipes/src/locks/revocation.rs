//! Cooperative lock revocation, compatible with Curator.
//!
//! A client requests revocation by writing [`REVOKE_MESSAGE`] to the holder's node. A holder that
//! supports revocation watches its node for this message, but is free to ignore it.

use bytes::Bytes;
use tokio::sync::watch;
use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use crate::error::{Error, ErrorKind, LockError};
use crate::hold::state::LockState;
use crate::operation::Operation;
use crate::session::client_views::with_unlimited_retry;
use crate::stream::{Unfold, stream};
use crate::wait_queue::names::LATCH_NAME;
use crate::wait_queue::sequence;

/// The message that is written to a lock holder's node to ask the holder to release the lock.
pub const REVOKE_MESSAGE: &[u8] = b"__REVOKE__";

/// A helper for asking a lock holder to release its lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::Revoker;
/// use zk_recipes::InterProcessMutex;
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
    /// `path` is the path of a [`Participant`](crate::inspect::Participant). If the node no longer exists,
    /// the lock has already been released, so the call succeeds.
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
    }

    async fn revoke(client: Client, path: String) -> Result<(), Error> {
        let name = ZPath::new(&path).ok().and_then(|path| path.name());
        // Curator's latches wait on this node with a one-shot watch. A write would consume the
        // watch, and no successor would be elected.
        if name.is_some_and(|name| sequence::split(name, LATCH_NAME).is_some()) {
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

/// A stream of requests to release a lock, returned by
/// [`Guard::revocations`](crate::Guard::revocations).
///
/// The stream yields once per request, although requests in quick succession may be coalesced. A
/// request that arrived before the lock was granted is yielded immediately. The stream ends when
/// the lock is lost or released. It does not keep the lock held.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct Revocations {
    items: Unfold<()>,
}

stream! {
    /// Waits for the next revocation request. Returns `None` once the lock is lost or released.
    Revocations, ()
}

/// The state of the revocation stream. The first receiver provides the lock node's version and
/// data, and the second provides the lock's state.
type Source = (watch::Receiver<(i32, Bytes)>, watch::Receiver<LockState>);

impl Revocations {
    pub(crate) fn new(
        mut data: watch::Receiver<(i32, Bytes)>,
        states: watch::Receiver<LockState>,
    ) -> Self {
        data.mark_changed();
        Self {
            items: Unfold::buffered((data, states), next_request),
        }
    }
}

/// Waits until the node's data is set to [`REVOKE_MESSAGE`]. Returns `None` once the lock is lost
/// or released.
async fn next_request((mut data, mut states): Source) -> Option<((), Source)> {
    loop {
        tokio::select! {
            biased;
            changed = data.changed() => changed.ok()?,
            _ = states.wait_for(|state| state.is_final()) => return None,
        }
        if data.borrow_and_update().1 == REVOKE_MESSAGE {
            return Some(((), (data, states)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    #[tokio::test]
    async fn stream_yields_once_per_revoke_message_and_ignores_other_data() {
        let revoke = || Bytes::from_static(REVOKE_MESSAGE);
        let data = watch::Sender::new((1, revoke()));
        let state = watch::Sender::new(LockState::Held);
        let mut requests = Revocations::new(data.subscribe(), state.subscribe());
        assert_eq!(requests.next().await, Some(()));
        for (version, bytes) in [(2, Bytes::new()), (3, Bytes::from_static(b"__REVOKE__ "))] {
            data.send_replace((version, bytes));
            let mut next = std::pin::pin!(requests.next());
            let polled = std::future::poll_fn(|cx| Poll::Ready(next.as_mut().poll(cx))).await;
            assert_eq!(polled, Poll::Pending);
        }
        data.send_replace((4, revoke()));
        assert_eq!(requests.next().await, Some(()));
        data.send_replace((5, revoke()));
        state.send_replace(LockState::Released);
        assert_eq!(requests.next().await, Some(()));
        assert_eq!(requests.next().await, None);
        assert_eq!(requests.next().await, None);
    }

    #[test]
    fn revoke_message_matches_curator() {
        assert_eq!(
            (REVOKE_MESSAGE, REVOKE_MESSAGE.len()),
            (&b"__REVOKE__"[..], 10)
        );
    }
}
