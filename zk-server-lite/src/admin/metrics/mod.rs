//! The server's metrics under their Apache ZooKeeper names, for `mntr`, `monitor` and `/metrics`.
//!
//! A metric that this server does not measure is omitted instead of being reported as 0.

mod report;

use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};

use super::VERSION;
use super::status::Status;
use crate::engine::Timings;
use crate::metrics::Distribution;
use crate::runtime::metrics::CarriedTotals;
use crate::runtime::shared::{LockedState, Shared};
use crate::runtime::shutdown::ShuttingDown;
use crate::state::Time;
use crate::sys;
use report::{Detail, Sample};
pub(crate) use report::{Report, Value};

pub(super) fn mntr(shared: &Shared) -> Result<String, ShuttingDown> {
    let mut text = String::new();
    for (name, value) in collect(shared)?.entries() {
        let _ = writeln!(text, "zk_{name}\t{value}");
    }
    Ok(text)
}

/// Collects the metrics, with or without a quorum. Blocks on the engine lock and reads `/proc`.
pub(crate) fn collect(shared: &Shared) -> Result<Report, ShuttingDown> {
    let descriptors = sys::open_fd_count();
    let carried = shared.metrics.carried.lock();
    let snapshot = Snapshot::of(&*shared.lock()?);
    Ok(snapshot.into_report(shared, &carried, descriptors))
}

/// Resets the statistics, as `srst` requests. The totals that Prometheus sees do not change.
pub(crate) fn reset(shared: &Shared) -> Result<(), ShuttingDown> {
    let mut carried = shared.metrics.carried.lock();
    let mut locked = shared.lock()?;
    let snapshot = Snapshot::of(&locked);
    locked.engine.reset_counters();
    drop(locked);
    *carried = snapshot.into_report(shared, &carried, None).totals();
    shared.metrics.reset();
    Ok(())
}

/// What is copied under the engine lock. Its size does not depend on the tree or the clients.
struct Snapshot {
    status: Status,
    timings: Timings,
    is_looking: bool,
    role_since: Option<Time>,
}

impl Snapshot {
    fn of(locked: &LockedState) -> Self {
        Self {
            status: Status::of(locked),
            timings: locked.engine.timings().clone(),
            is_looking: locked.engine.role() == Some(zk_zab::Role::Looking),
            role_since: locked.engine.role_since(),
        }
    }

    fn into_report(
        self,
        shared: &Shared,
        carried: &CarriedTotals,
        descriptors: Option<usize>,
    ) -> Report {
        let (mut report, now) = (Report::default(), shared.clock.now());
        report.carried.clone_from(carried);
        // collectd reads only the first 4 KiB of `mntr`, so the summaries come last.
        self.add_states(&mut report);
        self.add_gauges(&mut report, now, descriptors);
        self.add_counters(&mut report, shared);
        let displaced = shared.metrics.store.displaced_bytes.load(Ordering::Relaxed);
        let help = "Bytes of logs and snapshots that a sync, restore or repair displaced.";
        report.add(
            "displaced_bytes",
            help,
            Sample::Gauge(Value::count(displaced)),
        );
        self.add_summaries(&mut report, shared, now);
        report
    }

    fn add_states(&self, report: &mut Report) {
        let mut info =
            |name, label, text, help| report.add(name, help, Sample::Info { label, text });
        info("version", "version", VERSION, "The server's version.");
        let state = if self.is_looking && !self.status.is_read_only {
            "looking"
        } else {
            self.status.mode
        };
        info("server_state", "state", state, "The server's role.");
        let peer_state = match state {
            "standalone" => return,
            "leader" => "leading - broadcast",
            "follower" => "following - broadcast",
            "observer" => "observing - broadcast",
            _ => "looking - election",
        };
        info("peer_state", "state", peer_state, "The member's ZAB state.");
    }

    #[rustfmt::skip]
    fn add_gauges(&self, report: &mut Report, now: Time, descriptors: Option<usize>) {
        let (status, counters) = (&self.status, &self.status.counters);
        let mut gauge = |name, value, help| report.add(name, help, Sample::Gauge(value));
        if let Some((voters, _)) = status.member {
            gauge("quorum_size", Value::count(voters), "Voters in the configuration.");
        }
        if let (Some(stats), Some(since)) = (status.learners, self.role_since) {
            gauge("learners", Value::count(stats.learners), "Connected followers and observers.");
            gauge("synced_followers", Value::count(stats.synced_followers), "Synced voters.");
            gauge("synced_non_voting_followers", Value::count(stats.synced_non_voting_followers),
                "Synced followers without a vote.");
            gauge("synced_observers", Value::count(stats.synced_observers), "Synced observers.");
            gauge("pending_syncs", Value::count(stats.pending_syncs), "Waiting sync requests.");
            // Apache ZooKeeper does not have this metric. Its name must not start with another
            // metric's name, because collectd matches keys by prefix.
            gauge("slowest_follower_lag", Value::count(stats.max_follower_lag),
                "Transactions that the slowest synced follower has not acknowledged.");
            gauge("leader_uptime", Value::count(now.since(since).as_millis()),
                "Time as the leader, in ms.");
            let [last, min, max] = counters.proposal_size.last_min_max().map(Value::Integer);
            gauge("last_proposal_size", last, "Bytes in the last proposal.");
            gauge("min_proposal_size", min, "Bytes in the smallest proposal.");
            gauge("max_proposal_size", max, "Bytes in the largest proposal.");
        }
        let latency = counters.latency;
        gauge("avg_latency", Value::mean(latency.mean()), "Mean request latency, in ms.");
        gauge("min_latency", Value::count(latency.min_or_zero()), "Lowest request latency, in ms.");
        gauge("max_latency", Value::count(latency.max), "Highest request latency, in ms.");
        let local = status.local_connections;
        for (name, count, help) in [
            ("num_alive_connections", status.connections, "Client connections."),
            ("non_mtls_remote_conn_count", status.connections - local, "Remote connections."),
            ("non_mtls_local_conn_count", local, "Loopback connections."),
            ("outstanding_requests", status.outstanding, "Requests awaiting a commit."),
            ("znode_count", status.nodes, "Nodes in the tree."),
            ("ephemerals_count", status.ephemerals, "Ephemeral nodes in the tree."),
            ("global_sessions", status.sessions, "Global sessions."),
            ("local_sessions", status.local_sessions, "Local sessions on this server."),
            ("watch_count", status.watches, "Watches on this server."),
        ] {
            gauge(name, Value::count(count), help);
        }
        gauge("approximate_data_size", Value::count(status.data_bytes), "Bytes of paths and data.");
        if let Some(open) = descriptors {
            gauge("open_file_descriptor_count", Value::count(open), "Open file descriptors.");
        }
        if let Some(max) = sys::fd_limit() {
            gauge("max_file_descriptor_count", Value::count(max), "The file descriptor limit.");
        }
        gauge("uptime", Value::count(now.as_millis()), "Time since startup, in ms.");
        let [last, min, max] = counters.response_size.last_min_max().map(Value::Integer);
        gauge("last_client_response_size", last, "Bytes in the last response.");
        gauge("min_client_response_size", min, "Bytes in the smallest response.");
        gauge("max_client_response_size", max, "Bytes in the largest response.");
    }

    #[rustfmt::skip]
    fn add_counters(&self, report: &mut Report, shared: &Shared) {
        let (engine, io) = (&self.status.counters, &shared.metrics);
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut counter = |name, count, help| report.add(name, help, Sample::Counter(count));
        counter("packets_received", engine.received, "Frames received from clients.");
        counter("packets_sent", engine.sent, "Frames sent to clients.");
        counter("bytes_received_count", engine.received_bytes, "Bytes received from clients.");
        counter("response_bytes", engine.sent_bytes, "Bytes sent to clients.");
        counter("auth_failed_count", engine.auth_failed, "Failed client authentications.");
        counter("connection_request_count", engine.connection_requests, "Connect requests.");
        counter("connection_rejected", read(&io.rejected_connections), "Rejected connections.");
        counter("connection_drop_count", read(&io.dropped_connections),
            "Connections that the client closed or reset.");
        counter("connection_revalidate_count", engine.revalidations, "Session reconnects.");
        counter("stale_sessions_expired", engine.expired_sessions, "Expired sessions.");
        counter("sessionless_connections_expired", read(&io.handshake_timeouts),
            "Connections that did not open a session in time.");
        counter("digest_mismatches_count", engine.digest_mismatches, "Tree digest mismatches.");
        counter("snapshot_error_count", read(&io.store.snapshot_errors), "Failed snapshots.");
        counter("storage_damage_count", read(&io.store.damage), "Damage found in data files.");
        // A member reports these in every role, so that no series disappears with an election.
        if let Some((_, zab)) = self.status.member {
            counter("looking_count", zab.elections, "Elections started.");
            counter("diff_count", zab.diff_syncs, "DIFF and TRUNC syncs started as the leader.");
            counter("snap_count", zab.snap_syncs, "SNAP syncs started as the leader.");
            counter("proposal_count", zab.proposals, "Transactions proposed as the leader.");
            counter("revalidate_count", zab.revalidations, "Sessions revalidated for learners.");
            counter("commit_count", engine.commits, "Transactions committed as the leader.");
        }
    }

    #[rustfmt::skip]
    fn add_summaries(self, report: &mut Report, shared: &Shared, now: Time) {
        use Detail::{Advanced, Basic};
        let mut summary = |name, times: Distribution, detail, help| {
            report.add(name, help, Sample::Summary(Box::new(times), detail));
        };
        let recent = |mut times: Distribution| {
            times.advance(now);
            times
        };
        let (engine, store) = (self.timings, &shared.metrics.store);
        summary("fsynctime", store.fsync.get(), Basic, "Time to fsync the log, in ms.");
        summary("snapshottime", store.snapshot.get(), Basic, "Time to write a snapshot, in ms.");
        summary("dbinittime", store.recovery.get(), Basic, "Time to load the tree, in ms.");
        summary("readlatency", recent(engine.read), Advanced, "Latency of reads, in ms.");
        summary("updatelatency", recent(engine.update), Advanced, "Latency of writes, in ms.");
        if self.status.member.is_none() {
            return;
        }
        summary("quorum_ack_latency", recent(engine.quorum_ack), Advanced,
            "Time from a proposal to its commit on the leader, in ms.");
        summary("propagation_latency", recent(engine.propagation), Advanced,
            "Time from a proposal to its commit on this member, in ms.");
        summary("election_time", recent(engine.election), Basic, "Time to elect a leader, in ms.");
        summary("follower_sync_time", recent(engine.follower_sync), Basic,
            "Time to sync with a leader as a follower, in ms.");
        summary("observer_sync_time", recent(engine.observer_sync), Basic,
            "Time to sync with a leader as an observer, in ms.");
        summary("unavailable_time", recent(engine.unavailable), Basic,
            "Length of a period without a leader, in ms.");
    }
}
