//! Parsers for option values that several commands share.

use std::env::VarError;
use std::time::Duration;

use secrecy::{ExposeSecret as _, SecretString};
use zk_client::Credentials;

use crate::failure::Failure;

/// The variable in which `zk shell` passes its credentials to a `zk` subprocess. It replaces
/// `ZK_AUTH` there, and unlike that, must not reach the user's command.
pub(crate) const SHELL_AUTH_VAR: &str = "ZK_SHELL_AUTH";

/// Parses a duration such as `500ms`, `5s`, `1m30s` or `30d`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    zk_client::__private::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses `scheme:credentials` entries. Each value may contain several, one per line.
pub(crate) fn parse_credentials(values: &[SecretString]) -> Result<Vec<Credentials>, Failure> {
    let mut credentials = Vec::new();
    for value in values {
        let parsed = zk_client::__private::parse_credentials(value.expose_secret());
        credentials.extend(parsed.map_err(Failure::usage)?);
    }
    Ok(credentials)
}

/// Parses the credentials in the environment variable `name`, or returns `None` if it is not set.
pub(crate) fn credentials_from_env(name: &str) -> Result<Option<Vec<Credentials>>, Failure> {
    let parsed = match std::env::var(name) {
        Ok(value) => parse_credentials(&[value.into()]),
        Err(VarError::NotPresent) => return Ok(None),
        Err(VarError::NotUnicode(_)) => Err(Failure::usage("the value is not valid UTF-8")),
    };
    parsed
        .map(Some)
        .map_err(|failure| failure.with_context(name))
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
            ("0", 0),
            ("0s", 0),
            ("5 s", 5_000),
            ("1m 30s", 90_000),
            ("1.5min", 90_000),
            ("2days 1h", 176_400_000),
            ("1w", 604_800_000),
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
            "1month",
            "5s ago",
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
