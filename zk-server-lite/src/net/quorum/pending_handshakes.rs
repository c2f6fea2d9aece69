//! Limits the number of inbound peer connections that have not completed their handshake.
//!
//! This also prevents such connections from exhausting the server's file descriptors. When the
//! limit is reached, the oldest connection from the busiest address is evicted to make room for the
//! new one. Real peers identify themselves quickly and open few connections, so that connection is
//! the least likely to be one.

use std::collections::VecDeque;
use std::net::IpAddr;

use tokio::sync::oneshot;

const MAX_PENDING_HANDSHAKES: usize = 64;

/// The pending handshakes, oldest first. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct PendingHandshakes {
    slots: VecDeque<(IpAddr, oneshot::Sender<()>)>,
}

/// A permit held by a connection until it completes its handshake. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct HandshakeSlot(oneshot::Receiver<()>);

impl PendingHandshakes {
    /// Allocates a slot for a new connection.
    ///
    /// Returns the slot and a flag that is `true` if an older connection was evicted to make room.
    ///
    /// Set `has_free_fds` to `false` if the process is running out of file descriptors. A
    /// pending connection is then evicted. The new connection is always admitted, because it may
    /// come from a real peer.
    pub(super) fn admit(&mut self, from: IpAddr, has_free_fds: bool) -> (HandshakeSlot, bool) {
        self.slots.retain(|(_, evict_tx)| !evict_tx.is_closed());
        let is_full = self.slots.len() >= MAX_PENDING_HANDSHAKES || !has_free_fds;
        let oldest = is_full.then(|| self.pop_least_likely()).flatten();
        let evicted = oldest.is_some();
        if let Some(oldest) = oldest {
            // The receiver may have been dropped since the check above.
            let _ = oldest.send(());
        }
        let (evict_tx, evict_rx) = oneshot::channel();
        self.slots.push_back((from, evict_tx));
        (HandshakeSlot(evict_rx), evicted)
    }

    fn pop_least_likely(&mut self) -> Option<oneshot::Sender<()>> {
        let count = |ip| self.slots.iter().filter(|(other, _)| *other == ip).count();
        // Among equals, `max_by_key` returns the last.
        let index = (0..self.slots.len())
            .rev()
            .max_by_key(|index| count(self.slots[*index].0))?;
        self.slots.remove(index).map(|(_, evict_tx)| evict_tx)
    }
}

impl HandshakeSlot {
    /// Waits until the slot is evicted. The caller must then close the connection.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future does not release the slot.
    pub(super) async fn evicted(&mut self) {
        // An error means that `PendingHandshakes` was dropped, which counts as an eviction.
        let _ = (&mut self.0).await;
    }

    /// Returns whether the slot has been evicted. If so, the caller must close the connection.
    pub(super) fn is_evicted(&mut self) -> bool {
        self.0.try_recv() != Err(oneshot::error::TryRecvError::Empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOOD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn flood_does_not_evict_handshake_from_another_address() {
        let mut pending = PendingHandshakes::default();
        let (mut peer, _) = pending.admit([10, 0, 0, 1].into(), true);
        let _flood = [(); 1000].map(|()| pending.admit(FLOOD, true));
        assert!(!peer.is_evicted());
    }

    #[test]
    fn oldest_pending_handshake_is_evicted_when_limit_is_reached() {
        let mut pending = PendingHandshakes::default();
        let mut slots: Vec<_> = (0..MAX_PENDING_HANDSHAKES)
            .map(|_| pending.admit(FLOOD, true))
            .collect();
        assert!(
            slots
                .iter_mut()
                .all(|(slot, evicted)| !*evicted && !slot.is_evicted())
        );
        // One connection completes its handshake.
        drop(slots.remove(7));
        assert!(!pending.admit(FLOOD, true).1);
        let (mut last, evicted) = pending.admit(FLOOD, true);
        assert!(
            !evicted,
            "the previous slot was released, so nothing should be evicted"
        );
        assert!(pending.admit(FLOOD, true).1);
        let is_evicted: Vec<_> = slots
            .iter_mut()
            .map(|(slot, _)| slot.is_evicted())
            .collect();
        assert!(is_evicted[0] && !is_evicted[1..].contains(&true));
        assert!(!last.is_evicted());
    }

    #[test]
    fn only_newest_handshake_is_kept_when_fds_are_exhausted() {
        let mut pending = PendingHandshakes::default();
        let (mut first, evicted) = pending.admit(FLOOD, false);
        assert!(!evicted && !first.is_evicted());
        let (mut second, evicted) = pending.admit(FLOOD, false);
        assert!(evicted && first.is_evicted() && !second.is_evicted());
    }
}
