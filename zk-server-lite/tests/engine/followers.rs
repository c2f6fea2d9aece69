//! What clients of a member wait for that does not lead.

use std::collections::BTreeMap;

use bytes::BytesMut;
use zk_proto::OpCode;
use zk_proto::jute::Encode;
use zk_proto::quorum::ServerId;
use zk_proto::session::ConnectRequest;
use zk_server_lite::pipeline::{CloseReason, Command, EngineConfig, PeerEvent};
use zk_zab::{QuorumConnId, Ticket};

use crate::support::{Client, Harness, config, create};

const LEADER: usize = 0;
const OTHER: usize = 1;

/// A leader and an observer. What they say to each other arrives when [`talk`](Self::talk) is called.
struct Pair {
    members: [Harness; 2],
    /// The other end of each connection.
    links: BTreeMap<(usize, QuorumConnId), QuorumConnId>,
    /// Nothing becomes durable at the leader.
    stands: bool,
    /// What is to become durable when the leader's disk goes on.
    written: Option<Ticket>,
}

impl Pair {
    fn start(config: impl Fn() -> EngineConfig) -> Self {
        let mut pair = Self {
            members: [1, 2].map(|id| Harness::member(config(), ServerId(id))),
            links: BTreeMap::new(),
            stands: false,
            written: None,
        };
        for (at, id) in [(LEADER, ServerId(2)), (OTHER, ServerId(1))] {
            pair.tell(at, PeerEvent::ElectionConnectionChanged(id, true));
        }
        for _ in 0..1000 {
            pair.talk();
            if pair.members.iter().all(|member| member.engine.is_serving()) {
                return pair;
            }
            pair.wait(10);
        }
        panic!("the observer finds no leader");
    }

    fn tell(&mut self, at: usize, event: PeerEvent) {
        let member = &mut self.members[at];
        member
            .engine
            .on_peer_event(event, member.now(), member.wall());
    }

    fn wait(&mut self, ms: u64) {
        for member in &mut self.members {
            member.now_ms += ms;
            let (now, wall) = (member.now(), member.wall());
            member.engine.tick_quorum(now, wall);
            member.engine.tick(now, wall);
        }
    }

    /// Until nobody has anything to say.
    fn talk(&mut self) {
        loop {
            let [leader, other] = &mut self.members;
            other.commit();
            if self.stands {
                while leader.engine.has_pending() {
                    leader.engine.run_pending(leader.now(), leader.wall());
                }
                self.written = leader.write().or(self.written);
            } else {
                if let Some(last) = self.written.take() {
                    let (now, wall) = (leader.now(), leader.wall());
                    leader
                        .engine
                        .on_peer_event(PeerEvent::Persisted(last), now, wall);
                }
                leader.commit();
            }
            let said = [LEADER, OTHER].map(|at| std::mem::take(&mut self.members[at].orders));
            if said.iter().all(Vec::is_empty) {
                return;
            }
            for (from, order) in (0..).zip(said).flat_map(|(at, orders)| {
                let orders = orders.into_iter();
                orders.map(move |order| (at, order))
            }) {
                self.execute(from, order);
            }
        }
    }

    fn execute(&mut self, from: usize, order: Command) {
        let to = 1 - from;
        match order {
            Command::SendVote(_, said) => {
                let id = [ServerId(1), ServerId(2)][from];
                self.tell(to, PeerEvent::Vote(id, said));
            }
            Command::Connect(link, _) => {
                let theirs = self.members[to]
                    .engine
                    .next_quorum_conn_id()
                    .expect("it is a member");
                self.links
                    .extend([((from, link), theirs), ((to, theirs), link)]);
                self.tell(to, PeerEvent::QuorumConnected(theirs));
                self.tell(from, PeerEvent::QuorumConnected(link));
            }
            Command::Send(link, message) => {
                let theirs = self.links[&(from, link)];
                self.tell(to, PeerEvent::Message(theirs, message));
            }
            Command::RoleChanged(_) => {}
            order => panic!("neither has anything that the other lacks: {order:?}"),
        }
    }

    /// A client of the observer.
    fn connect(&mut self, timeout: i32) -> Client {
        let mut client = self.members[OTHER].attach();
        let request = ConnectRequest {
            timeout,
            ..ConnectRequest::default()
        };
        let mut out = BytesMut::new();
        request.encode(&mut out);
        self.members[OTHER].frame(&client, out.freeze());
        self.talk();
        let response = self.members[OTHER].next_frame(&mut client);
        assert!(response.is_some(), "the leader has begun the session");
        client
    }
}

fn small() -> EngineConfig {
    EngineConfig {
        global_outstanding_limit: 10,
        ..config()
    }
}

/// Clients ask for so many nodes with so much data each. Says whether one that has asked for a node is read on before the leader answers.
fn is_read(clients: usize, length: usize) -> bool {
    let mut pair = Pair::start(small);
    let mut others: Vec<_> = (0..clients).map(|_| pair.connect(5000)).collect();
    let (mut busy, idle) = (pair.connect(5000), pair.connect(5000));
    let data = "x".repeat(length);
    let member = &mut pair.members[OTHER];
    member.send(&mut busy, OpCode::CREATE, &create("/busy", "", 0));
    for (at, client) in others.iter_mut().enumerate() {
        let create = create(&format!("/{at}"), &data, 0);
        member.send(client, OpCode::CREATE, &create);
    }
    let is_read = member.engine.can_read(busy.conn);
    assert!(member.engine.can_read(idle.conn), "it waits for nothing");
    let mut dirty = Vec::new();
    member.engine.take_dirty(&mut dirty);
    dirty.clear();
    pair.talk();
    let member = &mut pair.members[OTHER];
    member.engine.take_dirty(&mut dirty);
    assert!(dirty.contains(&busy.conn) && member.engine.can_read(busy.conn));
    assert_eq!(member.received(&mut busy).len(), 1);
    is_read
}

#[test]
fn who_waits_for_the_leader_is_not_read_while_all_clients_together_have_asked_for_much() {
    assert!(is_read(9, 0));
    assert!(!is_read(10, 0), "by number");
    assert!(is_read(8, 7 << 20));
    assert!(!is_read(8, 9 << 20), "by length");
}

#[test]
fn a_session_lives_whose_client_is_not_read_because_the_leader_is_slow() {
    let mut pair = Pair::start(small);
    let (mut busy, silent) = (pair.connect(1000), pair.connect(1000));
    let member = &mut pair.members[OTHER];
    for at in 0..11 {
        member.send(&mut busy, OpCode::CREATE, &create(&format!("/{at}"), "", 0));
    }
    assert!(!member.engine.can_read(busy.conn));
    pair.stands = true;
    for _ in 0..40 {
        pair.wait(50);
        pair.talk();
    }
    assert!(!pair.members[OTHER].engine.can_read(busy.conn));
    pair.stands = false;
    pair.talk();
    let member = &mut pair.members[OTHER];
    assert_eq!(member.received(&mut busy).len(), 11);
    assert_eq!(member.closed(&busy), None, "its pings wait in its socket");
    assert_eq!(member.closed(&silent), Some(CloseReason::SessionExpired));
}
