//! Flow control: a request is taken only when there is room for its answer.
//!
//! A short request can have a long answer. So each connection has a window of bytes for answers. Answers that the
//! client has not read yet count, and so do those that requests in process may need. While the window is full, or the whole
//! server has too many unanswered writes, the next requests of the connection wait, and nothing more is read from it. A
//! single answer can exceed the window.
//!
//! A client that is not read cannot show by its pings that it is alive. [`Pause`] says when its session is kept nevertheless.

use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{PathWatchRequest, RequestHeader};
use zk_proto::{OpCode, SessionId};

use super::admin::after;
use super::preparation::outstanding::{Load, one_name};
use super::replica::conn::Conn;
use super::{ConnId, Engine};
use crate::time::Time;

/// Bytes that transactions in process take above which busy connections are not read.
const MAX_OUTSTANDING_BYTES: usize = 64 << 20;
/// Bytes of waiting reads above which their connection is not read.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// What a reply takes beside a path or data.
const REPLY: usize = 128;

/// Why no request of a connection is taken. If the server is the reason, the session does not expire meanwhile. A session of
/// a dead client still ends: its requests are answered at some time, and then nothing more arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// The server has too much in process, and owes it an answer.
    Load,
    /// It has too much in process itself.
    Answers,
    /// The member has no leader. The next leader gives every session its full timeout.
    Leader,
    /// Its client has not read its answers. The session is kept as long as the client reads some of them, which is seen when
    /// a full socket has room again.
    Output,
}

/// What decides whether a connection's next request is taken, beside what the connection has coming.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    window: usize,
    /// Requests of one connection in process.
    requests: usize,
    /// Whether there is so much in process that who waits for an answer waits with the next request too.
    loaded: bool,
    /// False on a member without a leader.
    serves: bool,
}

impl Limits {
    pub(super) fn pause(self, state: &Conn) -> Option<Pause> {
        if !self.serves {
            return Some(Pause::Leader);
        }
        let output = state.unsent + state.out.len();
        if output >= self.window {
            return Some(Pause::Output);
        }
        let queue = &state.queue;
        if queue.is_empty() {
            return None;
        }
        // Whether these requests may be served is decided when the handshake completes.
        if state.is_pipelined && state.is_reattaching() {
            return Some(Pause::Answers);
        }
        if self.loaded {
            return Some(Pause::Load);
        }
        // What waits for its turn comes before the next transaction, so it must not grow meanwhile: nobody could write.
        let full = queue.has_request()
            || queue.len() > self.requests
            || queue.bytes() > MAX_QUEUED_BYTES
            || output + queue.promised() >= self.window;
        full.then_some(Pause::Answers)
    }
}

impl Engine {
    pub(super) fn limits(&self) -> Limits {
        Limits {
            window: self.replica.window(),
            requests: self.config.global_outstanding_limit,
            loaded: self.is_loaded(),
            serves: self.serves(),
        }
    }

    /// Whether to read on. When not, the connection becomes dirty once it may be read again, if that depends on the engine;
    /// it may also be after output was taken.
    pub fn may_read(&mut self, conn: ConnId) -> bool {
        let limits = self.limits();
        let Some(state) = self.replica.conns.get(&conn) else {
            return false;
        };
        if state.close.is_some() {
            return false;
        }
        let pause = limits.pause(state);
        self.replica.note_pause(conn, pause);
        pause.is_none()
    }

    /// The driver holds `bytes` of a connection's output that its peer's full socket did not take. It says so whenever it has
    /// tried again. Less than the time before is a sign of life.
    pub fn unsent(&mut self, conn: ConnId, bytes: usize, now: Time) {
        let Some(state) = self.replica.conns.get_mut(&conn) else {
            return;
        };
        let before = std::mem::replace(&mut state.unsent, bytes);
        if bytes < before
            && self.replica.unread_for_output.contains(&conn)
            && let Some(session) = state.session()
        {
            let timeout_ms = state.timeout_ms;
            self.heard(session, timeout_ms, now);
        }
    }

    /// Connections that are not read before their peers take output. Sockets tell of much room only, so a driver tries these
    /// at every tick: what little a slow reader has taken is a sign of life too. Gives those that come after `last`, or all.
    pub fn unread_for_output(&self, last: Option<ConnId>) -> impl Iterator<Item = ConnId> {
        self.replica.unread_for_output.range(after(last)).copied()
    }

    /// Whether requests in process are so many that busy connections are not read.
    pub(super) fn is_loaded(&self) -> bool {
        let is_much = |load: &Load| {
            load.count > self.config.global_outstanding_limit || load.bytes > MAX_OUTSTANDING_BYTES
        };
        let asked = self.membership.as_ref().map(|membership| membership.load());
        self.preparation
            .as_ref()
            .is_some_and(|leader| is_much(leader.load()))
            || asked.is_some_and(|asked| is_much(&asked))
    }

    /// How long the reply to a read may be that waits for the writes before it. Where that is not known it is the whole
    /// window: what comes behind such a read waits until it is answered.
    ///
    /// The node's data will be what it is now, or what one of the transactions on their way makes it.
    pub(super) fn promise(&self, header: RequestHeader, reader: &mut Reader<'_>) -> usize {
        match header.op {
            OpCode::PING
            | OpCode::EXISTS
            | OpCode::GET_ALL_CHILDREN_NUMBER
            | OpCode::ADD_WATCH
            | OpCode::CHECK_WATCHES
            | OpCode::REMOVE_WATCHES => REPLY,
            OpCode::SYNC => REPLY + reader.remaining(),
            OpCode::GET_DATA => {
                // While not even the longest replies fill the window, nobody has to know better.
                let most = REPLY + self.replica.tree.longest_data().max(self.longest_change());
                if most.saturating_mul(self.config.global_outstanding_limit)
                    <= self.replica.window()
                {
                    return most;
                }
                let request = PathWatchRequest::decode(reader).ok();
                let path = request.as_ref().and_then(|request| request.path.as_str());
                REPLY + path.map_or(0, |path| self.longest_data(path))
            }
            _ => self.replica.window(),
        }
    }

    /// The length of the longest data that any node will have. Who does not lead does not know; what is read then is a little more than
    /// was expected, once.
    fn longest_change(&self) -> usize {
        let preparation = self.preparation.as_ref();
        preparation.map_or(0, |leader| leader.changes.longest_of_all())
    }

    /// A client was heard from.
    pub(super) fn heard(&mut self, session: SessionId, timeout_ms: i32, now: Time) {
        if let Some(preparation) = &mut self.preparation {
            preparation.tracker.touch(session, timeout_ms, now);
        } else if let Some(membership) = &mut self.membership {
            membership.touch(session, timeout_ms);
        }
    }

    /// The length of the longest data that a node has, now or until all that is on its way is applied.
    fn longest_data(&self, path: &str) -> usize {
        let path = one_name(path);
        let hash = self.replica.tree.hash(path);
        let coming = self.preparation.as_ref().map_or(0, |preparation| {
            let changes = &preparation.changes;
            let record = changes.find(path, hash);
            record.map_or(0, |slot| changes.longest_data(slot))
        });
        let now = match path {
            "" => self.replica.tree.find(path),
            _ => self.replica.tree.find_hashed(path, hash),
        };
        let now = now.and_then(|id| self.replica.tree.node(id).data());
        coming.max(now.map_or(0, <[u8]>::len))
    }
}

/// How long the reply to a write may be: a multi's has up to some 80 bytes for an operation of 20.
pub(super) fn promise_to_write(header: RequestHeader, frame: usize) -> usize {
    match header.op {
        OpCode::MULTI => REPLY + 4 * frame,
        // What a path takes has its bound in what may be outstanding.
        _ => REPLY,
    }
}
