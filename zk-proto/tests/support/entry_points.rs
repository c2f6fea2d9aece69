//! Every function of the crate that takes bytes from outside, in one form: for the fuzz targets, for the replay of their
//! corpus and for the corruption tests. None may panic, and whatever decodes must survive being encoded and decoded
//! again.

use bytes::{Bytes, BytesMut};
use zk_proto::OpCode;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::quorum::{InitialMessage, Notification, PacketDecoder, QuorumMessage};
use zk_proto::session::{
    ConnectRequest, ConnectResponse, ReplyHeader, Request, RequestHeader, Response, WatcherEvent,
};
use zk_proto::txn::{AclEntry, FileHeader, NodeEntry, SessionEntry, decode_txn, encode_txn};

pub(crate) type EntryPoint = fn(&[u8]);

pub(crate) const ALL: &[(&str, EntryPoint)] = &[
    ("frame", frame),
    ("connect", connect),
    ("request", request),
    ("reply", reply),
    ("txn", txn),
    ("snapshot", snapshot),
    ("quorum", quorum),
    ("election", election),
];

/// A byte stream cut into frames.
pub(crate) fn frame(data: &[u8]) {
    let decoder = FrameDecoder::new(1 << 16);
    let mut buffer = BytesMut::from(data);
    let mut total = 0;
    while let Ok(Some(frame)) = decoder.decode(&mut buffer) {
        total += frame.len() + 4;
    }
    assert!(total <= data.len(), "more came out than went in");
}

/// What an encodable record looks like on the wire.
fn encode_to_bytes(record: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    record.encode(&mut out);
    out.freeze()
}

/// The two frames of a handshake.
pub(crate) fn connect(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(record) = ConnectRequest::decode(&mut Reader::new(&bytes, "ConnectRequest")) {
        let out = encode_to_bytes(&record);
        assert_eq!(
            record,
            ConnectRequest::decode(&mut Reader::new(&out, "again")).unwrap()
        );
    }
    if let Ok(record) = ConnectResponse::decode(&mut Reader::new(&bytes, "ConnectResponse")) {
        let out = encode_to_bytes(&record);
        assert_eq!(
            record,
            ConnectResponse::decode(&mut Reader::new(&out, "again")).unwrap()
        );
    }
}

/// A frame from a client.
pub(crate) fn request(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let mut reader = Reader::new(&bytes, "Request");
    let Ok(header) = RequestHeader::decode(&mut reader) else {
        return;
    };
    let Ok(request) = Request::decode(header.op, &mut reader) else {
        return;
    };
    let out = encode_to_bytes(&request);
    let decoded = Request::decode(header.op, &mut Reader::new(&out, "again")).unwrap();
    assert_eq!(request, decoded);
}

/// A frame from a server: four bytes choose the request it answers, since a reply does not say.
pub(crate) fn reply(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let mut reader = Reader::new(&bytes, "Reply");
    let Ok(op) = reader.int("op") else { return };
    let Ok(_header) = ReplyHeader::decode(&mut reader) else {
        return;
    };
    let body = reader.rest();
    if let Ok(event) = WatcherEvent::decode(&mut Reader::new(&body, "WatcherEvent")) {
        let out = encode_to_bytes(&event);
        assert_eq!(
            event,
            WatcherEvent::decode(&mut Reader::new(&out, "again")).unwrap()
        );
    }
    let Ok(response) = Response::decode(OpCode(op), &mut Reader::new(&body, "Response")) else {
        return;
    };
    let out = encode_to_bytes(&response);
    assert_eq!(
        response,
        Response::decode(OpCode(op), &mut Reader::new(&out, "again")).unwrap()
    );
}

/// The payload of a log entry or proposal.
pub(crate) fn txn(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let Ok((header, txn, digest)) = decode_txn(&bytes) else {
        return;
    };
    let mut out = BytesMut::new();
    encode_txn(&header, &txn, digest, &mut out);
    let out = out.freeze();
    assert_eq!((header, txn, digest), decode_txn(&out).unwrap());
}

/// The records of a snapshot, in its order.
pub(crate) fn snapshot(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let mut reader = Reader::new(&bytes, "Snapshot");
    let mut read = || -> Result<(), zk_proto::DecodeError> {
        FileHeader::decode(&mut reader)?;
        reader.vector("sessions", SessionEntry::decode)?;
        reader.vector("acls", AclEntry::decode)?;
        loop {
            let node = NodeEntry::decode(&mut reader)?;
            let out = encode_to_bytes(&node);
            assert_eq!(node, NodeEntry::decode(&mut Reader::new(&out, "again"))?);
        }
    };
    // It ends with an error whatever the bytes: a snapshot's nodes end at a marker that this loop does not know.
    assert!(read().is_err());
}

/// What a leader or a learner sends.
pub(crate) fn quorum(data: &[u8]) {
    let decoder = PacketDecoder::new(1 << 16);
    let mut stream = BytesMut::from(data);
    while let Ok(Some(packet)) = decoder.decode(&mut stream) {
        if let Ok(message) = QuorumMessage::from_packet(&packet) {
            let mut encoded = BytesMut::new();
            message.encode(&mut encoded);
            let packet = decoder.decode(&mut encoded).unwrap().unwrap();
            assert_eq!(message, QuorumMessage::from_packet(&packet).unwrap());
        }
    }
}

/// What a member says on the election port: first who it is, then its votes.
pub(crate) fn election(data: &[u8]) {
    if let Ok(Some(message)) = InitialMessage::decode(&mut BytesMut::from(data)) {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        assert_eq!(Some(message), InitialMessage::decode(&mut encoded).unwrap());
    }
    if let Ok(notification) = Notification::decode(&Bytes::copy_from_slice(data)) {
        let mut encoded = BytesMut::new();
        notification.encode(&mut encoded);
        assert_eq!(
            notification,
            Notification::decode(&encoded.freeze()).unwrap()
        );
    }
}
