//! Tests that large jobs and a slow disk neither stall an ensemble nor use unbounded memory.

use std::assert_matches;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, QuorumMessage, ServerId};
use zk_proto::session::{ConnectRequest, MultiOp, MultiRequest, Request};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};
use zk_server_lite::engine::{CloseReason, Command, Database, EngineConfig, PeerEvent, Work};
use zk_zab::{QuorumConnId, Ticket};

use super::support::{Client, Harness, config, create, encode, replay_log};
use crate::request;

pub(crate) const FOLLOWER: usize = 0;
/// The highest server id wins the first election.
pub(crate) const LEADER: usize = 2;
/// Too many to list in one transaction.
const EPHEMERALS: usize = 12_000;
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
    /// If set, decides which packets are lost and retransmitted.
    packet_loss: Option<fastrand::Rng>,
    /// The delayed packets and their arrival times, by sender, receiver and whether they are votes.
    delayed: BTreeMap<(usize, usize, bool), VecDeque<(u64, PeerEvent)>>,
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
            packet_loss: None,
            delayed: BTreeMap::new(),
        };
        ensemble.wait_for_leader();
        assert_eq!(ensemble.members[LEADER].engine.mode(), "leader");
        ensemble.settle();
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
        for (&(_, to, _), queue) in &mut self.delayed {
            let member = &mut self.members[to];
            let due = queue.partition_point(|(at, _)| *at <= member.now_ms);
            (queue.drain(..due)).for_each(|(_, event)| member.deliver(event));
        }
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

    /// Completes the writes that are waiting for a stalled disk. Later writes stall again.
    pub(crate) fn finish_stalled_writes(&mut self) {
        for (member, unpersisted) in self.members.iter_mut().zip(&mut self.unpersisted) {
            if let Some(ticket) = unpersisted.take() {
                member.deliver(PeerEvent::Persisted(ticket));
            }
        }
        self.settle();
    }

    /// Delivers a packet as TCP would: in order, with a retransmission timeout that doubles.
    fn send(&mut self, from: usize, to: usize, event: PeerEvent) {
        let Some(random) = &mut self.packet_loss else {
            return self.members[to].deliver(event);
        };
        let losses = (0..).take_while(|_| random.u8(..5) == 0).count();
        let arrival = self.members[from].now_ms + 200 * ((1 << losses) - 1);
        let is_vote = matches!(event, PeerEvent::Vote(..));
        let queue = self.delayed.entry((from, to, is_vote)).or_default();
        queue.push_back((queue.back().map_or(arrival, |(at, _)| *at), event));
    }

    fn execute(&mut self, from: usize, command: Command) {
        match command {
            Command::SendVote(to, vote) => {
                self.send(
                    from,
                    to.0 as usize,
                    PeerEvent::Vote(ServerId(from as i64), vote),
                );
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
                self.send(from, to, PeerEvent::Message(conn_id, message));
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

    /// Opens a session that owns [`EPHEMERALS`] nodes, half under `/a` and half under `/b`.
    fn connect_owner(&mut self, index: usize) -> Client {
        let mut owner = self.connect(index);
        for parent in ["/a", "/b"] {
            self.members[index].send_create(&mut owner, parent, 0);
        }
        for (batch, parent) in (0..EPHEMERALS / 1000).zip(["/a", "/b"].iter().cycle()) {
            let paths = (0..1000).map(|node| format!("{parent}/{batch}-{node:0100}"));
            let ops = paths.map(|path| MultiOp::Create(request::create(&path, 1)));
            let multi = MultiRequest { ops: ops.collect() };
            self.members[index].send(&mut owner, OpCode::MULTI, &multi);
            self.settle();
        }
        self.replies(index, &mut owner);
        assert_eq!(self.ephemerals(index), EPHEMERALS);
        owner
    }

    /// Commits 100 writes on a follower at once. Returns its connection and the last zxid.
    pub(crate) fn build_backlog(&mut self, index: usize) -> (QuorumConnId, Zxid) {
        let mut writer = self.connect(LEADER);
        self.stalled_disks = vec![0, 1, 2];
        for node in 0..100 {
            self.members[LEADER].send_create(&mut writer, &format!("/{node}"), 0);
        }
        self.settle();
        let conn_id = self.conn_id(index, LEADER);
        let follower = &mut self.members[index];
        let last = follower.log.last().unwrap().zxid;
        follower.deliver(PeerEvent::Message(conn_id, QuorumMessage::Commit(last)));
        (conn_id, last)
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
fn members_that_pause_to_close_large_session_cause_no_election() {
    let mut ensemble = Ensemble::start(&config(), None);
    let mut owner = ensemble.connect_owner(FOLLOWER);
    ensemble.advance(100);
    ensemble.members[FOLLOWER].send(&mut owner, OpCode::CLOSE_SESSION, &Request::Empty);
    // The leader is silent while it prepares the transaction.
    ensemble.stopped = Some(LEADER);
    ensemble.advance(3000);
    ensemble.stopped = None;
    ensemble.members[LEADER].now_ms += 3000;
    while ensemble.ephemerals(LEADER) > 0 {
        assert!(ensemble.step());
    }
    // The followers are silent while they apply it.
    for _ in 0..30 {
        ensemble.members.iter_mut().for_each(|it| it.now_ms += 100);
        let leader = &mut ensemble.members[LEADER];
        leader.engine.tick_quorum(leader.now(), leader.wall());
    }
    ensemble.settle();
    assert_eq!(ensemble.replies(FOLLOWER, &mut owner), [ErrorCode::OK]);
    assert_eq!(ensemble.role_changes, 0);
}

#[test]
#[ignore = "slow: thousands of nodes"]
fn large_session_closes_atomically_in_one_readable_transaction() {
    let mut ensemble = Ensemble::start(&config(), None);
    let owner = ensemble.connect_owner(LEADER);
    let logged = ensemble.members[FOLLOWER].log.len();
    ensemble.members[LEADER].expire(&owner);
    while ensemble.ephemerals(FOLLOWER) == EPHEMERALS {
        assert!(ensemble.step());
    }
    assert_eq!(ensemble.ephemerals(FOLLOWER), 0);
    ensemble.stop(LEADER);
    ensemble.wait_for_leader();
    assert!(ensemble.resume(FOLLOWER, &owner).is_none());

    let log = &ensemble.members[FOLLOWER].log;
    let [close] = &log[logged..] else {
        panic!("the close took {} transactions", log.len() - logged);
    };
    assert!(close.bytes.len() < MIB);
    // A fuzzy snapshot can have the parents from before the close, and none of their children.
    let fuzzy = replay_log(&[&log[..3], &log[logged..]].concat()).tree;
    for parent in ["/a", "/b"] {
        assert_eq!(fuzzy.stat(fuzzy.find(parent).unwrap()).pzxid, close.zxid);
    }
}

#[test]
fn packet_loss_between_members_causes_no_election_and_no_disconnect() {
    let config = EngineConfig {
        tick: Duration::from_secs(2),
        ..config()
    };
    for seed in 0..20 {
        println!("seed {seed}");
        let mut ensemble = Ensemble::start(&config, None);
        ensemble.packet_loss = Some(fastrand::Rng::with_seed(seed));
        ensemble.advance(60_000);
        assert_eq!(ensemble.role_changes, 0);
    }
}

#[test]
fn follower_replies_to_ping_ahead_of_its_backlog_of_commits() {
    let work_limit = Work { items: 1, bytes: 1 };
    let config = EngineConfig {
        work_limit,
        ..config()
    };
    let mut ensemble = Ensemble::start(&config, None);
    let (conn_id, last) = ensemble.build_backlog(FOLLOWER);
    let follower = &mut ensemble.members[FOLLOWER];
    follower.deliver(PeerEvent::Message(conn_id, QuorumMessage::Ping(last)));
    follower.take_writes();
    assert!(follower.engine.tree().last_zxid() < last);
    assert_matches!(
        follower.commands[..],
        [Command::Send(_, QuorumMessage::Pong(..))]
    );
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
    assert_matches!(leader.commands[..], [Command::Close(closed)] if closed == conn_id);
    let admitted = ensemble.send_handshake(LEADER, None);
    assert_eq!(ensemble.members[LEADER].close_reason(&admitted), None);
}
