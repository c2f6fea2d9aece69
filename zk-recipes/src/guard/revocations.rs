//! The requests that ask a holder to release its lock.

use bytes::Bytes;
use tokio::sync::watch;

use super::state::LockState;
use crate::stream::Changes;

/// The message that is written to a lock holder's node to ask the holder to release the lock.
pub const REVOKE_MESSAGE: &[u8] = b"__REVOKE__";

/// The data of a holder's node.
#[derive(Debug, Default)]
pub(crate) struct VersionedData {
    pub(crate) version: i32,
    pub(crate) data: Bytes,
}

/// The state of the revocation stream. The first receiver provides the lock node's version and
/// data, and the second provides the lock's state.
type Source = (watch::Receiver<VersionedData>, watch::Receiver<LockState>);

pub(super) fn revocations(
    mut data: watch::Receiver<VersionedData>,
    states: watch::Receiver<LockState>,
) -> Changes<()> {
    data.mark_changed();
    Changes::buffered((data, states), next_request)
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
        if data.borrow_and_update().data == REVOKE_MESSAGE {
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
        let revoke = |version| VersionedData {
            version,
            data: Bytes::from_static(REVOKE_MESSAGE),
        };
        let data = watch::Sender::new(revoke(1));
        let state = watch::Sender::new(LockState::Held);
        let mut requests = revocations(data.subscribe(), state.subscribe());
        assert_eq!(requests.next().await, Some(()));
        for (version, bytes) in [(2, Bytes::new()), (3, Bytes::from_static(b"__REVOKE__ "))] {
            data.send_replace(VersionedData {
                version,
                data: bytes,
            });
            let mut next = std::pin::pin!(requests.next());
            let polled = std::future::poll_fn(|cx| Poll::Ready(next.as_mut().poll(cx))).await;
            assert_eq!(polled, Poll::Pending);
        }
        data.send_replace(revoke(4));
        assert_eq!(requests.next().await, Some(()));
        data.send_replace(revoke(5));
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
