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
use crate::summary::Summary;

fn write_summary(name: &str, summary: &Summary, text: &mut String) {
    let times = summary.get();
    let _ = write!(
        text,
        "zk_avg_{name}\t{}\nzk_min_{name}\t{}\nzk_max_{name}\t{}\nzk_cnt_{name}\t{}\nzk_sum_{name}\t{}\n",
        format_mean(times.mean()),
        times.min_or_zero(),
        times.max,
        times.count,
        times.total,
    );
}

pub(super) fn mntr(shared: &Shared) -> Result<String, ShuttingDown> {
    let mut text = String::new();
    let status = Status::read(shared)?;
    let counters = &status.counters;
    let metrics = &shared.metrics;
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let mut line = |key: &str, value: &dyn std::fmt::Display| {
        let _ = writeln!(text, "zk_{key}\t{value}");
    };
    line("version", &VERSION);
    line("server_state", &status.mode);
    if let Some((voters, quorum)) = status.member {
        // A member responds to `mntr` only in the ZAB broadcast phase or in read-only mode.
        let peer_state = match status.mode {
            "leader" => "leading - broadcast",
            "follower" => "following - broadcast",
            "read-only" => "looking - election",
            _ => "observing - broadcast",
        };
        line("peer_state", &peer_state);
        line("quorum_size", &voters);
        line("looking_count", &quorum.elections);
        line("diff_count", &quorum.diff_syncs);
        line("snap_count", &quorum.snap_syncs);
    }
    if let Some(learners) = status.learners {
        line("learners", &learners.learners);
        line("synced_followers", &learners.synced_followers);
        line(
            "synced_non_voting_followers",
            &learners.synced_non_voting_followers,
        );
        line("synced_observers", &learners.synced_observers);
        // Apache ZooKeeper does not have this metric. Its name must not start with another
        // metric's name, because collectd matches keys by prefix.
        line("slowest_follower_lag", &learners.max_follower_lag);
    }
    line("ephemerals_count", &status.ephemerals);
    line("num_alive_connections", &status.connections);
    line("avg_latency", &format_mean(counters.latency.mean()));
    line("min_latency", &counters.latency.min_or_zero());
    line("max_latency", &counters.latency.max);
    line("outstanding_requests", &status.outstanding);
    line("znode_count", &status.nodes);
    line("global_sessions", &status.sessions);
    line("local_sessions", &status.local_sessions);
    line("packets_sent", &counters.sent);
    line("packets_received", &counters.received);
    line("watch_count", &status.watches);
    line("approximate_data_size", &status.data_bytes);
    if let Some(open) = open_descriptors() {
        line("open_file_descriptor_count", &open);
    }
    if let Ok((max, _)) = rlimit::Resource::NOFILE.get() {
        line("max_file_descriptor_count", &max);
    }
    line("uptime", &shared.clock.now().as_millis());
    line("auth_failed_count", &counters.auth_failed);
    let local = status.local_connections;
    line("non_mtls_remote_conn_count", &(status.connections - local));
    line("non_mtls_local_conn_count", &local);
    let proposals = status
        .learners
        .map(|_| ("proposal", counters.proposal_size));
    for (name, sizes) in [("client_response", counters.response_size)]
        .into_iter()
        .chain(proposals)
    {
        for (which, size) in ["last", "min", "max"].iter().zip(sizes.last_min_max()) {
            line(&format!("{which}_{name}_size"), &size);
        }
    }
    line("connection_request_count", &counters.connection_requests);
    line("connection_rejected", &read(&metrics.rejected_connections));
    line("connection_revalidate_count", &counters.revalidations);
    line("stale_sessions_expired", &counters.expired_sessions);
    line(
        "sessionless_connections_expired",
        &read(&metrics.handshake_timeouts),
    );
    line("digest_mismatches_count", &counters.digest_mismatches);
    line("bytes_received_count", &counters.received_bytes);
    line("response_bytes", &counters.sent_bytes);
    line(
        "snapshot_error_count",
        &read(&metrics.store.snapshot_errors),
    );
    write_summary("fsynctime", &metrics.store.fsync, &mut text);
    write_summary("snapshottime", &metrics.store.snapshot, &mut text);
    write_summary("dbinittime", &metrics.store.recovery, &mut text);
    Ok(text)
}

fn open_descriptors() -> Option<usize> {
    // Exclude the descriptor that `read_dir` itself holds.
    std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|entries| entries.count().saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn summary_metrics_reflect_samples_and_reset() {
        let summary = Summary::default();
        let printed = || {
            let mut text = String::new();
            write_summary("x", &summary, &mut text);
            text.replace(['\t', '\n'], " ")
        };
        let empty = "zk_avg_x 0.0 zk_min_x 0 zk_max_x 0 zk_cnt_x 0 zk_sum_x 0 ";
        assert_eq!(printed(), empty);
        for ms in [8, 3] {
            summary.add(Duration::from_millis(ms));
        }
        let expected = "zk_avg_x 5.5 zk_min_x 3 zk_max_x 8 zk_cnt_x 2 zk_sum_x 11 ";
        assert_eq!(printed(), expected);
        summary.reset();
        assert_eq!(printed(), empty);
    }
}
