//! In-memory network for an in-process ensemble, with support for partitions.
//!
//! It replaces both the election and quorum ports. Messages are delivered in order. If a message is
//! lost, its connection is eventually closed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::runtime::Runtime;
use tokio::sync::Notify;
use zk_proto::quorum::ServerId;
use zk_zab::{Membership, QuorumConnId, Role};

use crate::engine::{Command, PeerEvent};
use crate::server::runtime::inbox::{AcceptId, Inbox, Incoming};
use crate::server::runtime::transport::PeerTransport;
use crate::sync::Mutex;

/// One end of a quorum connection.
///
/// An endpoint consists of the member's index, its incarnation number (how many times it has
/// started) and its local id for the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Endpoint {
    index: usize,
    incarnation: u64,
    conn_id: QuorumConnId,
}

/// The in-memory network shared by all members of an ensemble.
#[derive(Debug)]
pub(crate) struct MemoryTransport {
    state: Mutex<NetworkState>,
    /// Notified when a member's role or membership changes.
    role_changed: Notify,
}

#[derive(Debug)]
struct NetworkState {
    members: Vec<MemberSlot>,
    /// The open quorum connections, each stored as a pair of endpoints.
    conns: Vec<[Endpoint; 2]>,
    /// Connections that are waiting to be accepted. Each value is the endpoint that initiated the
    /// connection.
    pending_accepts: BTreeMap<AcceptId, Endpoint>,
    last_accept_id: u64,
    /// The blocked network links, as `(from, to)` member indices. Messages sent over these links
    /// are dropped.
    blocked_pairs: BTreeSet<(usize, usize)>,
}

#[derive(Debug)]
struct MemberSlot {
    id: ServerId,
    /// Incremented each time the member starts.
    incarnation: u64,
    inbox: Option<Arc<Inbox>>,
    role: Role,
    membership: Option<Membership>,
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
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(NetworkState {
                members: Vec::new(),
                conns: Vec::new(),
                pending_accepts: BTreeMap::new(),
                last_accept_id: 0,
                blocked_pairs: BTreeSet::new(),
            }),
            role_changed: Notify::new(),
        }
    }

    /// Makes room for the member at `index`, unless an earlier attempt to start it has done so.
    pub(crate) fn add_member(&self, index: usize) {
        let mut network = self.state.lock();
        if index == network.members.len() {
            network.members.push(MemberSlot {
                id: server_id(index),
                incarnation: 0,
                inbox: None,
                role: Role::Looking,
                membership: None,
            });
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
        loop {
            let role_changed = self.role_changed.notified();
            if let Some(value) = condition(&self.roles()) {
                return value;
            }
            role_changed.await;
        }
    }

    /// Adds a member to the network at startup and returns the member's inbox.
    fn join(&self, index: usize) -> Arc<Inbox> {
        let inbox = Arc::new(Inbox::default());
        let mut network = self.state.lock();
        network.members[index].incarnation += 1;
        network.members[index].inbox = Some(Arc::clone(&inbox));
        for other in 0..network.members.len() {
            network.connect_election_ports(index, other);
        }
        inbox
    }

    /// Removes a member from the network and closes all of its connections.
    fn leave(&self, index: usize) {
        let mut network = self.state.lock();
        network.close_conns(|endpoints| endpoints.iter().any(|endpoint| endpoint.index == index));
        network.members[index].inbox = None;
        network.members[index].role = Role::Looking;
        let id = network.members[index].id;
        for other in 0..network.members.len() {
            network.notify(other, PeerEvent::ElectionConnectionChanged(id, false));
        }
    }

    /// Blocks all traffic between different groups. Any member that is not listed in a group is
    /// isolated.
    pub(crate) fn partition(&self, groups: &[&[usize]]) {
        let mut network = self.state.lock();
        let group = |index: usize| groups.iter().position(|group| group.contains(&index));
        let indices = 0..network.members.len();
        let pairs = indices.flat_map(|a| (0..network.members.len()).map(move |b| (a, b)));
        let is_blocked =
            |(a, b): &(usize, usize)| a != b && (group(*a).is_none() || group(*a) != group(*b));
        network.blocked_pairs = pairs.filter(is_blocked).collect();
    }

    /// Removes the partition.
    ///
    /// Connections that crossed the partition are closed, because they may have lost messages.
    pub(crate) fn heal(&self) {
        let mut network = self.state.lock();
        let blocked_pairs = std::mem::take(&mut network.blocked_pairs);
        network.close_conns(|[a, b]| blocked_pairs.contains(&(a.index, b.index)));
        for (a, b) in blocked_pairs.into_iter().filter(|(a, b)| a < b) {
            for (to, from) in [(a, b), (b, a)] {
                let id = network.members[from].id;
                network.notify(to, PeerEvent::ElectionConnectionChanged(id, false));
            }
            network.connect_election_ports(a, b);
        }
    }

    /// Executes a member's commands in order.
    fn execute(&self, index: usize, commands: impl IntoIterator<Item = Command>) {
        let mut network = self.state.lock();
        let mut any_role_change = false;
        for command in commands {
            any_role_change |=
                matches!(command, Command::RoleChanged(_) | Command::SetMembership(_));
            network.execute(index, command);
        }
        drop(network);
        if any_role_change {
            self.role_changed.notify_waiters();
        }
    }

    /// Acknowledges a snapshot chunk so that the leader can send the next one.
    fn ack_snapshot_chunk(&self, index: usize, conn_id: QuorumConnId) {
        let network = self.state.lock();
        if let Some(from) = network.remote_endpoint(index, conn_id) {
            network.notify(from.index, PeerEvent::SnapshotProgress(from.conn_id));
        }
    }

    /// Accepts the pending connection `accept_id` and assigns it the local id `conn_id`.
    fn accept(&self, index: usize, conn_id: QuorumConnId, accept_id: AcceptId) {
        let mut network = self.state.lock();
        let Some(remote) = network.pending_accepts.remove(&accept_id) else {
            return;
        };
        let incarnation = network.members[index].incarnation;
        let is_running = network.members[remote.index].incarnation == remote.incarnation
            && network.members[remote.index].inbox.is_some();
        let local = Endpoint {
            index,
            incarnation,
            conn_id,
        };
        if is_running {
            network.conns.push([local, remote]);
            network.notify(index, PeerEvent::QuorumConnected(conn_id));
            network.notify(remote.index, PeerEvent::QuorumConnected(remote.conn_id));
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

    fn join(&self, _runtime: &Runtime) -> Arc<Inbox> {
        self.transport.join(self.index)
    }

    fn execute(&self, commands: &mut dyn Iterator<Item = Command>) {
        self.transport.execute(self.index, commands);
    }

    fn accept(&self, conn_id: QuorumConnId, accept_id: AcceptId) {
        self.transport.accept(self.index, conn_id, accept_id);
    }

    fn ack_snapshot_chunk(&self, conn_id: QuorumConnId) {
        self.transport.ack_snapshot_chunk(self.index, conn_id);
    }

    fn leave(&self) {
        self.transport.leave(self.index);
    }
}

impl NetworkState {
    fn execute(&mut self, index: usize, command: Command) {
        match command {
            Command::SendVote(to, notification) => {
                if let Some(to) = self.index_of(to)
                    && !self.blocked_pairs.contains(&(index, to))
                {
                    self.notify(to, PeerEvent::Vote(self.members[index].id, notification));
                }
            }
            Command::Connect(conn_id, to) => {
                let incarnation = self.members[index].incarnation;
                let endpoint = Endpoint {
                    index,
                    incarnation,
                    conn_id,
                };
                let to = self.index_of(to);
                let to = to.filter(|to| !self.blocked_pairs.contains(&(index, *to)));
                match to.and_then(|to| self.members[to].inbox.as_ref()) {
                    Some(inbox) => {
                        self.last_accept_id += 1;
                        let accept_id = AcceptId(self.last_accept_id);
                        self.pending_accepts.insert(accept_id, endpoint);
                        inbox.push(Incoming::ConnectRequest(accept_id));
                    }
                    None => self.notify(index, PeerEvent::QuorumDisconnected(conn_id)),
                }
            }
            Command::Send(conn_id, message) => {
                if let Some(to) = self.remote_endpoint(index, conn_id) {
                    self.notify(to.index, PeerEvent::Message(to.conn_id, message));
                }
            }
            Command::SendSnapshotChunk(conn_id, chunk) => {
                if let Some(to) = self.remote_endpoint(index, conn_id)
                    && let Some(inbox) = &self.members[to.index].inbox
                {
                    inbox.push(Incoming::SnapshotChunk(to.conn_id, chunk));
                }
            }
            Command::Close(conn_id) => self.close_conns(|endpoints| {
                let mut endpoints = endpoints.iter();
                endpoints.any(|endpoint| (endpoint.index, endpoint.conn_id) == (index, conn_id))
            }),
            // Sends complete immediately, so the next part of the log can be read right away.
            Command::ReadLog(conn_id, last_zxid, allow_snapshot) => {
                if let Some(inbox) = &self.members[index].inbox {
                    inbox.push(Incoming::ReadLog(conn_id, last_zxid, allow_snapshot));
                }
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
        self.members.iter().position(|slot| slot.id == id)
    }

    fn notify(&self, to: usize, event: PeerEvent) {
        if let Some(inbox) = &self.members[to].inbox {
            inbox.push(Incoming::Event(event));
        }
    }

    /// Connects the election ports of two members if both are running and not partitioned.
    fn connect_election_ports(&self, a: usize, b: usize) {
        let is_running = |index: usize| self.members[index].inbox.is_some();
        if a == b || !is_running(a) || !is_running(b) || self.blocked_pairs.contains(&(a, b)) {
            return;
        }
        for (to, from) in [(a, b), (b, a)] {
            self.notify(
                to,
                PeerEvent::ElectionConnectionChanged(self.members[from].id, true),
            );
        }
    }

    /// Returns the remote endpoint of a connection, or `None` if the connection is closed or
    /// blocked by a partition.
    fn remote_endpoint(&self, index: usize, conn_id: QuorumConnId) -> Option<Endpoint> {
        let is_local = |endpoint: &Endpoint| (endpoint.index, endpoint.conn_id) == (index, conn_id);
        let conn = self
            .conns
            .iter()
            .find(|endpoints| endpoints.iter().any(is_local))?;
        let remote = conn.iter().find(|endpoint| !is_local(endpoint))?;
        (!self.blocked_pairs.contains(&(index, remote.index))).then_some(*remote)
    }

    fn close_conns(&mut self, should_close: impl Fn(&[Endpoint; 2]) -> bool) {
        let conns = std::mem::take(&mut self.conns);
        let (closed, open): (Vec<_>, _) = conns.into_iter().partition(should_close);
        self.conns = open;
        for endpoint in closed.into_iter().flatten() {
            self.notify(
                endpoint.index,
                PeerEvent::QuorumDisconnected(endpoint.conn_id),
            );
        }
    }
}
