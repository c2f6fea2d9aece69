//! Parses the durations in settings and in the options of `zk`.

use std::time::Duration;

use jiff::fmt::friendly::SpanParser;
use jiff::{Span, SpanRelativeTo};

use crate::security::ConfigError;

const EXPECTED: &str = "expected a duration such as 500ms, 5s or 1m30s";

/// Parses a duration as it is written in a configuration, such as `500ms`, `5s` or `1m30s`.
///
/// # Errors
///
/// Fails if the text has a comma, if the unit is missing or has no fixed length, like a month, or
/// if the duration is not a whole number of milliseconds.
pub fn parse_duration(text: &str) -> Result<Duration, ConfigError> {
    let text = text.trim();
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let span = parse_span(text)?;
    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(ConfigError::new(
            "expected a duration in days instead of months or years, such as 30d or 365d",
        ));
    }
    let duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .and_then(Duration::try_from)
        .ok();
    // Servers only accept whole milliseconds. The value must also fit in a `u64`, so that
    // adding it to an `Instant` cannot overflow.
    duration
        .filter(|duration| {
            u64::try_from(duration.as_millis())
                .is_ok_and(|ms| Duration::from_millis(ms) == *duration)
        })
        .ok_or_else(|| ConfigError::new(EXPECTED))
}

fn parse_span(text: &str) -> Result<Span, ConfigError> {
    // jiff reads a comma as a decimal point, so `30,000ms` would be 30 ms.
    if text.contains(',') {
        return Err(ConfigError::new(
            "expected a duration without a comma, such as 30000ms, 1.5s or 1m30s",
        ));
    }
    let parser = SpanParser::new();
    parser.parse_span(text).map_err(|_| {
        let is_fraction_at_fault = parser.parse_span(text.replace('.', "")).is_ok();
        ConfigError::new(if is_fraction_at_fault {
            "expected a duration with a fraction only in its last unit, and only of hours or \
             less; write 36h instead of 1.5d"
        } else {
            EXPECTED
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_says_what_to_write() {
        for (text, advice) in [
            ("30,000ms", "without a comma"),
            ("1,5h", "without a comma"),
            ("1m, 30s", "without a comma"),
            ("0:00:01,500", "without a comma"),
            ("1.5d", "36h instead of 1.5d"),
            ("0.5w", "36h instead of 1.5d"),
            ("1.5h30m", "only in its last unit"),
            ("1y", "30d or 365d"),
            ("2 months 1d", "30d or 365d"),
            ("1.5", EXPECTED),
            ("30s1m", EXPECTED),
            ("0.5ms", EXPECTED),
        ] {
            let error = parse_duration(text).unwrap_err().to_string();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }
}
