//! Scenarios that check that a session's requests stay in order when the client reconnects.
//!
//! The scenarios run on any mix of `zk-server-lite` and Apache ZooKeeper members. They assume that
//! the last member is the leader.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use testkit::raw::{self, RawConnection};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, wait_until};
use zk_proto::session::{ConnectRequest, ConnectResponse, ReplyHeader, SetDataRequest};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use crate::mixed::{Kind, MixedEnsemble};

const SESSION_TIMEOUT_MS: i32 = 20_000;

fn addr(ensemble: &MixedEnsemble, member: usize) -> SocketAddr {
    ensemble
        .addr(member)
        .parse()
        .expect("the member address is a socket address")
}

/// Opens a connection to the member at `addr` and resumes `session` on it.
async fn attach(addr: SocketAddr, session: &ConnectResponse) -> RawConnection {
    eventually("the session attaches", WAIT_TIMEOUT, || {
        let (id, password) = (session.session_id, session.passwd.clone());
        blocking(move || {
            let mut connection = RawConnection::open(addr).ok()?;
            let attached = connection.attach(SESSION_TIMEOUT_MS, id, password.as_bytes());
            attached.ok()?.map(|_| connection)
        })
    })
    .await
}

/// Reads `path` until it exists. [`attach`] sends no `lastZxidSeen`, so the member may lag.
fn wait_for_node(connection: &mut RawConnection, path: &str) {
    wait_until("the node is visible", || connection.get(path).is_some());
}

fn set_data<'a>(path: &'a str, data: &[u8]) -> SetDataRequest<'a> {
    SetDataRequest {
        path: path.into(),
        data: Some(Bytes::copy_from_slice(data)),
        version: -1,
    }
}

/// Checks that a delayed write on a session's old connection is rejected after a leader change.
///
/// The session moves from member 0 to member 1, and then the leader is killed. The write is sent to
/// member 0 after the election.
///
/// # Panics
/// If the delayed write commits.
pub async fn delayed_write_after_leader_change(ensemble: &mut MixedEnsemble) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, 1));
    let (mut old, session) = blocking(move || {
        let (mut old, session) =
            RawConnection::session(first, SESSION_TIMEOUT_MS).expect("the session should open");
        assert_eq!(old.create("/moved", b"", 0), ErrorCode::OK);
        (old, session)
    })
    .await;
    let mut new = attach(second, &session).await;
    blocking(move || assert_eq!(new.set("/moved", b"new"), ErrorCode::OK)).await;

    ensemble.kill(2).await;
    eventually("a new leader is elected", WAIT_TIMEOUT, async || {
        let modes = [ensemble.mode(0).await?, ensemble.mode(1).await?];
        modes.contains(&"leader".to_owned()).then_some(())
    })
    .await;
    let data = blocking(move || {
        let reply = old.call(OpCode::SET_DATA, &set_data("/moved", b"old"));
        assert!(!reply.is_ok_and(|reply| reply.header.err == ErrorCode::OK));
        let (mut reader, _) =
            RawConnection::session(first, SESSION_TIMEOUT_MS).expect("the session should open");
        reader.get("/moved")
    });
    assert_eq!(data.await.as_deref(), Some(&b"new"[..]));
}

/// Checks that a create that is in flight during a reconnect cannot take effect after a later read.
///
/// The client sends a create to member 0 and reconnects to member `to`. It then checks whether the
/// node exists, as Curator's protected create does.
///
/// # Panics
/// If the in-flight create takes effect after the existence check.
pub async fn reconnect_with_write_in_flight(ensemble: &MixedEnsemble, to: usize) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, to));
    for round in 0..10 {
        let path = format!("/in-flight-{to}-{round}");
        let open = move || {
            RawConnection::session(first, SESSION_TIMEOUT_MS).expect("the session should open")
        };
        let (mut old, session) = blocking(open).await;
        // Pause the leader so that it receives the create and the session revalidation request back
        // to back.
        ensemble.set_paused(2, true);
        old.send(OpCode::CREATE, &raw::create(&path, b"", 0))
            .expect("the connection should be open");
        let mut new = RawConnection::open(second).expect("the member should accept the connection");
        new.send_attach(
            SESSION_TIMEOUT_MS,
            session.session_id,
            session.passwd.as_bytes(),
        )
        .expect("the connection should be open");
        ensemble.set_paused(2, false);
        blocking(move || {
            let attached = new
                .recv_attach()
                .expect("the member should send a connect response");
            assert!(attached.is_some(), "the session expired unexpectedly");
            let before = new.exists(&path, false);
            assert_eq!(new.set("/", b""), ErrorCode::OK);
            assert_eq!(
                new.exists(&path, false),
                before,
                "{path} was created after the existence check"
            );
        })
        .await;
    }
}

/// Opens a session and creates `path`. Returns the session and the zxid of the create.
async fn session_with_node(addr: SocketAddr, path: &str) -> (ConnectResponse, Zxid) {
    let path = path.to_owned();
    blocking(move || {
        let (mut old, session) =
            RawConnection::session(addr, SESSION_TIMEOUT_MS).expect("the session should open");
        let reply = old.call(OpCode::CREATE, &raw::create(&path, b"", 0));
        (session, reply.expect("the member should reply").header.zxid)
    })
    .await
}

fn handshake(session: &ConnectResponse, seen: Zxid) -> BytesMut {
    raw::frame(&ConnectRequest {
        last_zxid_seen: seen,
        timeout: SESSION_TIMEOUT_MS,
        session_id: session.session_id,
        passwd: session.passwd.clone(),
        ..ConnectRequest::default()
    })
}

/// Encodes a connect request followed by a `setData` request with xid 1.
fn handshake_with_write(
    session: &ConnectResponse,
    seen: Zxid,
    path: &str,
    data: &[u8],
) -> BytesMut {
    let mut bytes = handshake(session, seen);
    let write = raw::request(Xid(1), OpCode::SET_DATA, &set_data(path, data));
    bytes.unsplit(write);
    bytes
}

fn open_and_send(addr: SocketAddr, bytes: &[u8]) -> RawConnection {
    let mut connection =
        RawConnection::open(addr).expect("the member should accept the connection");
    connection
        .send_bytes(bytes)
        .expect("the connection should be open");
    connection
}

/// Completes a partially sent request and returns the reply header.
///
/// This waits for the connect response and then sends the remaining bytes, `rest`.
fn finish_request(connection: &mut RawConnection, rest: &[u8]) -> ReplyHeader {
    let attached = connection
        .recv_attach()
        .expect("the member should send a connect response");
    assert!(attached.is_some(), "the session expired unexpectedly");
    connection
        .send_bytes(rest)
        .expect("the connection should be open");
    connection
        .reply_to(Xid(1))
        .expect("the member should reply")
        .header
}

/// Checks that the server rejects a write that is pipelined behind a stale handshake.
///
/// The client first moves its session to member `to` and writes there. A delayed handshake and
/// write from an abandoned connection attempt then arrive at member 0.
///
/// # Panics
/// If the stale write commits, or if a client that pipelines a write after every handshake cannot
/// reconnect.
pub async fn delayed_handshake_with_pipelined_write(ensemble: &MixedEnsemble, to: usize) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, to));
    // In the second case, the last `late` bytes of the write are sent only after the connect
    // response.
    for (size, late) in [(3, 0), (500_000, 1000)] {
        let path = format!("/pipelined-{to}-{size}");
        let (session, seen) = session_with_node(first, &path).await;
        let mut new = attach(second, &session).await;
        blocking(move || {
            let reconnect = |seen, byte| {
                let bytes = handshake_with_write(&session, seen, &path, &vec![byte; size]);
                let (head, rest) = bytes.split_at(bytes.len() - late);
                let mut connection = open_and_send(first, head);
                (finish_request(&mut connection, rest), connection)
            };
            assert_eq!(new.set(&path, b"new"), ErrorCode::OK);

            let (rejected, mut stale) = reconnect(seen, b'o');
            assert_eq!(rejected.err, ErrorCode::CONNECTION_LOSS);
            stale.expect_closed();
            let (mut reader, _) =
                RawConnection::session(first, SESSION_TIMEOUT_MS).expect("the session should open");
            assert_eq!(reader.get(&path).as_deref(), Some(&b"new"[..]));
            assert_eq!(reconnect(rejected.zxid, b'r').0.err, ErrorCode::OK);
        })
        .await;
    }
}

/// Like [`delayed_handshake_with_pipelined_write`], but the newer connection only reads. Nothing
/// is written meanwhile, so both handshakes have the same `lastZxidSeen`.
///
/// # Panics
/// If the stale write commits, or if the client's next attempt fails.
pub async fn delayed_handshake_after_newer_read(ensemble: &MixedEnsemble, to: usize) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, to));
    let path = format!("/after-read-{to}");
    let (session, seen) = session_with_node(first, &path).await;
    let mut new = attach(second, &session).await;
    blocking(move || {
        let reconnect = |seen, data| {
            let bytes = handshake_with_write(&session, seen, &path, data);
            let mut connection = open_and_send(first, &bytes);
            (finish_request(&mut connection, &[]), connection)
        };
        wait_for_node(&mut new, &path);

        let (rejected, mut stale) = reconnect(seen, b"old");
        assert_eq!(rejected.err, ErrorCode::CONNECTION_LOSS);
        stale.expect_closed();
        let (accepted, mut retry) = reconnect(rejected.zxid, b"retry");
        assert_eq!(accepted.err, ErrorCode::OK);
        assert_eq!(retry.get(&path).as_deref(), Some(&b"retry"[..]));
        // The accepted handshake supersedes any other with the same zxid.
        let (replayed, _) = reconnect(rejected.zxid, b"old");
        assert_eq!(replayed.err, ErrorCode::CONNECTION_LOSS);
    })
    .await;
}

/// Checks that a write is dropped if its client closes the connection during the handshake.
///
/// The newer connection only reads, so the handshake's `lastZxidSeen` is current. The write has
/// `size` bytes of data.
///
/// # Panics
/// If the write commits.
pub async fn delayed_handshake_on_closed_connection(ensemble: &MixedEnsemble, size: usize) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, 1));
    let (session, seen) = session_with_node(first, "/closed").await;
    let mut new = attach(second, &session).await;
    blocking(move || wait_for_node(&mut new, "/closed")).await;
    ensemble.set_paused(2, true);
    let bytes = handshake_with_write(&session, seen, "/closed", &vec![b'o'; size]);
    let mut stale = open_and_send(first, &bytes);
    stale.close_write();
    ensemble.set_paused(2, false);
    let data = blocking(move || {
        stale.expect_closed();
        let (mut reader, _) =
            RawConnection::session(first, SESSION_TIMEOUT_MS).expect("the session should open");
        reader.get("/closed")
    });
    assert_eq!(data.await.as_deref(), Some(&b""[..]));
}

/// Checks that a pipelined read does not make the server reject a later write.
///
/// # Panics
/// If the write is rejected.
pub async fn write_after_pipelined_read(ensemble: &MixedEnsemble) {
    let first = addr(ensemble, 0);
    let (session, _) = session_with_node(first, "/later").await;
    blocking(move || {
        let mut bytes = handshake(&session, Zxid(0));
        bytes.unsplit(raw::request(
            Xid(1),
            OpCode::EXISTS,
            &raw::read("/later", false),
        ));
        let mut connection = open_and_send(first, &bytes);
        assert_eq!(finish_request(&mut connection, b"").err, ErrorCode::OK);
        assert_eq!(connection.set("/later", b"new"), ErrorCode::OK);
    })
    .await;
}

/// Checks that the winner of an election rejects a stale write that arrived, apart from its
/// handshake, during the election.
///
/// # Panics
/// If the write commits.
pub async fn delayed_handshake_during_election(ensemble: &mut MixedEnsemble) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, 1));
    let (session, seen) = session_with_node(first, "/held").await;
    let mut new = attach(second, &session).await;
    blocking(move || assert_eq!(new.set("/held", b"new"), ErrorCode::OK)).await;
    ensemble.set_paused(0, true);
    ensemble.kill(2).await;
    let is_looking = async || ensemble.mode(1).await.is_none().then_some(());
    eventually("the election starts", WAIT_TIMEOUT, is_looking).await;
    let bytes = handshake_with_write(&session, seen, "/held", b"old");
    let write = raw::request(Xid(1), OpCode::SET_DATA, &set_data("/held", b"old"));
    let mut stale = open_and_send(second, &bytes[..bytes.len() - write.len()]);
    // Once the member has replied to a later connection, it has read the handshake.
    assert_eq!(ensemble.mode(1).await, None);
    // The member also closes the connection if the election takes too long.
    drop(stale.send_bytes(&write));
    ensemble.set_paused(0, false);
    blocking(move || stale.expect_closed()).await;
    ensemble.wait_all_serving().await;
    let mut reader = attach(second, &session).await;
    let data = blocking(move || reader.get("/held")).await;
    assert_eq!(data.as_deref(), Some(&b"new"[..]));
}

/// Checks that a member still detects a stale handshake after a SNAP sync, and rejects the write
/// pipelined behind it.
///
/// The member is down when the session moves to another member. It then restarts and catches up
/// from a snapshot.
///
/// # Panics
/// If the pipelined write commits.
pub async fn delayed_handshake_after_snap_sync(ensemble: &mut MixedEnsemble) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, 1));
    let (session, seen) = session_with_node(first, "/snap").await;
    ensemble.kill(0).await;
    ensemble.wipe(0);
    let mut new = attach(second, &session).await;
    // Force a SNAP sync. The leader sends a snapshot if the follower's missing transactions are
    // larger than the snapshot.
    blocking(move || {
        (0..700).for_each(|_| assert_eq!(new.set("/snap", &[7; 16_000]), ErrorCode::OK));
    })
    .await;
    ensemble.start_member(0, Kind::Ours).await;
    let leader = addr(ensemble, ensemble.wait_all_serving().await);
    let metrics =
        blocking(move || raw::four_letter(leader, "mntr").expect("the member should reply")).await;
    assert!(!metrics.contains("zk_snap_count\t0\n"), "{metrics}");
    let bytes = handshake_with_write(&session, seen, "/snap", b"old");
    let reply = blocking(move || finish_request(&mut open_and_send(first, &bytes), &[])).await;
    assert_eq!(reply.err, ErrorCode::CONNECTION_LOSS);
}
