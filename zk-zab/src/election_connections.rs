//! Connection management for the election port.
//!
//! Two members may connect to each other simultaneously, or one may hold a connection that the
//! other has already lost. Rules C1 to C7 in `docs/reference/quorum-protocol.md` ensure that each
//! pair of members ends up with a single connection, as in Apache ZooKeeper.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zk_proto::quorum::{Notification, ServerId};

use crate::quorum_config::MAX_UNKNOWN_SERVERS;

/// The delay before the first reconnection attempt. The delay doubles after each attempt, up to
/// `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The id of an election port connection. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ElectionConnId(pub u64);

/// An action that [`ElectionConnections`] needs the caller to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionAction {
    /// Connect to this peer's election port and send the initial message.
    ///
    /// If the peer is not in the configuration or cannot be reached there, use the address in its
    /// last initial message. Report the outcome with [`ElectionConnections::on_connect_result`].
    Connect(ServerId),
    /// Cancel the connection attempt to this peer, because the peer has connected first.
    ///
    /// If the caller has not sent the initial message yet, it must not send it. The message would
    /// cause the peer to close the established connection (C3).
    CancelConnect(ServerId),
    /// Close this connection.
    Close(ElectionConnId),
    /// Send a notification on this connection.
    Send(ElectionConnId, Notification),
    /// The peer is now connected (`true`) or disconnected (`false`).
    ConnectivityChanged(ServerId, bool),
}

/// A state machine that maintains one election port connection to each peer.
#[derive(Debug)]
pub struct ElectionConnections {
    my_id: ServerId,
    peers: BTreeMap<ServerId, Peer>,
    /// The peers that are not in the configuration, oldest first. Each is forgotten as soon as it
    /// disconnects.
    unknown: VecDeque<ServerId>,
    actions: VecDeque<ConnectionAction>,
}

#[derive(Debug, Default)]
struct Peer {
    conn_id: Option<ElectionConnId>,
    is_connecting: bool,
    /// When to reconnect if the peer is disconnected, or else when it connected.
    next_attempt: Duration,
    backoff: Duration,
    /// The latest notification for this peer, whether or not it has been sent.
    last_notification: Option<Notification>,
}

impl ElectionConnections {
    /// Creates the connection state for server `my_id`. The first connection attempt to each peer
    /// is scheduled for `now`.
    #[must_use]
    pub fn new(now: Duration, my_id: ServerId, peers: impl IntoIterator<Item = ServerId>) -> Self {
        let mut connections = Self {
            my_id,
            peers: BTreeMap::new(),
            unknown: VecDeque::new(),
            actions: VecDeque::new(),
        };
        connections.set_peers(now, peers);
        connections
    }

    /// Replaces the set of peers to stay connected to, after a membership change.
    ///
    /// Existing connections stay open. A removed peer is forgotten once it disconnects.
    pub fn set_peers(&mut self, now: Duration, peers: impl IntoIterator<Item = ServerId>) {
        let peers: Vec<_> = peers.into_iter().filter(|id| *id != self.my_id).collect();
        self.unknown.retain(|id| !peers.contains(id));
        for id in &peers {
            // Its address may have changed, so retry at once.
            let peer = self.peers.entry(*id).or_default();
            peer.next_attempt = now;
            peer.backoff = INITIAL_BACKOFF;
        }
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            if !peers.contains(&id) && !self.unknown.contains(&id) {
                self.unknown.push_back(id);
                if self.peers[&id].conn_id.is_none() || self.unknown.len() > MAX_UNKNOWN_SERVERS {
                    self.forget_if_unknown(id);
                }
            }
        }
    }

    /// Returns the next action to perform, if any.
    pub fn poll_action(&mut self) -> Option<ConnectionAction> {
        self.actions.pop_front()
    }

    /// Returns the time at which [`tick`](Self::tick) must next be called, or `None` if no
    /// connection attempt is scheduled.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        self.peers
            .values()
            .filter(|peer| peer.conn_id.is_none() && !peer.is_connecting)
            .map(|peer| peer.next_attempt)
            .min()
    }

    /// Starts a connection attempt to each disconnected peer whose backoff has elapsed.
    pub fn tick(&mut self, now: Duration) {
        for (id, peer) in &mut self.peers {
            if peer.conn_id.is_none() && !peer.is_connecting && peer.next_attempt <= now {
                peer.is_connecting = true;
                self.actions.push_back(ConnectionAction::Connect(*id));
            }
        }
    }

    /// Sends a notification to a peer.
    ///
    /// If the peer is disconnected, the notification is sent once the peer connects. Only the
    /// latest notification for each peer is buffered (C5).
    pub fn send(&mut self, to: ServerId, notification: Notification) {
        if let Some(peer) = self.peers.get_mut(&to) {
            if let Some(conn_id) = peer.conn_id {
                self.actions
                    .push_back(ConnectionAction::Send(conn_id, notification.clone()));
            }
            peer.last_notification = Some(notification);
        }
    }

    /// Handles the outcome of a [`ConnectionAction::Connect`].
    ///
    /// `conn_id` is the connection on which the initial message was sent, or `None` if the peer was
    /// unreachable.
    pub fn on_connect_result(
        &mut self,
        now: Duration,
        to: ServerId,
        conn_id: Option<ElectionConnId>,
    ) {
        let Some(peer) = self.peers.get_mut(&to) else {
            return;
        };
        peer.is_connecting = false;
        match conn_id {
            Some(conn_id) if to < self.my_id => self.register_connection(now, to, conn_id),
            conn_id => {
                // C2: a peer with a higher id connects back to us after it receives our initial
                // message.
                if let Some(conn_id) = conn_id {
                    self.actions.push_back(ConnectionAction::Close(conn_id));
                }
                peer.schedule_retry(now);
                self.forget_if_unknown(to);
            }
        }
    }

    /// Handles the initial message on an inbound connection. `from` is the server id in that
    /// message.
    pub fn on_initial_message(&mut self, now: Duration, from: ServerId, conn_id: ElectionConnId) {
        if from == self.my_id {
            self.actions.push_back(ConnectionAction::Close(conn_id));
            return;
        }
        if !self.peers.contains_key(&from) {
            // C6, D1: a new member learns the leader from peers that do not list it yet. Evict the
            // oldest unknown server, so that idle connections cannot lock the new member out.
            if self.unknown.len() == MAX_UNKNOWN_SERVERS {
                self.forget_if_unknown(self.unknown[0]);
            }
            self.unknown.push_back(from);
        }
        let peer = self.peers.entry(from).or_default();
        if from > self.my_id {
            return self.register_connection(now, from, conn_id);
        }
        // C3: a peer with a lower id connects only when it has no connection to us, so any
        // connection that we still have to it is stale.
        self.actions.push_back(ConnectionAction::Close(conn_id));
        peer.close(from, &mut self.actions);
        peer.next_attempt = now;
        self.tick(now);
    }

    /// Handles the loss of a connection and schedules a reconnect.
    pub fn on_disconnect(&mut self, now: Duration, conn_id: ElectionConnId) {
        let mut peers = self.peers.iter_mut();
        if let Some((&id, peer)) = peers.find(|(_, peer)| peer.conn_id == Some(conn_id)) {
            peer.conn_id = None;
            // A peer that rejects this server closes each connection at once, so keep backing off.
            if now.saturating_sub(peer.next_attempt) >= MAX_BACKOFF {
                peer.backoff = INITIAL_BACKOFF;
            }
            peer.schedule_retry(now);
            self.actions
                .push_back(ConnectionAction::ConnectivityChanged(id, false));
            self.forget_if_unknown(id);
        }
    }

    /// Disconnects from `id` and drops its state, unless it is in the configuration.
    fn forget_if_unknown(&mut self, id: ServerId) {
        let Some(index) = self.unknown.iter().position(|unknown| *unknown == id) else {
            return;
        };
        self.unknown.remove(index);
        let mut peer = self.peers.remove(&id).expect("unknown servers are peers");
        if peer.is_connecting {
            self.actions.push_back(ConnectionAction::CancelConnect(id));
        }
        peer.close(id, &mut self.actions);
    }

    /// Registers `conn_id` as the active connection to the peer and closes any previous connection
    /// (C4).
    fn register_connection(&mut self, now: Duration, id: ServerId, conn_id: ElectionConnId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.next_attempt = now;
        if std::mem::take(&mut peer.is_connecting) {
            self.actions.push_back(ConnectionAction::CancelConnect(id));
        }
        peer.close(id, &mut self.actions);
        peer.conn_id = Some(conn_id);
        self.actions
            .push_back(ConnectionAction::ConnectivityChanged(id, true));
        // C5: resend the last notification, since the peer may not have received it.
        if let Some(notification) = peer.last_notification.clone() {
            self.actions
                .push_back(ConnectionAction::Send(conn_id, notification));
        }
    }
}

impl Peer {
    fn close(&mut self, id: ServerId, actions: &mut VecDeque<ConnectionAction>) {
        if let Some(conn_id) = self.conn_id.take() {
            actions.push_back(ConnectionAction::Close(conn_id));
            actions.push_back(ConnectionAction::ConnectivityChanged(id, false));
        }
    }

    fn schedule_retry(&mut self, now: Duration) {
        self.next_attempt = now.saturating_add(self.backoff);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }
}

#[cfg(test)]
mod tests {
    use zk_proto::quorum::{PeerState, Vote};

    use super::*;

    const NOW: Duration = Duration::from_secs(7);

    fn notification(round: i64) -> Notification {
        Notification {
            state: PeerState::Looking,
            vote: Vote::default(),
            round,
            ..Notification::default()
        }
    }

    /// A test fixture that wraps the [`ElectionConnections`] of server 2 in a three-server
    /// ensemble.
    struct Fixture(ElectionConnections);

    impl Fixture {
        fn new() -> Self {
            let mut fixture = Self(ElectionConnections::new(
                NOW,
                ServerId(2),
                [1, 2, 3].map(ServerId),
            ));
            fixture.0.tick(NOW);
            assert_eq!(
                fixture.take_actions(),
                [
                    ConnectionAction::Connect(ServerId(1)),
                    ConnectionAction::Connect(ServerId(3))
                ]
            );
            fixture
        }

        fn take_actions(&mut self) -> Vec<ConnectionAction> {
            std::iter::from_fn(|| self.0.poll_action()).collect()
        }
    }

    #[test]
    fn c1_server_with_higher_sid_keeps_its_outbound_connection() {
        let mut fixture = Fixture::new();
        fixture.0.send(ServerId(1), notification(1));
        assert_eq!(fixture.take_actions(), []);
        fixture
            .0
            .on_connect_result(NOW, ServerId(1), Some(ElectionConnId(1)));
        let connected = ConnectionAction::ConnectivityChanged(ServerId(1), true);
        assert_eq!(
            fixture.take_actions(),
            [
                connected,
                ConnectionAction::Send(ElectionConnId(1), notification(1))
            ]
        );
        fixture.0.send(ServerId(1), notification(2));
        assert_eq!(
            fixture.take_actions(),
            [ConnectionAction::Send(ElectionConnId(1), notification(2))]
        );
    }

    #[test]
    fn backoff_resets_only_after_a_lasting_connection() {
        let (mut connections, mut now) = (Fixture::new().0, NOW);
        for (conn_id, (lifetime_ms, delay_ms)) in
            (1..).zip([(1, 50), (1, 100), (1, 200), (1000, 50)])
        {
            connections.on_connect_result(now, ServerId(1), Some(ElectionConnId(conn_id)));
            now += Duration::from_millis(lifetime_ms);
            connections.on_disconnect(now, ElectionConnId(conn_id));
            now += Duration::from_millis(delay_ms);
            assert_eq!(connections.next_deadline(), Some(now));
        }
    }

    #[test]
    fn set_peers_connects_to_new_peers_and_forgets_removed_ones() {
        let mut fixture = Fixture::new();
        fixture.0.set_peers(NOW, [1, 2, 4].map(ServerId));
        fixture.0.tick(NOW);
        let expected = [
            ConnectionAction::CancelConnect(ServerId(3)),
            ConnectionAction::Connect(ServerId(4)),
        ];
        assert_eq!(fixture.take_actions(), expected);
    }

    #[test]
    fn c2_server_with_lower_sid_keeps_only_the_inbound_connection() {
        let mut fixture = Fixture::new();
        fixture
            .0
            .on_connect_result(NOW, ServerId(3), Some(ElectionConnId(1)));
        assert_eq!(
            fixture.take_actions(),
            [ConnectionAction::Close(ElectionConnId(1))]
        );
        fixture
            .0
            .on_initial_message(NOW, ServerId(3), ElectionConnId(2));
        assert_eq!(
            fixture.take_actions(),
            [ConnectionAction::ConnectivityChanged(ServerId(3), true)]
        );
        assert_eq!(fixture.0.next_deadline(), None);
    }

    #[test]
    fn c3_initial_message_from_lower_sid_triggers_reconnect() {
        let mut fixture = Fixture::new();
        fixture
            .0
            .on_connect_result(NOW, ServerId(1), Some(ElectionConnId(1)));
        fixture.take_actions();
        fixture
            .0
            .on_initial_message(NOW, ServerId(1), ElectionConnId(2));
        let expected = [
            ConnectionAction::Close(ElectionConnId(2)),
            ConnectionAction::Close(ElectionConnId(1)),
            ConnectionAction::ConnectivityChanged(ServerId(1), false),
            ConnectionAction::Connect(ServerId(1)),
        ];
        assert_eq!(fixture.take_actions(), expected);
        // The peer may send another initial message before our connection reaches it.
        fixture
            .0
            .on_initial_message(NOW, ServerId(1), ElectionConnId(3));
        assert_eq!(
            fixture.take_actions(),
            [ConnectionAction::Close(ElectionConnId(3))]
        );
    }

    /// A simulation of servers 1 and 2 with a fixed one-way latency.
    struct LatencySim {
        members: [ElectionConnections; 2],
        latency: Duration,
        now: Duration,
        /// The scheduled events. Each entry holds the delivery time, the index of the receiving
        /// server and the event.
        scheduled: Vec<(Duration, usize, Event)>,
        last_conn_id: u64,
        /// The id of each server's pending connection attempt, if any. Canceling an attempt clears
        /// its id.
        pending_connects: [Option<u64>; 2],
        /// The last time that either server connected or disconnected.
        last_change: Duration,
    }

    #[derive(Debug, Clone, Copy)]
    enum Event {
        ConnectCompleted(u64),
        InitialMessageReceived(ElectionConnId),
        Disconnected(ElectionConnId),
    }

    impl LatencySim {
        fn new(latency: Duration) -> Self {
            let member = |id| ElectionConnections::new(NOW, ServerId(id), [1, 2].map(ServerId));
            Self {
                members: [member(1), member(2)],
                latency,
                now: NOW,
                scheduled: Vec::new(),
                last_conn_id: 0,
                pending_connects: [None; 2],
                last_change: NOW,
            }
        }

        fn id(index: usize) -> ServerId {
            ServerId([1, 2][index])
        }

        fn run_actions(&mut self, index: usize) {
            let peer = 1 - index;
            while let Some(action) = self.members[index].poll_action() {
                match action {
                    ConnectionAction::Connect(_) => {
                        self.last_conn_id += 1;
                        self.pending_connects[index] = Some(self.last_conn_id);
                        let completes_at = self.now + 2 * self.latency;
                        self.scheduled.push((
                            completes_at,
                            index,
                            Event::ConnectCompleted(self.last_conn_id),
                        ));
                    }
                    ConnectionAction::CancelConnect(_) => self.pending_connects[index] = None,
                    ConnectionAction::Close(conn_id) => {
                        let arrives_at = self.now + self.latency;
                        self.scheduled
                            .push((arrives_at, peer, Event::Disconnected(conn_id)));
                    }
                    ConnectionAction::ConnectivityChanged(..) => self.last_change = self.now,
                    ConnectionAction::Send(..) => {}
                }
            }
        }

        /// Runs the simulation until `end` and returns how long the connection took to stabilize.
        fn time_to_stabilize(mut self, end: Duration) -> Duration {
            while self.now < end {
                for index in 0..2 {
                    self.members[index].tick(self.now);
                    self.run_actions(index);
                }
                // Deliver events in the order they were sent.
                let due =
                    (0..self.scheduled.len()).filter(|next| self.scheduled[*next].0 <= self.now);
                if let Some(next) = due.min_by_key(|next| self.scheduled[*next].0) {
                    let (_, index, event) = self.scheduled.remove(next);
                    match event {
                        Event::ConnectCompleted(conn_id)
                            if self.pending_connects[index] == Some(conn_id) =>
                        {
                            self.pending_connects[index] = None;
                            let arrival = (
                                self.now + self.latency,
                                1 - index,
                                Event::InitialMessageReceived(ElectionConnId(conn_id)),
                            );
                            self.scheduled.push(arrival);
                            self.members[index].on_connect_result(
                                self.now,
                                Self::id(1 - index),
                                Some(ElectionConnId(conn_id)),
                            );
                        }
                        Event::ConnectCompleted(_) => {}
                        Event::InitialMessageReceived(conn_id) => self.members[index]
                            .on_initial_message(self.now, Self::id(1 - index), conn_id),
                        Event::Disconnected(conn_id) => {
                            self.members[index].on_disconnect(self.now, conn_id)
                        }
                    }
                    self.run_actions(index);
                    continue;
                }
                let deadlines = self
                    .members
                    .iter()
                    .filter_map(ElectionConnections::next_deadline);
                let next = deadlines.chain(self.scheduled.iter().map(|(due, ..)| *due));
                self.now = next.min().unwrap_or(end).max(self.now);
            }
            self.last_change - NOW
        }
    }

    #[test]
    fn c3_connection_stabilizes_under_high_latency() {
        for latency in [1, 20, 26, 40, 75, 150, 400] {
            let latency = Duration::from_millis(latency);
            let elapsed =
                LatencySim::new(latency).time_to_stabilize(NOW + Duration::from_secs(600));
            assert!(
                elapsed <= 20 * latency,
                "peers kept reconnecting for {elapsed:?} at a latency of {latency:?}"
            );
        }
    }

    #[test]
    fn c4_new_connection_replaces_the_old_one() {
        let mut fixture = Fixture::new();
        fixture
            .0
            .on_initial_message(NOW, ServerId(3), ElectionConnId(1));
        fixture.take_actions();
        fixture
            .0
            .on_initial_message(NOW, ServerId(3), ElectionConnId(2));
        let expected = [
            ConnectionAction::Close(ElectionConnId(1)),
            ConnectionAction::ConnectivityChanged(ServerId(3), false),
            ConnectionAction::ConnectivityChanged(ServerId(3), true),
        ];
        assert_eq!(fixture.take_actions(), expected);
        fixture.0.on_disconnect(NOW, ElectionConnId(1));
        assert_eq!(fixture.take_actions(), []);
    }

    #[test]
    fn c5_last_notification_is_resent_on_new_connection() {
        let mut fixture = Fixture::new();
        for round in 1..4 {
            fixture.0.send(ServerId(3), notification(round));
        }
        fixture.0.on_connect_result(NOW, ServerId(3), None);
        for conn_id in 1..3 {
            fixture
                .0
                .on_initial_message(NOW, ServerId(3), ElectionConnId(conn_id));
            let connected = ConnectionAction::ConnectivityChanged(ServerId(3), true);
            assert_eq!(
                fixture.take_actions(),
                [
                    connected,
                    ConnectionAction::Send(ElectionConnId(conn_id), notification(3))
                ]
            );
            fixture.0.on_disconnect(NOW, ElectionConnId(conn_id));
            assert_eq!(
                fixture.take_actions(),
                [ConnectionAction::ConnectivityChanged(ServerId(3), false)]
            );
        }
    }

    #[test]
    fn c6_connection_from_own_sid_is_closed() {
        let mut fixture = Fixture::new();
        fixture
            .0
            .on_initial_message(NOW, ServerId(2), ElectionConnId(1));
        assert_eq!(
            fixture.take_actions(),
            [ConnectionAction::Close(ElectionConnId(1))]
        );
    }

    #[test]
    fn c7_unreachable_peer_is_retried_with_backoff() {
        let mut fixture = Fixture::new();
        let (mut now, mut backoffs) = (NOW, Vec::new());
        for _ in 0..10 {
            fixture.0.on_connect_result(now, ServerId(1), None);
            let next = fixture.0.next_deadline().unwrap();
            backoffs.push((next - now).as_millis());
            now = next;
            fixture.0.tick(now);
            assert_eq!(
                fixture.take_actions(),
                [ConnectionAction::Connect(ServerId(1))]
            );
        }
        assert_eq!(backoffs[..6], [50, 100, 200, 400, 800, 1000]);
        assert_eq!(backoffs[9], 1000);
    }
}
