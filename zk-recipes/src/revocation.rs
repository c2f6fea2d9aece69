//! Revocation: asking the holder of a lock to release it.
//!
//! This is a convention that Curator has too: another client writes [`REVOKE_MESSAGE`] into the holder's node, and a
//! holder that supports revocation watches its node. Nothing forces the holder to release.

use bytes::Bytes;
use tokio::sync::watch;
use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use crate::error::{Error, ErrorKind};
use crate::kit::hold_state::HoldState;
use crate::kit::names::LATCH_NAME;
use crate::kit::sequence;
use crate::kit::stream::{Unfold, stream};

/// What is written into a holder's node to ask it to let go.
pub const REVOKE_MESSAGE: &[u8] = b"__REVOKE__";

/// Asks the holder of a lock to release it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{InterProcessMutex, Revoker};
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// let mut revocations = guard.revocations();
///
/// // Another program:
/// let participants = mutex.participants().await?;
/// Revoker::attempt_revoke(&client, &participants[0].path).await?;
///
/// // The holder:
/// revocations.next().await;
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Revoker;

impl Revoker {
    /// Asks the holder of the node at `path` (that of one of the [participants](crate::Participant)) to let go. A node that is not
    /// there any more is success: whoever had it let go.
    ///
    /// # Errors
    ///
    /// [`NotRevocable`](ErrorKind::NotRevocable) for the node of a [`LeaderLatch`](crate::LeaderLatch), to which nothing is sent;
    /// [`Request`](ErrorKind::Request) where the write failed, and [`Closed`](ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the holder may have been asked. Asking again does no harm.
    pub async fn attempt_revoke<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<(), Error> {
        let path = path.into_path();
        let name = ZPath::new(&path).ok().and_then(|path| path.name());
        // Curator's latches wait for this node with a watch that the write would use up: nobody would lead after it.
        if name.is_some_and(|name| sequence::split(name, LATCH_NAME).is_some()) {
            return Err(Error::new(&*path, ErrorKind::NotRevocable));
        }
        match client.set_data(&*path, REVOKE_MESSAGE).send().await {
            Err(error) if error.is_no_node() => Ok(()),
            Err(error) => Err(Error::from_client(&path, error)),
            Ok(_) => Ok(()),
        }
    }
}

/// Requests to let go, as they come: a stream that yields once for each, as far as they could be told apart. From
/// [`Guard::revocations`](crate::Guard::revocations). One that came while the lock was still being waited for is yielded at once.
///
/// It ends when the lock is lost or released.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct Revocations {
    items: Unfold<Source, ()>,
}

stream! {
    /// The next request; `None` when the lock is lost or released.
    Revocations, ()
}

/// What the hold tells: its node's data with their version, and its state.
type Source = (watch::Receiver<(i32, Bytes)>, watch::Receiver<HoldState>);

impl Revocations {
    pub(crate) fn new(
        mut data: watch::Receiver<(i32, Bytes)>,
        states: watch::Receiver<HoldState>,
    ) -> Self {
        data.mark_changed();
        Self {
            items: Unfold::new((data, states), |source| Box::pin(next_request(source))),
        }
    }
}

/// Waits for data that was not seen yet and is a request; `None` at the end of the hold.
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
    async fn yields_once_per_revoke_message_and_ignores_other_data() {
        let revoke = || Bytes::from_static(REVOKE_MESSAGE);
        let data = watch::Sender::new((1, revoke()));
        let state = watch::Sender::new(HoldState::Held);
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
        state.send_replace(HoldState::Released);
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
