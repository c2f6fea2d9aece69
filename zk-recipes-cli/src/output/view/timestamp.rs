//! Formatting of ZooKeeper's millisecond timestamps as ISO 8601 in UTC, and of durations.

use std::fmt;
use std::time::Duration;

use jiff::fmt::friendly::SpanPrinter;

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// Milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timestamp(pub(crate) i64);

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match jiff::Timestamp::from_millisecond(self.0) {
            Ok(time) if self.0 >= 0 => write!(f, "{time:.3}"),
            // This happens only if the server's clock is wrong.
            _ => write!(f, "{} ms since the Unix epoch", self.0),
        }
    }
}

/// Formats the whole seconds of `duration`, such as `2d 3h 5s`.
pub(super) fn whole_seconds(duration: Duration) -> String {
    let days = duration.as_secs() / SECONDS_PER_DAY;
    let rest = Duration::from_secs(duration.as_secs() % SECONDS_PER_DAY);
    let time = SpanPrinter::new().unsigned_duration_to_string(&rest);
    match days {
        0 => time,
        _ if rest.is_zero() => format!("{days}d"),
        _ => format!("{days}d {time}"),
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
            (
                253_402_300_800_000,
                "253402300800000 ms since the Unix epoch",
            ),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59.999Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(Timestamp(ms).to_string(), text);
        }
    }

    #[test]
    fn duration_is_formatted_in_days_down_to_seconds() {
        for (ms, text) in [
            (999, "0s"),
            (90_500, "1m 30s"),
            (172_800_000, "2d"),
            (183_605_000, "2d 3h 5s"),
        ] {
            assert_eq!(whole_seconds(Duration::from_millis(ms)), text);
        }
    }
}
