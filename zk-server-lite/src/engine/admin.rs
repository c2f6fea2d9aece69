//! Statistics on connections, sessions and watches, as reported by the four-letter words.

use zk_proto::SessionId;

use super::counters::{ConnectionStats, Counters};
use super::prep::Prep;
use super::{ConnId, Engine, Mode, range_after};
use crate::metrics::Latency;
use crate::state::Time;

/// Statistics for one connection, as reported by `cons`.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionInfo {
    /// The connection id.
    pub conn: ConnId,
    /// The session id, or `None` if no session has been assigned yet.
    pub session: Option<SessionId>,
    /// The negotiated session timeout in milliseconds.
    pub timeout_ms: i32,
    /// The number of requests awaiting a reply.
    pub queued: usize,
    /// The connection's traffic.
    pub stats: ConnectionStats,
}

impl Engine {
    /// Returns the server-wide counters.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.replica.clients.counters
    }

    /// Resets the server-wide counters, as requested by the `srst` command.
    pub fn reset_counters(&mut self) {
        self.replica.clients.counters = Counters::default();
        *self.replica.clients.timings = super::Timings::default();
        if let Mode::Quorum(quorum) = &mut self.mode {
            quorum.zab.reset_counters();
        }
    }

    /// Returns the member's ZAB state machine for inspection, or `None` on a standalone server.
    #[must_use]
    pub fn zab(&self) -> Option<&zk_zab::Member> {
        Some(&self.quorum()?.zab)
    }

    /// Resets the statistics of up to `max` connections, as requested by the `crst` command.
    ///
    /// Starts after the connection `last`, or at the first connection if `last` is `None`. Returns
    /// the value to pass as `last` in the next call, or `None` if there were no more connections to
    /// reset.
    pub fn reset_connection_stats(&mut self, last: Option<ConnId>, max: usize) -> Option<ConnId> {
        let mut last_reset = None;
        let conns = &mut self.replica.clients.conns;
        for (conn, state) in conns.range_mut(range_after(last)).take(max) {
            state.stats.received = 0;
            state.stats.sent = 0;
            state.stats.latency = Latency::default();
            last_reset = Some(*conn);
        }
        last_reset
    }

    /// Returns the statistics of each connection, ordered by connection id.
    ///
    /// If `last` is set, iteration starts after that connection.
    pub fn connections(&self, last: Option<ConnId>) -> impl Iterator<Item = ConnectionInfo> {
        let conns = self.replica.clients.conns.range(range_after(last));
        conns.map(|(conn, state)| ConnectionInfo {
            conn: *conn,
            session: state.session(),
            timeout_ms: state.timeout_ms,
            queued: state.queue.len(),
            stats: state.stats,
        })
    }

    /// Returns the session id of a connection, or 0 if it has no session.
    #[must_use]
    pub fn session_of(&self, conn: ConnId) -> SessionId {
        self.replica.clients.session_of(conn)
    }

    /// Returns the number of transactions that this server has prepared but not yet applied.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.mode.prep().map_or(0, Prep::outstanding_count)
    }

    /// Returns the number of requests awaiting a commit.
    ///
    /// A leader counts the requests of all members. A follower or observer counts the requests that
    /// it has forwarded to the leader.
    #[must_use]
    pub fn pending_requests(&self) -> usize {
        match (self.mode.prep(), self.quorum()) {
            (None, Some(quorum)) => quorum.load().count,
            _ => self.outstanding(),
        }
    }

    /// Returns whether this server tracks session expiry. Followers and observers do not.
    #[must_use]
    pub fn tracks_sessions(&self) -> bool {
        self.mode.prep().is_some()
    }

    /// Returns each session and its expiry time, ordered by session id.
    ///
    /// If `last` is set, iteration starts after that session. The expiry time is `None` for a
    /// session that is already closing.
    pub fn session_deadlines(
        &self,
        last: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, Option<Time>)> {
        let prep = self.mode.prep().into_iter();
        prep.flat_map(move |prep| prep.tracker.deadlines(range_after(last)))
    }

    /// Returns the number of local sessions, including those of read-only clients.
    #[must_use]
    pub fn local_session_count(&self) -> usize {
        self.replica.clients.local_sessions.len()
    }

    /// Returns the number of global sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.replica.sessions.len()
    }

    /// Returns the three counts that `wchs` reports: connections with watches, watched paths and
    /// data watches.
    #[must_use]
    pub fn watch_summary(&self) -> (usize, usize, usize) {
        let counts = self.replica.clients.watches.counts();
        (
            counts.conns,
            self.replica.clients.watches.path_count(),
            counts.data,
        )
    }

    /// Returns the data watches, ordered by connection and then by path.
    ///
    /// If `last` is set, iteration starts after that watch.
    pub fn watches(
        &self,
        last: Option<(ConnId, &str)>,
    ) -> impl Iterator<Item = (ConnId, SessionId, String)> {
        let watches = self.replica.clients.watches.registered(last);
        watches.map(|(conn, path)| (conn, self.session_of(conn), path.to_owned()))
    }

    /// Returns the total number of data and child watches.
    #[must_use]
    pub fn watch_count(&self) -> usize {
        let counts = self.replica.clients.watches.counts();
        counts.data + counts.child
    }
}
