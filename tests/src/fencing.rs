//! Scenarios in which a session's requests must stay ordered across connections. They run on any
//! mix of our members and Apache ZooKeeper's; the last member leads.

use std::net::SocketAddr;

use bytes::Bytes;
use testkit::raw::{self, RawConnection};
use testkit::wait::{PATIENCE, blocking, eventually};
use zk_proto::session::{ConnectResponse, SetDataRequest};
use zk_proto::{ErrorCode, OpCode};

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
        let stale = SetDataRequest {
            path: "/moved".into(),
            data: Some(Bytes::from_static(b"old")),
            version: -1,
        };
        let reply = old.call(OpCode::SET_DATA, &stale);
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
