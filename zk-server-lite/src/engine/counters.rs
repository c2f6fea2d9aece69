//! The counters that the engine keeps for the server and for each connection.

use zk_proto::{OpCode, Xid, Zxid};

use crate::metrics::Latency;
use crate::state::Time;

/// Server-wide counters since startup or the last reset.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// The number of frames received.
    pub received: u64,
    /// The number of frames sent.
    pub sent: u64,
    /// The total size of the frames received.
    pub received_bytes: u64,
    /// The total size of the frames sent.
    pub sent_bytes: u64,
    /// Size statistics for replies and watch events.
    pub response_size: Sizes,
    /// Size statistics for the transactions that this server has proposed as a leader.
    pub proposal_size: Sizes,
    /// The number of watch events sent.
    pub events: u64,
    /// The number of connect requests received.
    pub connection_requests: u64,
    /// The number of attempts to reattach to an existing session.
    pub revalidations: u64,
    /// The number of global sessions created.
    pub sessions_created: u64,
    /// The number of sessions that have expired.
    pub expired_sessions: u64,
    /// The number of failed authentication attempts.
    pub auth_failed: u64,
    /// The number of its own proposals that this server has committed as a leader.
    pub commits: u64,
    /// The number of container and TTL nodes that the server deleted.
    pub swept: u64,
    /// The number of times that the tree's digest differed from the leader's after a transaction
    /// was applied.
    ///
    /// A mismatch found during recovery is also counted.
    pub digest_mismatches: u64,
    /// Request latency statistics.
    pub latency: Latency,
}

impl Counters {
    /// Counts a reply or watch event. `frame_len` includes the length prefix.
    pub(super) fn add_response(&mut self, frame_len: usize) {
        self.sent += 1;
        self.sent_bytes += frame_len as u64;
        self.response_size.add(frame_len as u64 - 4);
    }
}

/// Size statistics for messages.
///
/// As in ZooKeeper, sizes are in bytes and exclude the length prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sizes(Option<[u64; 3]>);

impl Sizes {
    pub(crate) fn add(&mut self, size: u64) {
        let [_, min, max] = self.0.unwrap_or([size; 3]);
        self.0 = Some([size, min.min(size), max.max(size)]);
    }

    /// Returns the last, minimum and maximum size. All are -1 until a message is recorded.
    #[must_use]
    pub fn last_min_max(&self) -> [i64; 3] {
        self.0.map_or([-1; 3], |sizes| sizes.map(u64::cast_signed))
    }
}

/// Counters and timestamps for the traffic on one connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConnectionStats {
    /// The number of frames received.
    pub received: u64,
    /// The number of frames sent.
    pub sent: u64,
    /// The time at which the connection was accepted.
    pub established: Time,
    /// The opcode of the last request.
    pub last_op: OpCode,
    /// The xid of the last reply.
    pub last_cxid: Xid,
    /// The last zxid sent to the client.
    pub last_zxid: Zxid,
    /// The time of the last reply.
    pub last_response: Time,
    /// The latency of the last request in milliseconds.
    pub last_latency: u64,
    /// Latency statistics for this connection's requests.
    pub latency: Latency,
}
