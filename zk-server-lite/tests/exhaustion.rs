//! Resource exhaustion tests (fault scenarios M9 to M11 and M15).
//!
//! These tests measure the memory and file descriptors used by large numbers of connections,
//! watches, four-letter words and child nodes. The measurements cover the whole process (server and
//! clients), so the tests run one at a time. Tests that would disturb others in their process are
//! here too, because they open many sockets or spawn children that hold copies of every socket.

// The measurements read `/proc`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "tests may panic on failure")]

#[allow(dead_code, reason = "these tests never restart a server")]
#[path = "common/fixture.rs"]
mod fixture;
#[path = "common/modes.rs"]
mod modes;
#[allow(dead_code, reason = "these tests send few kinds of requests")]
#[path = "common/request.rs"]
mod request;
#[allow(dead_code, reason = "these tests send few kinds of requests")]
#[path = "common/wire.rs"]
mod wire;

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use testkit::raw::{self, RawConnection, Received, create};
use testkit::sync::Mutex;
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use zk_proto::jute::Reader;
use zk_proto::session::{ConnectRequest, MultiOp, MultiRequest, PathRequest};
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_server_lite::{ServerConfig, Whitelist, ZkServer};

use crate::fixture::{block_on, mntr};
use crate::modes::{Mode, in_every_mode};
use crate::wire::Calls;

in_every_mode! {
    fs_m10_client_that_never_reads_is_throttled_and_expires #[ignore = "slow"],
    #[ignore = "slow: waits for real timeouts"]
    fs_m9_resource_usage_is_bounded_with_500_idle_slow_or_half_open_connections,
    #[ignore = "slow: 100,000 watches"]
    fs_m10_many_watches_use_bounded_memory_and_are_removed_on_disconnect,
    fs_m11_flood_of_four_letter_words_does_not_leak_memory_or_descriptors #[ignore = "slow"],
    #[ignore = "slow: 100,000 nodes"]
    fs_m15_huge_get_children_returns_all_children_without_blocking_other_clients,
    #[ignore = "slow: waits for real timeouts"]
    mass_session_expiry_does_not_block_other_clients,
}

fn serialize_tests() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock()
}

/// A session timeout that is long enough to keep idle sessions from expiring, even on a busy
/// machine.
const LONG_SESSION_TIMEOUT_MS: i32 = 300_000;

fn allow_long_sessions(config: &mut ServerConfig) {
    config.max_session_timeout = Some(LONG_SESSION_TIMEOUT_MS);
}

/// Asserts that the `bystander` client can still read and write.
fn assert_served(bystander: &mut RawConnection) {
    let code = bystander.create("/bystander", b"fine", 1);
    assert!([ErrorCode::OK, ErrorCode::NODE_EXISTS].contains(&code));
    assert_eq!(bystander.set("/bystander", b"fine"), ErrorCode::OK);
    assert_eq!(bystander.get("/bystander").unwrap(), "fine");
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let kib: u64 = line
        .unwrap()
        .split_whitespace()
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    kib * 1024
}

fn open_fd_count() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// Unlike [`open_fd_count`], this is exact: a tokio runtime that was just dropped keeps its epoll
/// and eventfd descriptors open until every other thread has let go of its wakers.
fn open_socket_count() -> usize {
    let fds = std::fs::read_dir("/proc/self/fd").unwrap();
    fds.filter_map(|fd| std::fs::read_link(fd.unwrap().path()).ok())
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count()
}

/// Connects from the loopback address `127.0.0.<last_octet>`.
fn connect_from(last_octet: u8, to: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let from = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, last_octet)), 0);
    socket.bind(&from.into()).unwrap();
    socket.connect(&to.into()).unwrap();
    socket.into()
}

fn is_closed(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0; 64]) {
        Ok(read) => read == 0,
        Err(error) if error.kind() == std::io::ErrorKind::Interrupted => is_closed(stream),
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

fn fs_m9_resource_usage_is_bounded_with_500_idle_slow_or_half_open_connections(mode: Mode) {
    let _guard = serialize_tests();
    let server = mode.start(|config| {
        config.sessionless_timeout = Duration::from_secs(4);
        config.max_client_cnxns = 100;
        config.max_cnxns = 300;
    });
    let address = server.addr().unwrap();
    let (mut bystander, _) = RawConnection::session(address, 10_000).unwrap();
    assert_served(&mut bystander);
    let (baseline_memory, baseline_fds) = (resident_bytes(), open_fd_count());
    let baseline_sockets = open_socket_count();
    let started_at = Instant::now();
    // The per-IP limit rejects 50 connections, then the global limit rejects another 151.
    let counts = [(2, 150), (3, 100), (4, 100), (5, 100), (6, 50)];
    let mut flood: Vec<_> = counts
        .iter()
        .flat_map(|(last_octet, count)| (0..*count).map(|_| connect_from(*last_octet, address)))
        .collect();
    assert_eq!(flood.len(), 500);
    wait_until("the excess connections are rejected", || {
        assert_served(&mut bystander);
        count_closed(&mut flood) == 201
    });
    assert_eq!(open_socket_count(), baseline_sockets + 500 + 299);
    for (number, stream) in flood.iter_mut().enumerate() {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        match number % 3 {
            // Idle.
            0 => {}
            // Partial handshake.
            1 => drop(stream.write_all(&[0, 0, 0, 45, 0])),
            // Half-open: the client has shut down its write side but can still read.
            _ => drop(stream.shutdown(std::net::Shutdown::Write)),
        }
    }
    let growth = resident_bytes().saturating_sub(baseline_memory);
    println!("299 sessionless connections: {} bytes each", growth / 299);
    assert!(
        growth < 299 * 32 * 1024,
        "{growth} bytes for 299 connections"
    );
    // Send one byte at a time without ever completing the 45-byte handshake. These bytes must not
    // extend the handshake deadline.
    let mut sent = 0;
    while sent < 15 {
        assert_served(&mut bystander);
        if started_at.elapsed() > Duration::from_millis(200) * sent {
            sent += 1;
            for stream in flood.iter_mut().skip(1).step_by(3) {
                let _ = stream.write_all(&[0]);
            }
        }
    }
    assert!(flood.iter_mut().all(is_closed));
    drop(flood);
    wait_until("all file descriptors are released", || {
        open_fd_count() <= baseline_fds
    });
    assert_eq!(mntr(address, "connection_rejected"), 201);
    // The server closed the half-open connections immediately, so they do not count as expired.
    let timed_out = (0..100).chain(150..349).filter(|number| number % 3 != 2);
    let expired = mntr(address, "sessionless_connections_expired");
    assert_eq!(expired, timed_out.count() as u64);
    assert_served(&mut bystander);
}

/// Returns the number of connections that the server has closed.
fn count_closed(flood: &mut [TcpStream]) -> usize {
    let mut closed = 0;
    for stream in flood {
        stream.set_nonblocking(true).unwrap();
        closed += usize::from(is_closed(stream));
        stream.set_nonblocking(false).unwrap();
    }
    closed
}

/// Sets `count` watches on nonexistent nodes, pipelining 1,000 requests at a time.
fn set_watches(client: &mut RawConnection, count: usize) {
    for from in (0..count).step_by(1000) {
        let mut frames = bytes::BytesMut::new();
        for number in from..from + 1000 {
            let path = format!("/app/config/item-{number:06}");
            let watch = request::read(&path, true);
            frames.unsplit(raw::request(Xid(number as i32 + 1), OpCode::EXISTS, &watch));
        }
        client.send_bytes(&frames).unwrap();
        for _ in 0..1000 {
            assert_eq!(client.reply().unwrap().header.err, ErrorCode::NO_NODE);
        }
    }
}

fn fs_m10_many_watches_use_bounded_memory_and_are_removed_on_disconnect(mode: Mode) {
    const COUNT: usize = 100_000;
    let _guard = serialize_tests();
    let server = mode.start(allow_long_sessions);
    let address = server.addr().unwrap();
    let (mut bystander, _) = RawConnection::session(address, LONG_SESSION_TIMEOUT_MS).unwrap();
    let (mut client_a, _) = RawConnection::session(address, LONG_SESSION_TIMEOUT_MS).unwrap();
    let (mut client_b, _) = RawConnection::session(address, LONG_SESSION_TIMEOUT_MS).unwrap();
    let before = resident_bytes();
    set_watches(&mut client_a, COUNT);
    let after_first = resident_bytes();
    assert_eq!(mntr(address, "watch_count"), COUNT as u64);
    set_watches(&mut client_b, COUNT);
    let after_second = resident_bytes();
    // Setting the same watches again does not add duplicates.
    set_watches(&mut client_a, COUNT);
    assert_eq!(mntr(address, "watch_count"), 2 * COUNT as u64);
    let per_watch =
        |rss_after: u64, rss_before: u64| rss_after.saturating_sub(rss_before) / COUNT as u64;
    let (first_watch_bytes, second_watch_bytes) = (
        per_watch(after_first, before),
        per_watch(after_second, after_first),
    );
    println!(
        "memory per watch: {first_watch_bytes} bytes for the first watch on a path, \
         {second_watch_bytes} bytes for the second"
    );
    assert!(
        first_watch_bytes < 400 && second_watch_bytes < 300,
        "{first_watch_bytes} {second_watch_bytes}"
    );
    assert_served(&mut bystander);
    // Each watcher receives exactly one event.
    bystander.create_ok("/app", b"", 0);
    bystander.create_ok("/app/config", b"", 0);
    let path = "/app/config/item-000007";
    bystander.create_ok(path, b"", 0);
    for client in [&mut client_a, &mut client_b] {
        assert_eq!(client.reply().unwrap().header.xid.0, -1);
        client.ping();
    }
    assert_eq!(mntr(address, "watch_count"), 2 * (COUNT as u64 - 1));
    drop((client_a, client_b));
    wait_until("the watches are removed with their connections", || {
        mntr(address, "watch_count") == 0
    });
    assert_served(&mut bystander);
}

fn fs_m11_flood_of_four_letter_words_does_not_leak_memory_or_descriptors(mode: Mode) {
    let _guard = serialize_tests();
    let server = mode.start(|config| {
        config.four_letter_words = Whitelist::Only(vec!["ruok".to_owned(), "srvr".to_owned()]);
        config.sessionless_timeout = Duration::from_secs(2);
    });
    let address = server.addr().unwrap();
    let (mut bystander, _) = RawConnection::session(address, 10_000).unwrap();
    assert_served(&mut bystander);
    let (baseline_memory, baseline_fds) = (resident_bytes(), open_fd_count());
    std::thread::scope(|scope| {
        for seed in 0..4 {
            scope.spawn(move || {
                let mut rng = fastrand::Rng::with_seed(seed);
                for number in 0..250 {
                    let command = ["ruok", "srvr", "mntr", "wchc", "dump"][number % 5];
                    let mut raw = RawConnection::open(address).unwrap();
                    let split = rng.usize(1..4);
                    raw.send_bytes(&command.as_bytes()[..split]).unwrap();
                    raw.send_bytes(&command.as_bytes()[split..]).unwrap();
                    if number % 7 == 0 {
                        // The server ignores bytes after the command, but they may cause the
                        // response to be lost. Apache ZooKeeper behaves the same way.
                        let _ = raw.stream.write_all(&vec![b'x'; 5000]);
                        raw.expect_closed();
                        continue;
                    }
                    let mut text = String::new();
                    raw.stream.read_to_string(&mut text).unwrap();
                    match command {
                        "ruok" => assert_eq!(text, "imok"),
                        "srvr" => assert!(text.starts_with("Zookeeper version: "), "{text}"),
                        _ => assert_eq!(
                            text,
                            format!(
                                "{command} is not executed because it is not in the whitelist.\n"
                            )
                        ),
                    }
                }
            });
        }
        for _ in 1..100 {
            assert_served(&mut bystander);
        }
    });
    // Leave connections idle. Half send an incomplete command, and the rest never read the
    // response.
    let mut lingering: Vec<_> = (0..testkit::scaled(80, 200))
        .map(|number| {
            let mut raw = RawConnection::open(address).unwrap();
            raw.send_bytes(if number % 2 == 0 { b"ru" } else { b"srvr" })
                .unwrap();
            raw
        })
        .collect();
    assert_served(&mut bystander);
    lingering.iter_mut().for_each(RawConnection::expect_closed);
    drop(lingering);
    wait_until("all file descriptors are released", || {
        open_fd_count() <= baseline_fds
    });
    let growth = resident_bytes().saturating_sub(baseline_memory);
    println!("memory growth after the four-letter words: {growth} bytes");
    assert!(growth < 16 << 20, "{growth} bytes");
}

/// The number of child nodes to create.
///
/// The count is lower in debug builds, where creating a million nodes takes a minute.
const CHILD_COUNT: usize = if cfg!(debug_assertions) {
    100_000
} else {
    1_000_000
};

fn fs_m15_huge_get_children_returns_all_children_without_blocking_other_clients(mode: Mode) {
    let _guard = serialize_tests();
    let server = mode.start(allow_long_sessions);
    let address = server.addr().unwrap();
    let (mut client, _) = RawConnection::session(address, LONG_SESSION_TIMEOUT_MS).unwrap();
    let (mut bystander, _) = RawConnection::session(address, LONG_SESSION_TIMEOUT_MS).unwrap();
    client.create_ok("/many", b"", 0);
    let before = resident_bytes();
    let started_at = Instant::now();
    let mut checkpoints = Vec::new();
    for from in (0..CHILD_COUNT).step_by(1000) {
        let paths: Vec<_> = (from..from + 1000)
            .map(|number| format!("/many/child-{number:08}"))
            .collect();
        let ops = paths
            .iter()
            .map(|path| MultiOp::Create(create(path, b"", 0)));
        let multi = MultiRequest { ops: ops.collect() };
        client.ok(OpCode::MULTI, &multi);
        if (from + 1000) % (CHILD_COUNT / 10) == 0 {
            checkpoints.push(started_at.elapsed());
        }
    }
    let growth = resident_bytes().saturating_sub(before);
    println!(
        "{CHILD_COUNT} children: {} bytes each, elapsed time at each 10% checkpoint: \
         {checkpoints:?}",
        growth / CHILD_COUNT as u64
    );
    let list = request::read("/many", false);
    let started_at = Instant::now();
    client.send(OpCode::GET_CHILDREN, &list).unwrap();
    assert_served(&mut bystander);
    let reply = client.reply().unwrap();
    println!(
        "getChildren took {:?} and returned {} bytes",
        started_at.elapsed(),
        reply.body.len()
    );
    assert_eq!(reply.header.err, ErrorCode::OK);
    let mut reader = Reader::new(&reply.body, "children");
    let count = reader.int("count").unwrap();
    assert_eq!(count as usize, CHILD_COUNT);
    let name_len = "child-00000000".len();
    assert_eq!(reply.body.len(), 4 + CHILD_COUNT * (4 + name_len));
    // Requesting only the number of children is cheap.
    let path = PathRequest {
        path: "/many".into(),
    };
    let count_reply = client.call(OpCode::GET_ALL_CHILDREN_NUMBER, &path).unwrap();
    assert_eq!(count_reply.body[..], (CHILD_COUNT as i32).to_be_bytes());
    assert_served(&mut bystander);
}

/// Creates sessions with ten ephemeral nodes each and leaves them to expire.
///
/// Sessions are created in batches of 100 so that their transactions share an fsync.
fn abandon_sessions(address: SocketAddr, sessions: usize) {
    let handshake = raw::frame(&ConnectRequest {
        timeout: 4000,
        ..ConnectRequest::default()
    });
    for first in (0..sessions).step_by(100) {
        let mut clients: Vec<_> = (0..100)
            .map(|_| RawConnection::open(address).unwrap())
            .collect();
        clients
            .iter_mut()
            .for_each(|raw| raw.send_bytes(&handshake).unwrap());
        for client in &mut clients {
            let response = client.receive(WAIT_TIMEOUT);
            assert_matches!(
                response,
                Received::Frame(_),
                "expected a connect response, got {response:?}"
            );
        }
        for (number, client) in clients.iter_mut().enumerate() {
            let paths: Vec<_> = (0..10)
                .map(|node| format!("/member-{:06}-{node}", first + number))
                .collect();
            let ops = paths
                .iter()
                .map(|path| MultiOp::Create(create(path, b"", 1)));
            client.post(OpCode::MULTI, &MultiRequest { ops: ops.collect() });
        }
        for client in &mut clients {
            assert_eq!(client.reply().unwrap().header.err, ErrorCode::OK);
        }
    }
}

fn mass_session_expiry_does_not_block_other_clients(mode: Mode) {
    const SESSIONS: usize = 3000;
    let _guard = serialize_tests();
    let directory = tempfile::tempdir().unwrap();
    for data_dir in [None, Some(directory.path().to_owned())] {
        let server = mode.start(|config| {
            config.data_dir = data_dir;
            config.tick_ms = 1000;
        });
        let address = server.addr().unwrap();
        abandon_sessions(address, SESSIONS);
        let (mut bystander, _) = RawConnection::session(address, 30_000).unwrap();
        let path = request::read("/", false);
        // Each reply carries the last applied zxid. If all sessions expired in one step, the
        // bystander would see at most two distinct zxids.
        let mut seen_zxids = std::collections::BTreeSet::new();
        // On a slow machine, the first sessions expire while the last ones are being created.
        let remaining = server.sessions().len();
        wait_until("all abandoned sessions expire", || {
            for _ in 0..100 {
                let reply = bystander.call(OpCode::EXISTS, &path).unwrap();
                assert_eq!(reply.header.err, ErrorCode::OK);
                seen_zxids.insert(reply.header.zxid);
            }
            server.sessions().len() == 1
        });
        println!(
            "saw {} distinct zxids during session expiry",
            seen_zxids.len()
        );
        assert!(seen_zxids.len() > remaining / 150, "{seen_zxids:?}");
        assert_eq!(mntr(address, "ephemerals_count"), 0);
    }
}

fn fs_m10_client_that_never_reads_is_throttled_and_expires(mode: Mode) {
    let _guard = serialize_tests();
    let server = mode.start(|config| {
        config.tick_ms = 100;
        config.min_session_timeout = Some(500);
    });
    let address = server.addr().unwrap();
    let (mut bystander, before) = (server.client(), resident_bytes());
    let big = vec![7; 900_000];
    bystander.create_ok("/big", &big, 0);
    let (mut non_reader, session) = RawConnection::session(address, 500).unwrap();
    non_reader.stream.set_nonblocking(true).unwrap();
    let get = raw::request(Xid(1), OpCode::GET_DATA, &request::read("/big", false));
    // Each 40-byte request produces a 900 KB reply, which would exhaust the server's memory without
    // backpressure.
    let mut sent = 0;
    wait_until(
        "the server stops reading from the client or disconnects it",
        || {
            match non_reader.stream.write(&get) {
                Ok(n) => sent += n / get.len(),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return true,
                Err(_) => return true,
            }
            !server.sessions().contains(&session.session_id) || sent > 5_000_000
        },
    );
    wait_until("the non-reading client's session expires", || {
        bystander.ping();
        !server.sessions().contains(&session.session_id)
    });
    let growth = resident_bytes().saturating_sub(before);
    assert!(growth < 256 << 20, "{growth} bytes");
    assert_served(&mut bystander);
}

/// The server must be able to rebind its port while the program is spawning child processes.
/// Between `fork` and `exec`, each child holds a copy of the listening socket.
#[test]
fn embedded_server_can_restart_while_child_processes_are_being_spawned() {
    let _guard = serialize_tests();
    let mut server = block_on(ZkServer::start()).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    assert!(Command::new("true").status().unwrap().success());
                }
            });
        }
        for _ in 0..50 {
            let stopped = block_on(server.crash());
            let started = block_on(stopped.restart());
            done.store(started.is_err(), Ordering::Relaxed);
            server = started.unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[cfg(feature = "sasl")]
mod sasl {
    use std::net::SocketAddr;
    use std::time::{Duration, Instant};

    use bytes::Bytes;
    use testkit::raw::RawConnection;
    use zk_auth::sasl::{Initiator, Login, Port, Service};
    use zk_proto::jute::{Decode as _, Reader};
    use zk_proto::session::{SaslRequest, SaslResponse};
    use zk_proto::{ErrorCode, OpCode};
    use zk_server_lite::ZkServer;

    use crate::fixture::block_on;
    use crate::serialize_tests;

    /// Connects and runs the first round of a login. Returns the request that proves `password`.
    fn begin_login(address: SocketAddr, password: &str) -> (RawConnection, SaslRequest) {
        let (mut conn, _) = RawConnection::session(address, 30_000).unwrap();
        let login = Login::DigestMd5 {
            user: "app".to_owned(),
            password: password.into(),
        };
        let initiator = Initiator::new(&login, Port::Client, Service::default()).unwrap();
        let (mut exchange, token) = initiator.start_blocking("localhost").unwrap();

        let token = Bytes::from(token).into();
        let reply = conn.call(OpCode::SASL, &SaslRequest { token }).unwrap();
        assert_eq!(reply.header.err, ErrorCode::OK);
        let mut reader = Reader::new(&reply.body, "SaslResponse");
        let challenge = SaslResponse::decode(&mut reader).unwrap().token.0;

        let proof = exchange.step(challenge.as_deref()).unwrap().unwrap();
        let token = Bytes::from(proof).into();
        (conn, SaslRequest { token })
    }

    #[test]
    fn wrong_passwords_are_throttled_but_the_right_one_is_accepted() {
        /// How long a throttled login waits.
        const LOGIN_DELAY: Duration = Duration::from_secs(2);
        /// The server allows 21 failures at once, and ten a second after that. Whether or not it
        /// delays any of this many, they take at least `LOGIN_DELAY`, so load cannot fail the test.
        const GUESSES: usize = 42;

        let _guard = serialize_tests();
        let builder = ZkServer::builder().sasl_user("app", "secret");
        let server = block_on(builder.start()).unwrap();
        let address = server.addr().unwrap();
        let mut logins: Vec<_> = (0..GUESSES)
            .map(|_| begin_login(address, "wrong"))
            .collect();
        logins.push(begin_login(address, "secret"));

        // Only the proofs are timed, and they are sent together. Without a throttle, that takes
        // about one round trip, even on a busy machine.
        let start = Instant::now();
        let mut sent = Vec::new();
        for (mut conn, request) in logins {
            let xid = conn.send(OpCode::SASL, &request).unwrap();
            sent.push((conn, xid));
        }
        let mut codes: Vec<_> = sent
            .iter_mut()
            .map(|(conn, xid)| conn.reply_to(*xid).unwrap().header.err)
            .collect();
        assert!(start.elapsed() >= LOGIN_DELAY, "no login was throttled");
        assert_eq!(codes.pop(), Some(ErrorCode::OK));
        assert_eq!(
            codes,
            [ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH; GUESSES]
        );
    }
}
