//! Basic embedded server tests: startup, TCP and in-process connections, fault injection, shutdown
//! and restart.

use std::path::Path;

use testkit::raw::{self, RawConnection};
use testkit::wait::wait_until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zk_proto::session::Request;
use zk_proto::{ErrorCode, OpCode, SessionId, Xid};
use zk_server_lite::{AfterDrop, Operation, ZkEnsemble, ZkServer};

use crate::fixture::{Server, block_on};
use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::{Calls, word};

in_every_mode! {
    server_handles_basic_requests_over_tcp,
    reconnecting_keeps_ephemeral_nodes_and_closes_old_connection,
    in_memory_server_reuses_port_on_restart_and_loses_data_only_on_crash,
    servers_in_one_process_are_isolated_and_release_their_ports_on_drop,
    duplex_connection_works_without_a_port_while_time_is_paused,
    paused_time_does_not_advance_until_all_replies_are_ready #[ignore = "slow"],
    server_resumes_replying_when_client_drains_full_pipe,
    server_resumes_replying_when_client_drains_full_socket,
    injected_faults_behave_as_documented,
    pausing_or_refusing_a_session_does_not_affect_other_sessions #[ignore = "slow"],
    idle_session_expires_while_active_session_survives #[ignore = "slow"],
}

fn server_handles_basic_requests_over_tcp(mode: Mode) {
    let server = mode.start(|_| ());
    let (mut client, session) = RawConnection::session(server.addr().unwrap(), 5000).unwrap();
    assert_eq!(session.timeout, 5000);
    client.create_ok("/a", b"one", 0);
    assert_eq!(client.create("/a", b"one", 0), ErrorCode::NODE_EXISTS);
    assert_eq!(client.get("/a").unwrap(), "one");
    assert_eq!(client.set("/a", b"two"), ErrorCode::OK);
    assert_eq!(client.get("/a").unwrap(), "two");
    client.ping();
    assert_eq!(server.sessions(), [session.session_id]);
    client.ok(OpCode::CLOSE_SESSION, &Request::Empty);
    client.expect_closed();
    assert_eq!(server.sessions(), []);
}

fn reconnecting_keeps_ephemeral_nodes_and_closes_old_connection(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let (mut first, session) = RawConnection::session(address, 5000).unwrap();
    first.create_ok("/e", b"", 1);
    let mut second = RawConnection::open(address).unwrap();
    assert!(second.resume(5000, &session));
    first.expect_closed();
    assert!(second.get("/e").is_some());
    let mut wrong_password = RawConnection::open(address).unwrap();
    let response = wrong_password.attach(5000, session.session_id, &[7; 16]);
    assert!(response.unwrap().is_none());
    wrong_password.expect_closed();
    second.ping();
}

fn in_memory_server_reuses_port_on_restart_and_loses_data_only_on_crash(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let (mut client, session) = RawConnection::session(address, 5000).unwrap();
    client.create_ok("/kept", b"x", 0);
    let stopped = server.stop();
    client.expect_closed();
    assert_eq!(stopped.failure(), None);
    let server = stopped.restart();
    assert_eq!(server.addr(), Some(address));
    let mut client = RawConnection::open(address).unwrap();
    assert!(
        client.resume(5000, &session),
        "the session should survive a restart"
    );
    assert_eq!(client.get("/kept").unwrap(), "x");
    let stopped = server.crash();
    let server = stopped.restart();
    let (mut client, _) = RawConnection::session(server.addr().unwrap(), 5000).unwrap();
    // A member must not forget what it has acknowledged, so it has a disk even in memory.
    assert_eq!(client.get("/kept").is_some(), mode != Mode::Standalone);
}

fn servers_in_one_process_are_isolated_and_release_their_ports_on_drop(mode: Mode) {
    if !testkit::process::isolate(None) {
        return;
    }
    let servers: Vec<_> = (0..4).map(|_| mode.start(|_| ())).collect();
    for (number, server) in servers.iter().enumerate() {
        let (mut client, _) = RawConnection::session(server.addr().unwrap(), 5000).unwrap();
        client.create_ok("/n", number.to_string().as_bytes(), 0);
    }
    for (number, server) in servers.iter().enumerate() {
        let (mut client, _) = RawConnection::session(server.addr().unwrap(), 5000).unwrap();
        assert_eq!(
            client.get("/n").as_deref(),
            Some(number.to_string().as_bytes())
        );
    }
    let address = servers[0].addr().unwrap();
    drop(servers);
    assert!(std::net::TcpStream::connect(address).is_err());
}

/// Servers that use no sockets at all, as tests with paused time require.
enum Portless {
    Standalone(ZkServer),
    Member(ZkEnsemble, usize),
}

impl Portless {
    async fn start(mode: Mode, dir: Option<&Path>) -> Self {
        let (mut server, mut ensemble) = (ZkServer::builder(), ZkEnsemble::builder());
        if let Some(dir) = dir {
            (server, ensemble) = (server.data_dir(dir), ensemble.data_dir(dir));
        }
        if mode == Mode::Standalone {
            return Self::Standalone(server.without_port().start().await.unwrap());
        }
        let ensemble = ensemble.configure(|config| config.client_address = None);
        let ensemble = ensemble.start().await.unwrap();
        let index = ensemble.wait_for_leader().await + usize::from(mode == Mode::Follower);
        Self::Member(ensemble, index % 3)
    }

    fn subject(&self) -> &ZkServer {
        match self {
            Self::Standalone(server) => server,
            Self::Member(ensemble, index) => ensemble.member(*index).unwrap(),
        }
    }
}

fn paused_runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap()
}

fn duplex_connection_works_without_a_port_while_time_is_paused(mode: Mode) {
    let runtime = paused_runtime();
    runtime.block_on(async {
        let servers = Portless::start(mode, None).await;
        let server = servers.subject();
        assert_eq!(server.addr(), None);
        let mut pipe = server.connect_duplex();
        pipe.write_all(b"ruok").await.unwrap();
        let mut reply = String::new();
        pipe.read_to_string(&mut reply).await.unwrap();
        assert_eq!(reply, "imok");
    });
}

/// When tokio's clock is paused, it must not advance until all replies are ready.
///
/// The test sends enough requests to fill several fsync batches. The server therefore sends some
/// replies while it is still persisting later requests.
fn paused_time_does_not_advance_until_all_replies_are_ready(mode: Mode) {
    let runtime = paused_runtime();
    let dir = tempfile::tempdir().unwrap();
    runtime.block_on(async {
        let servers = Portless::start(mode, Some(dir.path())).await;
        let mut pipe = servers.subject().connect_duplex();
        let handshake = zk_proto::session::ConnectRequest {
            timeout: 10_000,
            ..Default::default()
        };
        pipe.write_all(&raw::frame(&handshake)).await.unwrap();
        let mut buffer = vec![0; 1 << 20];
        assert!(pipe.read(&mut buffer).await.unwrap() > 0);
        for round in 0..testkit::scaled(5, 30) {
            let mut frames = bytes::BytesMut::new();
            for number in 0..900 {
                let path = format!("/{round}-{number}");
                let create = raw::create(&path, b"", 0);
                frames.unsplit(raw::request(Xid(number + 1), OpCode::CREATE, &create));
            }
            // The batch is sized to fit into the pipe in a single write.
            let written = pipe.write(&frames).await.unwrap();
            assert_eq!(written, frames.len());
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            let read = tokio::time::timeout(std::time::Duration::ZERO, pipe.read(&mut buffer));
            let read = read
                .await
                .expect("the replies should be ready without waiting")
                .unwrap();
            let mut replies = &buffer[..read];
            for number in 0..900 {
                let (length, rest) = replies
                    .split_first_chunk()
                    .expect("every request should have a reply");
                let (reply, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
                assert_eq!(reply[..4], i32::to_be_bytes(number + 1));
                assert_eq!(reply[12..16], [0; 4]);
                replies = rest;
            }
            assert!(replies.is_empty());
        }
    });
}

fn server_resumes_replying_when_client_drains_full_pipe(mode: Mode) {
    let server = mode.start(|_| ());
    block_on(async {
        let mut pipe = server.connect_duplex();
        let mut handshake = vec![0, 0, 0, 45];
        handshake.extend([0; 12]);
        handshake.extend(5000_i32.to_be_bytes());
        handshake.extend([0; 8]);
        handshake.extend(16_i32.to_be_bytes());
        handshake.extend([0; 17]);
        pipe.write_all(&handshake).await.unwrap();
        let mut response = [0; 41];
        pipe.read_exact(&mut response).await.unwrap();
        let frame = raw::request(
            Xid(1),
            OpCode::CREATE,
            &raw::create("/big", &[7; 50_000], 0),
        );
        pipe.write_all(&frame).await.unwrap();
        let get = request::read("/big", false);
        for xid in 2..22 {
            let frame = raw::request(Xid(xid), OpCode::GET_DATA, &get);
            pipe.write_all(&frame).await.unwrap();
        }
        for xid in 1..22 {
            let length = pipe.read_u32().await.unwrap();
            let mut frame = vec![0; length as usize];
            pipe.read_exact(&mut frame).await.unwrap();
            assert_eq!(frame[..4], i32::to_be_bytes(xid));
            assert_eq!(frame[12..16], [0; 4]);
        }
    });
}

fn server_resumes_replying_when_client_drains_full_socket(mode: Mode) {
    const REQUESTS: i32 = 400;
    let server = mode.start(|_| ());
    let (mut client, _) = RawConnection::session(server.addr().unwrap(), 5000).unwrap();
    client.create_ok("/big", &[7; 50_000], 0);
    let get = request::read("/big", false);
    // 20 MB of replies exceeds both the socket buffers and the threshold at which the server stops
    // reading requests.
    for xid in 100..100 + REQUESTS {
        let frame = raw::request(Xid(xid), OpCode::GET_DATA, &get);
        client.send_bytes(&frame).unwrap();
    }
    for xid in 100..100 + REQUESTS {
        let reply = client.reply().expect("every request should get a reply");
        assert_eq!((reply.header.xid.0, reply.header.err), (xid, ErrorCode::OK));
    }
    client.create_ok("/more", b"", 0);
}

fn injected_faults_behave_as_documented(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let (mut client, session) = RawConnection::session(address, 5000).unwrap();
    let (mut other, _) = RawConnection::session(address, 5000).unwrap();

    // Dropped reply: the write is applied, but the connection closes without a reply.
    let dropped_reply = server.drop_next_reply(Operation::Create, AfterDrop::Close);
    client.post(OpCode::CREATE, &raw::create("/reply-dropped", b"", 0));
    assert!(client.reply().is_none());
    assert!(dropped_reply.triggered());
    assert!(other.get("/reply-dropped").is_some());
    let mut client = RawConnection::open(address).unwrap();
    assert!(client.resume(5000, &session));

    // Dropped connection: the session survives.
    assert!(server.drop_connection(session.session_id));
    client.expect_closed();
    wait_until("the server removes the connection", || {
        !server.drop_connection(session.session_id)
    });
    let mut client = RawConnection::open(address).unwrap();
    assert!(client.resume(5000, &session));

    // Expired session: its ephemeral nodes are deleted and the client cannot reconnect to it.
    client.create_ok("/e", b"", 1);
    assert!(server.expire_session(session.session_id));
    assert!(!server.expire_session(SessionId(7)));
    client.expect_closed();
    wait_until("the expiry is committed", || other.get("/e").is_none());
    let mut client = RawConnection::open(address).unwrap();
    assert!(!client.resume(5000, &session));

    // Connections are refused until the fault is cleared.
    let refusing = server.refuse_connections();
    RawConnection::open(address).unwrap().expect_closed();
    assert!(refusing.triggered());
    refusing.clear();
    assert_eq!(word(address, "ruok"), "imok");

    // Delayed replies.
    let delay = std::time::Duration::from_millis(80);
    let delayed = server.delay_replies(Operation::GetData, delay);
    other.ping();
    assert!(!delayed.triggered());
    let sent_at = std::time::Instant::now();
    assert!(other.get("/").is_some());
    assert!(sent_at.elapsed() >= delay && delayed.triggered());
    server.clear_faults();

    // Paused server: requests are processed only after it resumes.
    let paused = server.pause();
    block_on(paused.wait());
    other.send(OpCode::PING, &Request::Empty).unwrap();
    assert!(
        other.is_silent().unwrap(),
        "a paused server should not reply"
    );
    server.resume();
    assert!(other.reply().is_some());

    // With `Blackhole`, the connection stays open but receives no more replies.
    server.drop_next_reply(Operation::GetData, AfterDrop::Blackhole);
    other.post(OpCode::GET_DATA, &request::read("/", false));
    assert!(
        other.is_silent().unwrap(),
        "the server should neither reply nor close the connection"
    );
}

fn start_with_short_ticks(mode: Mode) -> Server {
    let [tick, min_timeout, max_timeout] = [50, 1000, 10_000].map(std::time::Duration::from_millis);
    let builder = ZkServer::builder().tick_time(tick);
    let builder = builder.session_timeouts(min_timeout, max_timeout);
    mode.try_start(builder).unwrap()
}

/// Simulates a network partition between the server and one client. The session expires after its
/// timeout, but the client is not notified until the partition heals.
fn pausing_or_refusing_a_session_does_not_affect_other_sessions(mode: Mode) {
    let server = start_with_short_ticks(mode);
    let address = server.addr().unwrap();
    let (mut partitioned, session) = RawConnection::session(address, 2000).unwrap();
    let (mut other, _) = RawConnection::session(address, 10_000).unwrap();
    partitioned.create_ok("/e", b"", 1);

    let paused = server.pause_session(session.session_id);
    assert!(paused.triggered());
    partitioned.send(OpCode::PING, &Request::Empty).unwrap();
    let mut reconnecting = RawConnection::open(address).unwrap();
    reconnecting
        .send_attach(2000, session.session_id, session.passwd.as_bytes())
        .unwrap();
    wait_until("the session expires", || other.get("/e").is_none());
    assert!(partitioned.is_silent().unwrap() && reconnecting.is_silent().unwrap());

    server.resume();
    partitioned.expect_closed();
    assert!(reconnecting.recv_attach().unwrap().is_none());
    assert_eq!(server.sessions().len(), 1);

    // Refusing one session does not affect the others.
    let (client, session) = RawConnection::session(address, 10_000).unwrap();
    drop(client);
    let refused = server.refuse_session(session.session_id);
    let mut client = RawConnection::open(address).unwrap();
    client
        .send_attach(10_000, session.session_id, session.passwd.as_bytes())
        .unwrap();
    client.expect_closed();
    assert!(refused.triggered());
    RawConnection::session(address, 10_000).unwrap();
    refused.clear();
    let mut client = RawConnection::open(address).unwrap();
    assert!(client.resume(10_000, &session));
}

fn idle_session_expires_while_active_session_survives(mode: Mode) {
    let server = start_with_short_ticks(mode);
    let address = server.addr().unwrap();
    let (mut idle, _) = RawConnection::session(address, 2000).unwrap();
    let (mut active, session) = RawConnection::session(address, 10_000).unwrap();
    idle.create_ok("/e", b"", 1);
    wait_until("the idle session's ephemeral node is deleted", || {
        active.get("/e").is_none()
    });
    idle.expect_closed();
    assert_eq!(server.sessions(), [session.session_id]);
}
