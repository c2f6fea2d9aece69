//! Tests for watches (client-protocol, 8).
//!
//! Covers which changes trigger a watch, which clients are notified, and the order and zxids of the
//! events.

use std::assert_matches;

use zk_proto::jute::Ustring;
use zk_proto::session::*;
use zk_proto::{Acl, ErrorCode, OpCode, Zxid};

use super::support::{Client, Harness, Raw, Received, config, create};
use crate::modes::{Mode, in_every_mode};
use crate::request;

in_every_mode! {
    other_watchers_are_notified_before_writer_gets_reply,
    each_watch_type_fires_on_expected_changes,
    duplicate_watch_fires_once_and_failed_read_sets_no_watch,
    watch_modes_coexist_and_multi_fires_events_in_order,
    fs_m8_watcher_without_read_permission_is_not_notified,
    set_watches_request_sends_missed_events_and_restores_other_watches,
    events_triggered_by_set_watches_have_no_zxid,
    check_watches_and_remove_watches_respect_watcher_type,
    watches_are_removed_when_connection_closes,
    add_watch_returns_error_code_in_body_and_rejects_unknown_modes,
    event_path_for_root_node_is_slash,
}

const CREATED: i32 = 1;
const DELETED: i32 = 2;
const DATA: i32 = 3;
const CHILDREN: i32 = 4;

fn delete(path: &'static str) -> Request<'static> {
    Request::Delete(request::delete(path, -1))
}

fn set_data(path: &'static str) -> Request<'static> {
    Request::SetData(request::set_data(path, None, -1))
}

fn watched_read(path: &'static str) -> Request<'static> {
    Request::PathWatch(request::read(path, true))
}

fn add_watch(path: &'static str, mode: AddWatchMode) -> Request<'static> {
    Request::AddWatch(request::add_watch(path, mode))
}

fn watch_of_type(path: &'static str, watcher_type: WatcherType) -> Request<'static> {
    Request::WatcherType(WatcherTypeRequest {
        path: path.into(),
        watcher_type,
    })
}

/// Drains the client's events. Panics if the client has received a reply.
fn events(harness: &mut Harness, client: &mut Client) -> Vec<(i32, String)> {
    harness
        .received(client)
        .into_iter()
        .map(|received| match received {
            Received::Event(kind, path, _) => (kind, path),
            reply @ Received::Reply(..) => panic!("{reply:?}"),
        })
        .collect()
}

/// When a lock is released, the waiting clients should be notified before the previous holder gets
/// its reply. Otherwise, the previous holder would have a head start in reacquiring the lock.
fn other_watchers_are_notified_before_writer_gets_reply(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut clients = [harness.connect(), harness.connect(), harness.connect()];
    for writer in 0..clients.len() {
        harness.create(&mut clients[0], "/t", "", 0);
        for client in &mut clients {
            harness.ok(client, OpCode::GET_DATA, &watched_read("/t"));
        }
        harness.engine.take_dirty(&mut Vec::new());
        harness.send(&mut clients[writer], OpCode::DELETE, &delete("/t"));
        harness.commit();
        let mut sent = Vec::new();
        harness.engine.take_dirty(&mut sent);
        assert_eq!(sent.len(), clients.len());
        assert_eq!(sent.last(), Some(&clients[writer].conn));
        for client in &mut clients {
            let event = harness.received(client).remove(0);
            assert_matches!(event, Received::Event(DELETED, ..));
        }
    }
}

fn each_watch_type_fires_on_expected_changes(mode: Mode) {
    let exists = |path| (OpCode::EXISTS, watched_read(path));
    let get_data = |path| (OpCode::GET_DATA, watched_read(path));
    let children = |path| (OpCode::GET_CHILDREN, watched_read(path));
    let children2 = |path| (OpCode::GET_CHILDREN2, watched_read(path));
    let add = |path, mode| (OpCode::ADD_WATCH, add_watch(path, mode));
    let persistent = |path| add(path, AddWatchMode::PERSISTENT);
    let recursive = |path| add(path, AddWatchMode::PERSISTENT_RECURSIVE);
    // Every change is made to `/p/t`.
    let created = (OpCode::CREATE, create("/p/t", "", 0));
    let changed = (OpCode::SET_DATA, set_data("/p/t"));
    let deleted = (OpCode::DELETE, delete("/p/t"));
    let set_acl = request::set_acl("/p/t", Some(vec![Acl::open_unsafe()]), -1);
    let acl_changed = (OpCode::SET_ACL, Request::SetAcl(set_acl));
    for ((op, registration), (change, request), expected) in [
        (exists("/p/t"), &created, Some((CREATED, "/p/t"))),
        (exists("/p/t"), &changed, Some((DATA, "/p/t"))),
        (exists("/p/t"), &deleted, Some((DELETED, "/p/t"))),
        (exists("/p/t"), &acl_changed, None),
        (get_data("/p/t"), &changed, Some((DATA, "/p/t"))),
        (get_data("/p/t"), &deleted, Some((DELETED, "/p/t"))),
        (get_data("/p"), &created, None),
        (children("/p/t"), &changed, None),
        (children("/p/t"), &deleted, Some((DELETED, "/p/t"))),
        (children2("/p"), &created, Some((CHILDREN, "/p"))),
        (children2("/p"), &deleted, Some((CHILDREN, "/p"))),
        (children("/p"), &changed, None),
        (children("/"), &deleted, None),
        (persistent("/p/t"), &created, Some((CREATED, "/p/t"))),
        (persistent("/p/t"), &deleted, Some((DELETED, "/p/t"))),
        (persistent("/p"), &created, Some((CHILDREN, "/p"))),
        (persistent("/p"), &changed, None),
        (persistent("/"), &deleted, None),
        (recursive("/p"), &created, Some((CREATED, "/p/t"))),
        (recursive("/"), &changed, Some((DATA, "/p/t"))),
        (recursive("/p/t"), &deleted, Some((DELETED, "/p/t"))),
        (recursive("/p/tt"), &deleted, None),
    ] {
        let mut harness = Harness::start(mode, config());
        let (mut watcher, mut writer) = (harness.connect(), harness.connect());
        harness.create(&mut writer, "/p", "", 0);
        if *change != OpCode::CREATE {
            harness.create(&mut writer, "/p/t", "", 0);
        }
        let code = harness.code(&mut watcher, op, &registration);
        assert_matches!(code, ErrorCode::OK | ErrorCode::NO_NODE);
        harness.ok(&mut writer, *change, request);
        let zxid = harness.engine.tree().last_zxid();
        let expected = expected.map(|(kind, path)| Received::Event(kind, path.to_owned(), zxid));
        let (actual, case) = (harness.received(&mut watcher), (op, registration, request));
        assert_eq!(actual, expected.as_slice(), "{case:?}");
    }
}

fn duplicate_watch_fires_once_and_failed_read_sets_no_watch(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut watcher, mut writer) = (harness.connect(), harness.connect());
    for op in [OpCode::GET_DATA, OpCode::GET_CHILDREN] {
        let code = harness.code(&mut watcher, op, &watched_read("/a"));
        assert_eq!(code, ErrorCode::NO_NODE);
    }
    harness.create(&mut writer, "/a", "", 0);
    assert_eq!(events(&mut harness, &mut watcher), []);
    for op in [OpCode::EXISTS, OpCode::GET_DATA, OpCode::EXISTS] {
        harness.ok(&mut watcher, op, &watched_read("/a"));
    }
    for _ in 0..2 {
        harness.ok(&mut writer, OpCode::SET_DATA, &set_data("/a"));
    }
    assert_eq!(
        events(&mut harness, &mut watcher),
        [(DATA, "/a".to_owned())]
    );
    // A multiRead ignores the watch flag.
    let multi = Request::Multi(MultiRequest {
        ops: vec![MultiOp::GetData(request::read("/a", true))],
    });
    harness.ok(&mut watcher, OpCode::MULTI_READ, &multi);
    harness.ok(&mut writer, OpCode::SET_DATA, &set_data("/a"));
    assert_eq!(events(&mut harness, &mut watcher), []);
}

fn watch_modes_coexist_and_multi_fires_events_in_order(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut watcher, mut writer) = (harness.connect(), harness.connect());
    harness.create(&mut writer, "/p", "", 0);
    for mode in [AddWatchMode::PERSISTENT, AddWatchMode::PERSISTENT_RECURSIVE] {
        harness.ok(&mut watcher, OpCode::ADD_WATCH, &add_watch("/p", mode));
    }
    for op in [OpCode::GET_DATA, OpCode::GET_CHILDREN] {
        harness.ok(&mut watcher, op, &watched_read("/p"));
    }
    let multi = Request::Multi(MultiRequest {
        ops: vec![
            MultiOp::Create(request::create("/p/c", 0)),
            MultiOp::SetData(request::set_data("/p/c", None, 0)),
            MultiOp::Delete(request::delete("/p/c", 1)),
        ],
    });
    harness.ok(&mut writer, OpCode::MULTI, &multi);
    let event = |kind, path: &str| (kind, path.to_owned());
    assert_eq!(
        events(&mut harness, &mut watcher),
        [
            event(CREATED, "/p/c"),
            event(CHILDREN, "/p"),
            event(DATA, "/p/c"),
            event(DELETED, "/p/c"),
            event(CHILDREN, "/p"),
        ]
    );
    // The one-shot data watch and the persistent watches are all still set. The client receives
    // only one event per change.
    for _ in 0..2 {
        harness.ok(&mut writer, OpCode::SET_DATA, &set_data("/p"));
    }
    assert_eq!(
        events(&mut harness, &mut watcher),
        [event(DATA, "/p"), event(DATA, "/p")]
    );
    harness.ok(&mut writer, OpCode::DELETE, &delete("/p"));
    // The delete triggers both the data and the child watches, but the connection is notified only
    // once.
    assert_eq!(events(&mut harness, &mut watcher), [event(DELETED, "/p")]);
    harness.create(&mut writer, "/p", "", 0);
    assert_eq!(events(&mut harness, &mut watcher), [event(CREATED, "/p")]);
}

fn fs_m8_watcher_without_read_permission_is_not_notified(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut watcher, mut writer) = (harness.connect(), harness.connect());
    let auth = request::auth("digest", "bob:pw");
    harness.ok(&mut writer, OpCode::AUTH, &auth);
    let locked = request::create_private("/secret", 0);
    for mode in [AddWatchMode::PERSISTENT, AddWatchMode::PERSISTENT_RECURSIVE] {
        for path in ["/", "/secret"] {
            harness.ok(&mut watcher, OpCode::ADD_WATCH, &add_watch(path, mode));
        }
    }
    harness.ok(&mut writer, OpCode::CREATE, &locked);
    // The root is world-readable.
    assert_eq!(
        events(&mut harness, &mut watcher),
        [(CHILDREN, "/".to_owned())]
    );
    harness.ok(&mut writer, OpCode::SET_DATA, &set_data("/secret"));
    assert_eq!(events(&mut harness, &mut watcher), []);
    harness.create(&mut writer, "/secret/open", "", 0);
    assert_eq!(
        events(&mut harness, &mut watcher),
        [(CREATED, "/secret/open".to_owned())],
        "the child's own ACL determines who is notified"
    );
    harness.ok(&mut writer, OpCode::DELETE, &delete("/secret/open"));
    harness.ok(&mut writer, OpCode::DELETE, &delete("/secret"));
    assert_eq!(
        events(&mut harness, &mut watcher),
        [
            (DELETED, "/secret/open".to_owned()),
            (CHILDREN, "/".to_owned())
        ]
    );
}

fn set_watches_request_sends_missed_events_and_restores_other_watches(mode: Mode) {
    // Since the client's last seen zxid, one node has been modified, one has been deleted and one
    // is unchanged.
    let mut harness = Harness::start(mode, config());
    let mut writer = harness.connect();
    for path in ["/old", "/new", "/gone"] {
        harness.create(&mut writer, path, "", 0);
    }
    let seen = harness.engine.tree().last_zxid();
    harness.ok(&mut writer, OpCode::SET_DATA, &set_data("/new"));
    harness.create(&mut writer, "/new/c", "", 0);
    harness.ok(&mut writer, OpCode::DELETE, &delete("/gone"));
    let all = || Some(vec!["/gone".into(), "/old".into(), "/new".into()]);
    let event = |kind, path: &str| (kind, path.to_owned());
    type List = Option<Vec<Ustring<'static>>>;
    let set_watches = |index: usize| -> Request<'static> {
        let pick = |n: usize| -> List { if n == index { all() } else { None } };
        Request::SetWatches2(SetWatches2 {
            relative_zxid: seen,
            data_watches: pick(0),
            exist_watches: pick(1),
            child_watches: pick(2),
            persistent_watches: pick(3),
            persistent_recursive_watches: pick(4),
        })
    };
    let immediate = [
        vec![event(DELETED, "/gone"), event(DATA, "/new")],
        vec![event(CREATED, "/old"), event(CREATED, "/new")],
        vec![event(DELETED, "/gone"), event(CHILDREN, "/new")],
        vec![],
        vec![],
    ];
    let every_change = vec![
        event(CREATED, "/gone"),
        event(DATA, "/old"),
        event(DELETED, "/old"),
        event(DATA, "/new"),
    ];
    // A second round of changes shows which of the three watches are still registered.
    let later = [
        // A data watch fires only once.
        vec![event(DATA, "/old")],
        vec![event(CREATED, "/gone")],
        vec![event(DELETED, "/old")],
        every_change.clone(),
        every_change.clone(),
    ];
    let mut watchers: Vec<Client> = (0..5).map(|_| harness.connect()).collect();
    for (index, watcher) in watchers.iter_mut().enumerate() {
        let (events, header, _) = harness.call(watcher, OpCode::SET_WATCHES2, &set_watches(index));
        assert_eq!(header.err, ErrorCode::OK);
        assert_eq!(events, immediate[index], "list {index}");
    }
    for (op, request) in [
        (OpCode::CREATE, create("/gone", "", 0)),
        (OpCode::SET_DATA, set_data("/old")),
        (OpCode::DELETE, delete("/old")),
        (OpCode::SET_DATA, set_data("/new")),
    ] {
        harness.ok(&mut writer, op, &request);
    }
    for (index, watcher) in watchers.iter_mut().enumerate() {
        assert_eq!(events(&mut harness, watcher), later[index], "list {index}");
    }
}

fn events_triggered_by_set_watches_have_no_zxid(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let request = Request::SetWatches(SetWatches {
        relative_zxid: Zxid(0),
        data_watches: Some(vec!["/zookeeper".into(), "/nope".into()]),
        exist_watches: None,
        child_watches: Some(vec!["/nope".into()]),
    });
    harness.send(&mut client, OpCode::SET_WATCHES, &request);
    let received = harness.received(&mut client);
    let event = |kind, path: &str| Received::Event(kind, path.to_owned(), Zxid(-1));
    assert_eq!(
        received[..2],
        [event(DELETED, "/nope"), event(DELETED, "/nope")]
    );
    assert_matches!(received[2..], [Received::Reply(..)]);
}

fn check_watches_and_remove_watches_respect_watcher_type(mode: Mode) {
    let registrations = [
        (
            OpCode::GET_CHILDREN,
            watched_read("/a"),
            WatcherType::CHILDREN,
        ),
        (OpCode::EXISTS, watched_read("/a"), WatcherType::DATA),
        (
            OpCode::ADD_WATCH,
            add_watch("/a", AddWatchMode::PERSISTENT),
            WatcherType::PERSISTENT,
        ),
        (
            OpCode::ADD_WATCH,
            add_watch("/a", AddWatchMode::PERSISTENT_RECURSIVE),
            WatcherType::PERSISTENT_RECURSIVE,
        ),
    ];
    for (op, registration, registered) in registrations {
        for requested in (0..=6).map(WatcherType) {
            let mut harness = Harness::start(mode, config());
            let mut client = harness.connect();
            harness.create(&mut client, "/a", "", 0);
            harness.ok(&mut client, op, &registration);
            let expected = match requested.0 {
                1..=5 if requested == registered || requested == WatcherType::ANY => ErrorCode::OK,
                1..=5 => ErrorCode::NO_WATCHER,
                _ => ErrorCode::MARSHALLING_ERROR,
            };
            for path in ["/a/b", "/"] {
                let code = harness.code(
                    &mut client,
                    OpCode::CHECK_WATCHES,
                    &watch_of_type(path, requested),
                );
                assert_ne!(code, ErrorCode::OK);
            }
            for op in [OpCode::CHECK_WATCHES, OpCode::REMOVE_WATCHES] {
                let code = harness.code(&mut client, op, &watch_of_type("/a", requested));
                assert_eq!(
                    code, expected,
                    "registered {registered:?}, requested {requested:?}"
                );
            }
            let remaining = harness.code(
                &mut client,
                OpCode::CHECK_WATCHES,
                &watch_of_type("/a", WatcherType::ANY),
            );
            assert_eq!(remaining == ErrorCode::OK, expected != ErrorCode::OK);
            let (events, _, _) = harness.call(&mut client, OpCode::DELETE, &delete("/a"));
            assert_eq!(events.is_empty(), expected == ErrorCode::OK);
        }
    }
}

fn watches_are_removed_when_connection_closes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut watcher, mut writer) = (harness.connect(), harness.connect());
    harness.ok(
        &mut watcher,
        OpCode::ADD_WATCH,
        &add_watch("/", AddWatchMode::PERSISTENT_RECURSIVE),
    );
    assert_eq!(harness.engine.watch_count(), 1);
    harness.engine.detach(watcher.conn);
    harness.commit();
    assert_eq!(harness.engine.watch_count(), 0);
    let mut reconnected = harness.reattach(&watcher);
    let response = harness.handshake(&mut reconnected, 5000, Zxid(0));
    assert!(response.unwrap().timeout > 0);
    harness.create(&mut writer, "/a", "", 0);
    assert_eq!(events(&mut harness, &mut reconnected), []);
}

fn add_watch_returns_error_code_in_body_and_rejects_unknown_modes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let (_, header, body) = harness.call(
        &mut client,
        OpCode::ADD_WATCH,
        &add_watch("not a path", AddWatchMode::PERSISTENT),
    );
    assert_eq!((header.err, &body[..]), (ErrorCode::OK, &[0; 4][..]));
    for mode in [-1, 2] {
        let code = harness.code(
            &mut client,
            OpCode::ADD_WATCH,
            &add_watch("/a", AddWatchMode(mode)),
        );
        assert_eq!(code, ErrorCode::MARSHALLING_ERROR);
    }
    let null = Raw(vec![0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    let code = harness.code(&mut client, OpCode::ADD_WATCH, &null);
    assert_eq!(code, ErrorCode::MARSHALLING_ERROR);
}

/// Internally, the root's path can be either `""` or `"/"`. Clients must always see `"/"`.
fn event_path_for_root_node_is_slash(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    harness.ok(&mut client, OpCode::GET_DATA, &watched_read("/"));
    // The pending create adds a change record for its parent, the root, under the path `""`.
    harness.send_create(&mut client, "/a", 0);
    harness.send(&mut client, OpCode::SET_DATA, &set_data("/"));
    harness.commit();
    let notified: Vec<_> = harness
        .received(&mut client)
        .into_iter()
        .filter_map(|received| match received {
            Received::Event(kind, path, _) => Some((kind, path)),
            Received::Reply(header, _) => {
                assert_eq!(header.err, ErrorCode::OK);
                None
            }
        })
        .collect();
    assert_eq!(notified, [(DATA, "/".to_owned())]);
}
