//! A leader makes the image for a member that cannot catch up otherwise while its clients go on.

use bytes::Bytes;
use zk_proto::quorum::{LearnerInfo, QuorumMessage, ServerId};
use zk_proto::session::{MultiOp, MultiRequest, Request};
use zk_proto::txn::decode_txn;
use zk_proto::{OpCode, Zxid};
use zk_server_lite::pipeline::{Budget, Command, PeerEvent, SnapshotDecoder, Work};

use crate::support::{Client, Harness, Raw, config, create};
use crate::tree_image::image;

const NODES: usize = 10_000;

/// Tells the engine something; says how much work that was.
fn tell(harness: &mut Harness, event: PeerEvent) -> Work {
    let before = harness.engine.work();
    harness
        .engine
        .on_peer_event(event, harness.now(), harness.wall());
    let work = harness.engine.work().since(before);
    harness.commit();
    work
}

/// Creates and changes nodes here and there, and ends sessions.
fn write(harness: &mut Harness, client: &mut Client, random: &mut fastrand::Rng, number: usize) {
    let at = random.usize(..NODES);
    let path = format!("/{at}");
    let op = match random.u8(..5) {
        0 => (OpCode::CREATE, create(&format!("/new-{number}"), "x", 0)),
        1 => (OpCode::CREATE, create(&format!("{path}/below-"), "x", 2)),
        2 => (OpCode::CREATE, create(&format!("/mine-{number}"), "x", 1)),
        3 => {
            let delete = zk_proto::session::DeleteRequest {
                path: path.into(),
                version: -1,
            };
            (OpCode::DELETE, Request::Delete(delete))
        }
        _ => {
            let set = zk_proto::session::SetDataRequest {
                path: path.into(),
                data: Some(Bytes::from(number.to_string())),
                version: -1,
            };
            (OpCode::SET_DATA, Request::SetData(set))
        }
    };
    harness.call(client, op.0, &op.1);
    if number.is_multiple_of(7) {
        harness.call(client, OpCode::CLOSE_SESSION, &Raw(vec![]));
        *client = harness.connect();
    }
}

#[test]
fn an_image_comes_in_pieces_and_clients_write_between_them() {
    let mut harness = Harness::leader(config());
    let mut client = harness.connect();
    for first in (0..NODES).step_by(500) {
        let paths = (first..first + 500).map(|number| format!("/{number}"));
        let ops = paths.map(|path| match create(&path, "some data", 0) {
            Request::Create(create) => MultiOp::Create(create),
            _ => unreachable!("that is what it makes"),
        });
        let multi = MultiRequest { ops: ops.collect() };
        harness.call(&mut client, OpCode::MULTI, &multi);
    }

    // A member comes that has nothing.
    let link = harness.engine.next_quorum_conn_id().unwrap();
    let info = LearnerInfo {
        id: ServerId(2),
        protocol: LearnerInfo::PROTOCOL,
        config_version: Some(0),
        extension: Bytes::from_static(b"zk-zab 1"),
    };
    tell(&mut harness, PeerEvent::QuorumConnected(link));
    let greets = QuorumMessage::ObserverInfo(Zxid(0), info);
    tell(&mut harness, PeerEvent::Message(link, greets));
    harness.orders.clear();
    let has_nothing = QuorumMessage::AckEpoch(Zxid(0), None);
    tell(&mut harness, PeerEvent::Message(link, has_nothing));

    let mut random = fastrand::Rng::with_seed(3);
    let (mut reader, mut state, mut pieces) = (None, None, 0);
    let mut is_complete = false;
    while !is_complete {
        let orders = std::mem::take(&mut harness.orders);
        assert!(!orders.is_empty(), "nothing more comes");
        for order in orders {
            match order {
                Command::Send(_, QuorumMessage::Snap(zxid)) => {
                    reader = Some(SnapshotDecoder::new(zxid, true));
                }
                Command::SendSnapshotChunk(_, piece) => {
                    pieces += 1;
                    assert!(piece.len() < 1 << 20);
                    if reader.as_mut().unwrap().decode_chunk(piece).unwrap() {
                        state = reader.take().map(|reader| reader.finish().0);
                    }
                    write(&mut harness, &mut client, &mut random, pieces);
                    let work = tell(&mut harness, PeerEvent::SnapshotProgress(link));
                    assert!(work.items <= Budget::DEFAULT_LIMIT.items, "{work:?}");
                }
                // What was agreed on meanwhile is applied to what the image has, some of it again.
                Command::Send(_, QuorumMessage::Proposal(_, bytes)) => {
                    let (header, txn, digest) = decode_txn(&bytes).unwrap();
                    state.as_mut().unwrap().replay(&header, &txn, digest);
                }
                Command::Send(_, QuorumMessage::NewLeader(..)) => is_complete = true,
                _ => {}
            }
        }
    }
    assert!(pieces > NODES / 500, "{pieces}");
    let (state, served) = (state.unwrap(), harness.engine.tree());
    assert_eq!(image(&state.tree), image(served));
    assert_eq!(state.tree.digest(), served.digest());
    assert!(state.sessions.into_iter().eq(harness.engine.sessions()));
}
