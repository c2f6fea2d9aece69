//! Regression tests for Apache ZooKeeper CVEs in request processing.

use std::assert_matches;

use zk_proto::jute::Ustring;
use zk_proto::session::*;
use zk_proto::{Acl, ErrorCode, OpCode, Perms, Zxid};
use zk_server_lite::engine::CloseReason;

use super::support::{Client, Harness, Raw, Received, config, create, multi_results, response};
use crate::modes::{Mode, in_every_mode};
use crate::request::{self, delete, read, set_data};

in_every_mode! {
    cve_2019_0201_get_acl_checks_permissions_and_masks_hashes,
    cve_2024_23944_watch_events_require_read_permission,
    cve_2026_59739_events_from_set_watches_require_read_permission,
    set_watches_is_processed_in_batches_when_acl_is_long,
    cve_2026_79993_internal_opcodes_are_rejected,
    cve_2026_100235_requests_are_authorized_against_pending_acl_changes,
    cve_2026_100302_oversized_multi_read_uses_bounded_memory,
}

const BOB: &str = "bob:ikIaKsbtGweaHnb/jKn7OHqbunM=";

fn connect_as_bob(harness: &mut Harness) -> Client {
    let mut client = harness.connect();
    let auth = request::auth("digest", "bob:pw");
    harness.ok(&mut client, OpCode::AUTH, &auth);
    client
}

/// Returns an ACL that grants all permissions to Bob and the `others` permissions to everyone else.
fn owned_by_bob(others: Perms) -> Vec<Acl> {
    let bob = request::acl(Perms::ALL, "digest", BOB);
    vec![bob, request::acl(others, "world", "anyone")]
}

fn create_owned(path: &str, others: Perms, flags: i32) -> CreateRequest<'static> {
    request::create_with_acl(path, owned_by_bob(others), flags)
}

fn lock_down(path: &str) -> SetAclRequest<'static> {
    request::set_acl(path, Some(owned_by_bob(Perms(0))), -1)
}

fn cve_2019_0201_get_acl_checks_permissions_and_masks_hashes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut bob, mut anonymous) = (connect_as_bob(&mut harness), harness.connect());
    let neither = Perms::WRITE | Perms::CREATE | Perms::DELETE;
    for (path, others, expected) in [
        ("/neither", neither, Err(ErrorCode::NO_AUTH)),
        ("/read", Perms::READ, Ok("bob:x".to_owned())),
        ("/admin", Perms::ADMIN, Ok(BOB.to_owned())),
    ] {
        let request = create_owned(path, others, 0);
        harness.ok(&mut bob, OpCode::CREATE, &request);
        let request = PathRequest { path: path.into() };
        let (_, header, body) = harness.call(&mut anonymous, OpCode::GET_ACL, &request);
        let visible_id = match header.err {
            ErrorCode::OK => response(OpCode::GET_ACL, &body, |response| match response {
                Response::Acl(reply) => Ok(reply.acl.unwrap()[0].id.id.to_string()),
                other => panic!("{other:?}"),
            }),
            code => Err(code),
        };
        assert_eq!(visible_id, expected, "{path}");
    }
}

fn cve_2024_23944_watch_events_require_read_permission(mode: Mode) {
    // An event with more than eight recipients is queued instead of being sent immediately, so test
    // both cases.
    for count in [1, 20] {
        let mut harness = Harness::start(mode, config());
        let mut bob = connect_as_bob(&mut harness);
        harness.create(&mut bob, "/p", "", 0);
        let mut watchers: Vec<_> = (0..count).map(|_| harness.connect()).collect();
        for watcher in &mut watchers {
            for op in [OpCode::GET_DATA, OpCode::GET_CHILDREN] {
                harness.ok(watcher, op, &read("/p", true));
            }
            harness.code(watcher, OpCode::EXISTS, &read("/p/a", true));
            for (path, mode) in [
                ("/p", AddWatchMode::PERSISTENT_RECURSIVE),
                ("/p/e", AddWatchMode::PERSISTENT),
            ] {
                let path = path.into();
                let request = AddWatchRequest { path, mode };
                harness.ok(watcher, OpCode::ADD_WATCH, &request);
            }
        }
        harness.ok(&mut bob, OpCode::SET_ACL, &lock_down("/p"));
        harness.ok(&mut bob, OpCode::SET_DATA, &set_data("/p", None, -1));
        for (path, flags) in [("/p/a", 0), ("/p/e", 1)] {
            let request = create_owned(path, Perms::WRITE, flags);
            harness.ok(&mut bob, OpCode::CREATE, &request);
        }
        harness.ok(&mut bob, OpCode::DELETE, &delete("/p/a", -1));
        let readable = create("/p/open", "", 0);
        harness.ok(&mut bob, OpCode::CREATE, &readable);
        harness.ok(&mut bob, OpCode::CLOSE_SESSION, &Request::Empty);
        for watcher in &mut watchers {
            let received = harness.received(watcher);
            assert_matches!(&received[..], [Received::Event(1, path, _)] if path == "/p/open");
        }
    }
}

/// Sends a `setWatches` or `setWatches2` request for every kind of watch on `path`, and returns the
/// types of the triggered events.
///
/// The request uses a relative zxid of 0, so the server treats every change as missed.
fn replay_watches(harness: &mut Harness, client: &mut Client, op: OpCode, path: &str) -> Vec<i32> {
    let list = || Some(vec![Ustring::from(path)]);
    let request = match op {
        OpCode::SET_WATCHES => Request::SetWatches(SetWatches {
            relative_zxid: Zxid(0),
            data_watches: list(),
            exist_watches: list(),
            child_watches: list(),
        }),
        _ => Request::SetWatches2(SetWatches2 {
            relative_zxid: Zxid(0),
            data_watches: list(),
            exist_watches: list(),
            child_watches: list(),
            persistent_watches: list(),
            persistent_recursive_watches: list(),
        }),
    };
    let (events, header, _) = harness.call(client, op, &request);
    assert_eq!(header.err, ErrorCode::OK);
    events.into_iter().map(|(kind, _)| kind).collect()
}

fn cve_2026_59739_events_from_set_watches_require_read_permission(mode: Mode) {
    let skip_acl_server = Harness::start_with(mode, |config| config.skip_acl = true);
    let all = vec![3, 1, 4];
    for (mut harness, expected) in [
        (Harness::start(mode, config()), vec![]),
        (skip_acl_server, all),
    ] {
        let (mut bob, mut anonymous) = (connect_as_bob(&mut harness), harness.connect());
        let request = create_owned("/secret", Perms::WRITE | Perms::ADMIN, 0);
        harness.ok(&mut bob, OpCode::CREATE, &request);
        for op in [OpCode::SET_WATCHES, OpCode::SET_WATCHES2] {
            let mut replay = |client, path| replay_watches(&mut harness, client, op, path);
            assert_eq!(replay(&mut bob, "/secret"), [3, 1, 4]);
            assert_eq!(replay(&mut anonymous, "/secret"), expected);
        }
        // A missing node has no ACL to check, and any client can learn from `exists` that it is
        // missing.
        let events = replay_watches(&mut harness, &mut anonymous, OpCode::SET_WATCHES, "/gone");
        assert_eq!(events, [2, 2]);
    }
}

fn set_watches_is_processed_in_batches_when_acl_is_long(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let entry = |number| request::acl(Perms::READ, "digest", &format!("user{number}:hash"));
    let request = request::create_with_acl("/a", (0..20_000).map(entry).collect(), 0);
    harness.ok(&mut client, OpCode::CREATE, &request);
    let request = SetWatches {
        relative_zxid: Zxid(0),
        data_watches: Some(vec!["/a".into(); 20]),
        exist_watches: None,
        child_watches: None,
    };
    let before = harness.engine.work();
    harness.send(&mut client, OpCode::SET_WATCHES, &request);
    let work = harness.engine.work().since(before);
    assert!(work.items < 3000, "{work:?}");
    harness.commit();
    assert_eq!(harness.replies(&mut client).len(), 1);
}

fn cve_2026_79993_internal_opcodes_are_rejected(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    harness.create(&mut client, "/a", "", 0);
    let (request, logged) = (PathRequest { path: "/a".into() }, harness.log.len());
    let code = harness.code(&mut client, OpCode::DELETE_CONTAINER, &request);
    assert_eq!(code, ErrorCode::BAD_ARGUMENTS);
    // An Apache ZooKeeper 3.9 leader would execute a forwarded deleteContainer without any ACL
    // check. Our leader logs every request that is forwarded to it, even a rejected one, so an
    // unchanged log shows that a member did not forward it.
    assert!(mode == Mode::Standalone || harness.log.len() == logged);
    assert!(harness.engine.tree().find("/a").is_some());
    for op in [OpCode::CREATE_SESSION, OpCode::ERROR] {
        let mut client = harness.connect();
        let logged = harness.log.len();
        let code = harness.code(&mut client, op, &Raw(vec![0, 0, 16, 0]));
        assert_eq!(code, ErrorCode::UNIMPLEMENTED, "{op:?}");
        assert_eq!(
            harness.close_reason(&client),
            Some(CloseReason::UnknownOperation)
        );
        assert_eq!(harness.log.len(), logged);
    }
}

fn cve_2026_100235_requests_are_authorized_against_pending_acl_changes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut bob, mut anonymous) = (connect_as_bob(&mut harness), harness.connect());
    for path in ["/p", "/p/child"] {
        harness.create(&mut bob, path, "", 0);
    }
    // Nothing is committed until all of the following requests have been prepared.
    harness.send(&mut bob, OpCode::SET_ACL, &lock_down("/p"));
    harness.send(&mut bob, OpCode::CREATE, &create_owned("/q", Perms(0), 0));
    let check = request::check("/p", -1);
    let ops = vec![MultiOp::Check(check)];
    harness.send(&mut anonymous, OpCode::MULTI, &MultiRequest { ops });
    for path in ["/p", "/q"] {
        harness.send(&mut anonymous, OpCode::SET_DATA, &set_data(path, None, -1));
        harness.send(&mut anonymous, OpCode::SET_ACL, &lock_down(path));
        let child = create(&format!("{path}/new"), "", 0);
        harness.send(&mut anonymous, OpCode::CREATE, &child);
        harness.send(&mut anonymous, OpCode::GET_DATA, &read(path, false));
    }
    harness.send(&mut anonymous, OpCode::DELETE, &delete("/p/child", -1));
    assert!(harness.engine.tree().find("/q").is_none());
    harness.commit();
    let replies = harness.replies(&mut anonymous);
    assert_eq!(replies.len(), 10);
    multi_results(OpCode::MULTI, &replies[0].1, |results| {
        assert_eq!(results, [MultiResult::Error(ErrorCode::NO_AUTH)]);
    });
    for (header, _) in &replies[1..] {
        assert_eq!(header.err, ErrorCode::NO_AUTH, "{header:?}");
    }
}

fn cve_2026_100302_oversized_multi_read_uses_bounded_memory(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let large = create("/a", &"x".repeat(1_000_000), 0);
    harness.ok(&mut client, OpCode::CREATE, &large);
    let ops = vec![MultiOp::GetData(read("/a", false)); 200];
    harness.send(&mut client, OpCode::MULTI_READ, &MultiRequest { ops });
    // The reply has been discarded, but the buffer's capacity still shows how large the reply grew.
    let peak = harness.engine.output(client.conn).unwrap().capacity();
    assert!(peak < 16 << 20, "{peak} bytes");
    assert_eq!(harness.codes(&mut client), [ErrorCode::MARSHALLING_ERROR]);
}
