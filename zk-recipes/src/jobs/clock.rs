//! A replica's wall clock, and saturating arithmetic on timestamps.

use std::time::Duration;

use jiff::Timestamp;
use zk_client::Client;

/// Returns the time on the client's wall clock. One that is out of range is reported as skew.
pub(super) fn local_time(client: &Client) -> Timestamp {
    Timestamp::try_from(client.wall_time()).unwrap_or(Timestamp::MAX)
}

pub(super) fn add(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

pub(super) fn sub(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_sub(duration).unwrap_or(Timestamp::MIN)
}

/// Returns the time from `start` to `end`, or zero if `end` is earlier.
pub(super) fn between(start: Timestamp, end: Timestamp) -> Duration {
    start.duration_until(end).try_into().unwrap_or_default()
}
