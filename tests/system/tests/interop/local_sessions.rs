//! Compares local sessions and read-only mode with Apache ZooKeeper's, and mixes the two servers.

use std::net::SocketAddr;

use system::mixed::Kind::{Apache, Ours};
use system::mixed::{Kind, MixedEnsemble};
use testkit::apache::Distribution;
use testkit::raw::{self, RawConnection, four_letter};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, wait_until};
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::{fails, next_err, ok};
use zk_client::Client;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{
    ConnectRequest, ConnectResponse, MultiOp, MultiRequest, MultiResponse, PathRequest, Request,
    SessionPassword,
};
use zk_proto::{ErrorCode, OpCode};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::config::Configuration;

const TIMEOUT_MS: i32 = 20_000;
const EPHEMERAL: i32 = 1;

fn addrs(ensemble: &MixedEnsemble) -> [SocketAddr; 2] {
    [0, 1].map(|member| ensemble.addr(member).parse().unwrap())
}

fn resume(addr: SocketAddr, session: &ConnectResponse) -> Option<RawConnection> {
    let mut conn = RawConnection::open(addr).unwrap();
    let response = conn.attach(TIMEOUT_MS, session.session_id, session.passwd.as_bytes());
    response.unwrap().map(|_| conn)
}

/// Returns the lines of a four-letter word's output that start with one of `prefixes`.
fn lines(addr: SocketAddr, word: &str, prefixes: &[&str]) -> Vec<String> {
    let output = four_letter(addr, word).unwrap();
    let is_wanted = |line: &&str| prefixes.iter().any(|prefix| line.starts_with(prefix));
    let mut lines: Vec<_> = output.lines().filter(is_wanted).map(Into::into).collect();
    lines.sort();
    lines
}

/// Sends a multi that creates a persistent, an ephemeral and another persistent node.
fn multi(conn: &mut RawConnection, prefix: &str) -> String {
    let paths = ["a", "b", "c"].map(|name| format!("{prefix}-{name}"));
    let creates = paths.iter().zip([0, EPHEMERAL, 0]);
    let ops = creates.map(|(path, flags)| MultiOp::Create(raw::create(path, b"", flags)));
    let request = MultiRequest { ops: ops.collect() };
    let reply = conn.call(OpCode::MULTI, &request).unwrap();
    let response = MultiResponse::decode(&mut Reader::new(&reply.body, "MultiResponse"));
    format!("{:?} {:?}", reply.header.err, response.ok())
}

fn sync(conn: &mut RawConnection) -> ErrorCode {
    let reply = conn.call(OpCode::SYNC, &PathRequest { path: "/".into() });
    reply.unwrap().header.err
}

fn close(conn: &mut RawConnection) -> ErrorCode {
    let reply = conn.call(OpCode::CLOSE_SESSION, &Request::Empty);
    reply.unwrap().header.err
}

fn observe_local_sessions([follower, leader]: [SocketAddr; 2]) -> Vec<String> {
    let mut seen = Vec::new();
    for (path, own, other) in [
        ("/follower", follower, leader),
        ("/leader", leader, follower),
    ] {
        let zxid = || lines(leader, "srvr", &["Zxid"]);
        let before = zxid();
        let (mut unused, _) = RawConnection::session(own, TIMEOUT_MS).unwrap();
        seen.push(format!("close: {:?}", close(&mut unused)));
        seen.push(format!("zxid unchanged: {}", zxid() == before));

        let (mut conn, session) = RawConnection::session(own, TIMEOUT_MS).unwrap();
        seen.push(format!("persistent: {:?}", conn.create(path, b"data", 0)));
        let created = conn.create("/e", b"", EPHEMERAL);
        seen.push(format!("ephemeral: {created:?}"));
        // An Apache follower passes on the leader's `SessionExpired` instead.
        if own == leader {
            seen.push(format!("multi: {}", multi(&mut conn, "/multi")));
        }
        seen.push(format!("sync: {:?}", sync(&mut conn)));
        let counts = ["zk_local_sessions", "zk_global_sessions"];
        seen.extend(lines(own, "mntr", &counts));
        seen.push(format!("moves: {}", resume(other, &session).is_some()));
        seen.push(format!("resumes: {}", resume(own, &session).is_some()));
    }
    seen
}

fn observe_read_only_mode(addr: SocketAddr) -> (Vec<String>, RawConnection) {
    let mut seen = lines(addr, "srvr", &["READ-ONLY", "Mode"]);
    seen.extend(lines(addr, "mntr", &["zk_server_state"]));
    seen.push(four_letter(addr, "isro").unwrap());
    let mut connect = |read_only| {
        let mut conn = RawConnection::open(addr).unwrap();
        let request = ConnectRequest {
            timeout: TIMEOUT_MS,
            passwd: SessionPassword::zero(),
            read_only,
            ..ConnectRequest::default()
        };
        let response = conn.connect(&request).unwrap();
        let flag = response.map(|response| response.read_only);
        seen.push(format!("readOnly={read_only:?}: {flag:?}"));
        conn
    };
    let [_, _, mut conn, mut closing] =
        [None, Some(false), Some(true), Some(true)].map(&mut connect);
    seen.push(format!("get: {:?}", conn.get("/follower")));
    seen.push(format!("watch: {:?}", conn.exists("/missing", true)));
    seen.push(format!("create: {:?}", conn.create("/new", b"", 0)));
    let created = conn.create("/new", b"", EPHEMERAL);
    seen.push(format!("ephemeral: {created:?}"));
    seen.push(format!("set: {:?}", conn.set("/follower", b"")));
    seen.push(format!("delete: {:?}", conn.delete("/follower")));
    seen.push(format!("multi: {}", multi(&mut conn, "/multi")));
    seen.push(format!("sync: {:?}", sync(&mut conn)));
    seen.push(format!("close: {:?}", close(&mut closing)));
    conn.ping();
    (seen, conn)
}

/// Checks the recipes whose first ephemeral node is part of a multi.
async fn check_recipes_name_the_refusal(member: SocketAddr) {
    let client = ok(Client::connect(member.to_string())).await;
    let path = |name| format!("/{name}-{}", member.port());
    let counter = DistributedAtomicLong::new(&client, path("counter")).unwrap();
    let configuration = Configuration::start(&client, path("configuration")).unwrap();
    let queue = queue_at(&client, &path("queue"));
    ok(queue.put("job")).await;
    for error in [
        fails(counter.add(1)).await,
        fails(configuration.initialize(&7_u8)).await,
        next_err(queue.consume().next()).await,
    ] {
        let code = Some(ErrorCode::EPHEMERAL_ON_LOCAL_SESSION);
        assert_eq!(error.code(), code, "{error}");
    }
    ok(client.close()).await;
}

async fn observe(apache: &Distribution, kind: Kind) -> Vec<String> {
    let settings = "readonlymode.enabled=true\nlocalSessionsEnabled=true";
    let mut ensemble = MixedEnsemble::start_with(settings, Some(apache), &[kind; 2], 0).await;
    let addrs = addrs(&ensemble);
    let mut seen = blocking(move || observe_local_sessions(addrs)).await;
    for member in addrs {
        check_recipes_name_the_refusal(member).await;
    }

    ensemble.kill(1).await;
    let is_read_only = async || ensemble.mode(0).await.filter(|mode| mode == "read-only");
    eventually("the member is read-only", WAIT_TIMEOUT, is_read_only).await;
    let (read_only, mut conn) = blocking(move || observe_read_only_mode(addrs[0])).await;
    seen.extend(read_only);

    ensemble.start_member(1, kind).await;
    ensemble.wait_all_serving().await;
    blocking(move || conn.expect_closed()).await;
    seen.push(blocking(move || four_letter(addrs[0], "isro").unwrap()).await);
    seen
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn local_sessions_and_read_only_mode_match_apache() {
    let apache = Distribution::from_env().unwrap();
    let (ours, expected) = tokio::join!(observe(&apache, Ours), observe(&apache, Apache));
    assert_eq!(ours, expected);
}

fn check_upgrade(name: &str, own: SocketAddr, other: SocketAddr) {
    let (mut conn, session) = RawConnection::session(own, TIMEOUT_MS).unwrap();
    assert_eq!(conn.create(name, b"", 0), ErrorCode::OK);
    assert!(resume(other, &session).is_none());
    let mut conn = resume(own, &session).unwrap();
    multi(&mut conn, name);
    let ephemeral = format!("{name}-b");
    assert_eq!(conn.exists(&ephemeral, false), ErrorCode::OK);

    let (mut reader, _) = RawConnection::session(other, TIMEOUT_MS).unwrap();
    assert_eq!(sync(&mut reader), ErrorCode::OK);
    let mut conn = resume(other, &session).unwrap();
    assert_eq!(close(&mut conn), ErrorCode::OK);
    wait_until("the ephemeral node is deleted", || {
        reader.get(&ephemeral).is_none()
    });
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn local_sessions_write_and_upgrade_with_either_server_leading() {
    let apache = Distribution::from_env().unwrap();
    let settings = "localSessionsEnabled=true\nlocalSessionsUpgradingEnabled=true";
    for kinds in [[Ours, Apache], [Apache, Ours]] {
        let ensemble = MixedEnsemble::start_with(settings, Some(&apache), &kinds, 0).await;
        let [follower, leader] = addrs(&ensemble);
        blocking(move || check_upgrade("/follower", follower, leader)).await;
        blocking(move || check_upgrade("/leader", leader, follower)).await;
    }
}
