//! Tests that large jobs and a slow disk neither stall an ensemble nor use unbounded memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, QuorumMessage, ServerId};
use zk_proto::session::Request;
use zk_proto::session::{ConnectRequest, PathRequest};
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_server_lite::engine::{
    Budget, CloseReason, Command, Database, EngineConfig, PeerEvent, Work,
};
use zk_zab::{QuorumConnId, Ticket};

use super::support::{Client, Harness, config, create, encode};

pub(crate) const FOLLOWER: usize = 0;
/// The highest server id wins the first election.
pub(crate) const LEADER: usize = 2;
const EPHEMERALS: usize = 6000;
const MIB: usize = 1 << 20;

/// Three voters whose indexes are their server ids.
pub(crate) struct Ensemble {
    pub(crate) members: [Harness; 3],
    /// The other end of each end of a quorum connection.
    links: BTreeMap<(usize, QuorumConnId), (usize, QuorumConnId)>,
    /// The last write of each member that has not been reported as persisted.
    unpersisted: [Option<Ticket>; 3],
    pub(crate) stalled_disks: Vec<usize>,
    stopped: Option<usize>,
    /// The member that does not advertise the protocol extensions, like an Apache learner.
    apache: Option<usize>,
    role_changes: usize,
}

impl Ensemble {
    pub(crate) fn start(config: &EngineConfig, apache: Option<usize>) -> Self {
        let ids = [0, 1, 2].map(ServerId);
        let members = ids.map(|id| {
            let config = EngineConfig {
                server_id: id.0 as u8 + 1,
                ..config.clone()
            };
            let mut member = Harness::join(config, id, &ids, Database::empty(true));
            for peer in ids.into_iter().filter(|peer| *peer != id) {
                member.deliver(PeerEvent::ElectionConnectionChanged(peer, true));
            }
            member
        });
        let mut ensemble = Self {
            members,
            links: BTreeMap::new(),
            unpersisted: [None; 3],
            stalled_disks: Vec::new(),
            stopped: None,
            apache,
            role_changes: 0,
        };
        ensemble.wait_for_leader();
        assert_eq!(ensemble.members[LEADER].engine.mode(), "leader");
        ensemble.role_changes = 0;
        ensemble
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = usize> + use<> {
        let stopped = self.stopped;
        (0..3).filter(move |index| stopped != Some(*index))
    }

    pub(crate) fn wait_for_leader(&mut self) {
        for _ in 0..1000 {
            self.step();
            if self
                .running()
                .all(|index| self.members[index].engine.is_serving())
            {
                return;
            }
            for index in self.running() {
                let member = &mut self.members[index];
                member.now_ms += 10;
                member.engine.tick_quorum(member.now(), member.wall());
            }
        }
        panic!("no leader was elected");
    }

    pub(crate) fn stop(&mut self, index: usize) {
        self.stopped = Some(index);
        for (&(from, _), &(to, conn_id)) in &self.links {
            if from == index {
                self.members[to].deliver(PeerEvent::QuorumDisconnected(conn_id));
            }
        }
        for peer in self.running() {
            self.members[peer].deliver(PeerEvent::ElectionConnectionChanged(
                ServerId(index as i64),
                false,
            ));
        }
    }

    /// Gives each member one turn. Returns `false` if none had anything to do.
    fn step(&mut self) -> bool {
        let mut is_busy = false;
        for index in self.running() {
            let member = &mut self.members[index];
            is_busy |= member.offer_frames() | member.engine.has_pending();
            let before = member.engine.work();
            member.engine.run_pending(member.now(), member.wall());
            member.message_work.push(member.engine.work().since(before));
            let unpersisted = &mut self.unpersisted[index];
            *unpersisted = member.take_writes().or(*unpersisted);
            if let Some(ticket) = unpersisted.take_if(|_| !self.stalled_disks.contains(&index)) {
                member.deliver(PeerEvent::Persisted(ticket));
                is_busy = true;
            }
            for command in std::mem::take(&mut member.commands) {
                self.execute(index, command);
                is_busy = true;
            }
        }
        is_busy
    }

    pub(crate) fn settle(&mut self) {
        while self.step() {}
    }

    fn execute(&mut self, from: usize, command: Command) {
        match command {
            Command::SendVote(to, vote) => {
                self.members[to.0 as usize].deliver(PeerEvent::Vote(ServerId(from as i64), vote));
            }
            Command::Connect(own_end, to) => {
                let to = to.0 as usize;
                let ends = [
                    (to, self.members[to].engine.next_quorum_conn_id().unwrap()),
                    (from, own_end),
                ];
                self.links.extend([(ends[0], ends[1]), (ends[1], ends[0])]);
                for (index, conn_id) in ends {
                    self.members[index].deliver(PeerEvent::QuorumConnected(conn_id));
                }
            }
            Command::Send(conn_id, mut message) => {
                if let QuorumMessage::FollowerInfo(_, info) = &mut message
                    && self.apache == Some(from)
                {
                    info.extension = Bytes::new();
                }
                let (to, conn_id) = self.links[&(from, conn_id)];
                self.members[to].deliver(PeerEvent::Message(conn_id, message));
            }
            Command::SetMembership(_) => {}
            Command::RoleChanged(_) => self.role_changes += 1,
            Command::Close(_) | Command::LogReason(..) if self.stopped.is_some() => {}
            command => panic!("unexpected command from member {from}: {command:?}"),
        }
    }

    /// Returns the id that member `index` has for its connection to `peer`.
    fn conn_id(&self, index: usize, peer: usize) -> QuorumConnId {
        let mut links = self.links.iter();
        let ((_, conn_id), _) = links
            .find(|(own, other)| (own.0, other.0) == (index, peer))
            .unwrap();
        *conn_id
    }

    /// Sends a handshake that resumes the session of `resume`, or else creates a session.
    pub(crate) fn send_handshake(&mut self, index: usize, resume: Option<&Client>) -> Client {
        let client = self.members[index].attach();
        let session = resume.unwrap_or(&client);
        let request = ConnectRequest {
            timeout: 10_000,
            session_id: session.session,
            passwd: session.passwd.clone().into(),
            ..ConnectRequest::default()
        };
        self.members[index].send_frame(&client, encode(&request));
        client
    }

    pub(crate) fn connect(&mut self, index: usize) -> Client {
        let mut client = self.send_handshake(index, None);
        self.settle();
        self.members[index].connect_response(&mut client).unwrap();
        client
    }

    /// Opens a session that owns [`EPHEMERALS`] nodes.
    fn connect_owner(&mut self, index: usize) -> Client {
        let mut owner = self.connect(index);
        for node in 0..EPHEMERALS {
            self.members[index].send_create(&mut owner, &format!("/e{node}"), 1);
            if node % 500 == 499 {
                self.settle();
            }
        }
        assert_eq!(self.replies(index, &mut owner), [ErrorCode::OK; EPHEMERALS]);
        owner
    }

    pub(crate) fn replies(&mut self, index: usize, client: &mut Client) -> Vec<ErrorCode> {
        self.members[index].codes(client)
    }

    pub(crate) fn ephemerals(&self, index: usize) -> usize {
        self.members[index].engine.tree().ephemeral_count()
    }

    /// Stalls the leader's disk and sends `count` writes of 1 MiB through a follower.
    fn write_with_stalled_leader(&mut self, count: usize) -> Client {
        let mut writer = self.connect(FOLLOWER);
        self.stalled_disks = vec![LEADER];
        let data = "x".repeat(MIB);
        for node in 0..count {
            let request = create(&format!("/{node}"), &data, 0);
            self.members[FOLLOWER].send(&mut writer, OpCode::CREATE, &request);
            self.settle();
        }
        writer
    }
}

#[test]
#[ignore = "slow: thousands of nodes"]
fn closing_session_with_many_ephemerals_does_not_stall_any_member() {
    let cases = [
        (LEADER, false),
        (FOLLOWER, true),
        (FOLLOWER, false),
        (LEADER, true),
    ];
    for (index, expires) in cases.into_iter().take(testkit::scaled(2, 4)) {
        let mut ensemble = Ensemble::start(&config(), None);
        let (mut owner, mut other) = (ensemble.connect_owner(index), ensemble.connect(index));
        for member in &mut ensemble.members {
            member.message_work.clear();
        }
        let member = &mut ensemble.members[index];
        let before = member.engine.work();
        if expires {
            member.expire(&owner);
        } else {
            member.send(&mut owner, OpCode::CLOSE_SESSION, &Request::Empty);
            member.send_create(&mut owner, "/too-late", 0);
        }
        member.message_work.push(member.engine.work().since(before));
        member.send_create(&mut other, "/other", 0);
        member.send(&mut other, OpCode::SYNC, &PathRequest { path: "/".into() });
        let mut replies = Vec::new();
        while replies.len() < 2 {
            assert!(ensemble.step());
            replies.extend(ensemble.replies(index, &mut other));
        }
        assert_eq!(replies, [ErrorCode::OK; 2]);
        assert!(
            ensemble.ephemerals(index) > 0,
            "the other client waited for the close"
        );
        assert_eq!(ensemble.replies(index, &mut owner), []);

        ensemble.settle();
        let expected = if expires { &[][..] } else { &[ErrorCode::OK] };
        assert_eq!(ensemble.replies(index, &mut owner), expected);
        assert_eq!(ensemble.role_changes, 0);
        for member in &ensemble.members {
            assert_eq!(member.engine.tree().ephemeral_count(), 0);
            assert_eq!(member.engine.tree().find("/too-late"), None);
            assert_eq!(member.engine.session_count(), 1);
            let items = member.message_work.iter().map(|work| work.items);
            let most = items.max().unwrap();
            assert!(
                most <= 3 * Budget::DEFAULT_LIMIT.items,
                "{most} items in one call"
            );
        }
    }
}

#[test]
#[ignore = "slow: thousands of nodes"]
fn q1_requests_of_apache_learner_do_not_overtake_its_batched_close() {
    let mut ensemble = Ensemble::start(&config(), Some(FOLLOWER));
    let (mut owner, mut other) = (ensemble.connect_owner(FOLLOWER), ensemble.connect(FOLLOWER));
    let member = &mut ensemble.members[FOLLOWER];
    member.send(&mut owner, OpCode::CLOSE_SESSION, &Request::Empty);
    member.send_create(&mut other, "/other", 0);
    let logged = member.log.len();
    ensemble.settle();
    let log = ensemble.members[FOLLOWER].log[logged..].iter();
    let ops: Vec<_> = log
        .map(|txn| zk_proto::txn::decode_txn(&txn.bytes).unwrap().0.op)
        .collect();
    let batches = [OpCode::MULTI; EPHEMERALS / 500 - 1];
    assert_eq!(
        ops,
        [&batches[..], &[OpCode::CLOSE_SESSION, OpCode::CREATE]].concat()
    );
    assert_eq!(ensemble.replies(FOLLOWER, &mut other), [ErrorCode::OK]);
}

#[test]
#[ignore = "slow: thousands of nodes"]
fn session_that_lost_some_ephemerals_cannot_be_resumed_after_failover() {
    let mut ensemble = Ensemble::start(&config(), None);
    let owner = ensemble.connect_owner(LEADER);
    let leader = &mut ensemble.members[LEADER];
    leader.expire(&owner);
    while ensemble.ephemerals(FOLLOWER) == EPHEMERALS {
        assert!(ensemble.step());
    }
    assert!(ensemble.ephemerals(FOLLOWER) > EPHEMERALS / 2);
    ensemble.stop(LEADER);
    ensemble.wait_for_leader();
    let client = ensemble.send_handshake(FOLLOWER, Some(&owner));
    ensemble.settle();
    let reason = ensemble.members[FOLLOWER].close_reason(&client);
    assert_eq!(reason, Some(CloseReason::SessionRejected));
    assert_eq!(ensemble.ephemerals(FOLLOWER), 0);
}

#[test]
#[ignore = "slow: thousands of nodes"]
fn session_that_lost_some_ephemerals_is_closed_after_restart() {
    let mut ensemble = Ensemble::start(&config(), None);
    let owner = ensemble.connect_owner(LEADER);
    let leader = &mut ensemble.members[LEADER];
    leader.expire(&owner);
    leader.engine.run_pending(leader.now(), leader.wall());
    leader.take_writes();
    let mut database = Database::empty(true);
    for txn in &leader.log {
        let (header, txn, _) = zk_proto::txn::decode_txn(&txn.bytes).unwrap();
        database.replay(&header, &txn, None);
    }
    assert!((1..EPHEMERALS).contains(&database.tree.ephemeral_count()));
    let mut restarted = Harness::with_database(config(), database);
    restarted.commit();
    assert_eq!(restarted.engine.tree().ephemeral_count(), 0);
    assert_eq!(restarted.engine.session_count(), 0);
}

#[test]
fn follower_replies_to_ping_ahead_of_its_backlog_of_commits() {
    let work_limit = Work { items: 1, bytes: 1 };
    let config = EngineConfig {
        work_limit,
        ..config()
    };
    let mut ensemble = Ensemble::start(&config, None);
    let mut writer = ensemble.connect(LEADER);
    ensemble.stalled_disks = vec![0, 1, 2];
    for node in 0..100 {
        ensemble.members[LEADER].send_create(&mut writer, &format!("/{node}"), 0);
    }
    ensemble.settle();
    let conn_id = ensemble.conn_id(FOLLOWER, LEADER);
    let follower = &mut ensemble.members[FOLLOWER];
    let last = follower.log.last().unwrap().zxid;
    for message in [QuorumMessage::Commit(last), QuorumMessage::Ping(last)] {
        follower.deliver(PeerEvent::Message(conn_id, message));
    }
    follower.take_writes();
    assert!(follower.engine.tree().last_zxid() < last);
    assert!(matches!(
        follower.commands[..],
        [Command::Send(_, QuorumMessage::Pong(..))]
    ));
}

fn large_txn_config() -> EngineConfig {
    EngineConfig {
        max_txn_bytes: 2 * MIB,
        ..config()
    }
}

#[test]
fn stalled_leader_disk_applies_backpressure_to_all_members_until_it_recovers() {
    let mut ensemble = Ensemble::start(&large_txn_config(), None);
    let mut local = ensemble.connect(LEADER);
    let mut writer = ensemble.write_with_stalled_leader(80);
    assert_eq!(ensemble.replies(FOLLOWER, &mut writer), [ErrorCode::OK; 64]);
    assert!(!ensemble.members[FOLLOWER].engine.can_read(writer.conn));
    let leader = &mut ensemble.members[LEADER];
    leader.send(&mut local, OpCode::PING, &Request::Empty);
    leader.send_create(&mut local, "/local", 0);
    ensemble.settle();
    assert_eq!(
        ensemble.replies(LEADER, &mut local),
        [ErrorCode::OK],
        "only the ping completes"
    );

    ensemble.stalled_disks.clear();
    ensemble.settle();
    assert_eq!(ensemble.replies(FOLLOWER, &mut writer), [ErrorCode::OK; 16]);
    assert_eq!(ensemble.replies(LEADER, &mut local), [ErrorCode::OK]);
    assert_eq!(ensemble.role_changes, 0);
}

#[test]
fn leader_sheds_load_when_too_many_requests_wait_for_its_disk() {
    let mut ensemble = Ensemble::start(&large_txn_config(), None);
    let writer = ensemble.write_with_stalled_leader(64);
    // The follower no longer counts the requests of clients that have given up.
    let request = QuorumMessage::Request(ForwardedRequest {
        session: writer.session,
        cxid: Xid(1),
        op: OpCode::CREATE,
        body: vec![0; MIB].into(),
        authinfo: None,
    });
    let conn_id = ensemble.conn_id(LEADER, FOLLOWER);
    for _ in 0..256 {
        ensemble.members[LEADER].deliver(PeerEvent::Message(conn_id, request.clone()));
    }
    let refused = ensemble.send_handshake(LEADER, None);
    ensemble.settle();
    let leader = &mut ensemble.members[LEADER];
    assert_eq!(
        leader.close_reason(&refused),
        Some(CloseReason::LeaderOverloaded)
    );

    leader.deliver(PeerEvent::Message(conn_id, request));
    leader.take_writes();
    assert!(matches!(leader.commands[..], [Command::Close(closed)] if closed == conn_id));
    let admitted = ensemble.send_handshake(LEADER, None);
    assert_eq!(ensemble.members[LEADER].close_reason(&admitted), None);
}
