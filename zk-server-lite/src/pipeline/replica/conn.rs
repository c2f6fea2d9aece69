//! The state of one connection in the engine.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::ForwardedRequest;
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid, Zxid};

use super::watch_ops::Registration;
use crate::pipeline::admin::Latency;
use crate::pipeline::membership::Share;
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
    SessionRefused,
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
    NotReading,
    /// No member of the ensemble has led for a while.
    NoLeader,
    /// This member leads, and the configuration leaves clients to the others.
    LeadsOnly,
    /// The ensemble has another state than this member had.
    Replaced,
    /// Its session may have moved to another member while this one had no leader.
    OwnershipUnknown,
    /// It pipelined requests on a handshake that may be older than its session's last reconnect.
    StaleHandshake,
}

/// A request that is not answered yet, in the order of arrival.
#[derive(Debug)]
pub(crate) enum Item {
    /// A transaction; answered when it is applied.
    Write(Zxid),
    /// The end of the session, whose transaction is still to come. The connection ends with it.
    End,
    /// A request that waits for those before it.
    Read(Bytes, Time),
    /// An answer that is known and waits for those before it.
    Answer(Answer),
    /// A `setWatches` request that is partly done. It is always the first.
    Registration(Box<Registration>),
    /// A request to the leader of the ensemble.
    Asked(Box<Asked>),
}

/// A request to the leader of an ensemble.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) what: What,
    /// The client's number for it.
    pub(crate) xid: Xid,
    pub(crate) received: Time,
    /// Whether the present leader has it.
    pub(crate) is_sent: bool,
    /// Its part in what all clients of this member wait for.
    pub(crate) _share: Share,
}

/// What the leader is asked.
#[derive(Debug)]
pub(crate) enum What {
    /// For a transaction.
    Request(ForwardedRequest),
    /// Whether it still leads: a `sync`, with its number and its body.
    Sync(u64, Bytes),
    /// Whether this session lives, which wants to go on here.
    Session,
    /// The sync, with its number, that follows a revalidation by Apache ZooKeeper's leader.
    SessionSync(u64),
}

impl Item {
    fn bytes(&self) -> usize {
        match self {
            Self::Read(frame, _) => frame.len(),
            Self::Registration(rest) => rest.bytes(),
            Self::Asked(asked) => match &asked.what {
                What::Request(request) => request.body.len(),
                What::Sync(_, body) => body.len(),
                What::Session | What::SessionSync(_) => 0,
            },
            Self::Write(_) | Self::End | Self::Answer(_) => 0,
        }
    }
}

/// An item, and how many bytes its reply may take.
#[derive(Debug)]
struct Promised(Item, usize);

/// An answer that depends on no node.
#[derive(Debug)]
pub(crate) struct Answer {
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
pub(crate) struct Queue(Option<Box<Waiting>>);

#[derive(Debug, Default)]
struct Waiting {
    items: VecDeque<Promised>,
    /// Bytes of the reads.
    bytes: usize,
    /// Bytes that the replies may take.
    promised: usize,
}

impl Queue {
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |waiting| waiting.items.len())
    }

    /// Bytes of the reads that wait.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |waiting| waiting.bytes)
    }

    /// Bytes that the replies may take.
    pub(crate) fn promised(&self) -> usize {
        self.0.as_ref().map_or(0, |waiting| waiting.promised)
    }

    /// Adds a request whose reply takes no more than `promised` bytes.
    pub(crate) fn push_back(&mut self, item: Item, promised: usize) {
        let waiting = self.0.get_or_insert_default();
        waiting.bytes += item.bytes();
        waiting.promised += promised;
        waiting.items.push_back(Promised(item, promised));
    }

    /// As [`push_back`](Self::push_back), for a request that is begun and not done.
    pub(crate) fn push_front(&mut self, item: Item, promised: usize) {
        let waiting = self.0.get_or_insert_default();
        waiting.bytes += item.bytes();
        waiting.promised += promised;
        waiting.items.push_front(Promised(item, promised));
    }

    /// Whether the first is a request that waits for no transaction.
    pub(crate) fn has_request(&self) -> bool {
        matches!(self.front(), Some(Item::Read(..) | Item::Answer(_)))
    }

    pub(crate) fn front(&self) -> Option<&Item> {
        Some(&self.0.as_ref()?.items.front()?.0)
    }

    pub(crate) fn pop_front(&mut self) -> Option<Item> {
        let waiting = self.0.as_mut()?;
        let Promised(item, promised) = waiting.items.pop_front()?;
        waiting.bytes -= item.bytes();
        waiting.promised -= promised;
        Some(item)
    }

    /// The first, if it is a request to the leader.
    pub(crate) fn asked(&self) -> Option<&Asked> {
        match self.front() {
            Some(Item::Asked(asked)) => Some(asked),
            _ => None,
        }
    }

    /// Takes the first, if it is this request to the leader.
    pub(crate) fn take_asked(&mut self, is_it: impl FnOnce(&Asked) -> bool) -> Option<Asked> {
        if !self.asked().is_some_and(is_it) {
            return None;
        }
        match self.pop_front() {
            Some(Item::Asked(asked)) => Some(*asked),
            _ => None,
        }
    }

    /// The session whose end the leader is asked for, and whether the present leader has the request.
    pub(crate) fn farewell(&self) -> Option<(SessionId, bool)> {
        let items = &self.0.as_ref()?.items;
        items.iter().find_map(|item| match &item.0 {
            Item::Asked(asked) => match &asked.what {
                What::Request(request) if request.op == OpCode::CLOSE_SESSION => {
                    Some((request.session, asked.is_sent))
                }
                _ => None,
            },
            _ => None,
        })
    }

    /// Requests that the present leader does not have, and may have now: in order, up to the first that others have to wait for.
    pub(crate) fn unsent(&mut self) -> impl Iterator<Item = &mut Asked> {
        let items = self.0.as_mut().map(|waiting| &mut waiting.items);
        let first = items.as_ref().map_or(0, |items| {
            // What is sent comes first, so the search from the end is short.
            let is_sent = |item: &Promised| match &item.0 {
                Item::Asked(asked) => asked.is_sent,
                _ => false,
            };
            let sent = items.iter().rposition(is_sent);
            match sent {
                Some(last) if is_barrier(&items[last].0) => items.len(),
                Some(last) => last + 1,
                None => 0,
            }
        });
        let rest = items
            .into_iter()
            .flat_map(move |items| items.range_mut(first..));
        let asked = rest.filter_map(|item| match &mut item.0 {
            Item::Asked(asked) => Some(&mut **asked),
            _ => None,
        });
        let mut waits = false;
        asked.take_while(move |asked| {
            let before = waits;
            waits |= !matches!(asked.what, What::Request(_));
            !before
        })
    }

    /// There is another leader, who has nothing of it.
    pub(crate) fn unask(&mut self) {
        let items = self.0.iter_mut().flat_map(|waiting| &mut waiting.items);
        for item in items {
            if let Item::Asked(asked) = &mut item.0 {
                asked.is_sent = false;
            }
        }
    }

    /// Forgets what waits, and gives its room back.
    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }
}

/// Whether what comes behind it is sent when it is answered: on a leader, a later transaction could overtake it.
fn is_barrier(item: &Item) -> bool {
    matches!(item, Item::Asked(asked) if !matches!(asked.what, What::Request(_)))
}

#[derive(Debug)]
pub(crate) struct Conn {
    /// 0 without one, as on the wire.
    session: SessionId,
    /// The negotiated timeout in milliseconds; meaningful with a session.
    pub(crate) timeout_ms: i32,
    pub(crate) handshaken: bool,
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
    pub(crate) queue: Queue,
    /// Whether an answer in the queue ends the connection. Later requests are ignored.
    pub(crate) ending: bool,
    pub(crate) out: BytesMut,
    /// Bytes of `out` that are events, since it was empty: these cannot wait.
    pub(crate) events: usize,
    /// Bytes that the driver took from `out` and could not send yet.
    pub(crate) unsent: usize,
    pub(crate) dirty: bool,
    pub(crate) close: Option<CloseReason>,
    /// The last write it asked for.
    pub(crate) last_write: Zxid,
    /// The number of the last notification that this connection was told of.
    pub(crate) notified: u64,
    pub(crate) since: Time,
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
            handshaken: false,
            last_zxid_seen: Zxid(0),
            is_pipelined: false,
            may_be_stale: false,
            wants_read_only: false,
            ids,
            queue: Queue::default(),
            ending: false,
            out: BytesMut::new(),
            events: 0,
            unsent: 0,
            dirty: false,
            close: None,
            last_write: Zxid(0),
            notified: 0,
            since: now,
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
        let asked = self.queue.asked().map(|asked| &asked.what);
        matches!(asked, Some(What::Session | What::SessionSync(_)))
    }

    pub(crate) fn set_session(&mut self, session: SessionId) {
        self.session = session;
    }
}

/// What connections are by their address alone: one list for all of the same address.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    lists: BTreeMap<IpAddr, Arc<[Id]>>,
    /// How many may be there before those that nobody uses are looked for.
    room: usize,
}

impl Addresses {
    /// Lists kept without looking whether they are used.
    const ROOM: usize = 64;

    pub(crate) fn identities(&mut self, peer: IpAddr) -> Arc<[Id]> {
        if self.lists.len() >= self.room {
            self.lists.retain(|_, list| Arc::strong_count(list) > 1);
            // Not again before as many came as there are, so the search costs each of them a constant.
            self.room = (2 * self.lists.len()).max(Self::ROOM);
        }
        let list = self
            .lists
            .entry(peer)
            .or_insert_with(|| [ip_identity(peer)].into());
        Arc::clone(list)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn an_address_has_one_list_as_long_as_somebody_uses_it() {
        let mut addresses = Addresses::default();
        let address = |number: u32| IpAddr::V4(Ipv4Addr::from_bits(number));
        let kept = addresses.identities(address(0));
        for number in 1..10_000 {
            let ids = addresses.identities(address(number));
            assert_eq!(ids[0].id, address(number).to_string());
        }
        assert!(addresses.lists.len() <= Addresses::ROOM);
        assert!(Arc::ptr_eq(&kept, &addresses.identities(address(0))));
    }
}
