//! Tests that the leader keeps serving clients while it sends a snapshot to a learner (SNAP sync).

use bytes::Bytes;
use zk_proto::quorum::{LearnerInfo, QuorumMessage, ServerId};
use zk_proto::session::{MultiOp, MultiRequest, Request};
use zk_proto::txn::decode_txn;
use zk_proto::{OpCode, Zxid};
use zk_server_lite::engine::{Budget, Command, PeerEvent, SnapshotDecoder, Work};

use super::support::{Client, Harness, config, create};
use super::tree_checks::dump_tree;
use crate::request;

const NODES: usize = 10_000;

/// Delivers a peer event and returns the amount of work that the engine did to handle it.
fn deliver(harness: &mut Harness, event: PeerEvent) -> Work {
    let before = harness.engine.work();
    harness.deliver(event);
    let work = harness.engine.work().since(before);
    harness.commit();
    work
}

/// Performs a random write. On every seventh call, also closes the client's session and opens a new
/// one.
fn random_write(
    harness: &mut Harness,
    client: &mut Client,
    random: &mut fastrand::Rng,
    number: usize,
) {
    let index = random.usize(..NODES);
    let path = format!("/{index}");
    let op = match random.u8(..5) {
        0 => (OpCode::CREATE, create(&format!("/new-{number}"), "x", 0)),
        1 => (OpCode::CREATE, create(&format!("{path}/below-"), "x", 2)),
        2 => (OpCode::CREATE, create(&format!("/mine-{number}"), "x", 1)),
        3 => (OpCode::DELETE, Request::Delete(request::delete(&path, -1))),
        _ => {
            let set = request::set_data(&path, Some(Bytes::from(number.to_string())), -1);
            (OpCode::SET_DATA, Request::SetData(set))
        }
    };
    harness.call(client, op.0, &op.1);
    if number.is_multiple_of(7) {
        harness.call(client, OpCode::CLOSE_SESSION, &Request::Empty);
        *client = harness.connect();
    }
}

#[test]
fn snapshot_is_sent_in_chunks_while_clients_keep_writing() {
    let mut harness = Harness::leader(config());
    let mut client = harness.connect();
    for first in (0..NODES).step_by(500) {
        let paths = (first..first + 500).map(|number| format!("/{number}"));
        let ops = paths.map(|path| match create(&path, "some data", 0) {
            Request::Create(create) => MultiOp::Create(create),
            _ => unreachable!("`create` returns a create request"),
        });
        let multi = MultiRequest { ops: ops.collect() };
        harness.call(&mut client, OpCode::MULTI, &multi);
    }

    // An observer with no data connects.
    let conn_id = harness.engine.next_quorum_conn_id().unwrap();
    let info = LearnerInfo {
        id: ServerId(2),
        protocol: LearnerInfo::PROTOCOL,
        config_version: Some(0),
        extension: Bytes::from_static(b"zk-zab 1"),
    };
    deliver(&mut harness, PeerEvent::QuorumConnected(conn_id));
    let observer_info = QuorumMessage::ObserverInfo(Zxid(0), info);
    deliver(&mut harness, PeerEvent::Message(conn_id, observer_info));
    harness.commands.clear();
    let ack_epoch = QuorumMessage::AckEpoch(Zxid(0), None);
    deliver(&mut harness, PeerEvent::Message(conn_id, ack_epoch));

    let mut random = fastrand::Rng::with_seed(3);
    let (mut decoder, mut state, mut chunks) = (None, None, 0);
    let mut is_complete = false;
    while !is_complete {
        let commands = std::mem::take(&mut harness.commands);
        assert!(!commands.is_empty(), "the sync stalled before NEWLEADER");
        for command in commands {
            match command {
                Command::Send(_, QuorumMessage::Snap(zxid)) => {
                    decoder = Some(SnapshotDecoder::new(zxid, true));
                }
                Command::SendSnapshotChunk(_, chunk) => {
                    chunks += 1;
                    assert!(chunk.len() < 1 << 20);
                    if decoder.as_mut().unwrap().decode_chunk(&chunk).unwrap() {
                        state = decoder.take().map(SnapshotDecoder::finish);
                    }
                    random_write(&mut harness, &mut client, &mut random, chunks);
                    let work = deliver(&mut harness, PeerEvent::SnapshotProgress(conn_id));
                    assert!(work.items <= Budget::DEFAULT_LIMIT.items, "{work:?}");
                }
                // Replay the transactions committed during the transfer. The fuzzy snapshot already
                // contains some of them.
                Command::Send(_, QuorumMessage::Proposal(_, bytes)) => {
                    let (header, txn, digest) = decode_txn(&bytes).unwrap();
                    state.as_mut().unwrap().replay(&header, &txn, digest);
                }
                Command::Send(_, QuorumMessage::NewLeader(..)) => is_complete = true,
                _ => {}
            }
        }
    }
    assert!(chunks > NODES / 500, "{chunks}");
    let (state, served) = (state.unwrap(), harness.engine.tree());
    assert_eq!(dump_tree(&state.tree), dump_tree(served));
    assert_eq!(state.tree.digest(), served.digest());
    assert_eq!(&state.sessions, harness.engine.session_table());
}
