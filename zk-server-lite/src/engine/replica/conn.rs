//! The engine's per-connection state.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::ForwardedRequest;
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid, Zxid};

use super::set_watches::PendingSetWatches;
use crate::engine::ConnectionStats;
use crate::engine::audit::TxnId;
use crate::engine::in_flight::InFlightGuard;
use crate::state::Time;
use crate::state::tree::acl::ip_identity;

/// The reason why the server closes a client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// The first frame was not a valid connect request.
    BadHandshake,
    /// The client's last seen zxid is higher than this server's last zxid.
    ClientAhead,
    /// The session could not be resumed because it has expired or the password is wrong.
    SessionRejected,
    /// The session has moved to another connection.
    SessionMoved,
    /// The client closed its session.
    SessionClosed,
    /// The server expired the session.
    SessionExpired,
    /// A frame was too short to contain a request header.
    BadFrame,
    /// The client sent an unknown opcode.
    UnknownOperation,
    /// Authentication failed.
    AuthFailed,
    /// The client sent a request without the authentication that the server requires.
    AuthRequired,
    /// The client did not read its watch events fast enough.
    SlowClient,
    /// Clients have too much unread output in total, and this one has not read for longest.
    UnsentBudgetExceeded,
    /// This member is the leader, and too many requests are waiting for its disk.
    LeaderOverloaded,
    /// This member has lost its leader, or has not found one in time.
    NoLeader,
    /// This member is the leader and is configured not to serve clients.
    DedicatedLeader,
    /// This member replaced its state with a leader's snapshot or reloaded it from disk.
    StateReplaced,
    /// The client may have reconnected since it sent this handshake, so the requests pipelined with
    /// the handshake may be stale.
    StaleHandshake,
    /// This member is in read-only mode, and the client did not set `readOnly`.
    NotReadOnlyClient,
    /// This member is in read-only mode, so it cannot check whether the session is alive.
    GlobalSessionInReadOnlyMode,
    /// This member has left read-only mode, because it has found a leader.
    ReadOnlyModeEnded,
}

/// Which servers know a connection's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum SessionScope {
    /// The session's createSession has committed, or precedes the connection's other requests.
    #[default]
    Global,
    /// Only this server knows the session.
    Local,
    /// The client has sent closeSession for a local session, which ends with the connection.
    LocalClosing,
}

/// An entry in a connection's FIFO queue of requests that are awaiting a reply.
#[derive(Debug)]
pub(crate) enum QueueItem {
    /// A write, which completes when the transaction with this zxid is applied.
    Write(Zxid),
    /// A read request that is waiting for earlier requests to complete.
    Read {
        frame: Bytes,
        received: Time,
        /// Whether the session was known to be alive when the request was received.
        was_alive: bool,
    },
    /// A precomputed reply that will be sent once all earlier requests have completed.
    Reply(ImmediateReply),
    /// A partly processed `setWatches` request. It is always at the front of the queue.
    SetWatches(Box<PendingSetWatches>),
    /// A request that must be forwarded to the leader.
    Leader(Box<LeaderRequest>),
}

/// A client request that must be forwarded to the leader.
#[derive(Debug)]
pub(crate) struct LeaderRequest {
    pub(crate) kind: LeaderRequestKind,
    /// The xid that the client assigned to the request.
    pub(crate) xid: Xid,
    pub(crate) received_at: Time,
    /// Whether the request has been sent to the leader.
    pub(crate) is_sent: bool,
    /// Whether the request has had to wait for a reconnect's sync.
    pub(crate) is_delayed: bool,
    /// A guard that counts the request as in flight until the request is dropped.
    pub(crate) _in_flight: InFlightGuard,
}

/// The kinds of request that a member sends to the leader.
#[derive(Debug)]
pub(crate) enum LeaderRequestKind {
    /// A request that the leader turns into a transaction.
    Forward(ForwardedRequest),
    /// A client's `sync`, with its sync id and request body.
    Sync(u64, Bytes),
    /// The sync that settles a reconnecting client's earlier writes before `Revalidate`.
    SyncBeforeRevalidate(u64),
    /// A check that a reconnecting client's session is still alive.
    Revalidate,
    /// The sync that precedes the requests of a reconnecting client. Holds the sync id.
    SyncAfterRevalidate(u64),
}

impl LeaderRequestKind {
    /// Returns whether later requests must be held back until this one completes.
    ///
    /// This is the case for syncs and revalidations, because the leader could otherwise commit a
    /// later write before it has replied to them.
    fn is_barrier(&self) -> bool {
        !matches!(self, Self::Forward(_))
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Forward(ForwardedRequest { body, .. }) | Self::Sync(_, body) => body.len(),
            _ => 0,
        }
    }
}

impl QueueItem {
    fn as_leader_request(&self) -> Option<&LeaderRequest> {
        match self {
            Self::Leader(request) => Some(request),
            _ => None,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Read { frame, .. } => frame.len(),
            Self::SetWatches(set_watches) => set_watches.bytes(),
            Self::Leader(request) => request.kind.bytes(),
            Self::Write(_) | Self::Reply(_) => 0,
        }
    }
}

/// A queued request and the number of bytes reserved for its reply.
#[derive(Debug)]
struct QueueEntry(QueueItem, usize);

/// A reply that can be built without accessing the data tree.
#[derive(Debug)]
pub(crate) struct ImmediateReply {
    pub(crate) xid: Xid,
    /// The zxid for the reply header. If `None`, the last applied zxid is filled in when the reply
    /// is sent.
    pub(crate) zxid: Option<Zxid>,
    pub(crate) err: ErrorCode,
    pub(crate) body: Box<[u8]>,
    /// If set, the connection is closed after this reply.
    pub(crate) close: Option<CloseReason>,
}

impl ImmediateReply {
    /// Creates a reply that has no body and leaves the connection open.
    pub(crate) fn new(xid: Xid, err: ErrorCode) -> Self {
        Self {
            xid,
            zxid: None,
            err,
            body: Box::default(),
            close: None,
        }
    }
}

/// The queue of a connection's requests that are waiting for a reply.
///
/// The queue is allocated lazily, because most connections have no queued requests.
#[derive(Debug, Default)]
pub(crate) struct RequestQueue(Option<Box<QueueInner>>);

#[derive(Debug, Default)]
struct QueueInner {
    items: VecDeque<QueueEntry>,
    /// The total size of the queued requests.
    bytes: usize,
    /// The total bytes reserved for the replies to the queued requests.
    reserved_bytes: usize,
    /// The size of the largest request for the leader since the queue was last empty.
    max_forwarded_bytes: usize,
}

impl RequestQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.items.len())
    }

    /// Returns the total size of the queued requests.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.bytes)
    }

    /// Returns the total bytes reserved for replies.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.reserved_bytes)
    }

    /// Returns an upper bound on the data that a queued request for the leader writes to a node.
    pub(crate) fn max_forwarded_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.max_forwarded_bytes)
    }

    /// Appends a request to the queue and reserves `reserved` bytes for its reply.
    pub(crate) fn push_back(&mut self, item: QueueItem, reserved: usize) {
        let inner = self.0.get_or_insert_default();
        inner.bytes += item.bytes();
        inner.reserved_bytes += reserved;
        if inner.items.is_empty() {
            inner.max_forwarded_bytes = 0;
        }
        if let QueueItem::Leader(request) = &item {
            inner.max_forwarded_bytes = inner.max_forwarded_bytes.max(request.kind.bytes());
        }
        inner.items.push_back(QueueEntry(item, reserved));
    }

    /// Puts a partly processed request back at the front of the queue.
    pub(crate) fn push_front(&mut self, item: QueueItem, reserved: usize) {
        let inner = self.0.get_or_insert_default();
        inner.bytes += item.bytes();
        inner.reserved_bytes += reserved;
        inner.items.push_front(QueueEntry(item, reserved));
    }

    /// Returns whether the first request can be served without waiting for a transaction.
    pub(crate) fn has_ready_request(&self) -> bool {
        matches!(
            self.front(),
            Some(QueueItem::Read { .. } | QueueItem::Reply(_))
        )
    }

    pub(crate) fn front(&self) -> Option<&QueueItem> {
        Some(&self.0.as_ref()?.items.front()?.0)
    }

    pub(crate) fn pop_front(&mut self) -> Option<QueueItem> {
        let inner = self.0.as_mut()?;
        let QueueEntry(item, reserved) = inner.items.pop_front()?;
        inner.bytes -= item.bytes();
        inner.reserved_bytes -= reserved;
        Some(item)
    }

    /// Returns the first queued request if it is a [`LeaderRequest`].
    pub(crate) fn front_leader_request(&self) -> Option<&LeaderRequest> {
        self.front()?.as_leader_request()
    }

    /// Pops the first queued request if it is a sync or a revalidation.
    pub(crate) fn pop_barrier(&mut self) -> Option<Box<LeaderRequest>> {
        self.front_leader_request()
            .filter(|request| request.kind.is_barrier())?;
        match self.pop_front() {
            Some(QueueItem::Leader(request)) => Some(request),
            _ => None,
        }
    }

    /// Returns the last queued write that has been prepared or sent to the leader.
    pub(crate) fn last_write(&self) -> Option<TxnId> {
        let mut items = self.0.as_ref()?.items.iter().rev();
        items.find_map(|item| match &item.0 {
            QueueItem::Write(zxid) => Some(TxnId::Prepared(*zxid)),
            QueueItem::Leader(request) if request.is_sent => match &request.kind {
                LeaderRequestKind::Forward(request) => Some(TxnId::Forwarded(request.cxid)),
                _ => None,
            },
            _ => None,
        })
    }

    /// Returns the session of a queued closeSession request that has not been sent to the leader.
    pub(crate) fn unsent_close_session(&self) -> Option<SessionId> {
        let close = self
            .unsent_writes()
            .find(|write| write.op == OpCode::CLOSE_SESSION);
        close.map(|close| close.session)
    }

    /// Returns the writes that have not been sent to the leader.
    pub(crate) fn unsent_writes(&self) -> impl Iterator<Item = &ForwardedRequest> {
        let items = self.0.iter().flat_map(|inner| &inner.items);
        items.filter_map(|item| match item.0.as_leader_request()? {
            LeaderRequest {
                kind: LeaderRequestKind::Forward(request),
                is_sent: false,
                ..
            } => Some(request),
            _ => None,
        })
    }

    /// Offers the unsent requests to `send` in order, up to and including the first barrier.
    ///
    /// Offers nothing while a previously sent barrier is outstanding. `send` returns whether it
    /// sent the request.
    pub(crate) fn send_leader_requests(
        &mut self,
        mut send: impl FnMut(&LeaderRequestKind) -> bool,
    ) {
        let Some(QueueInner { items, .. }) = self.0.as_deref_mut() else {
            return;
        };
        // Search from the back, which is fast because the few unsent requests are all at the end.
        let is_sent = |item: &QueueEntry| item.0.as_leader_request().is_some_and(|r| r.is_sent);
        let last_sent = items.iter().rposition(is_sent);
        for item in items.range_mut(last_sent.unwrap_or(0)..) {
            if let QueueItem::Leader(request) = &mut item.0 {
                request.is_sent = request.is_sent || send(&request.kind);
                if request.kind.is_barrier() {
                    return;
                }
            }
        }
    }

    /// Drops all queued requests and frees the queue's memory.
    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }
}

#[derive(Debug, Default)]
pub(crate) struct Conn {
    /// The session id. As in the wire protocol, 0 means that there is no session.
    session: SessionId,
    pub(crate) scope: SessionScope,
    /// The negotiated session timeout. Only meaningful once there is a session.
    pub(crate) timeout_ms: i32,
    pub(crate) connect_received: bool,
    /// The handshake's `lastZxidSeen`, if it resumes a session.
    pub(crate) last_zxid_seen: Option<Zxid>,
    /// The first zxid that was unused at the session's previous attach, if the leader knows it.
    pub(crate) previous_attach: Option<Zxid>,
    /// Whether the client sent requests without waiting for the connect response.
    pub(crate) is_pipelined: bool,
    /// Whether this connection may be stale. If so, its writes are rejected.
    ///
    /// The client may have sent those writes before it moved the session to a newer connection.
    pub(crate) may_be_stale: bool,
    /// Whether the connect request included the `readOnly` byte, in which case the response
    /// includes it too.
    pub(crate) wants_read_only: bool,
    /// Whether the handshake arrived in read-only mode. The connection closes when the mode ends.
    pub(crate) is_read_only: bool,
    /// The client's IP identity and any identities that it added with auth packets. Connections
    /// from the same address share one list until they add an identity.
    pub(crate) ids: Arc<[Id]>,
    /// Whether authentication is mandatory and the client has no identity that satisfies it.
    pub(crate) needs_auth: bool,
    /// Whether a failed login has been audited. Further ones are not, so they cannot fill the disk.
    pub(crate) has_failed_login: bool,
    /// Whether the session moves to this connection only once the client has logged in.
    pub(crate) is_attach_deferred: bool,
    pub(crate) has_connect_response: bool,
    pub(crate) sasl_request: Option<Box<PendingSasl>>,
    pub(crate) queue: RequestQueue,
    /// Whether a queued reply will close the connection. If so, only pings are handled.
    pub(crate) is_closing: bool,
    pub(crate) out: BytesMut,
    /// The number of bytes of watch events written to `out` since it was last empty.
    ///
    /// Events are counted separately because, unlike replies, they are not subject to backpressure.
    pub(crate) event_bytes: usize,
    /// The number of bytes that the driver has taken from `out` but not sent yet.
    pub(crate) unsent_bytes: usize,
    pub(crate) dirty: bool,
    pub(crate) close_reason: Option<CloseReason>,
    /// The sequence number of the last notification that has been flushed for this connection.
    pub(crate) last_notification_seq: u64,
    pub(crate) stats: ConnectionStats,
}

impl Conn {
    pub(crate) fn new(ids: Arc<[Id]>, now: Time) -> Self {
        let stats = ConnectionStats {
            established: now,
            last_op: OpCode::NOTIFICATION,
            last_cxid: Xid(-1),
            last_zxid: Zxid(-1),
            last_response: now,
            ..ConnectionStats::default()
        };
        Self {
            ids,
            stats,
            ..Self::default()
        }
    }

    pub(crate) fn session(&self) -> Option<SessionId> {
        (self.session != SessionId(0)).then_some(self.session)
    }

    /// Returns the session, unless this connection may not keep it alive yet.
    pub(crate) fn session_to_renew(&self) -> Option<SessionId> {
        self.session().filter(|_| !self.needs_auth)
    }

    /// Returns whether the client is reconnecting to an existing session and is waiting for the
    /// leader to revalidate it, or for a sync before or after that.
    pub(crate) fn is_reattaching(&self) -> bool {
        use LeaderRequestKind::{Forward, Sync};
        let head = self.queue.front_leader_request();
        head.is_some_and(|head| !matches!(head.kind, Forward(_) | Sync(..)))
    }

    /// Returns whether a request that arrives now was sent before the client could know that the
    /// session is attached to this connection.
    pub(crate) fn is_handshaking(&self) -> bool {
        use LeaderRequestKind::{Revalidate, SyncBeforeRevalidate};
        let head = self.queue.front_leader_request().map(|head| &head.kind);
        !self.has_connect_response || matches!(head, Some(SyncBeforeRevalidate(_) | Revalidate))
    }

    /// Returns whether a ping gets its reply ahead of the queued requests.
    ///
    /// A reconnect's sync waits for other clients' writes, and a write behind it then waits for a
    /// second commit. On slow disks, the client would time out on every attempt.
    pub(crate) fn lets_pings_overtake(&self) -> bool {
        let head = self.queue.front_leader_request();
        let is_delayed = self.is_reattaching() || head.is_some_and(|head| head.is_delayed);
        is_delayed && !self.is_handshaking()
    }

    pub(crate) fn set_session(&mut self, session: SessionId) {
        self.session = session;
    }
}

/// A cache that lets all connections from one IP address share an identity list.
#[derive(Debug, Default)]
pub(crate) struct IpIdentityCache {
    by_addr: BTreeMap<IpAddr, Arc<[Id]>>,
    /// The cache size at which unused entries are pruned.
    prune_threshold: usize,
}

impl IpIdentityCache {
    /// The cache size below which entries are never pruned.
    const MIN_PRUNE_THRESHOLD: usize = 64;

    pub(crate) fn identities(&mut self, peer: IpAddr) -> Arc<[Id]> {
        if self.by_addr.len() >= self.prune_threshold {
            self.by_addr.retain(|_, ids| Arc::strong_count(ids) > 1);
            // Doubling the threshold keeps the amortized cost of pruning constant per connection.
            self.prune_threshold = (2 * self.by_addr.len()).max(Self::MIN_PRUNE_THRESHOLD);
        }
        let ids = self
            .by_addr
            .entry(peer)
            .or_insert_with(|| [ip_identity(peer)].into());
        Arc::clone(ids)
    }
}

/// A SASL request that the driver has yet to evaluate.
pub(crate) struct PendingSasl {
    pub(crate) xid: Xid,
    pub(crate) token: Option<Bytes>,
}

/// The `Debug` output omits the token.
impl std::fmt::Debug for PendingSasl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PendingSasl").field(&self.xid).finish()
    }
}

/// The reason why the server has stopped reading requests from a connection.
///
/// If the pause is caused by the server, the session is kept alive. This cannot keep a dead
/// client's session alive forever, because the pause ends once the client's requests have
/// completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PauseReason {
    /// The server has too many outstanding requests, and this connection is awaiting a reply.
    ServerOverloaded,
    /// The connection has too many requests in flight.
    QueueFull,
    /// The member has no leader. The next leader resets every session's timeout.
    NoLeader,
    /// The client is not reading its replies fast enough.
    ///
    /// The session stays alive as long as the client keeps reading. The server knows that the
    /// client is reading when a previously full socket accepts more data.
    OutputFull,
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn ip_identity_is_shared_while_in_use_and_pruned_afterwards() {
        let mut cache = IpIdentityCache::default();
        let address = |number: u32| IpAddr::V4(Ipv4Addr::from_bits(number));
        let kept = cache.identities(address(0));
        for number in 1..10_000 {
            let ids = cache.identities(address(number));
            assert_eq!(ids[0].id, address(number).to_string());
        }
        assert!(cache.by_addr.len() <= IpIdentityCache::MIN_PRUNE_THRESHOLD);
        assert!(Arc::ptr_eq(&kept, &cache.identities(address(0))));
    }
}
