//! The state of one connection in the engine.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::ForwardedRequest;
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid, Zxid};

use super::watch_ops::PendingSetWatches;
use crate::pipeline::admin::Latency;
use crate::pipeline::quorum::InFlightGuard;
use crate::time::Time;
use crate::tree::acl::ip_identity;

/// Why a connection is to be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// Its first frame was no connect request.
    BadHandshake,
    /// Its client has seen transactions that this server does not have.
    ClientAhead,
    /// Its session was refused.
    SessionRejected,
    /// Its session was attached by another connection.
    SessionMoved,
    /// Its client closed its session.
    SessionClosed,
    /// The server ended its session.
    SessionExpired,
    /// A frame too short for a header.
    BadFrame,
    /// An unknown operation.
    UnknownOperation,
    /// An identity was refused.
    AuthFailed,
    /// Its client does not take its events.
    SlowClient,
    /// No member of the ensemble has led for a while.
    NoLeader,
    /// This member leads, and the configuration leaves clients to the others.
    DedicatedLeader,
    /// The ensemble has another state than this member had.
    StateReplaced,
    /// Its session may have moved to another member while this one had no leader.
    OwnershipUnknown,
    /// It pipelined requests on a handshake that may be older than its session's last reconnect.
    StaleHandshake,
}

/// A request that is not answered yet, in the order of arrival.
#[derive(Debug)]
pub(crate) enum QueueItem {
    /// A transaction; answered when it is applied.
    Write(Zxid),
    /// The end of the session, whose transaction is still to come. The connection ends with it.
    CloseSession,
    /// A request that waits for those before it.
    Read(Bytes, Time),
    /// An answer that is known and waits for those before it.
    Reply(ImmediateReply),
    /// A `setWatches` request that is partly done. It is always the first.
    SetWatches(Box<PendingSetWatches>),
    /// A request to the leader of the ensemble.
    Leader(Box<LeaderRequest>),
}

/// A request to the leader of an ensemble.
#[derive(Debug)]
pub(crate) struct LeaderRequest {
    pub(crate) kind: LeaderRequestKind,
    /// The client's number for it.
    pub(crate) xid: Xid,
    pub(crate) received_at: Time,
    /// Whether the present leader has it.
    pub(crate) is_sent: bool,
    /// Its part in what all clients of this member wait for.
    pub(crate) _in_flight: InFlightGuard,
}

/// What the leader is asked.
#[derive(Debug)]
pub(crate) enum LeaderRequestKind {
    /// For a transaction.
    Forward(ForwardedRequest),
    /// Whether it still leads: a `sync`, with its number and its body.
    Sync(u64, Bytes),
    /// Whether this session lives, which wants to go on here.
    Revalidate,
    /// The sync, with its number, that follows a revalidation by Apache ZooKeeper's leader.
    RevalidateSync(u64),
}

impl QueueItem {
    fn bytes(&self) -> usize {
        match self {
            Self::Read(frame, _) => frame.len(),
            Self::SetWatches(set_watches) => set_watches.bytes(),
            Self::Leader(leader_request) => match &leader_request.kind {
                LeaderRequestKind::Forward(request) => request.body.len(),
                LeaderRequestKind::Sync(_, body) => body.len(),
                LeaderRequestKind::Revalidate | LeaderRequestKind::RevalidateSync(_) => 0,
            },
            Self::Write(_) | Self::CloseSession | Self::Reply(_) => 0,
        }
    }
}

/// An item, and how many bytes its reply may take.
#[derive(Debug)]
struct QueueEntry(QueueItem, usize);

/// An answer that depends on no node.
#[derive(Debug)]
pub(crate) struct ImmediateReply {
    pub(crate) xid: Xid,
    /// `None` for the last transaction applied when it is sent.
    pub(crate) zxid: Option<Zxid>,
    pub(crate) err: ErrorCode,
    pub(crate) body: &'static [u8],
    /// The connection ends with it.
    pub(crate) close: Option<CloseReason>,
}

/// Requests that are not answered yet. Most connections have none, so the queue is allocated only when it is needed.
#[derive(Debug, Default)]
pub(crate) struct RequestQueue(Option<Box<QueueInner>>);

#[derive(Debug, Default)]
struct QueueInner {
    items: VecDeque<QueueEntry>,
    /// Bytes of the reads.
    bytes: usize,
    /// Bytes that the replies may take.
    reserved_bytes: usize,
}

impl RequestQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.items.len())
    }

    /// Bytes of the reads that wait.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.bytes)
    }

    /// Bytes that the replies may take.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.reserved_bytes)
    }

    /// Adds a request whose reply takes no more than `reserved` bytes.
    pub(crate) fn push_back(&mut self, item: QueueItem, reserved: usize) {
        let inner = self.0.get_or_insert_default();
        inner.bytes += item.bytes();
        inner.reserved_bytes += reserved;
        inner.items.push_back(QueueEntry(item, reserved));
    }

    /// As [`push_back`](Self::push_back), for a request that is begun and not done.
    pub(crate) fn push_front(&mut self, item: QueueItem, reserved: usize) {
        let inner = self.0.get_or_insert_default();
        inner.bytes += item.bytes();
        inner.reserved_bytes += reserved;
        inner.items.push_front(QueueEntry(item, reserved));
    }

    /// Whether the first is a request that waits for no transaction.
    pub(crate) fn has_ready_request(&self) -> bool {
        matches!(
            self.front(),
            Some(QueueItem::Read(..) | QueueItem::Reply(_))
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

    /// The first, if it is a request to the leader.
    pub(crate) fn front_leader_request(&self) -> Option<&LeaderRequest> {
        match self.front() {
            Some(QueueItem::Leader(leader_request)) => Some(leader_request),
            _ => None,
        }
    }

    /// Takes the first, if it is this request to the leader.
    pub(crate) fn pop_leader_request_if(
        &mut self,
        predicate: impl FnOnce(&LeaderRequest) -> bool,
    ) -> Option<LeaderRequest> {
        if !self.front_leader_request().is_some_and(predicate) {
            return None;
        }
        match self.pop_front() {
            Some(QueueItem::Leader(leader_request)) => Some(*leader_request),
            _ => None,
        }
    }

    /// The session whose end the leader is asked for, and whether the present leader has the request.
    pub(crate) fn pending_close_session(&self) -> Option<(SessionId, bool)> {
        let items = &self.0.as_ref()?.items;
        items.iter().find_map(|item| match &item.0 {
            QueueItem::Leader(leader_request) => match &leader_request.kind {
                LeaderRequestKind::Forward(request) if request.op == OpCode::CLOSE_SESSION => {
                    Some((request.session, leader_request.is_sent))
                }
                _ => None,
            },
            _ => None,
        })
    }

    /// Requests that the present leader does not have, and may have now: in order, up to the first that others have to wait for.
    pub(crate) fn sendable_leader_requests(&mut self) -> impl Iterator<Item = &mut LeaderRequest> {
        let items = self.0.as_mut().map(|inner| &mut inner.items);
        let first = items.as_ref().map_or(0, |items| {
            // What is sent comes first, so the search from the end is short.
            let is_sent = |item: &QueueEntry| match &item.0 {
                QueueItem::Leader(leader_request) => leader_request.is_sent,
                _ => false,
            };
            let last_sent = items.iter().rposition(is_sent);
            match last_sent {
                Some(last) if is_barrier(&items[last].0) => items.len(),
                Some(last) => last + 1,
                None => 0,
            }
        });
        let rest = items
            .into_iter()
            .flat_map(move |items| items.range_mut(first..));
        let leader_request = rest.filter_map(|item| match &mut item.0 {
            QueueItem::Leader(leader_request) => Some(&mut **leader_request),
            _ => None,
        });
        let mut after_barrier = false;
        leader_request.take_while(move |leader_request| {
            let is_blocked = after_barrier;
            after_barrier |= !matches!(leader_request.kind, LeaderRequestKind::Forward(_));
            !is_blocked
        })
    }

    /// There is another leader, who has nothing of it.
    pub(crate) fn mark_all_unsent(&mut self) {
        let items = self.0.iter_mut().flat_map(|inner| &mut inner.items);
        for item in items {
            if let QueueItem::Leader(leader_request) = &mut item.0 {
                leader_request.is_sent = false;
            }
        }
    }

    /// Forgets what waits, and gives its room back.
    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }
}

/// Whether what comes behind it is sent when it is answered: on a leader, a later transaction could overtake it.
fn is_barrier(item: &QueueItem) -> bool {
    matches!(item, QueueItem::Leader(leader_request) if !matches!(leader_request.kind, LeaderRequestKind::Forward(_)))
}

#[derive(Debug)]
pub(crate) struct Conn {
    /// 0 without one, as on the wire.
    session: SessionId,
    /// The negotiated timeout in milliseconds; meaningful with a session.
    pub(crate) timeout_ms: i32,
    pub(crate) connect_received: bool,
    /// The handshake's `lastZxidSeen`.
    pub(crate) last_zxid_seen: Zxid,
    /// Whether the client sent more without waiting for the connect response.
    pub(crate) is_pipelined: bool,
    /// Whether its writes may predate another connection of its session, and must be rejected.
    pub(crate) may_be_stale: bool,
    /// Whether the connect request had the read-only byte, so that the response has it too.
    pub(crate) wants_read_only: bool,
    /// The identities of the client: its address, and those that it added. Connections from the same address share the list.
    pub(crate) ids: Arc<[Id]>,
    pub(crate) queue: RequestQueue,
    /// Whether an answer in the queue ends the connection. Later requests are ignored.
    pub(crate) is_closing: bool,
    pub(crate) out: BytesMut,
    /// Bytes of `out` that are events, since it was empty: these cannot wait.
    pub(crate) event_bytes: usize,
    /// Bytes that the driver took from `out` and could not send yet.
    pub(crate) unsent_bytes: usize,
    pub(crate) dirty: bool,
    pub(crate) close_reason: Option<CloseReason>,
    /// The last write it asked for.
    pub(crate) last_write: Zxid,
    /// The number of the last notification that this connection was told of.
    pub(crate) last_notification_seq: u64,
    pub(crate) established: Time,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    pub(crate) last_op: OpCode,
    pub(crate) last_cxid: Xid,
    pub(crate) last_zxid: Zxid,
    pub(crate) last_response: Time,
    pub(crate) last_latency: u32,
    pub(crate) latency: Latency,
}

impl Conn {
    pub(crate) fn new(ids: Arc<[Id]>, now: Time) -> Self {
        Self {
            session: SessionId(0),
            timeout_ms: 0,
            connect_received: false,
            last_zxid_seen: Zxid(0),
            is_pipelined: false,
            may_be_stale: false,
            wants_read_only: false,
            ids,
            queue: RequestQueue::default(),
            is_closing: false,
            out: BytesMut::new(),
            event_bytes: 0,
            unsent_bytes: 0,
            dirty: false,
            close_reason: None,
            last_write: Zxid(0),
            last_notification_seq: 0,
            established: now,
            received: 0,
            sent: 0,
            last_op: OpCode::NOTIFICATION,
            last_cxid: Xid(-1),
            last_zxid: Zxid(-1),
            last_response: now,
            last_latency: 0,
            latency: Latency::default(),
        }
    }

    pub(crate) fn session(&self) -> Option<SessionId> {
        (self.session != SessionId(0)).then_some(self.session)
    }

    /// Returns whether a handshake for an existing session waits for the leader.
    pub(crate) fn is_reattaching(&self) -> bool {
        let kind = self.queue.front_leader_request().map(|kind| &kind.kind);
        matches!(
            kind,
            Some(LeaderRequestKind::Revalidate | LeaderRequestKind::RevalidateSync(_))
        )
    }

    pub(crate) fn set_session(&mut self, session: SessionId) {
        self.session = session;
    }
}

/// What connections are by their address alone: one list for all of the same address.
#[derive(Debug, Default)]
pub(crate) struct IpIdentityCache {
    by_addr: BTreeMap<IpAddr, Arc<[Id]>>,
    /// How many may be there before those that nobody uses are looked for.
    prune_threshold: usize,
}

impl IpIdentityCache {
    /// Lists kept without looking whether they are used.
    const MIN_PRUNE_THRESHOLD: usize = 64;

    pub(crate) fn identities(&mut self, peer: IpAddr) -> Arc<[Id]> {
        if self.by_addr.len() >= self.prune_threshold {
            self.by_addr.retain(|_, ids| Arc::strong_count(ids) > 1);
            // Not again before as many came as there are, so the search costs each of them a constant.
            self.prune_threshold = (2 * self.by_addr.len()).max(Self::MIN_PRUNE_THRESHOLD);
        }
        let ids = self
            .by_addr
            .entry(peer)
            .or_insert_with(|| [ip_identity(peer)].into());
        Arc::clone(ids)
    }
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
