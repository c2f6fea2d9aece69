//! Entry points that feed untrusted bytes to the crate's decoders.
//!
//! Both the fuzz targets and the corpus tests use these functions. The decoders must never panic,
//! and every successfully decoded value must survive an encode/decode round trip.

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

/// Splits a byte stream into frames.
pub(crate) fn frame(data: &[u8]) {
    let decoder = FrameDecoder::new(1 << 16);
    let mut buffer = BytesMut::from(data);
    let mut total = 0;
    while let Ok(Some(frame)) = decoder.decode(&mut buffer) {
        total += frame.len() + 4;
    }
    assert!(
        total <= data.len(),
        "decoded frames are larger than the input"
    );
}

fn encode_to_bytes(record: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    record.encode(&mut out);
    out.freeze()
}

/// Decodes the input as a connect request and as a connect response.
pub(crate) fn connect(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(record) = ConnectRequest::decode(&mut Reader::new(&bytes, "ConnectRequest")) {
        let out = encode_to_bytes(&record);
        assert_eq!(
            record,
            ConnectRequest::decode(&mut Reader::new(&out, "RoundTrip")).unwrap()
        );
    }
    if let Ok(record) = ConnectResponse::decode(&mut Reader::new(&bytes, "ConnectResponse")) {
        let out = encode_to_bytes(&record);
        assert_eq!(
            record,
            ConnectResponse::decode(&mut Reader::new(&out, "RoundTrip")).unwrap()
        );
    }
}

/// Decodes a request frame.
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
    let decoded = Request::decode(header.op, &mut Reader::new(&out, "RoundTrip")).unwrap();
    assert_eq!(request, decoded);
}

/// Decodes a reply frame. Replies do not carry an opcode, so the first four bytes of the input are
/// used as the opcode.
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
            WatcherEvent::decode(&mut Reader::new(&out, "RoundTrip")).unwrap()
        );
    }
    let Ok(response) = Response::decode(OpCode(op), &mut Reader::new(&body, "Response")) else {
        return;
    };
    let out = encode_to_bytes(&response);
    assert_eq!(
        response,
        Response::decode(OpCode(op), &mut Reader::new(&out, "RoundTrip")).unwrap()
    );
}

/// Decodes the payload of a log entry or proposal.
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

/// Decodes the records of a snapshot file in order.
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
            assert_eq!(
                node,
                NodeEntry::decode(&mut Reader::new(&out, "RoundTrip"))?
            );
        }
    };
    // The loop ignores the end-of-tree marker, so it always ends with a decode error.
    assert!(read().is_err());
}

/// Decodes a stream of quorum packets.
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

/// Decodes the input as an election port `InitialMessage` and as a `Notification`.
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
