//! Tests for the known behavior differences that the differential test ignores.
//!
//! Some are differences between Apache ZooKeeper 3.8.0 and 3.9, and others are between Apache
//! ZooKeeper and `zk-server`. Each difference has one test, which checks that `zk-server` either
//! matches 3.9 or follows its own documentation. On Apache ZooKeeper, the test confirms that the
//! difference still exists.

use std::time::Duration;

use bytes::Bytes;
use testkit::options::Options;
use testkit::raw::{self, Body, RawConnection, Received, read};
use testkit::wait::WAIT_TIMEOUT;
use tests::server::{Kind, TestServer};
use zk_proto::jute::{Decode as _, Encode, Reader, Ustring};
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, CheckVersionRequest, ConnectRequest, ConnectResponse,
    CreateRequest, CreateTtlRequest, MultiOp, MultiRequest, MultiResponse, MultiResult,
    ReplyHeader, SessionPassword, SetDataRequest, WatcherEvent, WatcherType, WatcherTypeRequest,
};
use zk_proto::{Acl, ErrorCode, Id, OpCode, Perms, Xid};

/// How long to wait before concluding that no reply is coming.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);

struct Fixture {
    target: TestServer,
    connection: RawConnection,
    session: ConnectResponse,
}

/// A reply and the watch events that preceded it.
struct Response {
    header: ReplyHeader,
    body: Bytes,
    events: Vec<(ReplyHeader, i32)>,
}

impl Fixture {
    fn start() -> Self {
        // Connections can only affect each other's watches if they are on the same member.
        let target = TestServer::real_blocking(Options::default()).pinned();
        let (connection, session) = RawConnection::session(target.addr(), 60_000).unwrap();
        Self {
            target,
            connection,
            session,
        }
    }

    /// Returns `true` if the server is an Apache ZooKeeper older than 3.9.
    fn is_before_39(&self) -> bool {
        self.target.kind().is_apache_before([3, 9, 0])
    }

    /// Returns `before` on an Apache ZooKeeper older than 3.9, and `since` on other servers.
    fn by_version<T>(&self, before: T, since: T) -> T {
        if self.is_before_39() { before } else { since }
    }

    fn is_ours(&self) -> bool {
        self.target.kind().is_ours()
    }

    fn call(&mut self, op: OpCode, body: &impl Encode) -> Response {
        let xid = self.connection.send(op, body).unwrap();
        let mut events = Vec::new();
        loop {
            let Received::Frame(frame) = self.connection.receive(WAIT_TIMEOUT) else {
                panic!("no reply to {op:?}");
            };
            let mut reader = Reader::new(&frame, "reply");
            let header = ReplyHeader::decode(&mut reader).unwrap();
            if header.xid == Xid::NOTIFICATION {
                events.push((
                    header,
                    WatcherEvent::decode(&mut reader).unwrap().event_type.0,
                ));
            } else {
                assert_eq!(header.xid, xid);
                return Response {
                    header,
                    body: reader.rest(),
                    events,
                };
            }
        }
    }

    fn err(&mut self, op: OpCode, body: &impl Encode) -> ErrorCode {
        self.call(op, body).header.err
    }

    #[track_caller]
    fn expect(&mut self, op: OpCode, body: &impl Encode, code: ErrorCode) {
        assert_eq!(self.err(op, body), code, "{op:?}");
    }

    #[track_caller]
    fn create(&mut self, path: &str, acl: Acl) {
        self.expect(OpCode::CREATE, &create(path, acl, 0), ErrorCode::OK);
    }

    fn set(&mut self, path: &str) -> Response {
        let body = SetDataRequest {
            path: path.into(),
            data: None,
            version: -1,
        };
        self.call(OpCode::SET_DATA, &body)
    }

    fn multi(&mut self, ops: Vec<MultiOp<'_>>) -> Response {
        self.call(OpCode::MULTI, &MultiRequest { ops })
    }

    #[track_caller]
    fn add_watch(&mut self, mode: AddWatchMode) {
        let path = "/a".into();
        let err = self.err(OpCode::ADD_WATCH, &AddWatchRequest { path, mode });
        assert_eq!(err, ErrorCode::OK);
    }

    #[track_caller]
    fn watch_data(&mut self) {
        self.expect(OpCode::GET_DATA, &read("/a", true), ErrorCode::OK);
    }

    fn other_session(&self) -> RawConnection {
        let session = RawConnection::session(self.target.addr(), 60_000);
        session.unwrap().0
    }

    /// Returns the error code of the next frame, whatever its xid.
    fn next_error(&mut self) -> ErrorCode {
        let reply = self.connection.reply();
        reply.expect("the server should reply").header.err
    }
}

impl Response {
    fn multi_results(&self) -> Vec<MultiResult<'_>> {
        let response = MultiResponse::decode(&mut Reader::new(&self.body, "MultiResponse"));
        response.unwrap().results
    }
}

fn watchers(watcher_type: WatcherType) -> WatcherTypeRequest<'static> {
    let path = "/a".into();
    WatcherTypeRequest { path, watcher_type }
}

fn create(path: &str, acl: Acl, flags: i32) -> CreateRequest<'_> {
    CreateRequest {
        path: path.into(),
        data: None,
        acl: Some(vec![acl]),
        flags,
    }
}

/// Returns an ACL that grants every permission except READ.
fn unreadable() -> Acl {
    Acl {
        perms: Perms(Perms::ALL.0 & !Perms::READ.0),
        id: Id::anyone(),
    }
}

#[test]
fn create2_in_multi_returns_stat_since_3_9() {
    let mut fixture = Fixture::start();
    let reply = fixture.multi(vec![MultiOp::Create2(create("/a", Acl::open_unsafe(), 0))]);
    match &reply.multi_results()[..] {
        [MultiResult::Create(path)] if fixture.is_before_39() => {
            assert_eq!(path.as_str(), Some("/a"))
        }
        [MultiResult::Create2(path, stat)] if !fixture.is_before_39() => {
            assert_eq!((path.as_str(), stat.czxid), (Some("/a"), reply.header.zxid));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn bad_create_flags_in_multi_cause_marshalling_error_only_on_apache_3_9() {
    let mut fixture = Fixture::start();
    let reply = fixture.multi(vec![MultiOp::Create(create("/a", Acl::open_unsafe(), 7))]);
    if !fixture.is_ours() && !fixture.is_before_39() {
        assert_eq!(reply.header.err, ErrorCode::MARSHALLING_ERROR);
    } else {
        assert_eq!(
            reply.multi_results(),
            [MultiResult::Error(ErrorCode::BAD_ARGUMENTS)]
        );
    }
}

#[test]
fn exists_requires_read_permission_since_3_9() {
    let mut fixture = Fixture::start();
    fixture.create("/a", unreadable());
    let expected = fixture.by_version(ErrorCode::OK, ErrorCode::NO_AUTH);
    fixture.expect(OpCode::EXISTS, &read("/a", false), expected);
}

#[test]
fn recursive_watch_skips_events_for_unreadable_nodes() {
    let mut fixture = Fixture::start();
    fixture.create("/a", unreadable());
    fixture.add_watch(AddWatchMode::PERSISTENT_RECURSIVE);
    let expected = usize::from(!fixture.target.kind().filters_events_by_acl());
    assert_eq!(fixture.set("/a").events.len(), expected);
}

#[test]
fn ipv6_acl_is_valid_in_3_9_5_and_admits_no_ipv4_client() {
    let mut fixture = Fixture::start();
    let acl = Acl {
        perms: Perms::ALL,
        id: Id::new("ip", "::/0"),
    };
    let expected = fixture.by_version(
        [ErrorCode::INVALID_ACL, ErrorCode::NO_NODE],
        [ErrorCode::OK, ErrorCode::NO_AUTH],
    );
    fixture.expect(OpCode::CREATE, &create("/a", acl, 0), expected[0]);
    fixture.expect(OpCode::GET_DATA, &read("/a", false), expected[1]);
}

#[test]
fn notification_carries_zxid_since_3_9() {
    let mut fixture = Fixture::start();
    fixture.create("/a", Acl::open_unsafe());
    fixture.watch_data();
    let reply = fixture.set("/a");
    let expected = fixture.by_version(-1, reply.header.zxid.0);
    assert_eq!(reply.events[0].0.zxid.0, expected);
}

#[test]
fn persistent_watch_survives_oneshot_on_same_path_since_3_9() {
    let mut fixture = Fixture::start();
    fixture.create("/a", Acl::open_unsafe());
    fixture.add_watch(AddWatchMode::PERSISTENT);
    fixture.watch_data();
    assert_eq!(fixture.set("/a").events.len(), 1);
    assert_eq!(
        fixture.set("/a").events.len(),
        usize::from(!fixture.is_before_39())
    );
}

#[test]
fn persistent_watcher_types_are_supported_since_3_9() {
    let mut fixture = Fixture::start();
    for (mode, code) in [
        (AddWatchMode::PERSISTENT, 4),
        (AddWatchMode::PERSISTENT_RECURSIVE, 5),
    ] {
        fixture.add_watch(mode);
        let body = watchers(WatcherType(code));
        let expected = fixture.by_version(ErrorCode::MARSHALLING_ERROR, ErrorCode::OK);
        fixture.expect(OpCode::CHECK_WATCHES, &body, expected);
        fixture.expect(OpCode::REMOVE_WATCHES, &body, expected);
    }
}

#[test]
fn removing_data_watch_keeps_persistent_watch_since_3_9() {
    let mut fixture = Fixture::start();
    fixture.add_watch(AddWatchMode::PERSISTENT);
    let body = watchers(WatcherType(2));
    let expected = fixture.by_version(ErrorCode::OK, ErrorCode::NO_WATCHER);
    fixture.expect(OpCode::REMOVE_WATCHES, &body, expected);
}

#[test]
fn check_watches_ignores_other_connections_since_3_9() {
    let mut fixture = Fixture::start();
    fixture.create("/a", Acl::open_unsafe());
    let mut other = fixture.other_session();
    let reply = other.call(OpCode::GET_DATA, &read("/a", true)).unwrap();
    assert_eq!(reply.header.err, ErrorCode::OK);
    let body = watchers(WatcherType::ANY);
    let expected = fixture.by_version(ErrorCode::OK, ErrorCode::NO_WATCHER);
    fixture.expect(OpCode::CHECK_WATCHES, &body, expected);
    fixture.expect(OpCode::REMOVE_WATCHES, &body, ErrorCode::NO_WATCHER);
}

/// On every server, a create request with the container flag creates a container. On 3.8.0,
/// createContainer also takes the node type from the flags, so it creates a regular node if the
/// flags are 0.
#[test]
fn create_container_with_zero_flags_returns_stat_in_multi_since_3_9() {
    let mut fixture = Fixture::start();
    let reply = fixture.multi(vec![
        MultiOp::Create(create("/a", Acl::open_unsafe(), 4)),
        MultiOp::CreateContainer(create("/b", Acl::open_unsafe(), 0)),
    ]);
    match &reply.multi_results()[..] {
        [MultiResult::Create2(..), MultiResult::Create(_)] if fixture.is_before_39() => {}
        [MultiResult::Create2(..), MultiResult::Create2(..)] if !fixture.is_before_39() => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn check_request_outside_multi_fails_with_unimplemented_since_3_9() {
    let mut fixture = Fixture::start();
    let body = CheckVersionRequest {
        path: "/".into(),
        version: -1,
    };
    fixture.connection.send(OpCode::CHECK, &body).unwrap();
    if fixture.is_before_39() {
        assert_eq!(
            fixture.connection.receive(SILENCE_TIMEOUT),
            Received::TimedOut
        );
        return;
    }
    assert_eq!(fixture.next_error(), ErrorCode::UNIMPLEMENTED);
    assert_eq!(fixture.connection.receive(WAIT_TIMEOUT), Received::Closed);
}

#[test]
fn add_watch_with_null_path_is_rejected_only_by_zk_server() {
    let mut fixture = Fixture::start();
    let body = AddWatchRequest {
        path: Ustring::null(),
        mode: AddWatchMode::PERSISTENT,
    };
    let err = fixture.err(OpCode::ADD_WATCH, &body);
    if fixture.is_ours() {
        let rejections = [ErrorCode::MARSHALLING_ERROR, ErrorCode::BAD_ARGUMENTS];
        assert!(rejections.contains(&err), "{err:?}");
    } else {
        // Upstream 3.8.0 rejects the request. Debian's 3.8.0 stores the null path, as 3.9 does.
        assert_eq!(err, ErrorCode::OK);
    }
}

#[test]
fn malformed_write_consumes_zxid_only_before_3_9() {
    let mut fixture = Fixture::start();
    let before = fixture.call(OpCode::SYNC, &Body(b"\0\0\0\x01/")).header;
    let reply = fixture.call(OpCode::DELETE, &Body(b"\0\0\0\x09/"));
    assert_eq!(reply.header.err, ErrorCode::MARSHALLING_ERROR);
    let zxids_used = reply.header.zxid.0 - before.zxid.0;
    assert_eq!(zxids_used, i64::from(fixture.is_before_39()));
}

// The remaining tests send requests that can damage an Apache ZooKeeper server. Each test skips the
// Apache versions on which its request would affect more than the sender's connection.

#[test]
fn delete_container_from_client_is_rejected() {
    let mut fixture = Fixture::start();
    fixture.create("/a", Acl::open_unsafe());
    if !fixture.is_ours() && !fixture.is_before_39() {
        return;
    }
    let path = Body(b"\0\0\0\x02/a");
    let sent = fixture.connection.send(OpCode::DELETE_CONTAINER, &path);
    sent.unwrap();
    let err = fixture.next_error();
    assert!(
        [ErrorCode::BAD_ARGUMENTS, ErrorCode::UNIMPLEMENTED].contains(&err),
        "{err:?}"
    );
    let err = fixture.other_session().exists("/a", false);
    assert_eq!(
        err,
        ErrorCode::OK,
        "deleteContainer bypassed the ACL check and deleted the node"
    );
}

#[test]
fn create_ttl_with_non_ttl_flags_is_rejected() {
    if !Kind::from_env().is_ours() {
        return;
    }
    let mut fixture = Fixture::start();
    for flags in 0..5 {
        for ttl in [-1, i64::MIN] {
            let request = CreateTtlRequest {
                path: "/a".into(),
                data: None,
                acl: Some(vec![Acl::open_unsafe()]),
                flags,
                ttl,
            };
            fixture.expect(OpCode::CREATE_TTL, &request, ErrorCode::BAD_ARGUMENTS);
            let reply = fixture.multi(vec![MultiOp::CreateTtl(request)]);
            assert_eq!(
                reply.multi_results(),
                [MultiResult::Error(ErrorCode::BAD_ARGUMENTS)]
            );
        }
    }
    // The rejected requests must not have logged a transaction that breaks recovery. Check that the
    // server restarts and that the node does not exist.
    fixture.target.restart();
    let err = fixture.other_session().exists("/a", false);
    assert_eq!(err, ErrorCode::NO_NODE);
}

#[test]
fn create_session_from_client_is_rejected() {
    if !Kind::from_env().is_ours() {
        return;
    }
    let mut fixture = Fixture::start();
    let timeout = Body(30_000_i32.to_be_bytes());
    let sent = fixture.connection.send(OpCode::CREATE_SESSION, &timeout);
    sent.unwrap();
    assert_eq!(fixture.next_error(), ErrorCode::UNIMPLEMENTED);
    assert_eq!(fixture.connection.receive(WAIT_TIMEOUT), Received::Closed);
}

#[test]
fn only_apache_disconnects_session_owner_after_wrong_password() {
    let mut fixture = Fixture::start();
    let request = ConnectRequest {
        timeout: 60_000,
        session_id: fixture.session.session_id,
        passwd: SessionPassword(Some(Bytes::from_static(&[1; 16]))),
        read_only: Some(false),
        ..ConnectRequest::default()
    };
    let mut intruder = RawConnection::open(fixture.target.addr()).unwrap();
    let response = intruder.connect(&request).unwrap().unwrap();
    assert!(response.timeout <= 0 && response.session_id.0 == 0);
    // Writing to a closed connection may succeed, so only the read shows whether it is still open.
    drop(fixture.connection.send_bytes(&raw::ping()));
    let reply = fixture.connection.receive(WAIT_TIMEOUT);
    assert_eq!(
        matches!(reply, Received::Frame(_)),
        fixture.is_ours(),
        "session owner's connection received {reply:?}"
    );
}

#[test]
fn session_password_is_predictable_only_on_apache() {
    let fixture = Fixture::start();
    let passwd = fixture.session.passwd.as_bytes();
    assert_eq!(passwd.len(), SessionPassword::LENGTH);
    let derived = java_password(fixture.session.session_id.0);
    assert_eq!(passwd != derived, fixture.is_ours());
}

/// Derives the session password from the session id, as Apache ZooKeeper does.
fn java_password(id: i64) -> [u8; 16] {
    const MASK: u64 = (1 << 48) - 1;
    let mut state = (id.cast_unsigned() ^ 0xB341_5C00 ^ 0x5_DEEC_E66D) & MASK;
    let mut bytes = [0; 16];
    for chunk in bytes.as_chunks_mut::<4>().0 {
        state = (state.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB)) & MASK;
        let bits = u32::try_from(state >> 16).unwrap();
        *chunk = bits.to_le_bytes();
    }
    bytes
}
