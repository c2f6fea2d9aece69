//! Flow control for client connections.
//!
//! A small request can produce a large reply, so a request is accepted only if there is room for
//! its reply. Each connection has a reply window, which limits the combined size of its unsent
//! output and the replies expected for its in-flight requests. A single reply may exceed the
//! window. The server stops reading from a connection while its window is full, or while there are
//! too many outstanding writes. `replica::unsent` limits the output of all connections together.
//!
//! The server does not see the pings of a paused connection. [`PauseReason`] describes when the
//! session is kept alive anyway.

use zk_proto::OpCode;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{PathWatchRequest, RequestHeader};

use super::prep::outstanding::{Load, normalize_root};
use super::replica::conn::{Conn, PauseReason};
use super::{ConnId, Engine, range_after};
use crate::state::Time;

/// The maximum total size of outstanding transactions.
///
/// When this limit is exceeded, the server stops reading from connections that have a request in
/// flight.
const MAX_OUTSTANDING_BYTES: usize = 64 << 20;
/// The maximum total size of a connection's queued requests.
///
/// When this limit is exceeded, the server stops reading from the connection.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// Estimated size of a reply, excluding its path and data.
const REPLY_OVERHEAD_BYTES: usize = 128;

/// The server-wide limits and state used to decide whether to accept a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlowLimits {
    window_bytes: usize,
    /// The maximum number of requests in flight per connection.
    max_requests: usize,
    /// Whether the server is overloaded. If so, connections that already have a request in flight
    /// are paused.
    is_overloaded: bool,
    /// Whether the server has so much unsent output that connections with a full socket are paused.
    is_congested: bool,
    /// `false` on an ensemble member that has no leader and is not in read-only mode.
    accepts_requests: bool,
}

impl FlowLimits {
    pub(super) fn pause_reason(self, state: &Conn) -> Option<PauseReason> {
        if !self.accepts_requests {
            return Some(PauseReason::NoLeader);
        }
        let output = state.unsent_bytes + state.out.len();
        if output >= self.window_bytes || self.is_congested && state.unsent_bytes > 0 {
            return Some(PauseReason::OutputFull);
        }
        if state.sasl_request.is_some() {
            return Some(PauseReason::QueueFull);
        }
        let queue = &state.queue;
        if queue.is_empty() {
            return None;
        }
        // Pipelined requests wait until the handshake has decided whether they may be served.
        if state.is_pipelined && state.is_reattaching() {
            return Some(PauseReason::QueueFull);
        }
        if self.is_overloaded {
            return Some(PauseReason::ServerOverloaded);
        }
        // Also pause while a queued request is ready to be served. Such requests take priority over
        // applying transactions, so accepting more of them could starve writes.
        let full = queue.has_ready_request()
            || queue.len() > self.max_requests
            || queue.bytes() > MAX_QUEUED_BYTES
            || output + queue.reserved_bytes() >= self.window_bytes;
        full.then_some(PauseReason::QueueFull)
    }
}

impl Engine {
    pub(super) fn flow_limits(&self) -> FlowLimits {
        FlowLimits {
            window_bytes: self.replica.clients.window_bytes(),
            max_requests: self.config.global_outstanding_limit,
            is_overloaded: self.is_overloaded(),
            is_congested: self.replica.clients.is_congested(),
            accepts_requests: !self.pauses_clients(),
        }
    }

    /// Returns whether the driver should keep reading from `conn`.
    ///
    /// If this returns `false`, the engine marks the connection dirty once reading can resume.
    /// Sending the connection's output can also allow reading to resume, so the driver should check
    /// again after sending.
    pub fn can_read(&mut self, conn: ConnId) -> bool {
        let clients = &mut self.replica.clients;
        let Some(state) = clients.conns.get(&conn) else {
            return false;
        };
        // The driver has just taken all the output that the socket may accept.
        clients
            .unsent
            .set(conn, state.unsent_bytes + state.out.len());
        let state = &self.replica.clients.conns[&conn];
        if state.close_reason.is_some() {
            return false;
        }
        let reason = self.flow_limits().pause_reason(state);
        self.replica.clients.set_pause_reason(conn, reason);
        reason.is_none()
    }

    /// Records the number of output bytes that the driver could not send because the socket is
    /// full.
    ///
    /// The driver calls this after every write attempt. If the number decreases, the client must
    /// still be reading, so its session is extended.
    pub fn set_unsent_bytes(&mut self, conn: ConnId, bytes: usize, now: Time) {
        let clients = &mut self.replica.clients;
        let Some(state) = clients.conns.get_mut(&conn) else {
            return;
        };
        let before = std::mem::replace(&mut state.unsent_bytes, bytes);
        if bytes < before && clients.paused_by_output.contains(&conn) {
            self.mode.touch(&mut clients.local_sessions, state, now);
        }
    }

    /// Returns the connections that are paused because they have too much unsent output.
    ///
    /// If `last` is set, iteration starts after that connection.
    ///
    /// The driver retries writing to these connections on every tick, because a socket is not
    /// reported as writable until it has plenty of free space. This lets even a very slow reader
    /// keep its session alive.
    pub fn paused_by_output(&self, last: Option<ConnId>) -> impl Iterator<Item = ConnId> {
        let paused = &self.replica.clients.paused_by_output;
        paused.range(range_after(last)).copied()
    }

    /// Returns whether the number or total size of outstanding requests exceeds the server-wide
    /// limit.
    pub(super) fn is_overloaded(&self) -> bool {
        let exceeds_limit = |load: &Load| {
            load.count > self.config.global_outstanding_limit || load.bytes > MAX_OUTSTANDING_BYTES
        };
        let in_flight = self.quorum().map(|quorum| quorum.load());
        self.mode
            .prep()
            .is_some_and(|prep| exceeds_limit(prep.client_load()))
            || in_flight.is_some_and(|in_flight| exceeds_limit(&in_flight))
    }

    /// Estimates the maximum reply size for a read request that is queued behind earlier writes.
    ///
    /// For getData, the estimate is based on the largest size that the node's data has now or will
    /// have after any outstanding transaction. If the reply size cannot be bounded, this returns
    /// the size of the connection's entire reply window, which makes later requests wait for the
    /// reply.
    pub(super) fn estimate_read_reply_len(
        &self,
        conn: ConnId,
        header: RequestHeader,
        reader: &mut Reader<'_>,
    ) -> usize {
        match header.op {
            OpCode::PING
            | OpCode::EXISTS
            | OpCode::GET_ALL_CHILDREN_NUMBER
            | OpCode::ADD_WATCH
            | OpCode::CHECK_WATCHES
            | OpCode::REMOVE_WATCHES => REPLY_OVERHEAD_BYTES,
            OpCode::SYNC => REPLY_OVERHEAD_BYTES + reader.remaining(),
            OpCode::GET_DATA => {
                // A learner knows only the connection's own writes. If another client enlarges the
                // node in the meantime, the reply is larger than estimated.
                let state = self.replica.clients.conns.get(&conn);
                let (own_len, pending_len) = match self.mode.prep() {
                    Some(prep) => (0, prep.changes.max_data_len_overall()),
                    None => {
                        let len = state.map_or(0, |state| state.queue.max_forwarded_bytes());
                        (len, len)
                    }
                };
                // Skip the per-node lookup if even worst-case replies cannot fill the window.
                let max_len =
                    REPLY_OVERHEAD_BYTES + self.replica.tree.max_data_len().max(pending_len);
                if max_len.saturating_mul(self.config.global_outstanding_limit)
                    <= self.replica.clients.window_bytes()
                {
                    return max_len;
                }
                let request = PathWatchRequest::decode(reader).ok();
                let path = request.as_ref().and_then(|request| request.path.as_str());
                REPLY_OVERHEAD_BYTES + path.map_or(0, |path| self.max_data_len(path).max(own_len))
            }
            _ => self.replica.clients.window_bytes(),
        }
    }

    /// Returns the maximum data length of the node at `path`, considering both its current data and
    /// all outstanding transactions.
    fn max_data_len(&self, path: &str) -> usize {
        let path = normalize_root(path);
        let hash = self.replica.tree.hash(path);
        let pending_len = self.mode.prep().map_or(0, |prep| {
            let changes = &prep.changes;
            let record = changes.find(path, hash);
            record.map_or(0, |slot| changes.max_data_len(slot))
        });
        let current = self.replica.tree.find_hashed(path, hash);
        let current = current.and_then(|id| self.replica.tree.node(id).data());
        pending_len.max(current.map_or(0, <[u8]>::len))
    }
}

/// Estimates the maximum reply size of a write.
///
/// The reply to a multi can be four times the size of the request, because a 20-byte operation can
/// have a result of about 80 bytes.
pub(super) fn estimate_write_reply_len(header: RequestHeader, frame_len: usize) -> usize {
    match header.op {
        OpCode::MULTI => REPLY_OVERHEAD_BYTES + 4 * frame_len,
        // Ignore the path in the reply. The limit on outstanding bytes already bounds its size.
        _ => REPLY_OVERHEAD_BYTES,
    }
}
