//! A summary of a history that outlives its log, like Kafka's leader epoch cache.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use zk_proto::Zxid;

const MAX_EPOCHS: usize = 32;

/// The last known transaction of each recent epoch in a history, oldest first (H18).
///
/// One leader proposes all transactions of an epoch, so two histories that both have one of them are
/// equal up to it. The text form is a comma-separated list of hexadecimal zxids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EpochEnds(Vec<Zxid>);

impl EpochEnds {
    /// Records a transaction. A snapshot's zxid is none, because it may name a restored backup.
    pub fn push(&mut self, zxid: Zxid) {
        match self.0.last_mut() {
            Some(last) if last.epoch() >= zxid.epoch() => *last = zxid.max(*last),
            _ => self.0.push(zxid),
        }
        if self.0.len() > MAX_EPOCHS {
            self.0.remove(0);
        }
    }

    /// Forgets the transactions after `last`.
    pub fn truncate(&mut self, last: Zxid) {
        let shared = self.shared_with(last);
        self.0.retain(|zxid| *zxid <= last);
        if shared.counter() > 0 {
            self.push(shared);
        }
    }

    /// Returns the zxid up to which a history that ends at `last` is known to be equal, or 0.
    #[must_use]
    pub fn shared_with(&self, last: Zxid) -> Zxid {
        let end = self.0.iter().find(|zxid| zxid.epoch() == last.epoch());
        end.map_or(Zxid(0), |end| last.min(*end))
    }

    /// Returns whether no transaction is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for EpochEnds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let zxids: Vec<_> = self.0.iter().map(|zxid| format!("{:x}", zxid.0)).collect();
        f.write_str(&zxids.join(","))
    }
}

impl FromStr for EpochEnds {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut ends = Self::default();
        for hex in text.split_terminator(',') {
            ends.push(Zxid(i64::from_str_radix(hex, 16)?));
        }
        Ok(ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h18_only_a_transaction_of_the_same_epoch_proves_a_shared_history() {
        let at = Zxid::new;
        let mut ends: EpochEnds = "200000001,200000002,400000009".parse().unwrap();
        ends.truncate(at(4, 5));
        assert_eq!(ends.to_string(), "200000002,400000005");
        for (last, shared) in [
            (at(1, 3), Zxid(0)),
            (at(2, 1), at(2, 1)),
            (at(2, 7), at(2, 2)),
            (at(3, 1), Zxid(0)),
            (at(4, 0), at(4, 0)),
        ] {
            assert_eq!(ends.shared_with(last), shared, "{last}");
        }
    }
}
