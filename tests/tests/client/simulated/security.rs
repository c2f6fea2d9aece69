//! TLS, SASL and mandatory authentication between the SDK and the embedded server.

use std::assert_matches;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use testkit::raw::{self, Body, RawConnection};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_auth::sasl::{Initiator, Login, Port, Service};
use zk_client::{
    Acl, Client, ClientBuilder, ClientConfig, ErrorCode, ErrorKind, Id, OpCode, Perms, SaslConfig,
    SessionState,
};
use zk_proto::jute::{Decode as _, Reader};
use zk_proto::session::{ConnectResponse, SaslRequest, SaslResponse};
use zk_recipes::InterProcessMutex;
use zk_server_lite::{TlsMode, ZkEnsemble, ZkServer, ZkServerBuilder};

use crate::support::create_ephemeral;

const AUTH_REQUIRED: ErrorCode = ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH;

fn config(server: &ZkServer) -> ClientConfig {
    ClientConfig::default()
        .with_vars(server.client_env())
        .unwrap()
}

async fn connect(server: &ZkServer) -> Client {
    config(server).connect().await.unwrap()
}

fn with_users() -> ZkServerBuilder {
    let users = ["app", "bob", "root", "super"].into_iter();
    users.fold(ZkServer::builder(), |server, user| {
        server.sasl_user(user, "secret")
    })
}

fn as_user(server: &ZkServer, user: &str, password: &str) -> ClientBuilder {
    let builder = Client::builder(server.connect_string()).unwrap();
    builder.sasl(SaslConfig::digest_md5(user, password))
}

fn acl(scheme: &'static str, id: &'static str) -> Vec<Acl> {
    let (perms, id) = (Perms::ALL, Id::new(scheme, id));
    vec![Acl { perms, id }]
}

async fn create_with_acl(client: &Client, path: &str, acl: Vec<Acl>) {
    client.create(path, "").acl(acl).await.unwrap();
}

async fn identities(client: &Client) -> Vec<String> {
    let identities = client.who_am_i().await.unwrap().into_iter();
    identities
        .map(|id| format!("{}:{}", id.scheme, id.user))
        .collect()
}

fn sasl_round(conn: &mut RawConnection, token: Vec<u8>) -> Result<Option<Bytes>, ErrorCode> {
    let token = Bytes::from(token).into();
    let reply = conn.call(OpCode::SASL, &SaslRequest { token }).unwrap();
    let response = SaslResponse::decode(&mut Reader::new(&reply.body, "SaslResponse")).unwrap();
    (reply.header.err == ErrorCode::OK)
        .then_some(response.token.0)
        .ok_or(reply.header.err)
}

fn log_in(conn: &mut RawConnection, password: &str) -> Result<(), ErrorCode> {
    let (user, password) = ("app".to_owned(), password.into());
    let login = Login::DigestMd5 { user, password };
    let initiator = Initiator::new(&login, Port::Client, Service::default()).unwrap();
    let (mut exchange, token) = initiator.start_blocking("localhost").unwrap();
    let mut next = Some(token);
    while let Some(token) = next {
        next = exchange.step(sasl_round(conn, token)?.as_deref()).unwrap();
    }
    Ok(())
}

fn resume(addr: SocketAddr, session: &ConnectResponse) -> Option<RawConnection> {
    let mut conn = RawConnection::open(addr).unwrap();
    let response = conn.attach(
        session.timeout,
        session.session_id,
        session.passwd.as_bytes(),
    );
    response.unwrap().map(|_| conn)
}

/// Calls `test` with the addresses of a standalone server, and then of an ensemble's members.
async fn on_server_and_ensemble(test: fn(&[SocketAddr])) {
    let tick = Duration::from_millis(50);
    let timeouts =
        |config: &mut zk_server_lite::ServerConfig| config.max_session_timeout = Some(60_000);
    let server = with_users().tick_time(tick).configure(timeouts);
    let server = server.start().await.unwrap();
    let ensemble = ZkEnsemble::builder().sasl_user("app", "secret");
    let ensemble = ensemble.configure(|config| config.min_session_timeout = Some(100));
    let ensemble = ensemble.configure(timeouts).start().await.unwrap();
    let members = (0..3).map(|index| ensemble.member(index).unwrap().addr().unwrap());
    for addrs in [vec![server.addr().unwrap()], members.collect()] {
        blocking(move || test(&addrs)).await;
    }
}

#[tokio::test]
async fn lock_watch_and_identities_survive_reconnects_and_a_restart() {
    let server = with_users().tls().start().await.unwrap();
    let client = connect(&server).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let large = vec![7; 900_000];
    let create = client.create("/a", large.clone());
    create.acl(acl("sasl", "app")).await.unwrap();
    let (_, changed) = client.get_data("/a").watch().await.unwrap();
    let session = client.session_id();
    server.drop_connection(session);
    assert_eq!(client.get_data("/a").await.unwrap().data, large);
    let _server = server.stop().await.restart().await.unwrap();
    assert_eq!(client.get_data("/a").await.unwrap().data, large);
    assert_eq!(
        identities(&client).await,
        ["ip:127.0.0.1", "x509:CN=client", "sasl:app"]
    );
    client.set_data("/a", "").await.unwrap();
    with_timeout(changed).await;
    assert_eq!(client.session_id(), session);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn secured_ensemble_keeps_a_session_through_the_loss_of_each_member() {
    let ensemble = ZkEnsemble::builder()
        .fast_failover()
        .tls()
        .sasl_user("app", "secret");
    let mut ensemble = ensemble.start().await.unwrap();
    let config = ClientConfig::default()
        .with_vars(ensemble.client_env())
        .unwrap();
    let client = config.connect().await.unwrap();
    create_ephemeral(&client, "/a").await;
    for member in 0..3 {
        ensemble.kill(member).await;
        ensemble.restart(member).await.unwrap();
        ensemble.wait_until_serving().await;
        client.get_data("/a").await.unwrap();
    }
    assert_eq!(client.health().sessions_lost, 0);
}

/// The replies exceed the socket buffers many times, so TLS writes block and resume.
#[tokio::test]
async fn pipelined_large_replies_arrive_intact_over_tls() {
    let server = ZkServer::builder().tls().start().await.unwrap();
    let client = connect(&server).await;
    let data: Vec<_> = (0..500_000_u32).map(|index| (index % 251) as u8).collect();
    client.create("/a", data.clone()).await.unwrap();
    let reads = (0..40).map(|_| client.get_data("/a"));
    let replies = with_timeout(futures_util::future::try_join_all(reads))
        .await
        .unwrap();
    assert!(replies.iter().all(|reply| reply.data == data));
}

#[tokio::test]
async fn rejected_or_missing_credentials_terminate_the_client() {
    let server = with_users().start().await.unwrap();
    for (user, password) in [("app", "hunter2"), ("eve", "hunter2")] {
        let error = as_user(&server, user, password)
            .connect()
            .await
            .unwrap_err();
        let text = format!("{error} {error:?}");
        assert_matches!(error.kind(), ErrorKind::AuthFailed, "{text}");
        assert!(text.contains("check the user name and password") && !text.contains("hunter2"));
        assert!(text.contains("fips-mode=false"), "{text}");
    }
    let anonymous = Client::connect(server.connect_string()).await.unwrap();
    let error = anonymous.get_data("/").await.unwrap_err();
    let expected = "the server requires authentication";
    assert!(error.to_string().contains(expected), "{error}");
    assert_eq!(anonymous.state(), SessionState::AuthFailed);
}

#[tokio::test(start_paused = true)]
async fn client_with_sasl_never_continues_anonymously() {
    let server = ZkServer::start().await.unwrap();
    let client = as_user(&server, "app", "secret").connector(server.connector());
    let error = client.connect().await.unwrap_err().to_string();
    assert!(error.contains("did not start a SASL login"), "{error}");

    let lenient = with_users().configure(|config| {
        config.security.access.required_schemes.clear();
        config.security.access.allow_failed_sasl = true;
    });
    let server = lenient.start().await.unwrap();
    let client = as_user(&server, "app", "wrong").connector(server.connector());
    assert_matches!(
        client.connect().await.unwrap_err().kind(),
        ErrorKind::AuthFailed
    );
}

#[tokio::test]
async fn sasl_acls_admit_only_their_user_and_super_users() {
    let server = with_users().configure(|config| {
        let access = &mut config.security.access;
        access.sasl_super_users.push("root".to_owned());
        access.any_sasl_user = Some("everyone".to_owned());
    });
    let server = server.start().await.unwrap();
    let app = as_user(&server, "app", "secret").connect().await.unwrap();
    create_with_acl(&app, "/own", acl("auth", "")).await;
    assert_eq!(app.get_acl("/own").await.unwrap().acl, acl("sasl", "app"));
    create_with_acl(&app, "/shared", acl("sasl", "everyone")).await;
    create_with_acl(&app, "/remote", acl("ip", "192.0.2.1")).await;
    for invalid in [acl("sasl", "a@b@c"), acl("x509", "CN=app")] {
        let error = app.create("/invalid", "").acl(invalid).await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::INVALID_ACL));
    }
    for (user, expected) in [
        ("app", [true, true, false]),
        ("bob", [false, true, false]),
        ("super", [true, true, false]),
        ("root", [true, true, true]),
    ] {
        let client = as_user(&server, user, "secret").connect().await.unwrap();
        for (path, is_allowed) in ["/own", "/shared", "/remote"].into_iter().zip(expected) {
            let can_read = client.get_data(path).await.is_ok();
            let can_write = client.set_data(path, "").await.is_ok();
            assert_eq!([can_read, can_write], [is_allowed; 2], "{user} {path}");
        }
    }
}

#[tokio::test]
async fn unified_port_gives_x509_identities_only_to_tls_clients() {
    let server = ZkServer::builder().tls().configure(|config| {
        config.security.client_tls = TlsMode::Optional;
        config.security.access.x509_super_user = Some("CN=root".to_owned());
    });
    let server = server.start().await.unwrap();
    let owner = connect(&server).await;
    create_with_acl(&owner, "/a", acl("x509", "CN=client")).await;
    for (name, is_allowed) in [("client", true), ("bob", false), ("root", true)] {
        let mut config = config(&server);
        config.tls.as_mut().unwrap().cert_file = server.certificates().unwrap().issue(name).ok();
        let client = config.connect().await.unwrap();
        assert_eq!(client.get_data("/a").await.is_ok(), is_allowed, "{name}");
    }
    let plaintext = Client::connect(server.connect_string()).await.unwrap();
    let error = plaintext.get_data("/a").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
}

#[tokio::test]
async fn client_presents_a_renewed_certificate_on_its_next_connection() {
    let server = ZkServer::builder().tls().start().await.unwrap();
    let client = connect(&server).await;
    let certificates = server.certificates().unwrap();
    let renewed = certificates.issue("renewed").unwrap();
    std::fs::rename(renewed, certificates.client_file()).unwrap();
    server.drop_connection(client.session_id());
    let renewed = async || {
        let mut identities = identities(&client).await.into_iter();
        identities.find(|identity| identity == "x509:CN=renewed")
    };
    eventually("the new identity", WAIT_TIMEOUT, renewed).await;
}

#[tokio::test]
async fn only_logins_are_served_before_mandatory_authentication() {
    on_server_and_ensemble(|addrs| {
        let session = || RawConnection::session(addrs[0], 10_000).unwrap().0;
        for op in [
            OpCode::PING,
            OpCode::GET_DATA,
            OpCode::CREATE,
            OpCode::SET_WATCHES,
            OpCode::CLOSE_SESSION,
            OpCode::WHO_AM_I,
        ] {
            let mut conn = session();
            // Half a login must not count.
            sasl_round(&mut conn, Vec::new()).unwrap();
            let reply = conn.call(op, &raw::read("/", false)).unwrap();
            assert_eq!(reply.header.err, AUTH_REQUIRED, "{op}");
            conn.expect_closed();
        }
        assert_eq!(log_in(&mut session(), "wrong"), Err(AUTH_REQUIRED));
        assert_eq!(
            sasl_round(&mut session(), vec![b'x'; (64 << 10) + 1]),
            Err(AUTH_REQUIRED)
        );

        let mut conn = session();
        let frame = raw::request(zk_proto::Xid(1), OpCode::SASL, &Body(vec![0; 900_000]));
        drop(conn.send_bytes(&frame[..800_000]));
        conn.expect_closed();
    })
    .await;
}

#[tokio::test]
async fn unauthenticated_reconnect_does_not_displace_a_session() {
    on_server_and_ensemble(|addrs| {
        let (mut owner, session) = RawConnection::session(addrs[0], 30_000).unwrap();
        log_in(&mut owner, "secret").unwrap();
        for (index, addr) in addrs.iter().enumerate() {
            let mut thief = resume(*addr, &session).unwrap();
            assert_eq!(log_in(&mut thief, "guess"), Err(AUTH_REQUIRED));
            let mut thief = resume(*addr, &session).unwrap();
            let reply = thief.call(OpCode::CLOSE_SESSION, &raw::read("", false));
            assert_eq!(reply.unwrap().header.err, AUTH_REQUIRED);
            assert_eq!(owner.create(&format!("/{index}"), b"", 1), ErrorCode::OK);
        }
        let mut successor = resume(addrs[addrs.len() - 1], &session).unwrap();
        log_in(&mut successor, "secret").unwrap();
        assert_eq!(successor.delete("/0"), ErrorCode::OK);
        // Another member learns of the move from the old connection's next write.
        drop(owner.send(OpCode::CREATE, &raw::create("/late", b"", 0)));
        owner.expect_closed();
        assert_eq!(successor.create("/late", b"", 0), ErrorCode::OK);
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: waits for sessions to expire"]
async fn unauthenticated_reconnects_do_not_prolong_a_session() {
    on_server_and_ensemble(|addrs| {
        let (mut owner, session) = RawConnection::session(addrs[0], 2_000).unwrap();
        log_in(&mut owner, "secret").unwrap();
        let mut late = resume(addrs[addrs.len() - 1], &session).unwrap();
        owner.close();
        let mut addrs = addrs.iter().cycle();
        testkit::wait::wait_until("the session expires", || {
            let thief = resume(*addrs.next().unwrap(), &session);
            thief
                .map(|mut thief| sasl_round(&mut thief, Vec::new()))
                .is_none()
        });
        // A valid login does not revive the session either.
        let challenge = sasl_round(&mut late, Vec::new()).unwrap();
        let (user, password) = ("app".to_owned(), "secret".into());
        let initiator = Initiator::new(
            &Login::DigestMd5 { user, password },
            Port::Client,
            Service::default(),
        );
        let (mut exchange, _) = initiator.unwrap().start_blocking("localhost").unwrap();
        let token = Bytes::from(exchange.step(challenge.as_deref()).unwrap().unwrap()).into();
        assert!(late.call(OpCode::SASL, &SaslRequest { token }).is_err());
    })
    .await;
}

#[tokio::test]
async fn connection_that_does_not_log_in_is_closed_at_the_handshake_timeout() {
    let server = with_users().configure(|config| {
        config.sessionless_timeout = Duration::from_millis(200);
        config.max_session_timeout = Some(600_000);
    });
    let server = server.start().await.unwrap();
    let addr = server.addr().unwrap();
    let (mut conn, _) = RawConnection::session(addr, 600_000).unwrap();
    blocking(move || conn.expect_closed()).await;
}

#[tokio::test]
async fn stalled_tls_handshakes_are_evicted_for_a_new_client() {
    let server = ZkServer::builder().tls().configure(|config| {
        config.security.max_tls_handshakes = 4;
        config.sessionless_timeout = Duration::from_secs(600);
    });
    let server = server.start().await.unwrap();
    let stall = |_| {
        let mut stream = TcpStream::connect(server.addr().unwrap()).unwrap();
        stream.write_all(&[0x16, 3, 1]).map(|()| stream).unwrap()
    };
    let _stalled: Vec<_> = (0..8).map(stall).collect();
    connect(&server).await.get_data("/").await.unwrap();
}
