//! In-memory network for an in-process ensemble, with support for partitions and latency.
//!
//! It replaces both the election and quorum ports. Everything that a member learns about a peer
//! crosses the [`Link`] from that peer, even a refused or closed connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use zk_proto::quorum::ServerId;
use zk_zab::{Membership, QuorumConnId, Role};

use super::link::Link;
use crate::engine::{Command, PeerEvent};
use crate::runtime::clock::{Clock, TimeSource};
use crate::runtime::inbox::{AcceptId, Inbox, Incoming};
use crate::runtime::transport::PeerTransport;
use crate::state::Time;
use crate::sync::Mutex;

/// One end of a quorum connection: a member's index, and its id for the connection once it has
/// accepted it.
type Endpoint = (usize, Option<QuorumConnId>);

/// The in-memory network shared by all members of an ensemble.
#[derive(Debug)]
pub(crate) struct MemoryTransport {
    state: Mutex<NetworkState>,
    /// Notified when a member's role or membership changes.
    role_changed: Notify,
}

#[derive(Debug)]
struct NetworkState {
    clock: Clock,
    members: Vec<MemberSlot>,
    /// The quorum connections that neither side has closed. The initiator's end comes first.
    conns: BTreeMap<AcceptId, [Endpoint; 2]>,
    last_accept_id: u64,
}

#[derive(Debug)]
struct MemberSlot {
    /// `None` while the member is stopped.
    receiver: Option<Receiver>,
    /// The links to this member, by the sender's index.
    links: Vec<Link>,
    role: Role,
    membership: Option<Membership>,
}

/// The inbox of a running member, and the task that delivers its delayed messages.
#[derive(Debug)]
struct Receiver {
    inbox: Arc<Inbox>,
    task: AbortHandle,
    /// Notified when the time of the next arrival may have changed.
    links_changed: Arc<Notify>,
}

/// Returns the server id of the member at `index`.
pub(super) fn server_id(index: usize) -> ServerId {
    ServerId(
        u8::try_from(index + 1)
            .expect("an ensemble is limited to 255 members")
            .into(),
    )
}

impl MemoryTransport {
    pub(crate) fn new(time: TimeSource) -> Self {
        Self {
            state: Mutex::new(NetworkState {
                clock: Clock::new(time),
                members: Vec::new(),
                conns: BTreeMap::new(),
                last_accept_id: 0,
            }),
            role_changed: Notify::new(),
        }
    }

    /// Makes room for the member at `index`, unless an earlier attempt to start it has done so.
    pub(crate) fn add_member(&self, index: usize) {
        let mut network = self.state.lock();
        network.members.resize_with(index + 1, || MemberSlot {
            receiver: None,
            links: Vec::new(),
            role: Role::Looking,
            membership: None,
        });
        for member in &mut network.members {
            member.links.resize_with(index + 1, Link::default);
        }
    }

    /// Puts a new member on the same side of every partition as `neighbor`.
    pub(super) fn place_beside(&self, index: usize, neighbor: usize) {
        self.add_member(index);
        let members = &mut self.state.lock().members;
        for peer in 0..index {
            members[index].links[peer].is_partitioned =
                members[neighbor].links[peer].is_partitioned;
            members[peer].links[index].is_partitioned =
                members[peer].links[neighbor].is_partitioned;
        }
    }

    /// Returns the membership that a member has reported last.
    pub(crate) fn membership(&self, index: usize) -> Option<Membership> {
        self.state.lock().members[index].membership.clone()
    }

    /// Returns the current role of each member.
    pub(crate) fn roles(&self) -> Vec<Role> {
        let network = self.state.lock();
        network.members.iter().map(|slot| slot.role).collect()
    }

    /// Waits until `condition` returns `Some`, and returns the value. The condition is checked
    /// immediately and after every role or membership change.
    pub(crate) async fn wait_for<T>(&self, condition: impl Fn(&[Role]) -> Option<T>) -> T {
        self.state.lock().clock.source.assert_caller();
        loop {
            let role_changed = self.role_changed.notified();
            if let Some(value) = condition(&self.roles()) {
                return value;
            }
            role_changed.await;
        }
    }

    /// Calls `update` with the `(from, to)` indices of each link.
    pub(super) fn update_links(&self, update: impl Fn((usize, usize), &mut Link)) {
        let mut network = self.state.lock();
        let now = network.clock.now();
        for (to, member) in network.members.iter_mut().enumerate() {
            for from in (0..member.links.len()).filter(|from| *from != to) {
                update((from, to), &mut member.links[from]);
                member.on_link_changed(from, now);
            }
        }
    }

    /// Delivers a member's delayed messages as they arrive.
    async fn deliver_delayed(self: Arc<Self>, index: usize, links_changed: Arc<Notify>) {
        loop {
            let wait = {
                let mut network = self.state.lock();
                let (now, member) = (network.clock.now(), &mut network.members[index]);
                let arrivals = (0..member.links.len()).filter_map(|from| member.deliver(from, now));
                arrivals.min().map(|time| time.since(now))
            };
            match wait {
                Some(wait) => drop(tokio::time::timeout(wait, links_changed.notified()).await),
                None => links_changed.notified().await,
            }
        }
    }
}

impl MemberSlot {
    /// Delivers the messages that have arrived from a peer, and returns when the next one does.
    fn deliver(&mut self, from: usize, now: Time) -> Option<Time> {
        let (link, receiver) = (&mut self.links[from], self.receiver.as_ref()?);
        while let Some(message) = link.receive(now) {
            receiver.inbox.push(message);
        }
        link.next_arrival()
    }

    fn on_link_changed(&mut self, from: usize, now: Time) {
        if self.deliver(from, now).is_some()
            && let Some(receiver) = &self.receiver
        {
            receiver.links_changed.notify_one();
        }
    }

    /// Delivers an event that does not cross the network.
    fn notify(&self, incoming: Incoming) {
        if let Some(receiver) = &self.receiver {
            receiver.inbox.push(incoming);
        }
    }
}

/// A member's handle to the in-memory network.
#[derive(Debug)]
pub(crate) struct MemberTransport {
    pub(crate) transport: Arc<MemoryTransport>,
    pub(crate) index: usize,
}

impl PeerTransport for MemberTransport {
    fn uses_sockets(&self) -> bool {
        false
    }

    fn join(&self, runtime: &Handle) -> Arc<Inbox> {
        let (inbox, links_changed) = (Arc::default(), Arc::default());
        let task =
            Arc::clone(&self.transport).deliver_delayed(self.index, Arc::clone(&links_changed));
        let mut network = self.transport.state.lock();
        network.members[self.index].receiver = Some(Receiver {
            inbox: Arc::clone(&inbox),
            task: runtime.spawn(task).abort_handle(),
            links_changed,
        });
        for peer in network.running_peers(self.index) {
            network.set_election_connection(peer, self.index, true);
            network.set_election_connection(self.index, peer, true);
        }
        inbox
    }

    fn execute(&self, commands: &mut dyn Iterator<Item = Command>) {
        let mut network = self.transport.state.lock();
        // A member that is shutting down may still finish its writes.
        if network.members[self.index].receiver.is_none() {
            return;
        }
        let mut any_role_change = false;
        for command in commands {
            any_role_change |=
                matches!(command, Command::RoleChanged(_) | Command::SetMembership(_));
            network.execute(self.index, command);
        }
        drop(network);
        if any_role_change {
            self.transport.role_changed.notify_waiters();
        }
    }

    fn accept(&self, conn_id: QuorumConnId, accept_id: AcceptId) {
        let mut network = self.transport.state.lock();
        // The initiator may have given up.
        if let Some([_, local]) = network.conns.get_mut(&accept_id) {
            local.1 = Some(conn_id);
            let connected = |id| Incoming::Event(PeerEvent::QuorumConnected(id));
            network.members[self.index].notify(connected(conn_id));
            network.send_on(self.index, conn_id, connected);
        }
    }

    fn ack_snapshot_chunk(&self, conn_id: QuorumConnId) {
        let progress = |id| Incoming::Event(PeerEvent::SnapshotProgress(id));
        (self.transport.state.lock()).send_on(self.index, conn_id, progress);
    }

    fn leave(&self) {
        let mut network = self.transport.state.lock();
        let member = &mut network.members[self.index];
        let Some(receiver) = member.receiver.take() else {
            return;
        };
        receiver.task.abort();
        member.links.iter_mut().for_each(Link::clear);
        member.role = Role::Looking;
        network.close_conns(|(index, _)| index == self.index);
        for peer in network.running_peers(self.index) {
            network.set_election_connection(self.index, peer, false);
        }
    }
}

impl NetworkState {
    fn execute(&mut self, index: usize, command: Command) {
        match command {
            Command::SendVote(to, notification) => {
                if let Some(to) = self.index_of(to) {
                    let vote = PeerEvent::Vote(server_id(index), notification);
                    self.send(index, (to, None), Incoming::Event(vote));
                }
            }
            Command::Connect(conn_id, to) => self.connect(index, conn_id, to),
            Command::Send(conn_id, message) => self.send_on(index, conn_id, |id| {
                Incoming::Event(PeerEvent::Message(id, message))
            }),
            Command::SendSnapshotChunk(conn_id, chunk) => {
                self.send_on(index, conn_id, |id| Incoming::SnapshotChunk(id, chunk));
            }
            Command::Close(conn_id) => {
                self.close_conns(|end| end == (index, Some(conn_id)));
                let (now, member) = (self.clock.now(), &mut self.members[index]);
                for from in 0..member.links.len() {
                    member.links[from].discard(conn_id);
                    member.on_link_changed(from, now);
                }
            }
            // Sends complete immediately, so the next part of the log can be read right away.
            Command::ReadLog(conn_id, last_zxid, allow_snapshot) => {
                self.members[index].notify(Incoming::ReadLog(conn_id, last_zxid, allow_snapshot));
            }
            Command::RoleChanged(role) => self.members[index].role = role,
            Command::SetMembership(membership) => self.members[index].membership = Some(membership),
            // These commands are handled locally and never involve the network.
            Command::Write(..)
            | Command::Rebuild
            | Command::LogReason(..)
            | Command::Discard(_) => {}
        }
    }

    fn index_of(&self, id: ServerId) -> Option<usize> {
        (0..self.members.len()).find(|index| server_id(*index) == id)
    }

    fn running_peers(&self, index: usize) -> Vec<usize> {
        let is_running_peer =
            |peer: &usize| *peer != index && self.members[*peer].receiver.is_some();
        (0..self.members.len()).filter(is_running_peer).collect()
    }

    /// Sends `message`, unless its receiver is stopped.
    fn send(&mut self, from: usize, (to, conn_id): Endpoint, message: Incoming) {
        let (now, member) = (self.clock.now(), &mut self.members[to]);
        if member.receiver.is_some() {
            member.links[from].send(now, conn_id, message);
            member.on_link_changed(from, now);
        }
    }

    /// Sends a message if the connection is open. `message` gets the receiver's id for it.
    fn send_on(
        &mut self,
        from: usize,
        conn_id: QuorumConnId,
        message: impl FnOnce(QuorumConnId) -> Incoming,
    ) {
        let is_local = |end| end == (from, Some(conn_id));
        let ends = self.conns.values().find_map(|ends| orient(*ends, is_local));
        if let Some([_, remote @ (_, Some(id))]) = ends {
            self.send(from, remote, message(id));
        }
    }

    fn set_election_connection(&mut self, from: usize, to: usize, is_up: bool) {
        let event = PeerEvent::ElectionConnectionChanged(server_id(from), is_up);
        self.send(from, (to, None), Incoming::Event(event));
    }

    fn connect(&mut self, from: usize, conn_id: QuorumConnId, to: ServerId) {
        let local = (from, Some(conn_id));
        let refusal = Incoming::Event(PeerEvent::QuorumDisconnected(conn_id));
        match self.index_of(to) {
            Some(to) if self.members[to].receiver.is_some() => {
                self.last_accept_id += 1;
                let accept_id = AcceptId(self.last_accept_id);
                self.conns.insert(accept_id, [local, (to, None)]);
                self.send(from, (to, None), Incoming::ConnectRequest(accept_id));
            }
            Some(to) => self.send(to, local, refusal),
            None => self.members[from].notify(refusal),
        }
    }

    /// Closes each connection that has an end for which `is_local` holds, and notifies the other.
    fn close_conns(&mut self, is_local: impl Fn(Endpoint) -> bool) {
        for (accept_id, ends) in std::mem::take(&mut self.conns) {
            match orient(ends, &is_local) {
                Some([(from, _), remote @ (_, Some(id))]) => {
                    let closed = Incoming::Event(PeerEvent::QuorumDisconnected(id));
                    self.send(from, remote, closed);
                }
                Some(_) => {}
                None => drop(self.conns.insert(accept_id, ends)),
            }
        }
    }
}

/// Returns a connection's local and remote end, if it has a local one.
fn orient([a, b]: [Endpoint; 2], is_local: impl Fn(Endpoint) -> bool) -> Option<[Endpoint; 2]> {
    [[a, b], [b, a]].into_iter().find(|ends| is_local(ends[0]))
}
