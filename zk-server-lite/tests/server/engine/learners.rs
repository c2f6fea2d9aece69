//! Tests that a learner applies backpressure to its clients while it forwards their writes to the
//! leader.

use std::collections::BTreeMap;

use zk_proto::OpCode;
use zk_proto::quorum::ServerId;
use zk_proto::session::ConnectRequest;
use zk_server_lite::engine::{CloseReason, Command, EngineConfig, PeerEvent};
use zk_zab::{QuorumConnId, Ticket};

use super::support::{Client, Harness, config, create, encode};

const LEADER: usize = 0;
const OBSERVER: usize = 1;

/// A simulated ensemble that consists of a leader and an observer.
///
/// Call [`deliver_all`](Self::deliver_all) to deliver the messages between them.
struct Pair {
    members: [Harness; 2],
    /// Maps each end of a quorum connection to the connection id at the other end.
    ///
    /// The key is the member's index and its local connection id.
    peer_conn_ids: BTreeMap<(usize, QuorumConnId), QuorumConnId>,
    /// Whether the leader's disk is stalled. The leader's writes do not become durable during a
    /// stall.
    leader_disk_stalled: bool,
    /// The leader's most recent disk write. It is reported as persisted once the disk is no longer
    /// stalled.
    pending_write: Option<Ticket>,
}

impl Pair {
    fn start(config: impl Fn() -> EngineConfig) -> Self {
        let mut pair = Self {
            members: [1, 2].map(|id| Harness::member(config(), ServerId(id))),
            peer_conn_ids: BTreeMap::new(),
            leader_disk_stalled: false,
            pending_write: None,
        };
        for (index, id) in [(LEADER, ServerId(2)), (OBSERVER, ServerId(1))] {
            pair.members[index].deliver(PeerEvent::ElectionConnectionChanged(id, true));
        }
        for _ in 0..1000 {
            pair.deliver_all();
            if pair.members.iter().all(|member| member.engine.is_serving()) {
                return pair;
            }
            pair.advance(10);
        }
        panic!("the observer did not find a leader");
    }

    fn advance(&mut self, ms: u64) {
        for member in &mut self.members {
            member.now_ms += ms;
            let (now, wall) = (member.now(), member.wall());
            member.engine.tick_quorum(now, wall);
            member.engine.tick(now, wall);
        }
    }

    /// Delivers messages in both directions until none are left.
    fn deliver_all(&mut self) {
        loop {
            let [leader, observer] = &mut self.members;
            observer.commit();
            if self.leader_disk_stalled {
                while leader.engine.has_pending() {
                    leader.engine.run_pending(leader.now(), leader.wall());
                }
                self.pending_write = leader.take_writes().or(self.pending_write);
            } else {
                if let Some(last) = self.pending_write.take() {
                    leader.deliver(PeerEvent::Persisted(last));
                }
                leader.commit();
            }
            let outboxes =
                [LEADER, OBSERVER].map(|index| std::mem::take(&mut self.members[index].commands));
            if outboxes.iter().all(Vec::is_empty) {
                return;
            }
            for (from, command) in (0..).zip(outboxes).flat_map(|(index, commands)| {
                let commands = commands.into_iter();
                commands.map(move |command| (index, command))
            }) {
                self.execute(from, command);
            }
        }
    }

    fn execute(&mut self, from: usize, command: Command) {
        let to = 1 - from;
        match command {
            Command::SendVote(_, vote) => {
                let id = [ServerId(1), ServerId(2)][from];
                self.members[to].deliver(PeerEvent::Vote(id, vote));
            }
            Command::Connect(conn_id, _) => {
                let peer_conn_id = self.members[to].engine.next_quorum_conn_id().unwrap();
                self.peer_conn_ids.extend([
                    ((from, conn_id), peer_conn_id),
                    ((to, peer_conn_id), conn_id),
                ]);
                self.members[to].deliver(PeerEvent::QuorumConnected(peer_conn_id));
                self.members[from].deliver(PeerEvent::QuorumConnected(conn_id));
            }
            Command::Send(conn_id, message) => {
                let peer_conn_id = self.peer_conn_ids[&(from, conn_id)];
                self.members[to].deliver(PeerEvent::Message(peer_conn_id, message));
            }
            Command::RoleChanged(_) | Command::SetMembership(_) => {}
            command => panic!("unexpected command for members with identical logs: {command:?}"),
        }
    }

    /// Opens a session on the observer.
    fn connect(&mut self, timeout: i32) -> Client {
        let mut client = self.members[OBSERVER].attach();
        let request = ConnectRequest {
            timeout,
            ..ConnectRequest::default()
        };
        self.members[OBSERVER].send_frame(&client, encode(&request));
        self.deliver_all();
        let response = self.members[OBSERVER].next_frame(&mut client);
        assert!(response.is_some(), "the leader must create the session");
        client
    }
}

fn small_limit_config() -> EngineConfig {
    EngineConfig {
        global_outstanding_limit: 10,
        ..config()
    }
}

/// Puts the observer under load and returns whether it keeps reading from a connection that has a
/// pending write.
///
/// To generate the load, `clients` other clients each send a create request with `length` bytes of
/// data. These requests are still waiting for the leader when the connection is checked.
fn can_read_under_load(clients: usize, length: usize) -> bool {
    let mut pair = Pair::start(small_limit_config);
    let mut others: Vec<_> = (0..clients).map(|_| pair.connect(5000)).collect();
    let (mut busy, idle) = (pair.connect(5000), pair.connect(5000));
    let data = "x".repeat(length);
    let member = &mut pair.members[OBSERVER];
    member.send_create(&mut busy, "/busy", 0);
    for (index, client) in others.iter_mut().enumerate() {
        let create = create(&format!("/{index}"), &data, 0);
        member.send(client, OpCode::CREATE, &create);
    }
    let can_read = member.engine.can_read(busy.conn);
    assert!(
        member.engine.can_read(idle.conn),
        "an idle connection must not be paused"
    );
    let mut dirty = Vec::new();
    member.engine.take_dirty(&mut dirty);
    dirty.clear();
    pair.deliver_all();
    let member = &mut pair.members[OBSERVER];
    member.engine.take_dirty(&mut dirty);
    assert!(dirty.contains(&busy.conn) && member.engine.can_read(busy.conn));
    assert_eq!(member.received(&mut busy).len(), 1);
    can_read
}

#[test]
fn learner_throttles_clients_when_too_many_forwarded_writes_are_pending() {
    assert!(can_read_under_load(9, 0));
    assert!(
        !can_read_under_load(10, 0),
        "the request count limit must pause reads"
    );
    assert!(can_read_under_load(8, 7 << 20));
    assert!(
        !can_read_under_load(8, 9 << 20),
        "the byte limit must pause reads"
    );
}

#[test]
fn session_does_not_expire_while_throttled_by_slow_leader() {
    let mut pair = Pair::start(small_limit_config);
    let (mut busy, silent) = (pair.connect(1000), pair.connect(1000));
    let member = &mut pair.members[OBSERVER];
    for index in 0..11 {
        member.send_create(&mut busy, &format!("/{index}"), 0);
    }
    assert!(!member.engine.can_read(busy.conn));
    pair.leader_disk_stalled = true;
    for _ in 0..40 {
        pair.advance(50);
        pair.deliver_all();
    }
    assert!(!pair.members[OBSERVER].engine.can_read(busy.conn));
    pair.leader_disk_stalled = false;
    pair.deliver_all();
    let member = &mut pair.members[OBSERVER];
    assert_eq!(member.received(&mut busy).len(), 11);
    assert_eq!(
        member.close_reason(&busy),
        None,
        "a session must survive while its pings cannot be read"
    );
    assert_eq!(
        member.close_reason(&silent),
        Some(CloseReason::SessionExpired)
    );
}
