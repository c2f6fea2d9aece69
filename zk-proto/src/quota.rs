//! Paths and data format of quota nodes.
//!
//! The quota for `/a` is stored in two ordinary nodes that contain text. Administrators write the
//! limits to `/zookeeper/quota/a/zookeeper_limits`, and servers track usage in
//! `/zookeeper/quota/a/zookeeper_stats`.
//!
//! ```
//! use zk_proto::quota::{LIMITS_NODE, StatsTrack, quota_node_path};
//!
//! let limits = StatsTrack { count: 100, ..StatsTrack::NONE };
//! assert_eq!(quota_node_path("/app", LIMITS_NODE), "/zookeeper/quota/app/zookeeper_limits");
//! assert_eq!(limits.to_string(), "count=100,bytes=-1=;byteHardLimit=-1;countHardLimit=-1");
//! assert_eq!(StatsTrack::parse(limits.to_string().as_bytes()), limits);
//! ```

use std::fmt;

/// The root of the quota subtree.
pub const QUOTA_ROOT: &str = "/zookeeper/quota";
/// The name of the node that stores a quota's limits.
pub const LIMITS_NODE: &str = "zookeeper_limits";
/// The name of the node that stores a quota's current usage.
pub const STATS_NODE: &str = "zookeeper_stats";

/// Returns the path of the limits or stats node for `target`.
///
/// `name` is [`LIMITS_NODE`] or [`STATS_NODE`]. `target` must be a valid path other than the root.
#[must_use]
pub fn quota_node_path(target: &str, name: &str) -> String {
    format!("{QUOTA_ROOT}{target}/{name}")
}

/// Parses the path of a limits or stats node. Returns the path that the quota applies to and the
/// name of the node.
///
/// Returns `None` for any other path.
#[must_use]
pub fn parse_quota_node_path(path: &str) -> Option<(&str, &str)> {
    let (target, name) = path.strip_prefix(QUOTA_ROOT)?.rsplit_once('/')?;
    (!target.is_empty() && matches!(name, LIMITS_NODE | STATS_NODE)).then_some((target, name))
}

/// The maximum size of quota data to parse, in bytes. This is about four times the size of the
/// longest valid data.
///
/// Clients control this data, and the server parses it on every write to a subtree with a quota.
/// The limit keeps that parsing cheap.
const MAX_TEXT_BYTES: usize = 512;

/// The values stored in a quota's limits node or stats node. A value of -1 means that the field is
/// not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatsTrack {
    /// The number of nodes. This is the soft limit in a limits node, and the current usage in a
    /// stats node.
    pub count: i64,
    /// The data size in bytes. This is the soft limit in a limits node, and the current usage in a
    /// stats node.
    pub bytes: i64,
    /// The hard limit on the node count.
    pub count_hard: i64,
    /// The hard limit on the data size in bytes.
    pub bytes_hard: i64,
}

impl StatsTrack {
    /// A value with every field unset.
    pub const NONE: Self = Self {
        count: -1,
        bytes: -1,
        count_hard: -1,
        bytes_hard: -1,
    };

    /// Parses the data of a limits or stats node.
    ///
    /// Entries are separated by one or more `,` or `;` characters. Missing and non-numeric values
    /// become -1. Input longer than 512 bytes yields [`NONE`](Self::NONE).
    #[must_use]
    pub fn parse(text: &[u8]) -> Self {
        let mut track = Self::NONE;
        if text.len() > MAX_TEXT_BYTES {
            return track;
        }
        for pair in String::from_utf8_lossy(text).split([',', ';']) {
            let mut parts = pair.split('=');
            let (key, value) = (
                parts.next().unwrap_or_default(),
                parts.next().unwrap_or_default(),
            );
            let value = value.trim().parse().unwrap_or(-1);
            match key.trim() {
                "count" => track.count = value,
                "bytes" => track.bytes = value,
                "countHardLimit" => track.count_hard = value,
                "byteHardLimit" => track.bytes_hard = value,
                _ => {}
            }
        }
        track
    }

    /// Formats the data of a stats node.
    #[must_use]
    pub fn format_usage(count: i64, bytes: i64) -> String {
        format!("count={count},bytes={bytes}")
    }
}

/// Formats the data of a limits node.
///
/// An extra `=` is written before the hard limits for backward compatibility. Servers older than
/// 3.7 ignore everything after that character.
impl fmt::Display for StatsTrack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            count,
            bytes,
            count_hard,
            bytes_hard,
        } = self;
        write!(
            f,
            "count={count},bytes={bytes}=;byteHardLimit={bytes_hard};countHardLimit={count_hard}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_soft_and_hard_limits() {
        let track = StatsTrack::parse(b"count=-1,bytes=-1=;byteHardLimit=10;countHardLimit=2");
        let limits = StatsTrack {
            count_hard: 2,
            bytes_hard: 10,
            ..StatsTrack::NONE
        };
        assert_eq!(track, limits);
        let count = StatsTrack {
            count: 3,
            ..StatsTrack::NONE
        };
        assert_eq!(StatsTrack::parse(b"count=3,,bytes="), count);
    }

    #[test]
    fn oversized_quota_data_is_treated_as_unset() {
        let text = format!("count=3{}", ",".repeat(1 << 20));
        assert_eq!(StatsTrack::parse(text.as_bytes()), StatsTrack::NONE);
    }

    #[test]
    fn quota_node_path_round_trips() {
        for name in [LIMITS_NODE, STATS_NODE] {
            assert_eq!(
                parse_quota_node_path(&quota_node_path("/a/b", name)),
                Some(("/a/b", name))
            );
        }
        assert_eq!(
            parse_quota_node_path("/zookeeper/quota/zookeeper_limits"),
            None
        );
        assert_eq!(parse_quota_node_path("/zookeeper/quota/a/b"), None);
    }
}
