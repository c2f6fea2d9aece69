//! Ensemble member tests that need access to engine internals, for example to corrupt the leader's
//! tree.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::quorum::ServerId;
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, ConnectRequest, CreateRequest, RequestHeader, SetDataRequest,
};
use zk_proto::{OpCode, Xid, Zxid};
use zk_zab::{Epoch, Member, QuorumConfig, Timeouts};

use super::*;
use crate::config::ServerConfig;
use crate::storage::format::memory::MemoryDisk;
use crate::storage::store::Store;

const CONN: ConnId = ConnId(1);

/// An ensemble member with an in-memory disk and no connections to peers.
struct IsolatedMember {
    engine: Engine,
    store: Store,
    now: Time,
}

impl IsolatedMember {
    /// Starts the only member of a single-server ensemble.
    fn start(config: EngineConfig) -> Self {
        Self::start_in_ensemble(config, 1)
    }

    /// Starts server 1 of an ensemble with `ensemble_size` members.
    fn start_in_ensemble(config: EngineConfig, ensemble_size: i64) -> Self {
        let store_config = ServerConfig {
            pre_alloc_kb: 0,
            extended_types: true,
            ..ServerConfig::default()
        };
        let disk = Arc::new(MemoryDisk::new());
        let (store, database, recovered) =
            Store::open_member(disk, "/data".as_ref(), &store_config)
                .expect("opening an empty store should succeed");
        let timeouts = Timeouts::new(Duration::from_secs(2), 10, 5);
        let id = ServerId(1);
        let quorum_config = QuorumConfig::majority((1..=ensemble_size).map(ServerId));
        let zab = Member::start(
            Duration::ZERO,
            id,
            quorum_config.into(),
            timeouts,
            recovered,
        );
        let now = Time::default();
        let mut member = Self {
            engine: Engine::join_quorum(config, database, zab, now),
            store,
            now,
        };
        member.run_until_idle();
        member
    }

    /// Executes disk commands and pending work until the engine is idle.
    fn run_until_idle(&mut self) {
        loop {
            let mut commands = Vec::new();
            self.engine.take_commands(&mut commands);
            if commands.is_empty() && !self.engine.has_pending() {
                assert!(!self.engine.is_state_being_replaced());
                return;
            }
            for command in commands {
                let event = match command {
                    Command::Write(ticket, write) => {
                        self.store
                            .write([write])
                            .expect("writing to the in-memory disk should succeed");
                        PeerEvent::Persisted(ticket)
                    }
                    _ => continue,
                };
                self.engine.on_peer_event(event, self.now, 0);
            }
            self.engine.run_pending(self.now, 0);
        }
    }

    fn send(&mut self, conn: ConnId, frame: impl FnOnce(&mut BytesMut)) {
        let mut out = BytesMut::new();
        frame(&mut out);
        assert!(self.engine.handle_frame(conn, &out.freeze(), self.now, 0));
    }

    fn send_request(&mut self, conn: ConnId, op: OpCode, body: &impl Encode) {
        self.send(conn, |out| {
            RequestHeader { xid: Xid(1), op }.encode(out);
            body.encode(out);
        });
    }

    fn set_root_data(&mut self, data: &'static str) {
        let request = SetDataRequest {
            path: "/".into(),
            data: Some(Bytes::from_static(data.as_bytes())),
            version: -1,
        };
        self.send_request(CONN, OpCode::SET_DATA, &request);
        self.run_until_idle();
    }

    fn connect(&mut self) {
        self.connect_as(CONN);
    }

    fn connect_as(&mut self, conn: ConnId) {
        self.engine.attach(conn, [127, 0, 0, 1].into(), self.now);
        let request = ConnectRequest {
            timeout: 10_000,
            ..ConnectRequest::default()
        };
        self.send(conn, |out| request.encode(out));
        self.run_until_idle();
    }

    fn root_data(&self) -> &[u8] {
        let tree = self.engine.tree();
        let node = tree.node(tree.find("/").expect("the root node always exists"));
        node.data().unwrap_or_default()
    }
}

#[test]
fn leader_counts_digest_mismatch_and_keeps_serving() {
    let mut member = IsolatedMember::start(EngineConfig::default());
    assert_eq!(member.engine.role(), Some(Role::Leading(Epoch(1))));
    member.connect();
    member.set_root_data("as it was");
    let intact_digest = member.engine.tree().digest();
    let tree = &mut member.engine.replica.tree;
    tree.create(
        Zxid(0),
        0,
        &crate::state::tree::NewNode {
            path: "/never-agreed-on",
            hash: tree.hash("/never-agreed-on"),
            data: None,
            acl: None,
            owner: 0,
            parent_cversion: Some(0),
        },
        None,
    );
    assert_ne!(member.engine.tree().digest(), intact_digest);
    member.set_root_data("as it is");
    assert_eq!(member.engine.counters().digest_mismatches, 1);
    assert_eq!(member.engine.role(), Some(Role::Leading(Epoch(1))));
    assert_eq!(member.root_data(), b"as it is");
    assert_eq!(member.engine.close_reason(CONN), None);
}

#[test]
fn non_serving_leader_rejects_handshakes_but_waits_for_four_letter_words() {
    let mut member = IsolatedMember::start(EngineConfig {
        leader_serves: false,
        ..EngineConfig::default()
    });
    assert_eq!(member.engine.role(), Some(Role::Leading(Epoch(1))));
    assert!(!member.engine.is_serving());
    member
        .engine
        .attach(CONN, [127, 0, 0, 1].into(), member.now);
    member.engine.tick_quorum(member.now + LEADER_WAIT, 0);
    assert_eq!(member.engine.close_reason(CONN), None);
    assert!(member.engine.can_read(CONN));
    member.send(CONN, |_| {});
    assert_eq!(
        member.engine.close_reason(CONN),
        Some(CloseReason::DedicatedLeader)
    );
}

#[test]
fn member_without_leader_disconnects_clients_only_after_leader_wait() {
    let wait = LEADER_WAIT;
    let mut member = IsolatedMember::start_in_ensemble(EngineConfig::default(), 3);
    member
        .engine
        .attach(CONN, [127, 0, 0, 1].into(), member.now);
    member.engine.tick_quorum(member.now + wait / 2, 0);
    assert_eq!(member.engine.close_reason(CONN), None);
    member.engine.tick_quorum(member.now + wait, 0);
    assert_eq!(
        member.engine.close_reason(CONN),
        Some(CloseReason::NoLeader)
    );
}

#[test]
fn txns_are_not_applied_while_event_backlog_is_full() {
    const LIMIT_BYTES: usize = 16 << 20;
    let mut member = IsolatedMember::start(EngineConfig::default());
    let path = format!("/{}", "x".repeat(200_000));
    let conns = (1..=12).map(ConnId);
    for conn in conns.clone() {
        member.connect_as(conn);
        let watch = AddWatchRequest {
            path: (&*path).into(),
            mode: AddWatchMode::PERSISTENT,
        };
        member.send_request(conn, OpCode::ADD_WATCH, &watch);
    }
    let create = CreateRequest {
        path: (&*path).into(),
        data: None,
        acl: Some(vec![zk_proto::Acl::open_unsafe()]),
        flags: 0,
    };
    member.send_request(CONN, OpCode::CREATE, &create);
    member.run_until_idle();
    for conn in conns.flat_map(|conn| [conn; 10]) {
        let request = SetDataRequest {
            path: (&*path).into(),
            data: None,
            version: -1,
        };
        member.send_request(conn, OpCode::SET_DATA, &request);
    }
    // Persist all writes as one batch. Then drive the engine only through `on_peer_event`, as
    // happens under heavy peer traffic.
    let (mut commands, mut last) = (Vec::new(), None);
    while member.engine.has_pending() {
        member.engine.run_pending(member.now, 0);
    }
    member.engine.take_commands(&mut commands);
    for command in commands {
        if let Command::Write(ticket, write) = command {
            member
                .store
                .write([write])
                .expect("writing to the in-memory disk should succeed");
            last = Some(ticket);
        }
    }
    let (last, mut peak_bytes) = (
        last.expect("the requests should have produced log writes"),
        0,
    );
    loop {
        let event = PeerEvent::Persisted(last);
        member.engine.on_peer_event(event, member.now, 0);
        peak_bytes = peak_bytes.max(member.engine.replica.clients.notifications.bytes);
        if !member.engine.quorum().is_some_and(Quorum::has_pending) {
            break;
        }
    }
    assert!(
        (LIMIT_BYTES..LIMIT_BYTES + 2 * path.len()).contains(&peak_bytes),
        "event backlog peaked at {peak_bytes} bytes"
    );
    member.run_until_idle();
    assert_eq!(member.engine.replica.clients.notifications.bytes, 0);
}

#[test]
fn unexpected_snapshot_is_discarded() {
    let mut member = IsolatedMember::start(EngineConfig::default());
    let peer_conn = member
        .engine
        .next_quorum_conn_id()
        .expect("the engine is an ensemble member");
    assert!(!member.engine.expects_snapshot(peer_conn));
    let event = PeerEvent::SnapshotReceived(peer_conn, Box::new(Database::empty(true)));
    member.engine.on_peer_event(event, member.now, 0);
    let quorum = member.engine.quorum();
    assert!(
        quorum
            .expect("the engine is an ensemble member")
            .received_snapshots
            .is_empty()
    );
}
