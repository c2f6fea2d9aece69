//! Quotas: the nodes that hold the limits and the usage of a path, and what stands in them.
//!
//! For a path `/a`, the node `/zookeeper/quota/a/zookeeper_limits` has the limits, which administrators write, and
//! `/zookeeper/quota/a/zookeeper_stats` has the usage, which servers keep. Both are ordinary nodes that hold text.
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

/// Above all quota nodes.
pub const QUOTA_ROOT: &str = "/zookeeper/quota";
/// The last component of a node that holds limits.
pub const LIMITS_NODE: &str = "zookeeper_limits";
/// The last component of a node that holds usage.
pub const STATS_NODE: &str = "zookeeper_stats";

/// The node that holds the limits or the usage of `target`, which is a path and not the root.
#[must_use]
pub fn quota_node_path(target: &str, name: &str) -> String {
    format!("{QUOTA_ROOT}{target}/{name}")
}

/// The path a quota node speaks of and which of the two nodes it is, if `path` is one.
#[must_use]
pub fn parse_quota_node_path(path: &str) -> Option<(&str, &str)> {
    let (target, name) = path.strip_prefix(QUOTA_ROOT)?.rsplit_once('/')?;
    (!target.is_empty() && matches!(name, LIMITS_NODE | STATS_NODE)).then_some((target, name))
}

/// The longest text that is read: four numbers with their names take a quarter of it. Clients write these texts, and each
/// change below the path reads them.
const MAX_TEXT_BYTES: usize = 512;

/// Numbers of a limits or stats node; -1 stands for none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatsTrack {
    /// Nodes.
    pub count: i64,
    /// Bytes of data.
    pub bytes: i64,
    /// Nodes, enforced.
    pub count_hard: i64,
    /// Bytes of data, enforced.
    pub bytes_hard: i64,
}

impl StatsTrack {
    /// Without any number.
    pub const NONE: Self = Self {
        count: -1,
        bytes: -1,
        count_hard: -1,
        bytes_hard: -1,
    };

    /// Reads the text; what is missing or no number is -1, and so is all of one that is too long to be meant. Separators are
    /// runs of `,` and `;`.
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

    /// Usage as text.
    #[must_use]
    pub fn format_usage(count: i64, bytes: i64) -> String {
        format!("count={count},bytes={bytes}")
    }
}

/// Limits, in the form that servers before 3.7 understand, too: they read no further than the second `=`.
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
    fn oversized_text_parses_as_no_limits() {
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
