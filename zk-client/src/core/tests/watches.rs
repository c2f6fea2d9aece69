//! Tests for restoring, firing and removing watches, and for event ordering.

use std::assert_matches;

use super::*;

#[test]
fn fs_c8_watches_are_restored_with_last_zxid() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/data", WatchKind::Data, ErrorCode::OK);
    script.watch(OpCode::EXISTS, "/there", WatchKind::Exists, ErrorCode::OK);
    script.watch(
        OpCode::EXISTS,
        "/absent",
        WatchKind::Exists,
        ErrorCode::NO_NODE,
    );
    script.watch(
        OpCode::GET_CHILDREN2,
        "/child",
        WatchKind::Child,
        ErrorCode::OK,
    );
    script.disconnect();
    script.attach(SESSION);
    let sent = script.sent();
    assert_eq!(sent.len(), 1);
    assert_eq!(
        sent[0].op,
        OpCode::SET_WATCHES,
        "one-shot watches should use the opcode that all servers support"
    );
    let mut reader = Reader::new(&sent[0].body, "SetWatches");
    let set_watches = zk_proto::session::SetWatches::decode(&mut reader).unwrap();
    let paths = |list: Option<Vec<zk_proto::jute::Ustring<'_>>>| -> Vec<String> {
        let paths = list.unwrap().into_iter();
        paths.map(|path| path.or_empty().to_owned()).collect()
    };
    assert_eq!(set_watches.relative_zxid, Zxid(5));
    assert_eq!(paths(set_watches.data_watches), ["/data", "/there"]);
    assert_eq!(paths(set_watches.exist_watches), ["/absent"]);
    assert_eq!(paths(set_watches.child_watches), ["/child"]);
    // A restored watch fires only once.
    script.receive(&event(EventType::NODE_DATA_CHANGED, "/data"));
    assert_eq!(script.events().len(), 1);
    script.receive(&event(EventType::NODE_DATA_CHANGED, "/data"));
    assert_eq!(script.events().len(), 1);
}

#[test]
fn fs_c8_client_reconnects_if_server_refuses_to_restore_watches() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/data", WatchKind::Data, ErrorCode::OK);
    script.disconnect();
    script.attach(SESSION);
    let xid = script.sent()[0].xid;
    script.receive(&reply(xid, 6, ErrorCode::THROTTLED_OP));
    assert_eq!(
        script.core.state,
        SessionState::Suspended { session: SESSION },
        "{:?}",
        script.log
    );
    // The next connection restores the watches again. The zxid in the error reply must not have
    // advanced `relative_zxid`.
    script.attach(SESSION);
    let sent = script.sent();
    assert_eq!(sent[0].op, OpCode::SET_WATCHES);
    let mut reader = Reader::new(&sent[0].body, "SetWatches");
    let set_watches = zk_proto::session::SetWatches::decode(&mut reader).unwrap();
    assert_eq!(set_watches.relative_zxid, Zxid(5));
}

#[test]
fn fs_c8_many_watches_are_restored_in_batches() {
    let mut script = Script::connected(config(1));
    for number in 0..5_000 {
        let path = format!("/{number:0>99}");
        let kind = if number % 2 == 0 {
            WatchKind::Data
        } else {
            WatchKind::Recursive
        };
        script.watch(OpCode::GET_DATA, &path, kind, ErrorCode::OK);
    }
    let waiting = script.submit(OpCode::EXISTS, "/x", None);
    script.sent();
    script.disconnect();
    assert!(script.result(waiting).is_some());
    script.submit(OpCode::EXISTS, "/after", None);
    script.attach(SESSION);
    let sent = script.sent();
    let (batches, last) = sent.split_at(sent.len() - 1);
    assert_eq!(
        last[0].op,
        OpCode::EXISTS,
        "requests should be sent after the watches are restored"
    );
    assert_eq!(batches.len(), 500_000usize.div_ceil(128 * 1024));
    let mut paths = 0;
    for batch in batches {
        assert!(batch.op == OpCode::SET_WATCHES2 && batch.body.len() < 0xf_ffff / 2);
        let set_watches =
            SetWatches2::decode(&mut Reader::new(&batch.body, "SetWatches2")).unwrap();
        assert_eq!(set_watches.relative_zxid, Zxid(5));
        paths += set_watches.data_watches.unwrap().len();
        paths += set_watches.persistent_recursive_watches.unwrap().len();
    }
    assert_eq!(paths, 5_000);
    // The `setWatches` replies are handled internally, and the application's request still gets the
    // right reply.
    for request in &sent {
        script.receive(&reply(request.xid, 9, ErrorCode::OK));
    }
    assert!(script.result(script.callers).unwrap().is_ok());
}

#[test]
fn fs_c9_watch_is_not_registered_when_request_is_lost() {
    let mut script = Script::connected(config(1));
    let caller = script.submit(OpCode::GET_DATA, "/a", Some(WatchKind::Data));
    script.sent();
    script.disconnect();
    assert_matches!(
        script.failure(caller),
        (ErrorKind::ConnectionLost, Outcome::Unknown)
    );
    script.attach(SESSION);
    assert_eq!(script.ops(), []);
    // The server has no watch either, since watches are dropped with their connection.
    script.receive(&event(EventType::NODE_DATA_CHANGED, "/a"));
    assert_eq!(script.events(), []);
}

#[test]
fn fs_c10_event_is_delivered_before_later_reply() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/a", WatchKind::Data, ErrorCode::OK);
    script.submit(OpCode::SET_DATA, "/a", None);
    script.sent();
    let mut bytes = event(EventType::NODE_DATA_CHANGED, "/a");
    bytes.extend_from_slice(&reply(2, 9, ErrorCode::OK));
    script.receive(&bytes);
    assert_matches!(
        script.log[..],
        [Output::Event { last: true, .. }, Output::Reply(_, Ok(_))],
        "{:?}",
        script.log
    );
}

#[test]
fn persistent_watches_receive_gap_event_once_restored() {
    let mut script = Script::connected(config(1));
    script.watch(
        OpCode::ADD_WATCH,
        "/p",
        WatchKind::Persistent,
        ErrorCode::OK,
    );
    script.watch(OpCode::ADD_WATCH, "/", WatchKind::Recursive, ErrorCode::OK);
    script.receive(&event(EventType::NODE_CREATED, "/p/q"));
    script.receive(&event(EventType::NODE_CHILDREN_CHANGED, "/p"));
    let paths: Vec<_> = script.events().into_iter().map(|event| event.2).collect();
    assert_eq!(paths, ["/p/q", "/p"]);
    script.log.clear();
    script.disconnect();
    assert_eq!(script.events(), []);
    script.attach(SESSION);
    // The `Gap` event must wait until the watches are restored. Otherwise a change made after the
    // event but before the watches are restored would go unreported.
    assert_eq!(script.events(), []);
    let set_watches = script.sent();
    assert_eq!(set_watches[0].op, OpCode::SET_WATCHES2);
    script.receive(&reply(set_watches[0].xid, 6, ErrorCode::OK));
    let gap = |path: &str| {
        let path = path.to_owned();
        (EventType::NONE, KeeperState::SYNC_CONNECTED, path, false)
    };
    assert_eq!(script.events(), [gap("/"), gap("/p")]);
}

#[test]
fn dropping_last_watcher_removes_server_watch() {
    let mut script = Script::connected(config(1));
    let first = script.watch(OpCode::GET_DATA, "/a", WatchKind::Data, ErrorCode::OK);
    let second = script.watch(OpCode::EXISTS, "/a", WatchKind::Exists, ErrorCode::OK);
    script.input(Input::Unwatch(first));
    assert_eq!(script.ops(), []);
    // The removal is deferred, because it would cancel a watch set by the in-flight request.
    script.submit(OpCode::GET_DATA, "/a", Some(WatchKind::Data));
    assert_eq!(script.ops(), [OpCode::GET_DATA]);
    script.input(Input::Unwatch(second));
    assert_eq!(script.ops(), []);
    script.receive(&reply(3, 9, ErrorCode::NO_NODE));
    assert_eq!(script.ops(), [OpCode::REMOVE_WATCHES]);
    script.receive(&reply(4, 9, ErrorCode::NO_WATCHER));
    assert_eq!(script.states(), []);
}

/// Sets several kinds of watch on the same path. Without the client's workarounds, these watches
/// would cancel each other on servers before 3.9 (client-protocol, 8.2).
#[test]
fn watches_on_same_path_do_not_cancel_each_other() {
    let mut script = Script::connected(config(1));
    let recursive = WatchKind::Recursive;
    let recursive = script.watch(OpCode::ADD_WATCH, "/a", recursive, ErrorCode::OK);
    // The recursive watch covers the node's data but not its child list.
    for (op, kind, sets_watch) in [
        (OpCode::GET_DATA, WatchKind::Data, false),
        (OpCode::GET_CHILDREN2, WatchKind::Child, true),
    ] {
        script.submit(op, "/a", Some(kind));
        let sent = script.sent().remove(0);
        let mut reader = Reader::new(&sent.body, "PathWatchRequest");
        let read = PathWatchRequest::decode(&mut reader).unwrap();
        assert_eq!((sent.op, read.watch), (op, sets_watch));
        script.receive(&reply(sent.xid, 7, ErrorCode::OK));
    }
    script.submit(OpCode::ADD_WATCH, "/a", Some(WatchKind::Persistent));
    let sent = script.sent().remove(0);
    assert_eq!(sent.op, OpCode::SET_WATCHES2);
    let both = SetWatches2::decode(&mut Reader::new(&sent.body, "SetWatches2")).unwrap();
    assert_eq!(both.persistent_watches, both.persistent_recursive_watches);
    script.receive(&reply(sent.xid, 7, ErrorCode::OK));

    // An event without a zxid comes from an older server, which reports only the child's creation.
    script.log.clear();
    script.receive(&event(EventType::NODE_CREATED, "/a/b"));
    let events: Vec<_> = script.events().into_iter().map(|it| (it.0, it.2)).collect();
    let list = || (EventType::NODE_CHILDREN_CHANGED, "/a".to_owned());
    let child = (EventType::NODE_CREATED, "/a/b".to_owned());
    assert_eq!(events, [child, list(), list()]);

    // The remaining watches are restored after the removal, relative to the last zxid seen.
    script.input(Input::Unwatch(recursive));
    let sent = script.sent();
    assert_eq!(sent[0].op, OpCode::REMOVE_WATCHES);
    let set_watches = SetWatches2::decode(&mut Reader::new(&sent[1].body, "SetWatches2")).unwrap();
    assert_eq!(set_watches.relative_zxid, Zxid(7));
    assert_eq!(set_watches.data_watches, set_watches.persistent_watches);
    assert_eq!(set_watches.persistent_recursive_watches, Some(Vec::new()));
    // If the server rejects the removal, it reports no child changes until the watches are
    // restored. The `Gap` event must therefore wait for the `setWatches` reply.
    script.log.clear();
    script.receive(&reply(sent[0].xid, 7, ErrorCode::MARSHALLING_ERROR));
    assert_eq!(script.events(), []);
    script.receive(&reply(sent[1].xid, 7, ErrorCode::OK));
    assert_eq!(script.events().len(), 1, "{:?}", script.log);
}

#[test]
fn read_fails_if_it_relies_on_rejected_persistent_watch() {
    let mut script = Script::connected(config(1));
    let rejected = script.submit(OpCode::ADD_WATCH, "/a", Some(WatchKind::Persistent));
    let read = script.submit(OpCode::GET_DATA, "/a", Some(WatchKind::Data));
    let xid = script.sent()[0].xid;
    script.receive(&reply(xid, 7, ErrorCode::THROTTLED_OP));
    assert_matches!(script.failure(rejected).0, ErrorKind::Server(_));
    assert_matches!(script.failure(read).0, ErrorKind::ConnectionLost);
}
