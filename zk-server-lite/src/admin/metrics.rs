//! The `mntr` command, which reports metrics under their Apache ZooKeeper names.
//!
//! Metrics for unsupported features are omitted from the output instead of being reported as 0.

use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};

use super::VERSION;
use super::stats::format_mean;
use super::status::Status;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;

/// A value in a [`Report`]. It is displayed as in `mntr`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Value {
    Integer(i64),
    /// A finite number, rounded to four decimals.
    Float(f64),
    Text(&'static str),
}

impl std::fmt::Display for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Integer(value) => write!(f, "{value}"),
            Self::Float(value) => f.write_str(&format_mean(*value)),
            Self::Text(value) => f.write_str(value),
        }
    }
}

/// The server's metrics at one point in time.
#[derive(Debug, Default)]
pub(crate) struct Report(Vec<(String, Value)>);

impl Report {
    /// Returns the flat names and values of `mntr` and `monitor`, without the `zk_` prefix.
    pub(crate) fn entries(&self) -> Vec<(String, Value)> {
        self.0.clone()
    }

    /// Renders the report in the Prometheus text format, version 0.0.4.
    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "served over HTTP"))]
    pub(crate) fn to_prometheus(&self) -> String {
        let numbers = (self.0.iter()).filter(|(_, value)| !matches!(value, Value::Text(_)));
        numbers
            .map(|(name, value)| format!("{name} {value}\n"))
            .collect()
    }
}

pub(super) fn mntr(shared: &Shared) -> Result<String, ShuttingDown> {
    let mut text = String::new();
    for (name, value) in collect(shared)?.entries() {
        let _ = writeln!(text, "zk_{name}\t{value}");
    }
    Ok(text)
}

/// Collects the metrics, with or without a quorum. Blocks on the engine lock and reads `/proc`.
pub(crate) fn collect(shared: &Shared) -> Result<Report, ShuttingDown> {
    let mut report = Report::default();
    let status = Status::read(shared)?;
    let counters = &status.counters;
    let metrics = &shared.metrics;
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let mut line = |key: &str, value: Value| report.0.push((key.to_owned(), value));
    line("version", Value::Text(VERSION));
    line("server_state", Value::Text(status.mode));
    if let Some((voters, quorum)) = status.member {
        // A member responds to `mntr` only in the ZAB broadcast phase or in read-only mode.
        let peer_state = match status.mode {
            "leader" => "leading - broadcast",
            "follower" => "following - broadcast",
            "read-only" => "looking - election",
            _ => "observing - broadcast",
        };
        line("peer_state", Value::Text(peer_state));
        line("quorum_size", Value::Integer(voters as i64));
        line("looking_count", Value::Integer(quorum.elections as i64));
        line("diff_count", Value::Integer(quorum.diff_syncs as i64));
        line("snap_count", Value::Integer(quorum.snap_syncs as i64));
    }
    if let Some(learners) = status.learners {
        line("learners", Value::Integer(learners.learners as i64));
        line(
            "synced_followers",
            Value::Integer(learners.synced_followers as i64),
        );
        line(
            "synced_non_voting_followers",
            Value::Integer(learners.synced_non_voting_followers as i64),
        );
        line(
            "synced_observers",
            Value::Integer(learners.synced_observers as i64),
        );
        // Apache ZooKeeper does not have this metric. Its name must not start with another
        // metric's name, because collectd matches keys by prefix.
        line(
            "slowest_follower_lag",
            Value::Integer(learners.max_follower_lag as i64),
        );
    }
    line("ephemerals_count", Value::Integer(status.ephemerals as i64));
    line(
        "num_alive_connections",
        Value::Integer(status.connections as i64),
    );
    line("avg_latency", Value::Float(counters.latency.mean()));
    line(
        "min_latency",
        Value::Integer(counters.latency.min_or_zero() as i64),
    );
    line("max_latency", Value::Integer(counters.latency.max as i64));
    line(
        "outstanding_requests",
        Value::Integer(status.outstanding as i64),
    );
    line("znode_count", Value::Integer(status.nodes as i64));
    line("global_sessions", Value::Integer(status.sessions as i64));
    line(
        "local_sessions",
        Value::Integer(status.local_sessions as i64),
    );
    line("packets_sent", Value::Integer(counters.sent as i64));
    line("packets_received", Value::Integer(counters.received as i64));
    line("watch_count", Value::Integer(status.watches as i64));
    line(
        "approximate_data_size",
        Value::Integer(status.data_bytes as i64),
    );
    if let Some(open) = open_descriptors() {
        line("open_file_descriptor_count", Value::Integer(open as i64));
    }
    if let Ok((max, _)) = rlimit::Resource::NOFILE.get() {
        line("max_file_descriptor_count", Value::Integer(max as i64));
    }
    line(
        "uptime",
        Value::Integer(shared.clock.now().as_millis() as i64),
    );
    line(
        "auth_failed_count",
        Value::Integer(counters.auth_failed as i64),
    );
    let local = status.local_connections;
    line(
        "non_mtls_remote_conn_count",
        Value::Integer((status.connections - local) as i64),
    );
    line("non_mtls_local_conn_count", Value::Integer(local as i64));
    let proposals = status
        .learners
        .map(|_| ("proposal", counters.proposal_size));
    for (name, sizes) in [("client_response", counters.response_size)]
        .into_iter()
        .chain(proposals)
    {
        for (which, size) in ["last", "min", "max"].iter().zip(sizes.last_min_max()) {
            line(&format!("{which}_{name}_size"), Value::Integer(size));
        }
    }
    line(
        "connection_request_count",
        Value::Integer(counters.connection_requests as i64),
    );
    line(
        "connection_rejected",
        Value::Integer(read(&metrics.rejected_connections) as i64),
    );
    line(
        "connection_revalidate_count",
        Value::Integer(counters.revalidations as i64),
    );
    line(
        "stale_sessions_expired",
        Value::Integer(counters.expired_sessions as i64),
    );
    line(
        "sessionless_connections_expired",
        Value::Integer(read(&metrics.handshake_timeouts) as i64),
    );
    line(
        "digest_mismatches_count",
        Value::Integer(counters.digest_mismatches as i64),
    );
    line(
        "bytes_received_count",
        Value::Integer(counters.received_bytes as i64),
    );
    line("response_bytes", Value::Integer(counters.sent_bytes as i64));
    line(
        "snapshot_error_count",
        Value::Integer(read(&metrics.store.snapshot_errors) as i64),
    );
    for (name, summary) in [
        ("fsynctime", &*metrics.store.fsync),
        ("snapshottime", &metrics.store.snapshot),
        ("dbinittime", &metrics.store.recovery),
    ] {
        let times = summary.get();
        line(&format!("avg_{name}"), Value::Float(times.mean()));
        for (prefix, value) in [
            ("min", times.min_or_zero()),
            ("max", times.max),
            ("cnt", times.count),
            ("sum", times.total),
        ] {
            line(
                &format!("{prefix}_{name}"),
                Value::Integer(value.cast_signed()),
            );
        }
    }
    Ok(report)
}

fn open_descriptors() -> Option<usize> {
    // Exclude the descriptor that `read_dir` itself holds.
    std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|entries| entries.count().saturating_sub(1))
}
