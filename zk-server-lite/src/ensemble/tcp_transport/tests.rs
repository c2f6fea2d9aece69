//! What strangers may do at the ports of a member, in which pieces an image comes, and at which addresses members find each other.

use std::collections::VecDeque;

use bytes::{BufMut, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zk_proto::Zxid;
use zk_proto::jute::{put_buffer, put_int, put_ustring};
use zk_proto::quorum::{QuorumMessage, SNAPSHOT_SIGNATURE};

use super::streams::sort_ipv4_first;
use super::*;

const CONN_ID: QuorumConnId = QuorumConnId(1);
const MAX_TXN_BYTES: usize = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Two ends of a connection.
async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = listener.local_addr().unwrap();
    let (outbound, accepted) = tokio::join!(TcpStream::connect(to), listener.accept());
    (outbound.unwrap(), accepted.unwrap().0)
}

/// An image with so many nodes.
fn encode_snapshot(nodes: i32) -> BytesMut {
    let mut snapshot = BytesMut::new();
    // Neither sessions nor ACLs.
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

/// Each piece costs a turn of the member's thread.
#[tokio::test]
async fn snapshot_is_delivered_in_multi_node_chunks() {
    let (mut leader, learner) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let (closed_tx, mut closed_rx) = mpsc::unbounded_channel();
    let on_closed = move || closed_tx.send(()).unwrap_or_default();
    let conn = QuorumConn::start(
        CONN_ID,
        learner,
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
        // The reader is on this thread.
        tokio::task::yield_now().await;
        assert!(closed_rx.is_empty(), "the image was refused");
        inbox.recv_all(Duration::ZERO, Time::default(), &mut incoming);
        for next in incoming.drain(..) {
            if let Incoming::SnapshotChunk(_, chunk) = next {
                chunks += 1;
                bytes += chunk.len();
                conn.ack_snapshot_chunk();
            }
        }
    }
    assert_eq!(bytes, expected_bytes);
    assert!(chunks < 500, "{chunks} pieces");
    drop(sent.await.unwrap());
    closed_rx.recv().await.unwrap();
}

/// The member may be reading that of its leader.
#[tokio::test]
async fn snap_on_inbound_connection_closes_it() {
    let (mut client, accepted) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let (closed_tx, mut closed_rx) = mpsc::unbounded_channel();
    let on_closed = move || closed_tx.send(()).unwrap_or_default();
    let mut pending = PendingHandshakes::default();
    let handshake = Handshake {
        timeout: TIMEOUT,
        slot: pending.admit(true).0,
    };
    let conn = QuorumConn::start(
        CONN_ID,
        accepted,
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
    inbox.recv_all(Duration::ZERO, Time::default(), &mut incoming);
    assert!(incoming.is_empty(), "{incoming:?}");
    conn.abort();
}

/// So much is kept in memory for each of them.
#[tokio::test]
async fn oversized_first_packet_closes_inbound_connection() {
    let (mut client, accepted) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let (closed_tx, mut closed_rx) = mpsc::unbounded_channel();
    let on_closed = move || closed_tx.send(()).unwrap_or_default();
    let mut pending = PendingHandshakes::default();
    let handshake = Handshake {
        timeout: TIMEOUT,
        slot: pending.admit(true).0,
    };
    let conn = QuorumConn::start(
        CONN_ID,
        accepted,
        Some(handshake),
        MAX_TXN_BYTES,
        inbox,
        on_closed,
    );
    let mut wire = BytesMut::new();
    // A `FOLLOWERINFO` that announces a megabyte.
    put_int(&mut wire, 11);
    wire.put_i64(0);
    put_int(&mut wire, 1 << 20);
    client.write_all(&wire).await.unwrap();
    closed_rx.recv().await.unwrap();
    conn.abort();
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0);
}

/// What it lacks is on the leader's disk.
#[tokio::test]
async fn send_queue_is_bounded_when_peer_stops_reading() {
    let (learner, accepted) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    let conn = QuorumConn::start(
        CONN_ID,
        accepted,
        None,
        MAX_TXN_BYTES,
        Arc::clone(&inbox),
        || (),
    );
    let txn = bytes::Bytes::from(vec![0; 1 << 20]);
    let mut sent = 0;
    while conn.send(QuorumMessage::Proposal(Zxid(1), txn.clone())) {
        sent += 1;
        tokio::task::yield_now().await;
        assert!(sent < 200, "megabytes");
    }
    // Nor does the log that is read for it.
    conn.queue_read_log(Zxid(1), false);
    tokio::task::yield_now().await;
    let mut incoming = VecDeque::new();
    inbox.recv_all(Duration::ZERO, Time::default(), &mut incoming);
    assert!(incoming.is_empty(), "{incoming:?}");
    drop(learner);
}

/// What it is sent is in memory until it is written.
#[tokio::test]
async fn slow_follower_disk_applies_backpressure_to_leader() {
    let (mut leader, learner) = socket_pair().await;
    let inbox = Arc::new(Inbox::default());
    inbox.on_write_queued(300 << 20);
    let conn = QuorumConn::start(
        CONN_ID,
        learner,
        None,
        MAX_TXN_BYTES,
        Arc::clone(&inbox),
        || (),
    );
    let mut wire = BytesMut::new();
    QuorumMessage::Commit(Zxid(7)).encode(&mut wire);
    leader.write_all(&wire).await.unwrap();
    let mut incoming = VecDeque::new();
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
    inbox.recv_all(Duration::ZERO, Time::default(), &mut incoming);
    assert!(incoming.is_empty(), "{incoming:?}");
    inbox.on_write_persisted(100 << 20);
    while incoming.is_empty() {
        tokio::task::yield_now().await;
        inbox.recv_all(Duration::ZERO, Time::default(), &mut incoming);
    }
    conn.abort();
}

/// With Nagle's algorithm on either side each second transaction would take as long as the other system keeps its acknowledgement back.
#[tokio::test]
async fn peer_sockets_enable_nodelay_and_keepalive() {
    let (outbound, accepted) = socket_pair().await;
    for stream in [outbound, accepted] {
        let stream = configure_stream(stream).unwrap();
        assert!(stream.nodelay().unwrap());
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }
}

#[test]
fn resolved_addresses_sort_ipv4_first_as_in_java() {
    let addresses = |list: [&str; 3]| list.map(|address| address.parse().unwrap()).to_vec();
    assert_eq!(
        sort_ipv4_first(addresses(["[::1]:1", "127.0.0.2:1", "127.0.0.1:1"])),
        addresses(["127.0.0.2:1", "127.0.0.1:1", "[::1]:1"])
    );
}

/// `quorumListenOnAllIPs`
#[tokio::test]
async fn listen_on_all_ips_accepts_ipv4_and_ipv6() {
    let config = TransportConfig {
        my_id: ServerId(1),
        members: HashMap::new(),
        connect_timeout: TIMEOUT,
        max_txn_bytes: MAX_TXN_BYTES,
        listen_on_all_ips: true,
    };
    let host = |host: &str, port| HostPort {
        host: host.to_owned(),
        port,
    };
    let listener = listen(&config, &host("nowhere", 0)).await.unwrap();
    let bound_port = listener.local_addr().unwrap().port();
    connect(&host("127.0.0.1", bound_port), TIMEOUT)
        .await
        .unwrap();
    // A machine without IPv6 has no such address.
    if TcpListener::bind("[::1]:0").await.is_ok() {
        connect(&host("::1", bound_port), TIMEOUT).await.unwrap();
    }
}
