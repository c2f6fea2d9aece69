//! Restores queue order for items that are claimed concurrently.
//!
//! Replies on a connection arrive in request order, but the tasks that await them run on different
//! threads and can finish in any order.

use std::collections::BTreeMap;

use super::names::ItemKey;

/// A buffer that returns concurrently claimed items in queue order.
///
/// The result of each claim attempt is held back until all earlier attempts have completed.
#[derive(Debug)]
pub(super) struct ReorderBuffer<T> {
    /// The items claimed by each attempt. An entry is `None` while its attempt is in flight.
    attempts: BTreeMap<ItemKey, Option<Vec<T>>>,
}

impl<T> ReorderBuffer<T> {
    pub(super) fn new(keys: &[ItemKey]) -> Self {
        Self {
            attempts: keys.iter().map(|key| (key.clone(), None)).collect(),
        }
    }

    /// Records the items from a completed attempt, and returns the items that are now ready for
    /// delivery.
    ///
    /// An attempt's items are ready once all earlier attempts have completed.
    pub(super) fn complete(&mut self, key: &ItemKey, items: Vec<T>) -> Vec<T> {
        if let Some(attempt) = self.attempts.get_mut(key) {
            *attempt = Some(items);
        }
        let mut ready = Vec::new();
        while let Some(first) = self.attempts.first_entry() {
            if first.get().is_none() {
                break;
            }
            ready.extend(first.remove().into_iter().flatten());
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    use super::super::names::Kind;
    use super::*;

    #[test]
    fn item_is_withheld_until_earlier_attempts_complete() {
        let keys: Vec<_> = (0..5)
            .map(|number| {
                Kind::Plain
                    .parse_key(&format!("queue-{number:010}"))
                    .unwrap()
            })
            .collect();
        let mut attempts = ReorderBuffer::new(&keys);

        assert_eq!(attempts.complete(&keys[2], vec!["2"]), [""; 0]);
        assert_eq!(attempts.complete(&keys[0], vec!["0a", "0b"]), ["0a", "0b"]);
        assert_eq!(attempts.complete(&keys[4], vec!["4"]), [""; 0]);
        // Another consumer claimed this item, so the attempt yields nothing.
        assert_eq!(attempts.complete(&keys[1], vec![]), ["2"]);
        assert_eq!(attempts.complete(&keys[3], vec!["3"]), ["3", "4"]);
    }
}
