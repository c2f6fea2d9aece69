//! The simulated network between members.
//!
//! It can delay or drop messages, but never reorders them. Each direction between two members is a
//! link that can be throttled or fail on its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_server_lite::engine::{PeerEvent, SnapshotDecoder};
use zk_server_lite::state::Time;
use zk_server_lite::storage::store::Job;
use zk_zab::QuorumConnId;

use super::{Event, MemberIndex, World};
use crate::bugs::Bug;
use crate::index_of;
use crate::member::SyncPhase;
use crate::tamper::corrupt_digest;

/// How often the receiver sees part of a message that is crossing a throttled link.
const PARTIAL_MESSAGE_INTERVAL: Duration = Duration::from_millis(25);
const PACKET_HEADER_BYTES: usize = 20;

/// A quorum connection. Each end is identified by the member, its incarnation, and the id that the
/// member uses for the connection.
#[derive(Debug, Clone, Copy)]
struct QuorumConn {
    ends: [(MemberIndex, u64, QuorumConnId); 2],
}

impl QuorumConn {
    fn connects(&self, one: MemberIndex, other: MemberIndex) -> bool {
        let [(a, ..), (b, ..)] = self.ends;
        (a, b) == (one, other) || (b, a) == (one, other)
    }
}

#[derive(Debug, Default)]
pub(super) struct Network {
    conns: Vec<QuorumConn>,
    /// The arrival time of the last message for each `(from, to)` pair, used to keep delivery FIFO.
    arrivals: BTreeMap<(MemberIndex, MemberIndex), Time>,
    /// The `(from, to)` pairs whose messages are dropped.
    partitioned: BTreeSet<(MemberIndex, MemberIndex)>,
    /// The connection attempts and closes that wait for a partition to heal, with their
    /// `(from, to)`.
    blocked: Vec<(MemberIndex, MemberIndex, Event)>,
    /// The bytes per second of each throttled `(from, to)` pair.
    bandwidths: BTreeMap<(MemberIndex, MemberIndex), u32>,
    /// Decoders for the snapshot transfers in progress.
    snapshot_readers: BTreeMap<(MemberIndex, QuorumConnId), (SnapshotDecoder, Vec<u8>)>,
    /// Connections on which a leader has started a sync but not yet sent NEWLEADER.
    pub(super) syncing: BTreeSet<(MemberIndex, QuorumConnId)>,
    /// Connections on which UPTODATE is held back so that later COMMITs overtake it.
    delayed_up_to_date: Vec<QuorumConnId>,
}

impl World {
    fn is_partitioned(&self, from: MemberIndex, to: MemberIndex) -> bool {
        self.network.partitioned.contains(&(from, to))
    }

    /// Returns whether messages pass between two members in both directions.
    #[must_use]
    pub fn is_connected(&self, one: usize, other: usize) -> bool {
        !self.is_partitioned(one, other) && !self.is_partitioned(other, one)
    }

    /// Limits the bandwidth of each link to and from `member`, until the network heals.
    pub fn throttle(&mut self, member: usize, bytes_per_second: u32) {
        for other in 0..self.members() {
            for link in [(member, other), (other, member)] {
                self.network.bandwidths.insert(link, bytes_per_second);
            }
        }
        self.recorder.trace(self.now, || {
            format!("links of member {member} slow to {bytes_per_second} bytes per second")
        });
    }

    /// Delays all messages from `from` to `to` until `duration` has passed, as TCP does after
    /// repeated packet loss.
    pub fn stall(&mut self, from: usize, to: usize, duration: Duration) {
        let arrival = self.network.arrivals.entry((from, to)).or_default();
        *arrival = (self.now + duration).max(*arrival);
        self.recorder.trace(self.now, || {
            format!("messages from {from} to {to} stall for {duration:?}")
        });
    }

    /// Sends the bytes of `event` over a link from time `start`, and returns when the last one
    /// arrives. The receiver sees the progress in the meantime.
    fn transmit(&mut self, event: &Event, start: Time, bytes_per_second: u32) -> Time {
        let (to, incarnation, conn_id, bytes) = match event {
            Event::Peer(to, incarnation, PeerEvent::Message(conn_id, message)) => {
                let data = message.to_packet().data.unwrap_or_default();
                (
                    *to,
                    *incarnation,
                    *conn_id,
                    PACKET_HEADER_BYTES + data.len(),
                )
            }
            Event::SnapshotChunk(to, incarnation, conn_id, bytes) => {
                (*to, *incarnation, *conn_id, bytes.len())
            }
            _ => return start,
        };
        let end = start + Duration::from_secs(bytes as u64) / bytes_per_second;
        let mut time = start + PARTIAL_MESSAGE_INTERVAL;
        while time < end {
            self.schedule_at(
                time,
                Event::Peer(to, incarnation, PeerEvent::PartialMessage(conn_id)),
            );
            time = time + PARTIAL_MESSAGE_INTERVAL;
        }
        end
    }

    /// Delivers `event` after a random delay. Events with the same sender and receiver arrive in
    /// order.
    fn send(&mut self, from: MemberIndex, to: MemberIndex, event: Event) {
        let delay = Duration::from_micros(self.rng.u64(50..2000));
        let last = self
            .network
            .arrivals
            .get(&(from, to))
            .copied()
            .unwrap_or_default();
        let mut arrival = (self.now + delay).max(last);
        if let Some(bytes_per_second) = self.network.bandwidths.get(&(from, to)) {
            arrival = self.transmit(&event, arrival, *bytes_per_second);
        }
        self.network.arrivals.insert((from, to), arrival);
        self.schedule_at(arrival, event);
    }

    fn send_event(&mut self, from: MemberIndex, to: MemberIndex, event: PeerEvent) {
        let incarnation = self.hosts[to].incarnation;
        self.send(from, to, Event::Peer(to, incarnation, event));
    }

    /// Opens the election connection between two members if both are running and not partitioned.
    pub(super) fn connect_election(&mut self, one: MemberIndex, other: MemberIndex) {
        let is_running = |member: MemberIndex| self.hosts[member].running.is_some();
        if one == other
            || !is_running(one)
            || !is_running(other)
            || !self.is_connected(one, other)
            || !self.are_peers(one, other)
        {
            return;
        }
        for (to, from) in [(one, other), (other, one)] {
            let event = PeerEvent::ElectionConnectionChanged(self.hosts[from].id, true);
            self.send_event(from, to, event);
        }
    }

    /// Closes a crashed member's connections and notifies its peers. If the whole host failed, the
    /// last messages that the member sent may be lost.
    pub(super) fn disconnect(&mut self, member: MemberIndex, host_failed: bool) {
        let ends = self.network.conns.iter().map(|conn| conn.ends);
        let ends = ends.filter(|ends| host_failed && ends.iter().any(|end| end.0 == member));
        for (to, _, conn_id) in ends.flatten().collect::<Vec<_>>() {
            if to != member && self.rng.bool() {
                self.drop_in_flight(to, conn_id);
            }
        }
        self.close_where(|conn| conn.ends.iter().any(|(end, ..)| *end == member));
        let id = self.hosts[member].id;
        for other in 0..self.members() {
            if other != member
                && self.hosts[other].running.is_some()
                && !self.is_partitioned(member, other)
            {
                self.send_event(
                    member,
                    other,
                    PeerEvent::ElectionConnectionChanged(id, false),
                );
            }
        }
    }

    pub(crate) fn close_quorum_conns(&mut self, member: MemberIndex) {
        self.close_where(|conn| conn.ends.iter().any(|(end, ..)| *end == member));
    }

    pub(super) fn close(&mut self, member: MemberIndex, conn_id: QuorumConnId) {
        self.network.blocked.retain(|(.., event)| {
            !matches!(event, Event::Connect(from, _, id, _) if (*from, *id) == (member, conn_id))
        });
        self.close_where(|conn| {
            conn.ends
                .iter()
                .any(|end| (end.0, end.2) == (member, conn_id))
        });
    }

    fn close_where(&mut self, should_close: impl Fn(&QuorumConn) -> bool) {
        let closed: Vec<_> = self
            .network
            .conns
            .extract_if(.., |conn| should_close(conn))
            .collect();
        for QuorumConn { ends: [one, other] } in closed {
            for ((from, _, from_conn_id), (to, incarnation, conn_id)) in
                [(one, other), (other, one)]
            {
                self.network.syncing.remove(&(from, from_conn_id));
                let event = Event::Peer(to, incarnation, PeerEvent::QuorumDisconnected(conn_id));
                match self.is_partitioned(from, to) {
                    true => self.network.blocked.push((from, to, event)),
                    false => self.send(from, to, event),
                }
            }
        }
    }

    /// Partitions `group` from all other members, in both directions.
    pub fn isolate(&mut self, group: &[usize]) {
        self.recorder
            .trace(self.now, || format!("members {group:?} are isolated"));
        for one in 0..self.members() {
            for other in 0..self.members() {
                if group.contains(&one) != group.contains(&other) {
                    self.network.partitioned.insert((one, other));
                }
            }
        }
    }

    /// Drops all messages from `from` to `to`. The reverse direction is unaffected.
    pub fn partition(&mut self, from: usize, to: usize) {
        if from != to {
            self.network.partitioned.insert((from, to));
            self.recorder.trace(self.now, || {
                format!("one-way partition drops messages from {from} to {to}")
            });
        }
    }

    /// Lifts all bandwidth limits and heals all partitions.
    pub fn heal(&mut self) {
        self.network.bandwidths.clear();
        while let Some(&(one, other)) = self.network.partitioned.first() {
            self.connect(one, other);
        }
    }

    /// Heals any partition between two members, and resets the connections that crossed it.
    pub fn connect(&mut self, one: usize, other: usize) {
        self.recorder.trace(self.now, || {
            format!("members {one} and {other} can reach each other")
        });
        for link @ (from, to) in [(one, other), (other, one)] {
            self.network.partitioned.remove(&link);
            let blocked = self
                .network
                .blocked
                .extract_if(.., |event| (event.0, event.1) == link);
            for (.., event) in blocked.collect::<Vec<_>>() {
                self.send(from, to, event);
            }
            let id = self.hosts[from].id;
            self.send_event(from, to, PeerEvent::ElectionConnectionChanged(id, false));
        }
        self.close_where(|conn| conn.connects(one, other));
        self.connect_election(one, other);
    }

    pub(super) fn connect_quorum(
        &mut self,
        from: MemberIndex,
        conn_id: QuorumConnId,
        to: ServerId,
    ) {
        let (incarnation, to) = (self.hosts[from].incarnation, index_of(to));
        self.send(from, to, Event::Connect(from, incarnation, conn_id, to));
    }

    pub(super) fn on_connect(
        &mut self,
        from: MemberIndex,
        incarnation: u64,
        conn_id: QuorumConnId,
        to: MemberIndex,
    ) {
        let ours = (from, incarnation, conn_id);
        let is_reachable = self.is_connected(from, to);
        if self.running(from, incarnation).is_none() {
            return;
        }
        // A partition may either reject the attempt or leave it hanging.
        if !is_reachable && self.rng.bool() {
            let event = Event::Connect(from, incarnation, conn_id, to);
            return self.network.blocked.push((from, to, event));
        }
        let acceptor = self.hosts[to].running.as_mut().filter(|_| is_reachable);
        let theirs = acceptor.and_then(|running| running.engine.next_quorum_conn_id());
        let Some(theirs) = theirs else {
            self.on_peer_event(from, incarnation, PeerEvent::QuorumDisconnected(conn_id));
            return;
        };
        let their_incarnation = self.hosts[to].incarnation;
        self.network.conns.push(QuorumConn {
            ends: [ours, (to, their_incarnation, theirs)],
        });
        self.on_peer_event(to, their_incarnation, PeerEvent::QuorumConnected(theirs));
        self.on_peer_event(from, incarnation, PeerEvent::QuorumConnected(conn_id));
    }

    pub(super) fn send_vote(
        &mut self,
        member: MemberIndex,
        to: ServerId,
        mut notification: zk_proto::quorum::Notification,
    ) {
        self.on_send_vote_with_bug(member, &mut notification);
        let to = index_of(to);
        if !self.is_partitioned(member, to) && self.hosts[to].running.is_some() {
            let event = PeerEvent::Vote(self.hosts[member].id, notification);
            self.send_event(member, to, event);
        }
    }

    pub(super) fn send_message(
        &mut self,
        member: MemberIndex,
        conn_id: QuorumConnId,
        mut message: QuorumMessage,
    ) {
        match &mut message {
            // Make the learner look like an Apache ZooKeeper learner, so that the leader sends one
            // COMMIT per transaction. Otherwise the next cumulative COMMIT would mask the skipped
            // one (B9).
            QuorumMessage::FollowerInfo(_, info) | QuorumMessage::ObserverInfo(_, info)
                if self.bug == Some(Bug::CommitSkipped) && self.rng.u8(0..4) == 0 =>
            {
                info.extension = Bytes::new();
            }
            QuorumMessage::Diff(_) | QuorumMessage::Trunc(_) | QuorumMessage::Snap(_) => {
                self.network.syncing.insert((member, conn_id));
            }
            QuorumMessage::NewLeader(..) => {
                self.network.syncing.remove(&(member, conn_id));
            }
            // Mimic Apache leaders, which may send COMMITs before UPTODATE (H3).
            QuorumMessage::UpToDate if self.rng.bool() => {
                self.network.delayed_up_to_date.push(conn_id);
                return;
            }
            QuorumMessage::Commit(_) if self.network.delayed_up_to_date.contains(&conn_id) => {
                if !self.should_send_early_commit() {
                    return;
                }
            }
            QuorumMessage::CommitAndActivate(..) if self.rng.bool() => {}
            _ => self.flush_up_to_date(member, |delayed| delayed == conn_id),
        }
        if let QuorumMessage::Proposal(zxid, _) = message {
            self.on_proposal_with_bug(member, conn_id, zxid);
        }
        if self.bug.is_none() || self.should_send_with_bug(member, conn_id, &message) {
            self.forward(member, conn_id, message);
        }
    }

    /// Sends the delayed UPTODATE on each connection for which `is_due` returns `true`.
    pub(super) fn flush_up_to_date(
        &mut self,
        member: MemberIndex,
        is_due: impl Fn(QuorumConnId) -> bool,
    ) {
        let due = self
            .network
            .delayed_up_to_date
            .extract_if(.., |conn_id| is_due(*conn_id));
        for conn_id in due.collect::<Vec<_>>() {
            self.forward(member, conn_id, QuorumMessage::UpToDate);
        }
    }

    fn forward(&mut self, member: MemberIndex, conn_id: QuorumConnId, message: QuorumMessage) {
        if let Some((to, incarnation, theirs)) = self.other_end(member, conn_id) {
            let event = PeerEvent::Message(theirs, message);
            self.send(member, to, Event::Peer(to, incarnation, event));
        }
    }

    pub(super) fn send_snapshot_chunk(
        &mut self,
        member: MemberIndex,
        conn_id: QuorumConnId,
        bytes: Bytes,
    ) {
        if let Some((to, incarnation, theirs)) = self.other_end(member, conn_id) {
            self.send(
                member,
                to,
                Event::SnapshotChunk(to, incarnation, theirs, bytes),
            );
        }
    }

    pub(super) fn on_snapshot_chunk(
        &mut self,
        member: MemberIndex,
        incarnation: u64,
        conn_id: QuorumConnId,
        bytes: &Bytes,
    ) {
        let reader = self.network.snapshot_readers.remove(&(member, conn_id));
        if self.is_broken(member, conn_id) || self.running(member, incarnation).is_none() {
            return;
        }
        let (mut reader, mut file) = reader.expect("SNAP precedes the snapshot chunks");
        file.extend_from_slice(bytes);
        let is_last = reader.decode_chunk(bytes);
        let is_last = is_last.expect("the leader sends a valid snapshot");
        if let Some((to, incarnation, theirs)) = self.other_end(member, conn_id) {
            // Prompt the leader to send the next chunk.
            let event = PeerEvent::SnapshotProgress(theirs);
            self.send(member, to, Event::Peer(to, incarnation, event));
        }
        if !is_last {
            self.network
                .snapshot_readers
                .insert((member, conn_id), (reader, file));
            return self.on_peer_event(member, incarnation, PeerEvent::SnapshotProgress(conn_id));
        }
        let store = &self
            .running(member, incarnation)
            .expect("checked above")
            .store;
        let staged = store.stage_snapshot();
        let Ok(staged) = staged.and_then(|mut it| it.write(&file).map(|()| it)) else {
            return self.crash_on_disk_error(member);
        };
        self.queue_job(member, incarnation, Job::StageSnapshot(Box::new(staged)));
        self.on_peer_event(
            member,
            incarnation,
            PeerEvent::SnapshotReceived(conn_id, Box::new(reader.finish())),
        );
    }

    pub(super) fn on_message(
        &mut self,
        member: MemberIndex,
        incarnation: u64,
        conn_id: QuorumConnId,
        mut message: QuorumMessage,
    ) {
        if self.running(member, incarnation).is_none()
            || self.interrupt_if_due(member, conn_id, &message)
        {
            return;
        }
        if self.tampered.contains(&member) {
            corrupt_digest(&mut message);
        }
        if self.bug.is_some() {
            self.on_message_with_bug(member, &message);
        }
        let phase = match &message {
            QuorumMessage::Snap(zxid) => {
                let reader = SnapshotDecoder::new(*zxid, true);
                self.network
                    .snapshot_readers
                    .insert((member, conn_id), (reader, Vec::new()));
                Some(SyncPhase::Syncing)
            }
            QuorumMessage::Diff(_) | QuorumMessage::Trunc(_) => Some(SyncPhase::Syncing),
            QuorumMessage::NewLeader(..) => Some(SyncPhase::NewLeaderReceived),
            _ => None,
        };
        if let (Some(phase), Some(running)) = (phase, self.running(member, incarnation)) {
            running.sync_phase = phase;
        }
        self.on_peer_event(member, incarnation, PeerEvent::Message(conn_id, message));
    }

    /// Returns the peer's end of a connection, or `None` if the connection is closed or
    /// partitioned.
    pub(super) fn other_end(
        &self,
        member: MemberIndex,
        conn_id: QuorumConnId,
    ) -> Option<(MemberIndex, u64, QuorumConnId)> {
        let end = self.network.conns.iter().find_map(|conn| {
            let [one, other] = conn.ends;
            match () {
                () if (one.0, one.2) == (member, conn_id) => Some(other),
                () if (other.0, other.2) == (member, conn_id) => Some(one),
                () => None,
            }
        });
        end.filter(|(to, ..)| !self.is_partitioned(member, *to))
    }
}
