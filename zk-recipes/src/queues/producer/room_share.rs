//! How much of a bounded queue's free room one batch may take. This module performs no I/O.
//!
//! All producers see the same room, so each takes a share of it. A producer with a backlog learns
//! how many are active from the items that were added between two of its batches.

/// The number of producers that a batch allows for until it knows better, and at most.
const MAX_SHARES: usize = 16;

/// What a put has read of a bounded queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) items: usize,
    /// Twice the number of children that the queue has ever had. It wraps around.
    pub(super) twice_added: u32,
}

/// The share of one producer, for as long as it has a backlog.
#[derive(Debug)]
pub(super) struct RoomShare {
    shares: usize,
    /// The room before the last batch, and that batch's items.
    last_batch: Option<(Room, usize)>,
}

impl RoomShare {
    pub(super) fn new() -> Self {
        Self {
            shares: MAX_SHARES,
            last_batch: None,
        }
    }

    /// Returns how many items the next batch may have.
    pub(super) fn next_limit(&mut self, room: Room) -> usize {
        if let Some((before, own)) = self.last_batch {
            let added = room.twice_added.wrapping_sub(before.twice_added) as usize / 2;
            // The share only doubles, because the others' puts may still be on their way.
            let fewest = self.shares.div_ceil(2);
            self.shares = added.div_ceil(own.max(1)).clamp(fewest, MAX_SHARES);
        }
        room.items / self.shares
    }

    pub(super) fn on_batch(&mut self, room: Room, items: usize) {
        self.last_batch = Some((room, items));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_doubles_up_to_an_equal_one_and_shrinks_at_once() {
        let mut share = RoomShare::new();
        let mut room = Room {
            items: 160,
            twice_added: u32::MAX - 99,
        };
        let batches = [
            (10, 1),
            (20, 1),
            (40, 1),
            (80, 1),
            (160, 1),
            (160, 5),
            (32, 99),
            (10, 1),
        ];
        for (limit, producers) in batches {
            assert_eq!(share.next_limit(room), limit as usize);
            share.on_batch(room, limit as usize);
            room.twice_added = room.twice_added.wrapping_add(2 * limit * producers);
        }
    }
}
