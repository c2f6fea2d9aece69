//! Parsing of the sequence number at the end of a node name.
//!
//! The server formats the parent's signed 32-bit counter as `%010d`.
//!
//! On both Apache ZooKeeper and `zk-server`, the counter grows with each create and saturates at
//! 2^31 - 1. Later children normally get that same number. If earlier creates are still in flight,
//! however, the number wraps around and counts up from -2^31. After the overflow, sequence numbers
//! no longer reflect creation order. [`Sequence`] therefore does not implement `Ord`; use
//! [`order`](crate::queue_rules::order) to order nodes.

/// The number that the server appended to a sequential node's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sequence(i32);

impl Sequence {
    pub(crate) const fn new(number: i32) -> Self {
        Self(number)
    }

    pub(crate) const fn number(self) -> i32 {
        self.0
    }

    /// Parses a sequence number suffix.
    ///
    /// The suffix must consist of exactly ten digits, or a minus sign followed by nine or ten
    /// digits.
    pub(crate) fn parse(suffix: &str) -> Option<Self> {
        let digits = suffix.strip_prefix('-').unwrap_or(suffix);
        let negative = digits.len() != suffix.len();
        let has_valid_width = if negative {
            matches!(digits.len(), 9 | 10)
        } else {
            digits.len() == 10
        };
        if !has_valid_width {
            return None;
        }
        let mut number = 0;
        for byte in digits.bytes() {
            if !byte.is_ascii_digit() {
                return None;
            }
            number = number * 10 + i64::from(byte - b'0');
        }
        // `%010d` never pads a negative number to ten digits, so the server did not generate this.
        if negative && digits.len() == 10 && digits.starts_with('0') {
            return None;
        }
        let number = if negative { -number } else { number };
        i32::try_from(number).ok().map(Self)
    }

    /// Returns whether this number was assigned before the sequence counter overflowed.
    ///
    /// Such numbers are in the range `0..i32::MAX` and reflect creation order. A node with a number
    /// in this range is older than any sibling with a number outside it.
    pub(crate) const fn is_ordered(self) -> bool {
        0 <= self.0 && self.0 < i32::MAX
    }
}

/// Splits a name of the form `<prefix><marker><sequence>` into its prefix and sequence number.
///
/// The prefix may be empty, a protected-create prefix, or whatever another client library uses. The
/// marker may contain digits.
pub(crate) fn split<'a>(name: &'a str, marker: &str) -> Option<(&'a str, Sequence)> {
    // Try both possible suffix widths instead of searching for the marker, which could match inside
    // the number.
    [10, 11].into_iter().find_map(|width| {
        let (head, suffix) = name.split_at_checked(name.len().checked_sub(width)?)?;
        let prefix = head.strip_suffix(marker)?;
        Some((prefix, Sequence::parse(suffix)?))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_server_generated_suffixes() {
        for number in [
            0,
            3,
            999_999_999,
            1_000_000_000,
            i32::MAX,
            i32::MIN,
            -1,
            -999_999_999,
            -1_000_000_000,
        ] {
            let text = format!("{number:010}");
            assert_eq!(Sequence::parse(&text), Some(Sequence(number)), "{text}");
            let name = format!("lock-{text}");
            assert_eq!(split(&name, "lock-"), Some(("", Sequence(number))));
        }
        assert_eq!(format!("{:010}", i32::MIN).len(), 11);
    }

    #[test]
    fn rejects_malformed_suffixes() {
        for text in [
            "",
            "-",
            "3",
            "000000003",
            "00000000003",
            "+000000003",
            "2147483648",
            "-2147483649",
            "-0000000003",
            "--00000003",
            "00000 0003",
            "٠٠٠٠٠٠٠٠٠٣",
        ] {
            assert_eq!(Sequence::parse(text), None, "{text}");
        }
        for name in [
            "stray",
            "lock-",
            "lock-x",
            "lock-0000000001-more",
            "lock_0000000001",
        ] {
            assert_eq!(split(name, "lock-"), None, "{name}");
        }
    }

    #[test]
    fn split_uses_last_marker() {
        let name = "lock-0000000009-lock-0000000002";
        assert_eq!(
            split(name, "lock-"),
            Some(("lock-0000000009-", Sequence(2)))
        );
    }

    #[test]
    fn split_handles_marker_that_also_appears_in_the_sequence_number() {
        for marker in ["0", "00", "5", "10", "1-", "é"] {
            for number in [5, 0, 1_000_000_000, 2_105_500_105, -5, -1_000_000_000] {
                let name = format!("_c_id-x{marker}{number:010}");
                let expected = Some(("_c_id-x", Sequence(number)));
                assert_eq!(split(&name, marker), expected, "{name}");
            }
        }
        assert_eq!(split("é000000001", "é"), None);
    }

    #[test]
    fn is_ordered_returns_false_for_max_and_negative_numbers() {
        for (number, expected) in [
            (0, true),
            (i32::MAX - 1, true),
            (i32::MAX, false),
            (i32::MIN, false),
            (-1, false),
        ] {
            assert_eq!(Sequence(number).is_ordered(), expected, "{number}");
        }
    }

    proptest! {
        #[test]
        fn split_recovers_any_prefix_and_sequence_number(number: i32, prefix in "[a-z_0-9-]{0,45}") {
            let name = format!("{prefix}lock-{number:010}");
            prop_assert_eq!(split(&name, "lock-"), Some((prefix.as_str(), Sequence(number))));
        }

        #[test]
        fn split_never_panics(name: String, marker in "[a-z-]{1,5}") {
            let _ = split(&name, &marker);
        }
    }
}
