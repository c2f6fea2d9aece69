//! Numbers about the engine, its connections, sessions and watches, for the four-letter words.

use std::ops::Bound;

use zk_proto::{OpCode, SessionId, Xid, Zxid};

use super::prep::Prep;
use super::{ConnId, Engine};
use crate::time::Time;

/// Latencies of requests, in milliseconds, as ZooKeeper's statistics have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// Shortest; 0 before the first.
    pub min: u64,
    /// Longest.
    pub max: u64,
    /// Sum.
    pub total: u64,
    /// How many.
    pub count: u64,
}

impl Default for Latency {
    fn default() -> Self {
        Self {
            min: u64::MAX,
            max: 0,
            total: 0,
            count: 0,
        }
    }
}

impl Latency {
    pub(crate) fn add(&mut self, ms: u64) {
        self.min = self.min.min(ms);
        self.max = self.max.max(ms);
        self.total += ms;
        self.count += 1;
    }

    /// The shortest, 0 if there was none.
    #[must_use]
    pub fn min_or_zero(&self) -> u64 {
        if self.count == 0 { 0 } else { self.min }
    }

    /// The mean, 0 if there was none.
    #[must_use]
    pub fn mean(&self) -> f64 {
        if self.count == 0 {
            0.0
        } else {
            self.total as f64 / self.count as f64
        }
    }
}

/// Sizes of replies and events in bytes, without the length before each, as ZooKeeper's statistics have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResponseSize {
    /// The latest, the smallest and the largest; none before the first.
    last_min_max: Option<(u64, u64, u64)>,
}

impl ResponseSize {
    /// `frame_len` is the size of a frame with its length.
    pub(crate) fn add(&mut self, frame_len: u64) {
        let size = frame_len.saturating_sub(4);
        let (_, min, max) = self.last_min_max.unwrap_or((size, size, size));
        self.last_min_max = Some((size, min.min(size), max.max(size)));
    }

    /// The latest, the smallest and the largest, if anything was sent.
    #[must_use]
    pub fn last_min_max(&self) -> Option<(u64, u64, u64)> {
        self.last_min_max
    }
}

/// Totals since the start, or since they were reset.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// Frames received.
    pub received: u64,
    /// Frames sent.
    pub sent: u64,
    /// Bytes of frames received.
    pub received_bytes: u64,
    /// Bytes of frames sent.
    pub sent_bytes: u64,
    /// How large replies and events were.
    pub response_size: ResponseSize,
    /// Watch events sent.
    pub events: u64,
    /// Handshakes begun.
    pub connection_requests: u64,
    /// Handshakes that attach to a session again.
    pub revalidations: u64,
    /// Sessions begun.
    pub sessions_created: u64,
    /// Sessions ended by the server.
    pub expired_sessions: u64,
    /// Identities refused.
    pub auth_failed: u64,
    /// Containers and TTL nodes deleted.
    pub swept: u64,
    /// Transactions after which the tree was not the leader's, and one for a mismatch at start-up.
    pub digest_mismatches: u64,
    /// How long requests took.
    pub latency: Latency,
}

/// One connection, as `cons` shows it.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionInfo {
    /// Its number.
    pub conn: ConnId,
    /// Its session, once there is one.
    pub session: Option<SessionId>,
    /// The negotiated timeout in milliseconds.
    pub timeout_ms: i32,
    /// Requests unanswered.
    pub queued: usize,
    /// Frames received.
    pub received: u64,
    /// Frames sent.
    pub sent: u64,
    /// When it was accepted.
    pub established: Time,
    /// What it asked last.
    pub last_op: OpCode,
    /// The xid answered last.
    pub last_cxid: Xid,
    /// The zxid sent last.
    pub last_zxid: Zxid,
    /// When it was answered last.
    pub last_response: Time,
    /// How long that took, in milliseconds.
    pub last_latency: u64,
    /// How long its requests took.
    pub latency: Latency,
}

impl Engine {
    /// Totals.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.replica.counters
    }

    /// Sets the server's statistics back (`srst`).
    pub fn reset_counters(&mut self) {
        self.replica.counters = Counters::default();
        if let Some(quorum) = &mut self.quorum {
            quorum.zab.reset_counters();
        }
    }

    /// Returns the counts of elections and syncs; `None` on a standalone server.
    #[must_use]
    pub fn quorum_counters(&self) -> Option<zk_zab::Counters> {
        Some(self.quorum.as_ref()?.zab.counters())
    }

    /// Sets the statistics of connections back (`crst`): of `max` that come after `last`, or of the first. Returns the last one,
    /// if there may be more.
    pub fn reset_connection_stats(&mut self, last: Option<ConnId>, max: usize) -> Option<ConnId> {
        let mut last_reset = None;
        for (conn, state) in self.replica.conns.range_mut(range_after(last)).take(max) {
            state.received = 0;
            state.sent = 0;
            state.latency = Latency::default();
            last_reset = Some(*conn);
        }
        last_reset
    }

    /// Connections in order of their numbers: those that come after `last`, or all.
    pub fn connections(&self, last: Option<ConnId>) -> impl Iterator<Item = ConnectionInfo> {
        let conns = self.replica.conns.range(range_after(last));
        conns.map(|(conn, state)| ConnectionInfo {
            conn: *conn,
            session: state.session(),
            timeout_ms: state.timeout_ms,
            queued: state.queue.len(),
            received: state.received,
            sent: state.sent,
            established: state.established,
            last_op: state.last_op,
            last_cxid: state.last_cxid,
            last_zxid: state.last_zxid,
            last_response: state.last_response,
            last_latency: state.last_latency.into(),
            latency: state.latency,
        })
    }

    /// The session of a connection; 0 without one.
    #[must_use]
    pub fn session_of(&self, conn: ConnId) -> SessionId {
        self.replica
            .conns
            .get(&conn)
            .and_then(|state| state.session())
            .unwrap_or_default()
    }

    /// Requests in process.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.prep.as_ref().map_or(0, Prep::outstanding_count)
    }

    /// Returns the requests that wait for a commit: those of all members on a leader, and those
    /// forwarded to the leader on a follower or observer.
    #[must_use]
    pub fn pending_requests(&self) -> usize {
        match (&self.prep, &self.quorum) {
            (None, Some(quorum)) => quorum.load().count,
            _ => self.outstanding(),
        }
    }

    /// Returns whether this server tracks when sessions expire. Followers and observers do not.
    #[must_use]
    pub fn tracks_sessions(&self) -> bool {
        self.prep.is_some()
    }

    /// Sessions in order of id, those that come after `last` or all, with the time at which each ends; `None` for one that is
    /// ending now.
    pub fn session_deadlines(
        &self,
        last: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, Option<Time>)> {
        let prep = self.prep.iter();
        prep.flat_map(move |prep| prep.tracker.deadlines(range_after(last)))
    }

    /// How many sessions there are.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.replica.sessions.len()
    }

    /// Connections that watch, paths watched and registrations in the data table, as `wchs` counts.
    #[must_use]
    pub fn watch_summary(&self) -> (usize, usize, usize) {
        let counts = self.replica.watches.counts();
        (counts.conns, self.replica.watches.path_count(), counts.data)
    }

    /// Watches of the data table, in order of connection, then of path: those that come after `last`, or all.
    pub fn watches(
        &self,
        last: Option<(ConnId, &str)>,
    ) -> impl Iterator<Item = (ConnId, SessionId, String)> {
        self.replica.watches.registered(last).map(|(conn, path)| {
            let session = self
                .replica
                .conns
                .get(&conn)
                .and_then(|state| state.session());
            (conn, session.unwrap_or_default(), path.to_owned())
        })
    }

    /// Registrations in both tables.
    #[must_use]
    pub fn watch_count(&self) -> usize {
        let counts = self.replica.watches.counts();
        counts.data + counts.child
    }
}

/// The range of all that come after one, or of all.
pub(crate) fn range_after<T>(last: Option<T>) -> (Bound<T>, Bound<T>) {
    (
        last.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    )
}
