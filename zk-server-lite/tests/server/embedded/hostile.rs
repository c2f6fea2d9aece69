//! Tests with malicious input and resource exhaustion (fault scenarios M1 to M11).
//!
//! Whatever a client sends, the server must stay up, keep its resource usage bounded and continue
//! to serve other sessions.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use testkit::raw::{self, Body, RawConnection, create};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use zk_proto::session::ConnectResponse;
use zk_proto::{ErrorCode, OpCode, Xid};

use crate::fixture::mntr;
use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::{Calls, word};

in_every_mode! {
    fs_m1_invalid_frame_length_closes_connection,
    fs_m1_server_survives_random_bytes_before_and_after_handshake,
    #[ignore = "slow: waits for real timeouts"]
    fs_m9_connections_without_full_handshake_are_limited_and_time_out,
    pipelined_large_reads_and_writes_all_complete_in_order #[ignore = "slow"],
    #[ignore = "slow: waits for real timeouts"]
    session_survives_if_client_reads_slowly_but_expires_if_it_never_reads,
    #[ignore = "slow"] fs_m10_client_cannot_prevent_disconnect_by_not_reading,
    fs_m10_out_of_range_session_timeouts_are_clamped,
    fs_m6_wrong_password_cannot_hijack_or_disrupt_session,
    fs_m11_four_letter_word_flood_does_not_affect_sessions,
}

/// A well-behaved client, used to check that malicious clients do not affect other sessions.
struct Bystander {
    client: RawConnection,
    count: u32,
}

impl Bystander {
    fn new(address: SocketAddr) -> Self {
        let (client, _) = RawConnection::session(address, 10_000).unwrap();
        Self { client, count: 0 }
    }

    fn assert_served(&mut self) {
        self.count += 1;
        let path = format!("/bystander{}", self.count);
        self.client.create_ok(&path, b"fine", 1);
        assert_eq!(self.client.get(&path).as_deref(), Some(&b"fine"[..]));
    }
}

fn fs_m1_invalid_frame_length_closes_connection(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    for length in [-1, i32::MIN, i32::MAX, 0x10_0000, 0] {
        let mut before_handshake = RawConnection::open(address).unwrap();
        before_handshake.send_bytes(&length.to_be_bytes()).unwrap();
        before_handshake.expect_closed();
        if length != 0 {
            let (mut after_handshake, _) = RawConnection::session(address, 5000).unwrap();
            after_handshake.send_bytes(&length.to_be_bytes()).unwrap();
            after_handshake.expect_closed();
        }
    }
    // A frame of exactly the maximum length is accepted.
    let (mut client, _) = RawConnection::session(address, 5000).unwrap();
    let xid = 7_i32;
    let mut frame = BytesMut::new();
    frame.put_i32(0xf_ffff);
    frame.put_i32(xid);
    frame.put_i32(OpCode::PING.0);
    frame.resize(4 + 0xf_ffff, 0);
    client.send_bytes(&frame).unwrap();
    assert!(client.reply().is_some());
    bystander.assert_served();
}

fn fs_m1_server_survives_random_bytes_before_and_after_handshake(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    let mut rng = fastrand::Rng::with_seed(11);
    for _ in 0..200 {
        let bytes: Vec<u8> = (0..rng.usize(1..600)).map(|_| rng.u8(..)).collect();
        let mut raw = RawConnection::open(address).unwrap();
        // The server may close the connection before the write completes.
        let _ = raw.stream.write_all(&bytes);
        let _ = raw.stream.shutdown(std::net::Shutdown::Write);
        raw.expect_closed();
    }
    for _ in 0..100 {
        let (mut raw, _) = RawConnection::session(address, 5000).unwrap();
        let length = rng.usize(8..300);
        let mut frame = BytesMut::new();
        frame.put_i32(length as i32);
        frame.extend((0..length).map(|_| rng.u8(..)));
        let _ = raw.stream.write_all(&frame);
        let _ = raw.stream.shutdown(std::net::Shutdown::Write);
        raw.expect_closed();
    }
    bystander.assert_served();
}

fn fs_m9_connections_without_full_handshake_are_limited_and_time_out(mode: Mode) {
    let server = mode.start(|config| {
        config.sessionless_timeout = Duration::from_secs(4);
        config.max_client_cnxns = 150;
    });
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    let mut flood: Vec<TcpStream> = (0..200)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    for (number, stream) in flood.iter_mut().enumerate() {
        // Half of the connections stay idle and half send a partial handshake. Connections over the
        // limit may already be closed.
        if number % 2 == 0 {
            let _ = stream.write_all(&[0, 0, 0, 45, 0]);
        }
    }
    bystander.assert_served();
    for mut stream in flood {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let error = stream.read_exact(&mut [0]).unwrap_err();
        assert_matches!(
            error.kind(),
            std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::ConnectionReset,
            "{error}"
        );
    }
    bystander.assert_served();
    let value = |key| mntr(address, key);
    assert_eq!(
        value("connection_rejected"),
        51,
        "the limit of 150 includes the bystander, so 51 of 200 should be rejected"
    );
    assert_eq!(value("sessionless_connections_expired"), 149);
    assert_eq!(value("num_alive_connections"), 2);
}

fn pipelined_large_reads_and_writes_all_complete_in_order(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    bystander.client.create_ok("/big", &vec![7; 1_000_000], 0);
    let (mut client, _) = RawConnection::session(address, 10_000).unwrap();
    let big = request::read("/big", false);
    let mut frames = BytesMut::new();
    for xid in 0..200 {
        frames.unsplit(match xid % 100 {
            50 => raw::request(Xid(xid), OpCode::CREATE, &create("/n", b"", 2)),
            _ => raw::request(Xid(xid), OpCode::GET_DATA, &big),
        });
    }
    client.send_bytes(&frames).unwrap();
    for xid in 0..200 {
        let reply = client.reply().expect("every request should get a reply");
        assert_eq!((reply.header.xid.0, reply.header.err), (xid, ErrorCode::OK));
        if xid % 20 == 0 {
            bystander.assert_served();
        }
    }
}

fn session_survives_if_client_reads_slowly_but_expires_if_it_never_reads(mode: Mode) {
    let server = mode.start(|config| {
        config.tick_ms = 200;
        config.min_session_timeout = Some(2000);
    });
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    bystander.client.create_ok("/big", &vec![7; 1_000_000], 0);
    let big = request::read("/big", false);
    let ((mut slow, session), (mut non_reader, non_reader_session)) = (
        RawConnection::session(address, 2000).unwrap(),
        RawConnection::session(address, 2000).unwrap(),
    );
    for _ in 0..30 {
        slow.send(OpCode::GET_DATA, &big).unwrap();
        non_reader.send(OpCode::GET_DATA, &big).unwrap();
    }
    // The slow client reads 1 MB/s, too slowly to drain the server's output buffer within one
    // session timeout. It pings regularly, but the pings are queued after its requests.
    let ping = raw::ping();
    let started_at = std::time::Instant::now();
    let mut bytes = vec![0; 100_000];
    for tenth in 0..60 {
        while started_at.elapsed() < Duration::from_millis(100) * tenth {
            bystander.client.ping();
        }
        slow.stream.read_exact(&mut bytes).unwrap();
        slow.send_bytes(&ping).unwrap();
    }
    assert!(server.sessions().contains(&session.session_id));
    assert!(!server.sessions().contains(&non_reader_session.session_id));
    non_reader.expect_closed();
}

/// Connects a client that sends requests but never reads the replies.
///
/// Returns once the client's socket buffer is full. At that point, the server is still reading
/// requests from the connection.
fn connect_non_reader(address: SocketAddr) -> (RawConnection, ConnectResponse) {
    let (mut client, session) = RawConnection::session(address, 10_000).unwrap();
    let port = client.stream.local_addr().unwrap().port();
    let big = request::read("/big", false);
    // `cons` shows the I/O events that each connection is waiting for as a bit mask. The value 5
    // means write (4) and read (1).
    let full_marker = format!(":{port}[5]");
    wait_until("the client's socket is full", || {
        client.send(OpCode::GET_DATA, &big).unwrap();
        word(address, "cons").contains(&full_marker)
    });
    (client, session)
}

fn fs_m10_client_cannot_prevent_disconnect_by_not_reading(mode: Mode) {
    let server = mode.start(|config| config.tick_ms = 1000);
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    let big = vec![7; 900_000];
    bystander.client.create_ok("/big", &big, 0);
    let frame = |op, body: &[u8]| raw::request(Xid(1), OpCode(op), &Body(body));
    let auth = [&[0; 4][..], &[0, 0, 0, 3], b"odd", &[0; 4]].concat();
    let mut non_readers = Vec::new();
    for last_frame in [
        frame(OpCode::CLOSE_SESSION.0, &[]),
        frame(99, &[]),
        frame(OpCode::AUTH.0, &auth),
        // A frame that is too short for a request header.
        BytesMut::from(&[0, 0, 0, 1, 0][..]),
        // A frame length over the limit.
        BytesMut::from(&[0x7f; 4][..]),
    ] {
        let (mut client, _) = connect_non_reader(address);
        client.send_bytes(&last_frame).unwrap();
        non_readers.push(client);
    }
    let (client, session) = connect_non_reader(address);
    assert!(server.expire_session(session.session_id));
    non_readers.push(client);
    let (client, session) = connect_non_reader(address);
    let mut reconnected = RawConnection::open(address).unwrap();
    assert!(reconnected.resume(10_000, &session));
    non_readers.push(client);
    // Make the response to `wchp` large enough (about 10 MB of paths) to fill the socket.
    let (mut watcher, _) = RawConnection::session(address, 10_000).unwrap();
    for number in 0..200 {
        let path = format!("/{number:050000}");
        assert_eq!(watcher.exists(&path, true), ErrorCode::NO_NODE);
    }
    let mut wchp_conn = RawConnection::open(address).unwrap();
    wchp_conn.send_bytes(b"wchp").unwrap();
    non_readers.push(wchp_conn);
    // Four connections remain: the bystander, the watcher, the reconnected session and the
    // connection that sends `mntr`.
    wait_until("all non-reading connections are closed", || {
        bystander.client.ping();
        watcher.ping();
        reconnected.ping();
        mntr(address, "num_alive_connections") == 4
    });
    // A client that does not read must not block server shutdown either.
    let (_non_reader, _) = connect_non_reader(address);
    drop(server);
    reconnected.expect_closed();
}

fn fs_m10_out_of_range_session_timeouts_are_clamped(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    for (requested, negotiated) in [
        (0, 1000),
        (-1, 1000),
        (i32::MIN, 1000),
        (i32::MAX, 10_000),
        (5000, 5000),
    ] {
        let (_, session) = RawConnection::session(address, requested).unwrap();
        assert_eq!(session.timeout, negotiated);
    }
}

fn fs_m6_wrong_password_cannot_hijack_or_disrupt_session(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let (mut owner, session) = RawConnection::session(address, 10_000).unwrap();
    for password in [&[][..], &[0; 16], &[1; 15], &[0xff; 1000]] {
        let mut attacker = RawConnection::open(address).unwrap();
        let response = attacker.attach(10_000, session.session_id, password);
        assert!(response.unwrap().is_none());
        attacker.expect_closed();
    }
    owner.ping();
    owner.create_ok("/mine", b"", 1);
}

fn fs_m11_four_letter_word_flood_does_not_affect_sessions(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let mut bystander = Bystander::new(address);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for number in 0..100 {
                    let command = ["ruok", "mntr", "cons", "dump", "wchp\r\n"][number % 5];
                    assert!(!word(address, command).is_empty());
                }
            });
        }
        for _ in 0..50 {
            bystander.assert_served();
        }
    });
    // A partial command stays pending and can be completed before the timeout.
    let mut partial = RawConnection::open(address).unwrap();
    partial.send_bytes(b"ru").unwrap();
    bystander.assert_served();
    partial.send_bytes(b"ok").unwrap();
    let mut text = String::new();
    partial.stream.read_to_string(&mut text).unwrap();
    assert_eq!(text, "imok");
}
