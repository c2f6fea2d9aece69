//! What a consumer has claimed together is handed out in the order of the queue, whichever answer comes first.
//!
//! Answers to one connection come in the order of the requests, but those who wait for them run on several threads.

use std::collections::BTreeMap;

use super::names::ItemKey;

/// The attempts that were begun together, and what they have brought as long as it has to wait for an earlier one.
#[derive(Debug)]
pub(super) struct ReorderBuffer<T> {
    /// `None` until the answer is there.
    attempts: BTreeMap<ItemKey, Option<Vec<T>>>,
}

impl<T> ReorderBuffer<T> {
    pub(super) fn new(keys: &[ItemKey]) -> Self {
        Self {
            attempts: keys.iter().map(|key| (key.clone(), None)).collect(),
        }
    }

    /// An attempt has ended, and has brought this or nothing. Returns what waits for no other attempt any more.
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
    fn later_item_waits_for_earlier_attempts() {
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
        // Another consumer has this one.
        assert_eq!(attempts.complete(&keys[1], vec![]), ["2"]);
        assert_eq!(attempts.complete(&keys[3], vec!["3"]), ["3", "4"]);
    }
}
