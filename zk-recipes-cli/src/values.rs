//! Parsers for option values that several commands share.

use std::time::Duration;

use secrecy::{ExposeSecret as _, SecretString};
use zk_client::Credentials;

use crate::failure::Failure;

/// Parses a duration such as `500ms`, `5s`, `1m30s` or `30d`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    zk_client::__private::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses `scheme:credentials` entries. Each value may contain several, one per line.
pub(crate) fn parse_credentials(values: &[SecretString]) -> Result<Vec<Credentials>, Failure> {
    let lines = values
        .iter()
        .flat_map(|value| value.expose_secret().lines());
    lines
        .map(|line| line.parse().map_err(Failure::usage))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_without_unit_is_rejected() {
        for (text, ms) in [
            ("500ms", 500),
            ("5s", 5_000),
            ("1.5s", 1_500),
            ("1m30s", 90_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("30d", 2_592_000_000),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in [
            "",
            "5",
            "s",
            "-5s",
            "5x",
            "1M",
            "500us",
            "18446744073709551615s1000ms",
            "99999999999999999999s",
            "9999999999999999999s",
            "9999999999999999999h",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
