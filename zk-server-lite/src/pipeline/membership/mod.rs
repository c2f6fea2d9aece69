//! A server as a member of an ensemble.
//!
//! Whatever a client wants to change goes to the leader, at whichever member the client is, and also if this one leads. The leader's
//! preparation makes a transaction of it. When the ensemble has agreed on the transaction, it comes to every member, which applies it;
//! the member of the client answers it. `zk_zab::Member` decides who leads and what is agreed; here is what its outputs mean for
//! clients, sessions and the tree.
//!
//! The driver passes on what other members and the disk say as [`PeerEvent`]s, and executes [`Order`]s.
//!
//! # Clients while nobody leads
//!
//! Connections stay open but are not read, not even for pings. Once there is a leader, those whose
//! session may have moved are closed (see `sessions`). The others resend their pending requests,
//! unless the transaction has committed by then. If there is no leader for
//! [`leader_wait`](EngineConfig::leader_wait), all are closed, so that clients try other members.

mod asked;
mod image;
mod requests;
mod sessions;
#[cfg(test)]
mod tests;

pub(super) use asked::Share;
pub use image::{BadImage, ImageReader};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{Notification, QuorumMessage, ServerId};
use zk_proto::txn::{SnapshotDigest, decode_txn};
use zk_proto::{OpCode, SessionId, Zxid};
use zk_zab::{Followers, Link, Member, Output, Role, Ticket, Txn, Write};

use super::preparation::outstanding::{Load, Operation, Outstanding};
use super::preparation::{Moment, Preparation, Prepared};
use super::replica::Replica;
use super::replica::conn::CloseReason;
use super::{Append, Budget, ConnId, Database, Engine, EngineConfig};
use crate::session::ids::SessionIds;
use crate::time::Time;
use image::ImageWriter;

/// What happens to a member beside its clients.
#[derive(Debug)]
pub enum PeerEvent {
    /// There is a connection between the election ports of this member and ours, or there is none any more.
    Connected(ServerId, bool),
    /// The member said so on the election port.
    Vote(ServerId, Notification),
    /// A connection to our quorum port, or one that was [dialled](Order::Dial).
    Linked(Link),
    /// There is no such connection any more, or it could not be made.
    Unlinked(Link),
    /// This came on the quorum port.
    Message(Link, QuorumMessage),
    /// The connection has taken a [piece of an image](Order::Image), and can take the next one; or one has come on it.
    ImageGoesOn(Link),
    /// The image behind a [`Snap`](QuorumMessage::Snap), read to its end with an [`ImageReader`].
    Image(Link, Box<Database>),
    /// This write and all before it are durable.
    Written(Ticket),
    /// The answer to [`Order::ReadLog`]: transactions, and the one before them; `None` if the log does not have them.
    LogRead(Link, Option<(Zxid, Vec<Txn>)>),
    /// The answer to [`Order::Rebuild`].
    Rebuilt(Box<Database>),
}

/// What a member wants to have done. The order counts for each connection and for the disk.
#[derive(Debug)]
pub enum Order {
    /// Tell this member, on the election port.
    Vote(ServerId, Notification),
    /// Connect to the quorum port of this member.
    Dial(Link, ServerId),
    /// Send this.
    Send(Link, QuorumMessage),
    /// Send this piece of an image of the tree. The next one is made when [`PeerEvent::ImageGoesOn`] says that the connection has taken it, so that
    /// there is only one in memory.
    Image(Link, Bytes),
    /// Read what comes behind this transaction in the log, as much as is good at once, for this connection. If the last is true, an image may take
    /// its place.
    ReadLog(Link, Zxid, bool),
    /// End this connection, once everything is sent.
    Close(Link),
    /// Write this, and say when it is durable.
    Write(Ticket, Write),
    /// Read the state from the disk, once everything is written.
    Rebuild,
    /// The member has this role now.
    Role(Role),
    /// Tell whoever reads the server's log why the member looks for a leader.
    Note(&'static str),
    /// Tell them that after this transaction the tree was not what the leader had, for the first time.
    Differs(Zxid),
}

/// What waits for a sync.
#[derive(Debug, Clone, Copy)]
enum Barrier {
    /// The request at the front of this connection's queue.
    Client(ConnId),
    /// On a leader: the reply to a member that takes over this session.
    Move(Link, SessionId),
    /// On a leader: the reply to a member that revalidates an unknown session.
    UnknownSession(Link, SessionId),
}

/// The part of the engine that only a member of an ensemble has.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(super) zab: Member,
    /// Whether there is a leader, and this member serves.
    serves: bool,
    /// This member leads, and the configuration leaves clients to the others.
    leads_only: bool,
    /// Since when there is no leader.
    looks_since: Time,
    /// What the member has decided and is not done yet.
    coming: VecDeque<Output>,
    orders: Vec<Order>,
    /// Nothing goes on before the disk was read.
    rebuilds: bool,
    /// How often the state was to be replaced, wholly or in part.
    replaced: u64,
    /// The state is known to be another one than the leader's.
    differs: bool,
    /// The state may have something of transactions that come to be applied again, so that digests do not count.
    is_fuzzy: bool,
    /// States that were read from leaders and are to take the place of the present one, in this order.
    read: VecDeque<Box<Database>>,
    /// Images that learners are being sent.
    images: BTreeMap<Link, ImageWriter>,
    requests: requests::Numbers,
    asked: asked::AllAsked,
    /// What waits for each sync, by its number.
    syncs: BTreeMap<u64, Barrier>,
    /// Who waits to hear whether its session lives, in the order in which the leader was asked.
    revalidates: BTreeMap<SessionId, VecDeque<ConnId>>,
    /// While connections are resumed after an election: the last one so far.
    resuming: Option<Option<ConnId>>,
    /// The sync that has to be answered before this member serves: what was forwarded before, and has not come by then, never will (Q7).
    begins_with: Option<u64>,
    /// Who speaks for each session, on a leader.
    owners: BTreeMap<SessionId, Link>,
    /// On a leader: sessions that are being ended, and who waits to hear of it.
    ending: BTreeSet<(SessionId, Link)>,
    /// On a leader: the members that wait to attach each session. The first one's move is in progress.
    attaching: BTreeMap<SessionId, Vec<Link>>,
    prepared: Vec<Append>,
    /// What is known of a transaction that was not prepared here.
    logged: VecDeque<Operation>,
    nothing: Outstanding,
}

impl Engine {
    /// Starts as a member of an ensemble, with the state that was loaded. It may have an end that the others do not know; the leader
    /// will tell.
    #[must_use]
    pub fn join(config: EngineConfig, mut database: Database, zab: Member, now: Time) -> Self {
        database.settle_as_member();
        database.tree.show_config(zab.config());
        let has_mismatch = database.digest_mismatch().is_some();
        let Database {
            tree,
            sessions,
            former,
            ..
        } = database;
        let known = former.into_iter().chain(sessions.keys().copied());
        let session_ids = SessionIds::new(config.server_id, config.session_start, &known.collect());
        let requests = requests::Numbers::new(config.session_start);
        let config = Arc::new(config);
        let mut engine = Self {
            safe: tree.last_zxid(),
            replica: Replica::new(Arc::clone(&config), tree, sessions, session_ids),
            preparation: None,
            looking: None,
            membership: Some(Box::new(Membership {
                zab,
                serves: false,
                leads_only: false,
                looks_since: now,
                coming: VecDeque::new(),
                orders: Vec::new(),
                rebuilds: false,
                replaced: 0,
                differs: false,
                is_fuzzy: true,
                read: VecDeque::new(),
                images: BTreeMap::new(),
                requests,
                asked: asked::AllAsked::default(),
                syncs: BTreeMap::new(),
                revalidates: BTreeMap::new(),
                resuming: None,
                begins_with: None,
                owners: BTreeMap::new(),
                ending: BTreeSet::new(),
                attaching: BTreeMap::new(),
                prepared: Vec::new(),
                logged: VecDeque::from([Operation::Logged]),
                nothing: Outstanding::default(),
            })),
            config,
        };
        engine.replica.counters.digest_mismatches = has_mismatch.into();
        engine.replica.moves.reset(engine.safe);
        engine.listen_to_member();
        engine
    }

    /// Something happened beside the clients. `wall_ms` is the wall clock in milliseconds, for the transactions.
    pub fn peer(&mut self, event: PeerEvent, now: Time, wall_ms: i64) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        let (zab, at) = (&mut membership.zab, since_start(now));
        let event = match event {
            // Once it is acknowledged it has to be applied.
            PeerEvent::Message(link, message) if !is_readable(&message) => {
                let reason = "the leader has sent a transaction that cannot be read";
                membership
                    .orders
                    .extend([Order::Note(reason), Order::Close(link)]);
                PeerEvent::Unlinked(link)
            }
            event => event,
        };
        match event {
            PeerEvent::Connected(peer, is_up) => zab.connected(at, peer, is_up),
            PeerEvent::Vote(from, said) => zab.receive_vote(at, from, &said),
            PeerEvent::Linked(link) => zab.linked(at, link),
            PeerEvent::Unlinked(link) => {
                membership.images.remove(&link);
                zab.unlinked(at, link);
            }
            PeerEvent::ImageGoesOn(link) => {
                zab.image_goes_on(at, link);
                self.send_piece(link, now);
            }
            PeerEvent::Message(link, message) => zab.receive(at, link, message),
            PeerEvent::Image(link, database) => {
                if zab.image_read(at, link) {
                    membership.read.push_back(database);
                }
            }
            PeerEvent::Written(ticket) => zab.written(at, ticket),
            PeerEvent::LogRead(link, Some((floor, txns))) => zab.log_read(at, link, floor, txns),
            PeerEvent::LogRead(link, None) => zab.log_lacks(at, link),
            PeerEvent::Rebuilt(database) => {
                membership.rebuilds = false;
                self.replace_state(*database);
            }
        }
        self.go_on_as_member(Moment { now, wall_ms });
    }

    /// A number for a connection that another member has made to our quorum port.
    pub fn next_link(&mut self) -> Option<Link> {
        let membership = self.membership.as_mut()?;
        Some(membership.zab.next_link())
    }

    /// What this member does in its ensemble; `None` if it stands alone.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        let membership = self.membership.as_ref()?;
        Some(membership.zab.role())
    }

    /// What this server is, as Apache ZooKeeper names it in its answers to four-letter words.
    #[must_use]
    pub fn mode(&self) -> &'static str {
        match self
            .membership
            .as_ref()
            .map(|member| (member.zab.role(), member.zab.is_voter()))
        {
            None => "standalone",
            Some((Role::Leading(_), _)) => "leader",
            Some((_, true)) => "follower",
            Some((_, false)) => "observer",
        }
    }

    /// Whether this member waits for an image on this connection. If not, what has come of one can be forgotten.
    #[must_use]
    pub fn expects_image(&self, link: Link) -> bool {
        let membership = self.membership.as_ref();
        membership.is_some_and(|member| member.zab.expects_image(link))
    }

    /// Who follows this server; `None` if it leads nobody.
    #[must_use]
    pub fn followers(&self) -> Option<Followers> {
        self.membership.as_ref()?.zab.followers()
    }

    /// Whether this server answers clients. A member does while there is a leader.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.membership.as_ref().is_none_or(|member| member.serves)
    }

    /// How often the state was replaced by another one, as a leader wants it. A snapshot must not hold some of both.
    #[must_use]
    pub fn replaced(&self) -> u64 {
        self.membership.as_ref().map_or(0, |member| member.replaced)
    }

    /// Whether the tree is about to be replaced: the files have another state by now, or will have it soon. A snapshot of the old tree would be
    /// read again in place of that state.
    #[must_use]
    pub fn is_being_replaced(&self) -> bool {
        let replaces = |output: &Output| matches!(output, Output::Rebuild | Output::UseImage);
        self.membership
            .as_ref()
            .is_some_and(|member| member.rebuilds || member.coming.iter().any(replaces))
    }

    /// Whether a client waits for what the leader has to say: to a request, or, with requests that are not read yet, to whether its session
    /// lives.
    #[must_use]
    pub fn waits_for_leader(&self) -> bool {
        let membership = self.membership.as_ref();
        let mut conns = self.replica.conns.values();
        membership.is_some_and(|member| !member.revalidates.is_empty())
            || conns.any(|state| state.queue.asked().is_some())
    }

    /// What is to be done for the member, in order, since the last call.
    pub fn take_orders(&mut self, into: &mut Vec<Order>) {
        if let Some(membership) = &mut self.membership {
            into.append(&mut membership.orders);
        }
    }

    /// Takes over what the member has decided.
    pub(super) fn listen_to_member(&mut self) {
        if let Some(membership) = &mut self.membership {
            while let Some(output) = membership.zab.next_output() {
                membership.coming.push_back(output);
            }
        }
    }

    /// Does a piece of what the member has decided.
    pub(super) fn go_on_as_member(&mut self, at: Moment) {
        if self.membership.is_none() {
            return;
        }
        self.propose_prepared();
        let budget = Budget::of(self.config.piece, self.work());
        while !budget.is_spent(self.work()) && self.member_next(at) {}
    }

    /// Whether the member has decided something that can be done now.
    pub(super) fn is_behind_as_member(&self) -> bool {
        let membership = self.membership.as_deref();
        membership.is_some_and(|member| {
            !member.rebuilds && !member.coming.is_empty() || member.resuming.is_some()
        })
    }

    /// When [`tick_as_member`](Self::tick_as_member) has something to do; `None` if this server stands alone.
    #[must_use]
    pub fn member_deadline(&self) -> Option<Time> {
        let membership = self.membership.as_ref()?;
        let patience = (!membership.serves && !self.replica.conns.is_empty())
            .then(|| membership.gives_up(&self.config));
        let member = membership.zab.wakes().map(Time::after);
        member.into_iter().chain(patience).min()
    }

    /// Time has passed between the members. All that others have said has to be told before: who hears the time first gives others up whose
    /// messages wait.
    pub fn tick_as_member(&mut self, now: Time, wall_ms: i64) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        membership.zab.tick(since_start(now));
        if !membership.serves && now >= membership.gives_up(&self.config) {
            // Again when as much time has passed: others may have connected.
            membership.looks_since = now;
            let reason = match membership.leads_only {
                true => CloseReason::LeadsOnly,
                false => CloseReason::NoLeader,
            };
            self.close_all(reason);
        }
        self.go_on_as_member(Moment { now, wall_ms });
    }

    fn close_all(&mut self, reason: CloseReason) {
        let conns: Vec<_> = self.replica.conns.keys().copied().collect();
        for conn in conns {
            self.replica.close(conn, reason);
        }
    }

    /// Does the next thing that the member has decided. False if there is none.
    fn member_next(&mut self, at: Moment) -> bool {
        // Requests that waited for a transaction are answered before the next one is applied.
        if self.serve_next(at.now) || self.resume_next(at.now) {
            return true;
        }
        self.listen_to_member();
        let Some(membership) = &mut self.membership else {
            return false;
        };
        if membership.rebuilds {
            return false;
        }
        if matches!(membership.coming.front(), Some(Output::Deliver(_)))
            // What a connection asked before its write is done before it, and sees nothing of it.
            && (self.register_next() || self.has_much_to_tell() && self.replica.notify_next())
        {
            return true;
        }
        let Some(membership) = &mut self.membership else {
            return false;
        };
        let Some(output) = membership.coming.pop_front() else {
            return false;
        };
        self.replica.work.add(1, 0);
        match output {
            Output::Vote(to, said) => membership.orders.push(Order::Vote(to, said)),
            Output::Dial(link, to) => membership.orders.push(Order::Dial(link, to)),
            Output::Send(link, message) => membership.orders.push(Order::Send(link, message)),
            Output::ReadLog(link, last, or_image) => {
                membership.orders.push(Order::ReadLog(link, last, or_image));
            }
            Output::Over(reason) => membership.orders.push(Order::Note(reason)),
            Output::Close(link) => {
                membership.images.remove(&link);
                membership.orders.push(Order::Close(link));
            }
            Output::Write(ticket, write) => {
                if matches!(write, Write::Truncate(_) | Write::Install(_)) {
                    membership.replaced += 1;
                }
                membership.orders.push(Order::Write(ticket, write));
            }
            Output::SendImage(link) => {
                let image = ImageWriter::begin(&self.replica);
                membership.images.insert(link, image);
                self.send_piece(link, at.now);
            }
            Output::Deliver(txn) => self.deliver(txn, at.now),
            Output::Rebuild => {
                membership.rebuilds = true;
                membership.orders.push(Order::Rebuild);
            }
            Output::UseImage => {
                if let Some(image) = membership.read.pop_front() {
                    self.replace_state(*image);
                }
            }
            Output::Role(role) => self.take_role(role, at.now),
            Output::Asked { from, request } => self.prepare_for(from, &request, at),
            Output::Synced(number) => self.synced(number, at),
            Output::Revalidate(from, session) => self.answer_revalidation(from, session, at),
            Output::Revalidated(session, lives) => self.revalidated(session, lives, at.now),
            Output::Touched(sessions) => {
                for session in sessions {
                    self.heard(session.id, session.timeout, at.now);
                }
            }
        }
        self.propose_prepared();
        self.listen_to_member();
        true
    }

    /// Makes the next piece of an image, if that learner is sent one. All others can ask for something between two pieces.
    fn send_piece(&mut self, link: Link, now: Time) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        let Some(image) = membership.images.get_mut(&link) else {
            return;
        };
        let piece = self.config.piece.part(2);
        if let Some(bytes) = image.next(&self.replica, piece) {
            let items = usize::try_from(piece.items).unwrap_or(usize::MAX);
            self.replica.work.add(items, bytes.len());
            membership.orders.push(Order::Image(link, bytes));
        } else {
            membership.images.remove(&link);
            membership.zab.image_sent(since_start(now), link);
        }
    }

    /// The ensemble has another state than this member had.
    fn replace_state(&mut self, mut database: Database) {
        database.settle_as_member();
        // Nobody knows which of their writes are in it, nor which events they have missed. They ask again when they connect.
        self.close_all(CloseReason::Replaced);
        if let Some(membership) = &mut self.membership {
            database.tree.show_config(membership.zab.config());
            membership.differs = false;
            membership.is_fuzzy = true;
            membership.images.clear();
        }
        self.replica.said = None;
        self.replica.tree = database.tree;
        self.replica.sessions = database.sessions;
        // The new state does not show which sessions have moved.
        self.replica.leaving.clear();
        self.replica.moves.reset(self.replica.tree.last_zxid());
    }

    fn take_role(&mut self, role: Role, now: Time) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        membership.orders.push(Order::Role(role));
        membership.syncs.clear();
        membership.revalidates.clear();
        membership.resuming = None;
        membership.owners.clear();
        membership.ending.clear();
        membership.attaching.clear();
        if let Some(preparation) = self.preparation.take() {
            // What was done stays done.
            self.replica.work = self.replica.work + preparation.work;
        }
        self.looking = None;
        membership.begins_with = None;
        membership.leads_only = false;
        if membership.serves || role == Role::Looking {
            membership.serves = false;
            membership.looks_since = now;
        }
        let (Role::Leading(epoch) | Role::Following(epoch, _)) = role else {
            for state in self.replica.conns.values_mut() {
                state.queue.unask();
            }
            return;
        };
        let number = membership.requests.next_sync();
        membership.begins_with = Some(number);
        membership.zab.sync(since_start(now), number);
        // All is applied again that an image or a snapshot may have had something of.
        membership.is_fuzzy = false;
        self.fence_unverifiable_connections(epoch);
        if !self.replica.is_as_said() {
            self.differs(self.replica.tree.last_zxid(), now);
        }
        if matches!(role, Role::Leading(_)) {
            // From now on it is this member that says it.
            self.replica.said = None;
            let (tree, sessions) = (&self.replica.tree, &self.replica.sessions);
            let mut preparation = Preparation::new(Arc::clone(&self.config), tree, sessions, now);
            preparation.begin_epoch(epoch, tree);
            // Nodes of sessions that nobody knows go as if their client had been silent.
            for (session, _) in tree.all_ephemerals() {
                if !sessions.contains_key(&session) {
                    let timeout = self.config.min_session_timeout;
                    preparation.tracker.add(session, timeout, now);
                }
            }
            self.preparation = Some(preparation);
        }
    }

    /// There is a leader, and this member has all that was agreed on before.
    fn begin_to_serve(&mut self) {
        if let Some(membership) = &mut self.membership {
            membership.leads_only = self.preparation.is_some() && !self.config.leader_serves;
            membership.serves = !membership.leads_only;
            membership.resuming = membership.serves.then_some(None);
        }
        // Whoever led before may have died with the request.
        for session in self.replica.leaving.clone() {
            self.forward_close(session);
        }
    }

    /// Applies what the ensemble has agreed on.
    fn deliver(&mut self, txn: Txn, now: Time) {
        let Txn { zxid, bytes } = txn;
        let replica = &mut self.replica;
        replica.work.add(0, bytes.len());
        let mut agrees = true;
        if let Some(preparation) = &mut self.preparation
            && preparation
                .next()
                .is_some_and(|next| next.header.zxid == zxid)
            && let Some(pending) = preparation.take_next()
        {
            replica.work.add(pending.operations + pending.touched, 0);
            replica.apply(&pending, &preparation.prepared(&pending), now);
            preparation.applied(&pending, &replica.tree);
            agrees = preparation.agrees(zxid, &replica.tree);
            if pending.header.op == OpCode::CLOSE_SESSION {
                self.has_ended(pending.header.client_id);
            }
        } else if let Some(membership) = &self.membership {
            let prepared = Prepared {
                operations: membership.logged.iter(),
                records: &membership.nothing,
            };
            replica.apply_logged(zxid, bytes, &prepared, now);
            agrees = membership.is_fuzzy || replica.is_as_said();
        }
        if !agrees {
            self.differs(zxid, now);
        }
    }

    /// After this transaction the tree is not what the leader has proposed with it: that is, the leader's (H11).
    fn differs(&mut self, zxid: Zxid, now: Time) {
        self.replica.counters.digest_mismatches += 1;
        let Some(membership) = &mut self.membership else {
            return;
        };
        if !std::mem::replace(&mut membership.differs, true) {
            membership.orders.push(Order::Differs(zxid));
            // A snapshot that is being written would keep it.
            membership.replaced += 1;
        }
        if membership.zab.differs(since_start(now)) {
            // The end of the role comes behind what was decided before. Nobody is to read this tree until then.
            membership.serves = false;
            membership.looks_since = now;
        }
    }

    /// Proposes what was prepared.
    fn propose_prepared(&mut self) {
        let (Some(preparation), Some(membership)) = (&mut self.preparation, &mut self.membership)
        else {
            return;
        };
        let mut prepared = std::mem::take(&mut membership.prepared);
        preparation.take_appends(&mut prepared);
        for Append { zxid, payload } in prepared.drain(..) {
            let txn = Txn {
                zxid,
                bytes: payload,
            };
            // If it leads no more, the end of this role is on its way, and whoever asked asks again.
            membership.zab.propose(txn);
        }
        membership.prepared = prepared;
    }
}

/// Whether a message holds no transaction, or one that can be applied.
fn is_readable(message: &QuorumMessage) -> bool {
    match message {
        QuorumMessage::Proposal(zxid, bytes) | QuorumMessage::Inform(zxid, bytes) => {
            decode_txn(bytes).is_ok_and(|(header, ..)| header.zxid == *zxid)
        }
        _ => true,
    }
}

/// As the member counts time.
fn since_start(now: Time) -> Duration {
    now.since(Time::default())
}

impl Membership {
    /// Until when clients are kept that are not served.
    fn gives_up(&self, config: &EngineConfig) -> Time {
        match self.leads_only {
            true => self.looks_since,
            false => self.looks_since + config.leader_wait,
        }
    }

    /// What clients of this member have asked the leader for and have no answer to.
    pub(super) fn load(&self) -> Load {
        self.asked.load()
    }

    /// A client was heard from.
    pub(super) fn touch(&mut self, session: SessionId, timeout_ms: i32) {
        self.zab.touch(session, timeout_ms);
    }
}

impl Engine {
    /// The digest block of a snapshot that ends now. There is none while transactions are to be applied again.
    #[must_use]
    pub fn snapshot_digest(&self) -> Option<SnapshotDigest> {
        let is_fuzzy = (self.membership.as_ref()).is_some_and(|member| member.is_fuzzy);
        (!is_fuzzy).then(|| self.replica.tree.snapshot_digest())
    }

    /// The last transaction that a client of this server can have seen.
    pub(super) fn newest_zxid(&self) -> Zxid {
        let last = self.replica.tree.last_zxid();
        match self.role() {
            // A leader that is another program may show the beginning of its epoch before the first transaction.
            Some(Role::Leading(epoch) | Role::Following(epoch, _)) => last.max(Zxid::new(epoch, 0)),
            _ => last,
        }
    }
}
