//! `PendingHandshakes`: connections that have not said yet whose they are.
//!
//! There is a limited number of them, and they leave the server the files that it needs for itself. A member says at once who it is, so it is the
//! one that has been silent for longest that makes room for the next.

use std::collections::VecDeque;

use tokio::sync::oneshot;

/// How many there may be.
const MAX_PENDING_HANDSHAKES: usize = 64;

/// See the [module page](self).
#[derive(Debug, Default)]
pub(super) struct PendingHandshakes {
    slots: VecDeque<oneshot::Sender<()>>,
}

/// That of one connection, until it is dropped.
#[derive(Debug)]
pub(super) struct HandshakeSlot(oneshot::Receiver<()>);

impl PendingHandshakes {
    /// A place for one more, and whether another one has lost its own. `has_free_fds`: whether the process may open more files for connections. If not,
    /// there is one of them all the same, because it may be a member.
    pub(super) fn admit(&mut self, has_free_fds: bool) -> (HandshakeSlot, bool) {
        self.slots.retain(|evict_tx| !evict_tx.is_closed());
        let is_full = self.slots.len() >= MAX_PENDING_HANDSHAKES || !has_free_fds;
        let oldest = is_full.then(|| self.slots.pop_front()).flatten();
        let evicted = oldest.is_some();
        if let Some(oldest) = oldest {
            // It was there a moment ago.
            let _ = oldest.send(());
        }
        let (evict_tx, evict_rx) = oneshot::channel();
        self.slots.push_back(evict_tx);
        (HandshakeSlot(evict_rx), evicted)
    }
}

impl HandshakeSlot {
    /// Waits until somebody else needs it. The connection has to end then.
    ///
    /// # Cancellation
    /// Safe.
    pub(super) async fn evicted(&mut self) {
        // An error: there is nobody any more who could need it, nor whom it could wait for.
        let _ = (&mut self.0).await;
    }

    /// Whether somebody else needs it. The connection has to end then.
    pub(super) fn is_evicted(&mut self) -> bool {
        self.0.try_recv() != Err(oneshot::error::TryRecvError::Empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_pending_handshake_is_evicted_when_full() {
        let mut pending = PendingHandshakes::default();
        let mut slots: Vec<_> = (0..MAX_PENDING_HANDSHAKES)
            .map(|_| pending.admit(true))
            .collect();
        assert!(
            slots
                .iter_mut()
                .all(|(slot, evicted)| !*evicted && !slot.is_evicted())
        );
        // One has said who it is.
        drop(slots.remove(7));
        assert!(!pending.admit(true).1);
        let (mut last, evicted) = pending.admit(true);
        assert!(!evicted, "the one before it has ended");
        assert!(pending.admit(true).1);
        let is_evicted: Vec<_> = slots
            .iter_mut()
            .map(|(slot, _)| slot.is_evicted())
            .collect();
        assert!(is_evicted[0] && !is_evicted[1..].contains(&true));
        assert!(!last.is_evicted());
    }

    #[test]
    fn only_one_handshake_is_pending_without_free_fds() {
        let mut pending = PendingHandshakes::default();
        let (mut first, evicted) = pending.admit(false);
        assert!(!evicted && !first.is_evicted());
        let (mut second, evicted) = pending.admit(false);
        assert!(evicted && first.is_evicted() && !second.is_evicted());
    }
}
