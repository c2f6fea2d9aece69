//! The names of items, as Java Curator writes them, and what they say: who comes first, with which priority or id, and from when on.
//!
//! Pure.
//!
//! | queue | name, before the ten digits that a server appends |
//! |---|---|
//! | simple | `qn-` |
//! | plain | `queue-` |
//! | with priorities | `queue-1` (`queue-0` if the priority is negative) and the priority as eight hexadecimal digits |
//! | with delays | `queue-\|`, the time in milliseconds since 1970 as hexadecimal digits, `\|` |
//! | with ids | `queue-\|`, the id with `_` for `/` and `\|`, `\|` |
//!
//! Whatever begins like an item is one. Java Curator puts an item back without its priority or time: that one comes first, for Java as here.

use std::time::{Duration, SystemTime};

use crate::kit::sequence::Sequence;

/// What the names of a queue's items say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Simple,
    Plain,
    Id,
    Priority,
    Delay,
}

impl Kind {
    /// What all names of items begin with.
    pub(super) fn item_prefix(self) -> &'static str {
        match self {
            Self::Simple => "qn-",
            _ => "queue-",
        }
    }

    /// Whether the items are wrapped as Curator does.
    pub(super) fn has_envelope(self) -> bool {
        self != Self::Simple
    }

    /// Where the child of this name has its place; `None` if it is no item.
    pub(super) fn parse_key(self, name: &str) -> Option<ItemKey> {
        let rest = name.strip_prefix(self.item_prefix())?;
        let sequence_number =
            split_sequence(name).map_or(0, |(_, sequence_number)| sequence_number);
        let rank = match self {
            Self::Simple | Self::Plain | Self::Id => Some(0),
            Self::Priority => parse_priority(rest).map(i64::from),
            Self::Delay => parse_due_millis(rest),
        };
        Some(ItemKey {
            rank: rank.unwrap_or(i64::MIN),
            sequence_number,
            name: name.into(),
        })
    }
}

/// The number at the end of a name, and what stands before it.
fn split_sequence(name: &str) -> Option<(&str, i64)> {
    let (prefix, digits) = name.split_at_checked(name.len().checked_sub(10)?)?;
    let number = Sequence::parse(digits)?;
    // From the last number on the server counts no further, and the numbers tell no order.
    let number = if number.is_ordered() {
        number.number()
    } else {
        i32::MAX
    };
    Some((prefix, number.into()))
}

fn parse_priority(rest: &str) -> Option<i32> {
    // A sign, eight digits, and the sequence number.
    let digits = rest.get(1..9).filter(|_| rest.len() >= 19)?;
    u32::from_str_radix(digits, 16).ok().map(u32::cast_signed)
}

fn parse_due_millis(rest: &str) -> Option<i64> {
    let digits = between_pipes(rest)?;
    u64::from_str_radix(digits, 16).ok().map(u64::cast_signed)
}

fn between_pipes(rest: &str) -> Option<&str> {
    let (inside, _) = rest.strip_prefix('|')?.rsplit_once('|')?;
    Some(inside)
}

/// An item's place in its queue. The smaller one comes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ItemKey {
    /// The priority, or the time; the same for all items elsewhere.
    pub(super) rank: i64,
    sequence_number: i64,
    pub(super) name: Box<str>,
}

impl ItemKey {
    /// What a new node has to be called to come behind all others of the same kind.
    pub(super) fn name_prefix(&self) -> &str {
        split_sequence(&self.name).map_or(&self.name, |(prefix, _)| prefix)
    }

    pub(super) fn id(&self, kind: Kind) -> Option<&str> {
        let rest = self.name.strip_prefix(kind.item_prefix())?;
        between_pipes(rest).filter(|_| kind == Kind::Id)
    }

    pub(super) fn priority(&self, kind: Kind) -> Option<i32> {
        let rank = i32::try_from(self.rank).ok();
        rank.filter(|_| kind == Kind::Priority)
    }

    /// From when on it may be taken.
    pub(super) fn due(&self, kind: Kind) -> Option<SystemTime> {
        let since_epoch = u64::try_from(self.rank).ok()?;
        let due = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(since_epoch));
        due.filter(|_| kind == Kind::Delay)
    }
}

/// The name of a new item with this priority, without its number.
pub(super) fn priority_prefix(priority: i32) -> String {
    let sign = u8::from(priority >= 0);
    format!("queue-{sign}{:08X}", priority.cast_unsigned())
}

/// The name of a new item that may be taken from `due` on, without its number.
pub(super) fn delay_prefix(due: SystemTime) -> String {
    let since_epoch = due.duration_since(SystemTime::UNIX_EPOCH);
    format!("queue-|{:08X}|", to_millis(since_epoch.unwrap_or_default()))
}

/// The name of a new item with this id, without its number.
pub(super) fn id_prefix(id: &str) -> String {
    format!("queue-|{}|", id.replace(['/', '|'], "_"))
}

pub(super) fn to_millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(kind: Kind, name: &str) -> ItemKey {
        kind.parse_key(name).expect("an item")
    }

    /// As Curator 5.4 has written them.
    #[test]
    fn item_names_match_curator() {
        assert_eq!(priority_prefix(100), "queue-100000064");
        assert_eq!(priority_prefix(-1), "queue-0FFFFFFFF");
        assert_eq!(priority_prefix(5), "queue-100000005");
        assert_eq!(id_prefix("job/1"), "queue-|job_1|");
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(0x1A1_FFB9_FD29);
        assert_eq!(delay_prefix(time), "queue-|1A1FFB9FD29|");
        assert_eq!(delay_prefix(SystemTime::UNIX_EPOCH), "queue-|00000000|");
    }

    #[test]
    fn priority_due_time_and_id_round_trip_through_name() {
        for priority in [i32::MIN, -1, 0, 5, i32::MAX] {
            let name = format!("{}0000000007", priority_prefix(priority));
            let found = key(Kind::Priority, &name);
            assert_eq!(found.priority(Kind::Priority), Some(priority));
            assert_eq!(found.name_prefix(), priority_prefix(priority));
            assert_eq!(
                (found.id(Kind::Priority), found.due(Kind::Priority)),
                (None, None)
            );
        }
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_795_000_000_123);
        let found = key(Kind::Delay, &format!("{}0000000007", delay_prefix(time)));
        assert_eq!(found.due(Kind::Delay), Some(time));
        let found = key(Kind::Id, "queue-|job_1|0000000000");
        assert_eq!(found.id(Kind::Id), Some("job_1"));
        assert_eq!(found.name_prefix(), "queue-|job_1|");
    }

    fn sorted(kind: Kind, names: &[&str]) -> Vec<String> {
        let mut keys: Vec<_> = names
            .iter()
            .filter_map(|name| kind.parse_key(name))
            .collect();
        keys.sort();
        keys.into_iter().map(|key| key.name.into()).collect()
    }

    #[test]
    fn item_order_matches_curator() {
        // Lower numbers first; of equal ones the older first; one that Java has put back before all.
        let by_priority = [
            "queue-0000000009",
            "queue-0FFFFFFFF0000000001",
            "queue-1000000050000000002",
            "queue-1000000050000000004",
            "queue-1000000640000000000",
        ];
        let mut shuffled = by_priority;
        shuffled.reverse();
        assert_eq!(sorted(Kind::Priority, &shuffled), by_priority);
        // A later time can have fewer digits and a smaller number.
        let by_time = [
            "queue-0000000009",
            "queue-|FFFFFFFF|0000000005",
            "queue-|1A1FFB9FD29|0000000003",
            "queue-|1A1FFB9FD29|0000000004",
        ];
        let mut shuffled = by_time;
        shuffled.reverse();
        assert_eq!(sorted(Kind::Delay, &shuffled), by_time);
        let ids = ["queue-|z|0000000001", "queue-|a|0000000002"];
        assert_eq!(sorted(Kind::Id, &ids), ids);
    }

    #[test]
    fn only_names_with_item_prefix_parse() {
        for name in [
            "",
            "q",
            "lock-0000000001",
            "_c_queue-0000000001",
            "qn-0000000001",
        ] {
            assert_eq!(Kind::Plain.parse_key(name), None, "{name}");
        }
        assert_eq!(Kind::Simple.parse_key("queue-0000000001"), None);
        // Whatever begins like one is taken, as by Java: it must not lie there for ever.
        for name in [
            "queue-",
            "queue-x",
            "queue-é",
            "queue-|",
            "queue-1é00000000000000000",
        ] {
            for kind in [Kind::Plain, Kind::Id, Kind::Priority, Kind::Delay] {
                assert_eq!(&*key(kind, name).name, name);
            }
        }
    }
}
