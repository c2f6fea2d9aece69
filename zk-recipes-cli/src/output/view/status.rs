//! Output formatting for `zk status`.

use serde_json::{Value, json};
use zk_proto::Zxid;

use super::load::{format_table, unknown_cell};
use super::{View, escape_line};

/// The overall state of the servers in the connect string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Quorum,
    Standalone,
    /// Every server that responded reports that it has no quorum.
    NoQuorum,
    /// A server may have a quorum, but none could commit.
    Unconfirmed,
    /// A standalone server is listed together with other servers, or several leaders can commit.
    Split,
    Unreachable,
}

impl Verdict {
    fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Standalone => "standalone",
            Self::NoQuorum => "no-quorum",
            Self::Unconfirmed => "unconfirmed",
            Self::Split => "split",
            Self::Unreachable => "unreachable",
        }
    }

    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Quorum => "the ensemble has a quorum",
            Self::Standalone => "the standalone server is serving",
            Self::NoQuorum => "none of these servers has a quorum",
            Self::Unconfirmed => "no quorum confirmed, because no server could commit",
            Self::Split => "these servers are not one ensemble, or one of them is listed twice",
            Self::Unreachable => "no server responded",
        }
    }
}

/// The state of one server. Unknown values are `None`.
#[derive(Debug, Default)]
pub(crate) struct MemberStatus {
    pub(crate) server: String,
    pub(crate) role: Option<String>,
    pub(crate) zxid: Option<Zxid>,
    /// The number of transactions by which the server trails the newest zxid.
    pub(crate) lag: Option<u64>,
    pub(crate) connections: Option<u64>,
    pub(crate) average_latency_ms: Option<f64>,
    pub(crate) max_latency_ms: Option<u64>,
    pub(crate) version: Option<String>,
    /// Whether a transaction committed through this server, if one was attempted.
    pub(crate) can_commit: Option<bool>,
    /// The ensemble's configuration, which is empty on a standalone server.
    pub(crate) config: Option<String>,
    pub(crate) is_srvr_refused: bool,
    pub(crate) is_srvr_invalid: bool,
    pub(crate) error: Option<String>,
}

impl MemberStatus {
    fn row(&self) -> Vec<String> {
        let fallback_role = if self.is_srvr_refused || self.can_commit.is_some() {
            "?"
        } else {
            "unreachable"
        };
        let cells = [
            Some(self.server.clone()),
            Some(self.role.as_deref().unwrap_or(fallback_role).to_owned()),
            self.zxid.map(|zxid| zxid.to_string()),
            self.lag.map(|lag| lag.to_string()),
            self.connections.map(|count| count.to_string()),
            self.average_latency_ms.map(|ms| format!("{ms:.1}")),
            self.max_latency_ms.map(|ms| ms.to_string()),
            self.version.clone(),
            self.error.clone(),
        ];
        let escape = |cell: String| escape_line(cell.as_bytes());
        cells
            .map(|cell| cell.map_or_else(unknown_cell, escape))
            .into()
    }

    fn json(&self) -> Value {
        json!({
            "server": self.server,
            "role": self.role,
            "zxid": self.zxid.map(|zxid| zxid.to_string()),
            "lag": self.lag,
            "connections": self.connections,
            "average_latency_ms": self.average_latency_ms,
            "max_latency_ms": self.max_latency_ms,
            "version": self.version,
            "can_commit": self.can_commit,
            "error": self.error,
        })
    }
}

/// A row per server, and the verdict.
#[derive(Debug)]
pub(crate) struct Status<'a> {
    pub(crate) members: &'a [MemberStatus],
    pub(crate) verdict: Verdict,
}

impl View for Status<'_> {
    fn text(&self) -> Vec<u8> {
        let headers = [
            "server", "role", "zxid", "lag", "conns", "avg ms", "max ms", "version", "error",
        ];
        let rows = self.members.iter().map(MemberStatus::row).collect();
        let table = format_table(&headers, rows).join("\n");
        let mut summary = self.verdict.description().to_owned();
        let working = self
            .members
            .iter()
            .filter(|member| member.can_commit == Some(true));
        if self.verdict == Verdict::Quorum {
            summary += &format!(
                " ({} of {} servers can commit)",
                working.count(),
                self.members.len()
            );
        }
        format!("{table}\n\n{summary}\n").into_bytes()
    }

    fn json(&self) -> Value {
        json!({
            "verdict": self.verdict.name(),
            "servers": self.members.iter().map(MemberStatus::json).collect::<Value>(),
        })
    }
}
