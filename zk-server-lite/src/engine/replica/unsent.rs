//! The server-wide budget for replies and watch events that clients have not read.
//!
//! Only output that is stuck behind a full socket counts. Once it exceeds half of the budget, the
//! server accepts no requests from a connection that has any. Once it exceeds the whole budget, the
//! server closes the connections whose clients have gone longest without reading.

use std::collections::BTreeMap;

use crate::engine::ConnId;

/// The unsent output of all connections.
#[derive(Debug, Default)]
pub(crate) struct UnsentOutput {
    total_bytes: usize,
    /// The key in `by_progress` and the byte count of each connection that has unsent output.
    conns: BTreeMap<ConnId, (u64, usize)>,
    /// The same connections, starting with the one whose output has not shrunk for longest.
    by_progress: BTreeMap<u64, ConnId>,
}

impl UnsentOutput {
    /// Records how much unsent output a connection has.
    pub(crate) fn set(&mut self, conn: ConnId, bytes: usize) {
        let mut key = None;
        if let Some((old_key, old_bytes)) = self.conns.remove(&conn) {
            self.by_progress.remove(&old_key);
            self.total_bytes -= old_bytes;
            key = (bytes >= old_bytes).then_some(old_key);
        }
        if bytes > 0 {
            let last = self.by_progress.last_key_value();
            let key = key.unwrap_or_else(|| last.map_or(0, |(last, _)| last + 1));
            self.by_progress.insert(key, conn);
            self.conns.insert(conn, (key, bytes));
            self.total_bytes += bytes;
        }
    }

    /// Returns whether connections with unsent output must be paused.
    pub(super) fn is_congested(&self, budget: usize) -> bool {
        self.total_bytes > budget / 2
    }

    /// Returns the connection to close in order to get back under the budget, if any.
    ///
    /// A single connection is only subject to its own limits, so any reply can be delivered.
    pub(super) fn next_eviction(&self, budget: usize) -> Option<ConnId> {
        let is_over = self.total_bytes > budget && self.conns.len() > 1;
        let longest_stuck = self.by_progress.values().next();
        longest_stuck.copied().filter(|_| is_over)
    }
}
