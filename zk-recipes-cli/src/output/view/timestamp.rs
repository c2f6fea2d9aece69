//! Formatting of ZooKeeper's millisecond timestamps as ISO 8601 in UTC.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// The start of the year 10000, in milliseconds since the Unix epoch. RFC 3339 can only represent
/// earlier times.
const YEAR_10000_MS: i64 = 253_402_300_800_000;

/// Milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timestamp(pub(crate) i64);

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if (0..YEAR_10000_MS).contains(&self.0) {
            let time = UNIX_EPOCH + Duration::from_millis(self.0.cast_unsigned());
            humantime::format_rfc3339_millis(time).fmt(f)
        } else {
            // Out of range for RFC 3339, which happens only if the server's clock is wrong.
            write!(f, "{} ms since the Unix epoch", self.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_is_formatted_as_iso_8601_utc() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "-1 ms since the Unix epoch"),
            (YEAR_10000_MS - 1, "9999-12-31T23:59:59.999Z"),
            (YEAR_10000_MS, "253402300800000 ms since the Unix epoch"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59.999Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(Timestamp(ms).to_string(), text);
        }
    }
}
