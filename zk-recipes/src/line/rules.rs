//! The order of the calls in a line. This module performs no I/O.
//!
//! Calls join at the back and are served at the front. **A call that gives up leaves its place to
//! the last in line.** Under overload, strict FIFO order would bring only calls that are about to
//! time out to the front, and they would leave before they could use their turn.
//!
//! Two limits keep a patient call from starving. The front is refilled only once, and a promoted
//! place promotes no other. Each place ahead of a call therefore brings at most four calls to the
//! front: its own and a promoted one, each with a replacement.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

/// Identifies a call until it leaves its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallId(u64);

/// Orders the places of a line, which can have gaps.
type Rank = i64;

#[derive(Debug)]
struct Place {
    call: CallId,
    /// Whether a promotion has inserted this place.
    is_promoted: bool,
    /// Whether a call has given up this place at the front.
    is_refilled: bool,
}

/// The calls that wait for something that only one of them can use at a time.
#[derive(Debug, Default)]
pub(super) struct Line {
    places: BTreeMap<Rank, Place>,
    ranks: BTreeMap<CallId, Rank>,
    last_id: u64,
}

impl Line {
    /// Returns the call whose turn it is.
    pub(super) fn first(&self) -> Option<CallId> {
        self.places.first_key_value().map(|(_, place)| place.call)
    }

    /// Adds a call at the back.
    pub(super) fn join(&mut self) -> CallId {
        self.last_id += 1;
        let call = CallId(self.last_id);
        let rank = self.places.last_key_value().map_or(0, |(last, _)| last + 1);
        let place = Place {
            call,
            is_promoted: false,
            is_refilled: false,
        };
        self.insert(rank, place);
        call
    }

    /// Returns whether the first call may [promote](Self::promote_last) another, once.
    pub(super) fn may_first_promote(&self) -> bool {
        let first = self.places.first_key_value();
        first.is_some_and(|(_, place)| !place.is_promoted)
    }

    /// Removes a call that has been served.
    pub(super) fn finish(&mut self, call: CallId) {
        self.remove(call);
    }

    /// Removes a call that has not been served, and moves the last in line to its place.
    pub(super) fn give_up(&mut self, call: CallId) {
        let is_first = self.first() == Some(call);
        let (rank, place) = self.remove(call);
        // Otherwise, a stream of short timeouts would starve the second.
        if place.is_refilled {
            return;
        }
        let last = self.places.last_entry().filter(|last| *last.key() > rank);
        if let Some(last) = last {
            let place = Place {
                call: last.remove().call,
                is_promoted: place.is_promoted,
                is_refilled: is_first,
            };
            self.insert(rank, place);
        }
    }

    /// Moves the last in line right behind the first, because a call was served too late to finish
    /// its work. The next calls have probably waited as long.
    pub(super) fn promote_last(&mut self) {
        if self.places.len() > 2
            && let Some((rank, first)) = self.places.pop_first()
            && let Some((_, mut last)) = self.places.pop_last()
        {
            last.is_promoted = true;
            self.insert(rank - 1, first);
            self.insert(rank, last);
        }
    }

    fn insert(&mut self, rank: Rank, place: Place) {
        self.ranks.insert(place.call, rank);
        self.places.insert(rank, place);
    }

    fn remove(&mut self, call: CallId) -> (Rank, Place) {
        let rank = self.ranks.remove(&call).expect("a call leaves only once");
        let place = self.places.remove(&rank).expect("each call has a place");
        if self.places.is_empty() {
            // A map keeps its last node.
            *self = Self::default();
        }
        (rank, place)
    }
}
