//! Flow control: a request is taken only when there is room for its answer.
//!
//! A short request can have a long answer. So each connection has a window of bytes for answers. Answers that the
//! client has not read yet count, and so do those that requests in process may need. While the window is full, or the whole
//! server has too many unanswered writes, the next requests of the connection wait, and nothing more is read from it. A
//! single answer can exceed the window.
//!
//! A client that is not read cannot show by its pings that it is alive. [`PauseReason`] says when its session is kept nevertheless.

use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{PathWatchRequest, RequestHeader};
use zk_proto::{OpCode, SessionId};

use super::admin::range_after;
use super::prep::outstanding::{Load, normalize_root};
use super::replica::conn::Conn;
use super::{ConnId, Engine};
use crate::time::Time;

/// Bytes that transactions in process take above which busy connections are not read.
const MAX_OUTSTANDING_BYTES: usize = 64 << 20;
/// Bytes of waiting reads above which their connection is not read.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// What a reply takes beside a path or data.
const REPLY_OVERHEAD_BYTES: usize = 128;

/// Why no request of a connection is taken. If the server is the reason, the session does not expire meanwhile. A session of
/// a dead client still ends: its requests are answered at some time, and then nothing more arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseReason {
    /// The server has too much in process, and owes it an answer.
    ServerOverloaded,
    /// It has too much in process itself.
    QueueFull,
    /// The member has no leader. The next leader gives every session its full timeout.
    NoLeader,
    /// Its client has not read its answers. The session is kept as long as the client reads some of them, which is seen when
    /// a full socket has room again.
    OutputFull,
}

/// What decides whether a connection's next request is taken, beside what the connection has coming.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlowLimits {
    window_bytes: usize,
    /// Requests of one connection in process.
    max_requests: usize,
    /// Whether there is so much in process that who waits for an answer waits with the next request too.
    is_overloaded: bool,
    /// False on a member without a leader.
    is_serving: bool,
}

impl FlowLimits {
    pub(super) fn pause_reason(self, state: &Conn) -> Option<PauseReason> {
        if !self.is_serving {
            return Some(PauseReason::NoLeader);
        }
        let output = state.unsent_bytes + state.out.len();
        if output >= self.window_bytes {
            return Some(PauseReason::OutputFull);
        }
        let queue = &state.queue;
        if queue.is_empty() {
            return None;
        }
        // Whether these requests may be served is decided when the handshake completes.
        if state.is_pipelined && state.is_reattaching() {
            return Some(PauseReason::QueueFull);
        }
        if self.is_overloaded {
            return Some(PauseReason::ServerOverloaded);
        }
        // What waits for its turn comes before the next transaction, so it must not grow meanwhile: nobody could write.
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
            window_bytes: self.replica.window_bytes(),
            max_requests: self.config.global_outstanding_limit,
            is_overloaded: self.is_overloaded(),
            is_serving: self.is_serving(),
        }
    }

    /// Whether to read on. When not, the connection becomes dirty once it may be read again, if that depends on the engine;
    /// it may also be after output was taken.
    pub fn can_read(&mut self, conn: ConnId) -> bool {
        let limits = self.flow_limits();
        let Some(state) = self.replica.conns.get(&conn) else {
            return false;
        };
        if state.close_reason.is_some() {
            return false;
        }
        let reason = limits.pause_reason(state);
        self.replica.set_pause_reason(conn, reason);
        reason.is_none()
    }

    /// The driver holds `bytes` of a connection's output that its peer's full socket did not take. It says so whenever it has
    /// tried again. Less than the time before is a sign of life.
    pub fn set_unsent_bytes(&mut self, conn: ConnId, bytes: usize, now: Time) {
        let Some(state) = self.replica.conns.get_mut(&conn) else {
            return;
        };
        let before = std::mem::replace(&mut state.unsent_bytes, bytes);
        if bytes < before
            && self.replica.paused_by_output.contains(&conn)
            && let Some(session) = state.session()
        {
            let timeout_ms = state.timeout_ms;
            self.touch_session(session, timeout_ms, now);
        }
    }

    /// Connections that are not read before their peers take output. Sockets tell of much room only, so a driver tries these
    /// at every tick: what little a slow reader has taken is a sign of life too. Gives those that come after `last`, or all.
    pub fn paused_by_output(&self, last: Option<ConnId>) -> impl Iterator<Item = ConnId> {
        self.replica
            .paused_by_output
            .range(range_after(last))
            .copied()
    }

    /// Whether requests in process are so many that busy connections are not read.
    pub(super) fn is_overloaded(&self) -> bool {
        let exceeds_limit = |load: &Load| {
            load.count > self.config.global_outstanding_limit || load.bytes > MAX_OUTSTANDING_BYTES
        };
        let in_flight = self.quorum.as_ref().map(|quorum| quorum.load());
        self.prep
            .as_ref()
            .is_some_and(|prep| exceeds_limit(prep.client_load()))
            || in_flight.is_some_and(|in_flight| exceeds_limit(&in_flight))
    }

    /// How long the reply to a read may be that waits for the writes before it. Where that is not known it is the whole
    /// window: what comes behind such a read waits until it is answered.
    ///
    /// The node's data will be what it is now, or what one of the transactions on their way makes it.
    pub(super) fn estimate_read_reply_len(
        &self,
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
                // While not even the longest replies fill the window, nobody has to know better.
                let max_len = REPLY_OVERHEAD_BYTES
                    + self
                        .replica
                        .tree
                        .max_data_len()
                        .max(self.max_pending_data_len());
                if max_len.saturating_mul(self.config.global_outstanding_limit)
                    <= self.replica.window_bytes()
                {
                    return max_len;
                }
                let request = PathWatchRequest::decode(reader).ok();
                let path = request.as_ref().and_then(|request| request.path.as_str());
                REPLY_OVERHEAD_BYTES + path.map_or(0, |path| self.max_data_len(path))
            }
            _ => self.replica.window_bytes(),
        }
    }

    /// The length of the longest data that any node will have. Who does not lead does not know; what is read then is a little more than
    /// was expected, once.
    fn max_pending_data_len(&self) -> usize {
        let prep = self.prep.as_ref();
        prep.map_or(0, |prep| prep.changes.max_data_len_overall())
    }

    /// A client was heard from.
    pub(super) fn touch_session(&mut self, session: SessionId, timeout_ms: i32, now: Time) {
        if let Some(prep) = &mut self.prep {
            prep.tracker.touch(session, timeout_ms, now);
        } else if let Some(quorum) = &mut self.quorum {
            quorum.touch(session, timeout_ms);
        }
    }

    /// The length of the longest data that a node has, now or until all that is on its way is applied.
    fn max_data_len(&self, path: &str) -> usize {
        let path = normalize_root(path);
        let hash = self.replica.tree.hash(path);
        let pending_len = self.prep.as_ref().map_or(0, |prep| {
            let changes = &prep.changes;
            let record = changes.find(path, hash);
            record.map_or(0, |slot| changes.max_data_len(slot))
        });
        let current = match path {
            "" => self.replica.tree.find(path),
            _ => self.replica.tree.find_hashed(path, hash),
        };
        let current = current.and_then(|id| self.replica.tree.node(id).data());
        pending_len.max(current.map_or(0, <[u8]>::len))
    }
}

/// How long the reply to a write may be: a multi's has up to some 80 bytes for an operation of 20.
pub(super) fn estimate_write_reply_len(header: RequestHeader, frame_len: usize) -> usize {
    match header.op {
        OpCode::MULTI => REPLY_OVERHEAD_BYTES + 4 * frame_len,
        // What a path takes has its bound in what may be outstanding.
        _ => REPLY_OVERHEAD_BYTES,
    }
}
