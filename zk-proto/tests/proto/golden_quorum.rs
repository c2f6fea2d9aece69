//! What members of ensembles of Apache ZooKeeper 3.8.0 and 3.9.5 said to each other must decode to its known meaning and encode back to the
//! same bytes. `tests/data/golden-quorum.jsonl` holds one frame a line, with its meaning.
use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value, json};
use zk_proto::frame::{FrameDecoder, begin_frame, end_frame};
use zk_proto::jute::{Decode, Encode, Reader, put_ustring, put_vector};
use zk_proto::quorum::*;
use zk_proto::txn::{AclEntry, NodeEntry, SessionEntry, decode_txn, encode_txn};
use zk_proto::{OpCode, Zxid};

const FRAMES: &str = include_str!("../data/golden-quorum.jsonl");

fn unhex(text: &str) -> Bytes {
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

fn hex(number: i64) -> Value {
    format!("{number:#x}").into()
}

/// The fields of `decoded` that are compared; others describe the capture, or what other tests look at.
fn expect(name: &str, decoded: &Value, fields: Value) {
    let Value::Object(fields) = fields else {
        unreachable!("fields have names")
    };
    let decoded: Map<_, _> = fields
        .keys()
        .map(|field| (field.clone(), decoded[field].clone()))
        .collect();
    assert_eq!(fields, decoded, "{name}");
}

fn greeting(name: &str, frame: &Bytes, decoded: &Value) -> BytesMut {
    let greeting = InitialMessage::decode(&mut BytesMut::from(&frame[..]))
        .unwrap()
        .unwrap();
    let protocol = match greeting.version {
        ProtocolVersion::V1 => -65536,
        ProtocolVersion::V2 => -65535,
    };
    let addresses = greeting.addresses.join("|");
    expect(
        name,
        decoded,
        json!({ "protocol": protocol, "sid": greeting.sid.0, "addr": addresses }),
    );
    let mut again = BytesMut::new();
    greeting.encode(&mut again);
    again
}

fn notification(name: &str, frame: &Bytes, decoded: &Value) -> BytesMut {
    let decoder = FrameDecoder::new(MAX_NOTIFICATION_BYTES);
    let content = decoder
        .decode(&mut BytesMut::from(&frame[..]))
        .unwrap()
        .unwrap();
    let vote = Notification::decode(&content).unwrap();
    let state = format!("{:?}", vote.state).to_uppercase();
    let config = vote.config.as_ref().unwrap();
    let config = std::str::from_utf8(config).unwrap();
    expect(
        name,
        decoded,
        json!({ "state": state, "leader": vote.vote.leader.0, "config": config }),
    );
    let mut again = BytesMut::new();
    let mark = begin_frame(&mut again);
    vote.encode(&mut again);
    end_frame(&mut again, mark);
    again
}

/// A transaction has the bytes that a log has.
fn txn(name: &str, bytes: &Bytes, decoded: &Value) {
    let (header, txn, digest) = decode_txn(bytes).unwrap();
    expect(
        name,
        &decoded["txn"],
        json!({ "clientId": hex(header.client_id.0), "cxid": header.cxid.0, "zxid": hex(header.zxid.0) }),
    );
    let mut again = BytesMut::new();
    encode_txn(&header, &txn, digest, &mut again);
    assert_eq!(again, bytes, "{name}");
}

fn packet(name: &str, frame: &Bytes, decoded: &Value) -> BytesMut {
    let mut stream = BytesMut::from(&frame[..]);
    let packet = PacketDecoder::new(1 << 20)
        .decode(&mut stream)
        .unwrap()
        .unwrap();
    assert!(stream.is_empty(), "{name}");
    expect(name, decoded, json!({ "type": packet.kind.name() }));
    let message = QuorumMessage::from_packet(&packet).unwrap();
    match &message {
        QuorumMessage::Request(request) => expect(
            name,
            decoded,
            json!({ "session": hex(request.session.0), "cxid": request.cxid.0 }),
        ),
        QuorumMessage::Proposal(zxid, bytes) | QuorumMessage::Inform(zxid, bytes) => {
            expect(name, decoded, json!({ "zxid": hex(zxid.0) }));
            txn(name, bytes, decoded);
        }
        QuorumMessage::InformAndActivate(_, leader, bytes) => {
            expect(name, decoded, json!({ "designatedLeader": leader.0 }));
            txn(name, bytes, decoded);
        }
        QuorumMessage::CommitAndActivate(_, leader) => {
            expect(name, decoded, json!({ "designatedLeader": leader.0 }));
        }
        QuorumMessage::Ack(zxid) | QuorumMessage::Diff(zxid) | QuorumMessage::Trunc(zxid) => {
            expect(name, decoded, json!({ "zxid": hex(zxid.0) }));
        }
        QuorumMessage::FollowerInfo(_, info) | QuorumMessage::ObserverInfo(_, info) => expect(
            name,
            decoded,
            json!({
                "sid": info.id.0,
                "protocolVersion": hex(info.protocol.into()),
                "configVersion": hex(info.config_version.unwrap()),
            }),
        ),
        QuorumMessage::LeaderInfo(_, protocol, more) => {
            assert!(more.is_empty(), "{name}");
            expect(
                name,
                decoded,
                json!({ "protocolVersion": hex((*protocol).into()) }),
            );
        }
        QuorumMessage::AckEpoch(_, epoch) => {
            expect(
                name,
                decoded,
                json!({ "currentEpoch": epoch.unwrap_or(-1) }),
            );
        }
        QuorumMessage::NewLeader(_, config) => {
            expect(
                name,
                decoded,
                json!({ "config": std::str::from_utf8(config).unwrap() }),
            );
        }
        QuorumMessage::Revalidate(session) => {
            expect(
                name,
                decoded,
                json!({ "session": hex(session.id.0), "timeout": session.timeout }),
            );
        }
        QuorumMessage::Revalidated(session, _) => {
            expect(name, decoded, json!({ "session": hex(session.0) }));
        }
        QuorumMessage::Other(_) => panic!("{name} has a meaning"),
        _ => {}
    }
    let mut again = BytesMut::new();
    message.encode(&mut again);
    again
}

/// The image behind a `SNAP`: the records of a snapshot file, up to the node `/`.
fn image(name: &str, frame: &Bytes, decoded: &Value) -> BytesMut {
    let mut reader = Reader::new(frame, "image");
    let sessions = reader.vector("sessions", SessionEntry::decode).unwrap();
    let acls = reader.vector("acls", AclEntry::decode).unwrap();
    let mut again = BytesMut::new();
    put_vector(&mut again, sessions.as_deref(), |out, session| {
        session.encode(out)
    });
    put_vector(&mut again, acls.as_deref(), |out, acl| acl.encode(out));
    let mut nodes = 0;
    loop {
        let rest = reader.rest();
        let mut next = Reader::new(&rest, "path");
        if next.ustring("path").unwrap().as_str() == Some("/") {
            break;
        }
        NodeEntry::decode(&mut reader).unwrap().encode(&mut again);
        nodes += 1;
    }
    for expected in ["/", SNAPSHOT_SIGNATURE] {
        assert_eq!(reader.ustring("end").unwrap().as_str(), Some(expected));
        put_ustring(&mut again, Some(expected));
    }
    assert_eq!(reader.remaining(), 0, "{name}");
    assert_eq!(decoded["nodes"].as_object().unwrap().len(), nodes, "{name}");
    again
}

/// However the bytes come, what is cut out of them is the same, and packets that follow are left.
#[test]
fn images_are_found_in_a_stream() {
    let mut images = 0;
    for line in FRAMES.lines() {
        let frame: Value = serde_json::from_str(line).unwrap();
        if !frame["name"].as_str().unwrap().ends_with("snap-body") {
            continue;
        }
        images += 1;
        let image = unhex(frame["hex"].as_str().unwrap());
        for step in [1, 7, 100, image.len() + 3] {
            let (mut decoder, mut wire) = (SnapshotDecoder::default(), BytesMut::new());
            let (mut records, mut ends) = (BytesMut::new(), 0);
            for bytes in [&image[..], b"end"].concat().chunks(step) {
                wire.extend_from_slice(bytes);
                while ends == 0
                    && let Some(part) = decoder.decode(&mut wire).unwrap()
                {
                    match part {
                        SnapshotChunk::Records(part) => records.extend_from_slice(&part),
                        SnapshotChunk::End => ends += 1,
                    }
                }
            }
            assert_eq!((&wire[..], ends), (&b"end"[..], 1));
            assert_eq!(records, image[..image.len() - 14]);
        }
    }
    assert!(images > 0);
}

#[test]
fn what_is_no_image_is_refused() {
    for wire in [
        &b"\xff\xff\xff\x00"[..],
        b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x80\0\0\0",
        b"\0\0\0\0\0\0\0\0\0\0\0\x01/\0\0\0\x0aBobWasHere",
        b"\0\0\0\0\0\0\0\0\0\0\0\x01/\0\0\0\x0b",
    ] {
        let mut wire = BytesMut::from(wire);
        let mut decoder = SnapshotDecoder::default();
        let refused = (0..5).any(|_| decoder.decode(&mut wire).is_err());
        assert!(refused, "{wire:?}");
    }
}

#[test]
fn captured_frames_decode_to_their_meaning_and_encode_back() {
    let mut counts = std::collections::BTreeMap::new();
    for line in FRAMES.lines() {
        let frame: Value = serde_json::from_str(line).unwrap();
        let name = frame["name"].as_str().unwrap();
        let bytes = unhex(frame["hex"].as_str().unwrap());
        let (_, kind) = name.rsplit_once('/').unwrap().1.split_once('-').unwrap();
        let check = match kind {
            "init" => greeting,
            "notification" => notification,
            "snap-body" => image,
            "quorum-auth" => |_: &str, frame: &Bytes, _: &Value| {
                let auth = AuthPacket::decode(&mut Reader::new(frame, "AuthPacket")).unwrap();
                assert_eq!(auth.magic, AUTH_MAGIC);
                let mut again = BytesMut::new();
                auth.encode(&mut again);
                again
            },
            _ => packet,
        };
        assert_eq!(check(name, &bytes, &frame["decoded"]), bytes, "{name}");
        *counts.entry(kind.to_owned()).or_insert(0) += 1;
    }
    assert_eq!(counts.values().sum::<usize>(), 1020);
    assert_eq!(counts.len(), 23, "{counts:?}");
}

#[test]
fn packets_of_later_protocols_are_kept() {
    let packet = QuorumPacket {
        kind: PacketKind(77),
        zxid: Zxid(5),
        data: Some(Bytes::from_static(b"later")),
        authinfo: None,
    };
    let message = QuorumMessage::from_packet(&packet).unwrap();
    assert_eq!(message, QuorumMessage::Other(packet.clone()));
    assert_eq!(message.to_packet(), packet);
    // Java ignores what a later release says behind the known fields, and so does this crate.
    let info = LearnerInfo {
        id: ServerId(7),
        protocol: 0x1_0001,
        config_version: Some(0),
        extension: Bytes::from_static(b"more"),
    };
    let message = QuorumMessage::FollowerInfo(Zxid::new(3, 0), info);
    assert_eq!(
        QuorumMessage::from_packet(&message.to_packet()),
        Ok(message)
    );
}

#[test]
fn packets_that_lack_something_are_refused() {
    for (kind, length) in [
        (PacketKind::REQUEST, 15),
        (PacketKind::PING, 13),
        (PacketKind::REVALIDATE, 8),
        (PacketKind::COMMITANDACTIVATE, 7),
        (PacketKind::FOLLOWERINFO, 11),
        (PacketKind::OBSERVERINFO, 13),
        (PacketKind::LEADERINFO, 3),
        (PacketKind::ACKEPOCH, 0),
    ] {
        let packet = QuorumPacket {
            kind,
            zxid: Zxid(0),
            data: Some(vec![0; length].into()),
            authinfo: None,
        };
        assert!(QuorumMessage::from_packet(&packet).is_err(), "{kind}");
    }
    assert_eq!(OpCode::CREATE.0, 1);
}
