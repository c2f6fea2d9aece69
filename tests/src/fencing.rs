//! Scenarios in which a session's requests must stay ordered across connections. They run on any
//! mix of our members and Apache ZooKeeper's; the last member leads.

use std::net::SocketAddr;

use bytes::Bytes;
use testkit::raw::{self, RawConnection};
use testkit::wait::{PATIENCE, blocking, eventually};
use zk_proto::session::{ConnectRequest, ConnectResponse, SetDataRequest};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use crate::mixed::Mixed;

const TIMEOUT_MS: i32 = 20_000;

fn addr(ensemble: &Mixed, member: usize) -> SocketAddr {
    ensemble.addr(member).parse().expect("a socket address")
}

/// Attaches `session` to a member.
async fn attach(addr: SocketAddr, session: &ConnectResponse) -> RawConnection {
    eventually("the session attaches", PATIENCE, || {
        let (id, password) = (session.session_id, session.passwd.clone());
        blocking(move || {
            let mut connection = RawConnection::open(addr).ok()?;
            let attached = connection.attach(TIMEOUT_MS, id, password.as_bytes());
            attached.ok()?.map(|_| connection)
        })
    })
    .await
}

fn set_data<'a>(path: &'a str, data: &[u8]) -> SetDataRequest<'a> {
    SetDataRequest {
        path: path.into(),
        data: Some(Bytes::copy_from_slice(data)),
        version: -1,
    }
}

/// A session moves from member 0 to member 1. Then the leader is killed, and a delayed write
/// arrives on the old connection.
///
/// # Panics
/// If that write commits.
pub async fn delayed_write_after_leader_change(ensemble: &mut Mixed) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, 1));
    let (mut old, session) = blocking(move || {
        let (mut old, session) = RawConnection::session(first, TIMEOUT_MS).expect("a session");
        assert_eq!(old.create("/moved", b"", 0), ErrorCode::OK);
        (old, session)
    })
    .await;
    let mut new = attach(second, &session).await;
    blocking(move || assert_eq!(new.set("/moved", b"new"), ErrorCode::OK)).await;

    ensemble.kill(2).await;
    eventually("a new leader", PATIENCE, async || {
        let modes = [ensemble.mode(0).await?, ensemble.mode(1).await?];
        modes.contains(&"leader".to_owned()).then_some(())
    })
    .await;
    let data = blocking(move || {
        let reply = old.call(OpCode::SET_DATA, &set_data("/moved", b"old"));
        assert!(!reply.is_ok_and(|reply| reply.header.err == ErrorCode::OK));
        let (mut reader, _) = RawConnection::session(first, TIMEOUT_MS).expect("a session");
        reader.get("/moved")
    });
    assert_eq!(data.await.as_deref(), Some(&b"new"[..]));
}

/// A client reconnects from member 0 to member `to` while its create is in flight, and checks
/// whether the node exists, as Curator's protected create does.
///
/// # Panics
/// If the node appears after that check.
pub async fn reconnect_with_a_write_in_flight(ensemble: &Mixed, to: usize) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, to));
    for round in 0..10 {
        let path = format!("/in-flight-{to}-{round}");
        let open = move || RawConnection::session(first, TIMEOUT_MS).expect("a session");
        let (mut old, session) = blocking(open).await;
        // The leader then finds the create and the revalidation back to back.
        ensemble.freeze(2, true);
        old.send(OpCode::CREATE, &raw::create(&path, b"", 0))
            .expect("an open connection");
        let mut new = RawConnection::open(second).expect("a connection");
        new.send_attach(TIMEOUT_MS, session.session_id, session.passwd.as_bytes())
            .expect("an open connection");
        ensemble.freeze(2, false);
        blocking(move || {
            let attached = new.attached().expect("a connect response");
            assert!(attached.is_some(), "the session is alive");
            let before = new.exists(&path, false);
            assert_eq!(new.set("/", b""), ErrorCode::OK);
            assert_eq!(new.exists(&path, false), before, "{path} appeared late");
        })
        .await;
    }
}

/// A handshake with a pipelined write reaches member 0 after the client has abandoned it, attached
/// to member `to`, and written there.
///
/// # Panics
/// If the pipelined write commits, or a client that keeps pipelining cannot reconnect.
pub async fn delayed_handshake_with_a_pipelined_write(ensemble: &Mixed, to: usize) {
    let (first, second) = (addr(ensemble, 0), addr(ensemble, to));
    // The end of the large write arrives only after the connect response.
    for (size, tail) in [(3, 0), (500_000, 1000)] {
        let path = format!("/pipelined-{to}-{size}");
        let create = path.clone();
        let (session, seen) = blocking(move || {
            let (mut old, session) = RawConnection::session(first, TIMEOUT_MS).expect("a session");
            let reply = old.call(OpCode::CREATE, &raw::create(&create, b"", 0));
            (session, reply.expect("a reply").header.zxid)
        })
        .await;
        let mut new = attach(second, &session).await;
        blocking(move || {
            let pipeline = |last_zxid_seen: Zxid, data: &[u8]| {
                let mut bytes = raw::frame(&ConnectRequest {
                    last_zxid_seen,
                    timeout: TIMEOUT_MS,
                    session_id: session.session_id,
                    passwd: session.passwd.clone(),
                    ..ConnectRequest::default()
                });
                let write = set_data(&path, data);
                bytes.unsplit(raw::request(Xid(1), OpCode::SET_DATA, &write));
                let (head, tail) = bytes.split_at(bytes.len() - tail);
                let mut connection = RawConnection::open(first).expect("a connection");
                connection.send_bytes(head).expect("an open connection");
                let attached = connection.attached().expect("a connect response");
                assert!(attached.is_some(), "the session is alive");
                connection.send_bytes(tail).expect("an open connection");
                let reply = connection.reply_to(Xid(1)).expect("a reply");
                (connection, reply.header)
            };
            assert_eq!(new.set(&path, b"new"), ErrorCode::OK);

            let (mut stale, rejected) = pipeline(seen, &vec![b'o'; size]);
            assert_eq!(rejected.err, ErrorCode::CONNECTION_LOSS);
            stale.expect_closed();
            let (mut reader, _) = RawConnection::session(first, TIMEOUT_MS).expect("a session");
            assert_eq!(reader.get(&path).as_deref(), Some(&b"new"[..]));

            let (_, retried) = pipeline(rejected.zxid, &vec![b'r'; size]);
            assert_eq!(retried.err, ErrorCode::OK);
        })
        .await;
    }
}
