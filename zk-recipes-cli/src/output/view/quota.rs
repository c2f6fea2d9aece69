//! Output formatting for node quotas.

use serde_json::{Value, json};
use zk_proto::quota::StatsTrack;

use super::View;

/// The quota limits and current usage of a subtree.
#[derive(Debug)]
pub(crate) struct Quota<'a> {
    pub(crate) path: &'a str,
    pub(crate) limits: StatsTrack,
    pub(crate) used: StatsTrack,
}

impl Quota<'_> {
    /// Returns one row for nodes and one for bytes, each with the usage, soft limit and hard limit.
    /// A negative number means that the value is not set.
    fn rows(&self) -> [(&'static str, [i64; 3]); 2] {
        let Self { limits, used, .. } = self;
        [
            ("nodes", [used.count, limits.count, limits.count_hard]),
            ("bytes", [used.bytes, limits.bytes, limits.bytes_hard]),
        ]
    }
}

impl View for Quota<'_> {
    /// Renders tab-separated fields, with `-` for unset values.
    fn text(&self) -> Vec<u8> {
        let number = |number: i64| match number {
            0.. => number.to_string(),
            _ => "-".to_owned(),
        };
        let rows = self.rows().map(|(resource, numbers)| {
            let numbers = numbers.map(number).join("\t");
            format!("{resource}\t{numbers}\n")
        });
        rows.concat().into_bytes()
    }

    /// Renders the numbers as strings, because many JSON parsers round 64-bit values.
    fn json(&self) -> Value {
        let mut value = json!({ "path": self.path });
        for (resource, numbers) in self.rows() {
            let [used, quota, hard_quota] =
                numbers.map(|number| (number >= 0).then(|| number.to_string()));
            value[resource] = json!({ "used": used, "quota": quota, "hard_quota": hard_quota });
        }
        value
    }
}
