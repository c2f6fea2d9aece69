//! Tests for handshake limits, snapshot chunking, backpressure and address selection.

use std::collections::VecDeque;

use bytes::{BufMut, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use zk_proto::Zxid;
use zk_proto::jute::{put_buffer, put_int, put_ustring};
use zk_proto::quorum::{QuorumMessage, SNAPSHOT_SIGNATURE};

use super::streams::{listen, sort_ipv4_first};
use super::*;

const CONN_ID: QuorumConnId = QuorumConnId(1);
const MAX_TXN_BYTES: usize = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = listener.local_addr().unwrap();
    let (outbound, accepted) = tokio::join!(TcpStream::connect(to), listener.accept());
    (outbound.unwrap(), accepted.unwrap().0)
}

fn plain(stream: TcpStream) -> PeerStream {
    let address = stream.peer_addr().unwrap();
    PeerStream::new(Socket::Plain(stream), address, true)
}

/// Encodes a SNAP payload that contains `nodes` nodes.
fn encode_snapshot(nodes: i32) -> BytesMut {
    let mut snapshot = BytesMut::new();
    // No sessions and no ACLs.
    snapshot.put_bytes(0, 8);
    for node in 0..nodes {
        put_ustring(&mut snapshot, Some(&format!("/{node}")));
        put_buffer(&mut snapshot, Some(b"data"));
        snapshot.put_bytes(0, 8 + 60);
    }
    put_ustring(&mut snapshot, Some("/"));
    put_ustring(&mut snapshot, Some(SNAPSHOT_SIGNATURE));
    snapshot
}

/// Snapshot chunks must be large, because each chunk costs a round trip to the member's peer
/// thread.
#[tokio::test]
async fn snapshot_chunks_contain_multiple_nodes() {
    let (mut leader, learner) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let (closed_tx, mut closed_rx) = mpsc::unbounded_channel();
    let on_closed = move || closed_tx.send(()).unwrap_or_default();
    let conn = QuorumConn::start(
        CONN_ID,
        plain(learner),
        None,
        MAX_TXN_BYTES,
        Arc::clone(&inbox),
        on_closed,
    );
    let mut wire = BytesMut::new();
    QuorumMessage::Snap(Zxid(7)).encode(&mut wire);
    wire.extend_from_slice(&encode_snapshot(10_000));
    let sent = tokio::spawn(async move {
        leader.write_all(&wire).await.unwrap();
        leader
    });
    let (mut chunks, mut bytes, mut incoming) = (0, 0, VecDeque::new());
    let expected_bytes = encode_snapshot(10_000).len() - 4 - SNAPSHOT_SIGNATURE.len();
    while bytes < expected_bytes {
        // Yield so that the reader task, which runs on this thread, can make progress.
        tokio::task::yield_now().await;
        assert!(closed_rx.is_empty(), "the connection rejected the snapshot");
        inbox.drain(&mut incoming);
        for next in incoming.drain(..) {
            if let Incoming::SnapshotChunk(_, chunk) = next {
                chunks += 1;
                bytes += chunk.len();
                conn.ack_snapshot_chunk();
            }
        }
    }
    assert_eq!(bytes, expected_bytes);
    assert!(
        chunks < 500,
        "snapshot was split into too many chunks: {chunks}"
    );
    drop(sent.await.unwrap());
    closed_rx.recv().await.unwrap();
}

/// Learners must not be allowed to send snapshots. Such a snapshot could interfere with one that
/// the member is receiving from its leader.
#[tokio::test]
async fn inbound_connection_is_closed_if_peer_sends_snapshot() {
    let (mut client, accepted) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let (closed_tx, mut closed_rx) = mpsc::unbounded_channel();
    let on_closed = move || closed_tx.send(()).unwrap_or_default();
    let mut pending = PendingHandshakes::default();
    let handshake = Handshake {
        timeout: TIMEOUT,
        slot: pending.admit([127, 0, 0, 1].into(), true).0,
    };
    let conn = QuorumConn::start(
        CONN_ID,
        plain(accepted),
        Some(handshake),
        MAX_TXN_BYTES,
        Arc::clone(&inbox),
        on_closed,
    );
    let mut wire = BytesMut::new();
    QuorumMessage::Snap(Zxid(7)).encode(&mut wire);
    wire.extend_from_slice(&encode_snapshot(1));
    client.write_all(&wire).await.unwrap();
    closed_rx.recv().await.unwrap();
    let mut incoming = VecDeque::new();
    inbox.drain(&mut incoming);
    assert!(incoming.is_empty(), "{incoming:?}");
    conn.abort();
}

/// The size of the first packet is limited so that an unidentified peer cannot make the server
/// allocate much memory.
#[tokio::test]
async fn inbound_connection_is_closed_if_first_packet_is_too_large() {
    let (mut client, accepted) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let (closed_tx, mut closed_rx) = mpsc::unbounded_channel();
    let on_closed = move || closed_tx.send(()).unwrap_or_default();
    let mut pending = PendingHandshakes::default();
    let handshake = Handshake {
        timeout: TIMEOUT,
        slot: pending.admit([127, 0, 0, 1].into(), true).0,
    };
    let conn = QuorumConn::start(
        CONN_ID,
        plain(accepted),
        Some(handshake),
        MAX_TXN_BYTES,
        inbox,
        on_closed,
    );
    let mut wire = BytesMut::new();
    // A FOLLOWERINFO header that declares a 1 MiB payload.
    put_int(&mut wire, 11);
    wire.put_i64(0);
    put_int(&mut wire, 1 << 20);
    client.write_all(&wire).await.unwrap();
    closed_rx.recv().await.unwrap();
    conn.abort();
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0);
}

/// The leader does not need an unbounded send queue, because it can resync a lagging learner from
/// disk.
#[tokio::test]
async fn send_queue_is_bounded_when_peer_stops_reading() {
    let (learner, accepted) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let conn = QuorumConn::start(
        CONN_ID,
        plain(accepted),
        None,
        MAX_TXN_BYTES,
        Arc::clone(&inbox),
        || (),
    );
    let txn = Bytes::from(vec![0; 1 << 20]);
    let mut sent = 0;
    while conn.send(QuorumMessage::Proposal(Zxid(1), txn.clone())) {
        sent += 1;
        tokio::task::yield_now().await;
        assert!(
            sent < 200,
            "send queue accepted {sent} MiB without reporting that it is full"
        );
    }
    // Log reads for the learner are also held back while the queue is blocked.
    conn.queue_read_log(Zxid(1), false);
    tokio::task::yield_now().await;
    let mut incoming = VecDeque::new();
    inbox.drain(&mut incoming);
    assert!(incoming.is_empty(), "{incoming:?}");
    drop(learner);
}

/// A follower keeps received transactions in memory until they are written to disk. If the disk
/// falls behind, the follower must stop reading from the leader.
#[tokio::test]
async fn slow_follower_disk_applies_backpressure_to_leader() {
    let (mut leader, learner) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    inbox.on_write_queued(300 << 20);
    let conn = QuorumConn::start(
        CONN_ID,
        plain(learner),
        None,
        MAX_TXN_BYTES,
        Arc::clone(&inbox),
        || (),
    );
    let mut wire = BytesMut::new();
    QuorumMessage::Commit(Zxid(7)).encode(&mut wire);
    leader.write_all(&wire).await.unwrap();
    let has_message = || {
        let mut incoming = VecDeque::new();
        inbox.drain(&mut incoming);
        // A paused reader still reports from time to time that the leader is alive.
        let is_progress =
            |it: &Incoming| matches!(it, Incoming::Event(PeerEvent::PartialMessage(_)));
        !incoming.iter().all(is_progress)
    };
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
    assert!(!has_message());
    inbox.on_write_persisted(100 << 20);
    while !has_message() {
        tokio::task::yield_now().await;
    }
    conn.abort();
}

/// Both sides must disable Nagle's algorithm. Otherwise, every other transaction would wait for a
/// delayed TCP ACK.
#[tokio::test]
async fn peer_sockets_have_nodelay_and_keepalive_enabled() {
    let (outbound, accepted) = socket_pair().await;
    for stream in [outbound, accepted] {
        let stream = configure_stream(stream).unwrap();
        assert!(stream.nodelay().unwrap());
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }
}

#[test]
fn ipv4_addresses_are_sorted_before_ipv6_as_in_java() {
    let addresses = |list: [&str; 3]| list.map(|address| address.parse().unwrap()).to_vec();
    assert_eq!(
        sort_ipv4_first(addresses(["[::1]:1", "127.0.0.2:1", "127.0.0.1:1"])),
        addresses(["127.0.0.2:1", "127.0.0.1:1", "[::1]:1"])
    );
}

#[tokio::test]
async fn listener_accepts_ipv4_and_ipv6_if_listen_on_all_ips_is_set() {
    let listener = listen(None, 0).await.unwrap();
    let bound_port = listener.local_addr().unwrap().port();
    connect("127.0.0.1", bound_port, TIMEOUT).await.unwrap();
    // Skip this check on machines without IPv6.
    if TcpListener::bind("[::1]:0").await.is_ok() {
        connect("::1", bound_port, TIMEOUT).await.unwrap();
    }
}
