//! How much the engine does in one go: a piece, whatever there is to do, and the same comes of it. Work is counted, never
//! timed.

use std::time::Duration;

use crate::support::{Client, Harness, Received, config, response};
use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::session::*;
use zk_proto::{Acl, CreateMode, ErrorCode, Id, OpCode, Perms, Xid, Zxid};
use zk_server_lite::pipeline::{Budget, EngineConfig, Work};

fn create(path: &str, flags: i32) -> CreateRequest<'_> {
    CreateRequest {
        path: path.into(),
        data: None,
        acl: Some(vec![Acl::open_unsafe()]),
        flags,
    }
}

fn read(path: &str, watch: bool) -> PathWatchRequest<'_> {
    PathWatchRequest {
        path: path.into(),
        watch,
    }
}

fn set(path: &str, data: Bytes) -> SetDataRequest<'_> {
    SetDataRequest {
        path: path.into(),
        data: Some(data),
        version: -1,
    }
}

/// Creates many nodes, a thousand in a transaction.
fn create_all(harness: &mut Harness, client: &mut Client, paths: &[String], flags: i32) {
    for paths in paths.chunks(1000) {
        let ops = paths
            .iter()
            .map(|path| MultiOp::Create(create(path, flags)));
        let request = MultiRequest { ops: ops.collect() };
        assert_eq!(harness.code(client, OpCode::MULTI, &request), ErrorCode::OK);
    }
}

/// A call of the engine is a piece: the step that spends the budget may go beyond it by `step` items, and as many kilobytes.
#[track_caller]
fn piece<T>(harness: &mut Harness, step: u64, call: impl FnOnce(&mut Harness) -> T) -> T {
    let before = harness.engine.work();
    let result = call(harness);
    let done = harness.engine.work().since(before);
    assert!(
        done.items <= Budget::DEFAULT_LIMIT.items + step,
        "{done:?} in one piece"
    );
    assert!(
        done.bytes <= Budget::DEFAULT_LIMIT.bytes + (step << 10),
        "{done:?} in one piece"
    );
    result
}

/// Lets the log force everything and the engine do all that follows, each call a piece. `between` has the lock in between.
/// Returns how many pieces it took.
#[track_caller]
fn finish(harness: &mut Harness, step: u64, mut between: impl FnMut(&mut Harness)) -> usize {
    let mut pieces = 0;
    loop {
        piece(harness, step, Harness::force);
        pieces += 1;
        if !harness.engine.has_pending() && !harness.offer() {
            return pieces;
        }
        between(harness);
        piece(harness, step, |harness| {
            harness.engine.run_pending(harness.now(), harness.wall());
        });
        pieces += 1;
    }
}

/// Begins sessions that have ten ephemeral nodes each.
fn crowd(harness: &mut Harness, sessions: usize) -> Vec<Client> {
    let begin = |number| {
        let mut client = harness.connect_for(1000);
        let paths: Vec<_> = (0..10)
            .map(|node| format!("/member-{number:06}-{node}"))
            .collect();
        create_all(harness, &mut client, &paths, 1);
        client
    };
    (0..sessions).map(begin).collect()
}

#[test]
#[ignore = "slow: 15,000 sessions"]
fn sessions_that_end_together_let_others_in_between() {
    const SESSIONS: usize = 15_000;
    let mut harness = Harness::new(config());
    let mut other = harness.connect_for(10_000);
    let nodes = harness.engine.tree().node_count();
    let mut crowd = crowd(&mut harness, SESSIONS);
    assert_eq!(harness.engine.tree().ephemeral_count(), 10 * SESSIONS);
    harness.now_ms = harness.engine.next_deadline().unwrap().as_millis();
    piece(&mut harness, 50, |harness| {
        harness.engine.tick(harness.now(), harness.wall());
    });
    assert!(harness.engine.session_count() > SESSIONS / 2);
    // Nobody is saved by having to wait for the end.
    let last = crowd.last_mut().unwrap();
    harness.send(last, OpCode::PING, &crate::support::Raw(vec![]));
    assert!(matches!(
        &harness.received(last)[..],
        [Received::Reply(header, _)] if header.err == ErrorCode::SESSION_EXPIRED
    ));
    let mut served = 0;
    let pieces = finish(&mut harness, 50, |harness| {
        harness.send(&mut other, OpCode::EXISTS, &read("/", false));
        assert_eq!(harness.received(&mut other).len(), 1);
        served += 1;
    });
    assert!(pieces > 100 && served >= pieces / 2, "{served} of {pieces}");
    assert_eq!(harness.engine.tree().node_count(), nodes);
    assert_eq!(harness.engine.session_count(), 1);
    assert!(crowd.iter().all(|client| harness.closed(client).is_some()));
}

#[test]
fn a_group_of_the_log_is_applied_in_pieces_and_in_order() {
    const WRITES: usize = 10_000;
    let mut harness = Harness::new(EngineConfig {
        global_outstanding_limit: 4 * WRITES,
        ..config()
    });
    let mut clients = [harness.connect(), harness.connect()];
    harness.call(&mut clients[0], OpCode::CREATE, &create("/a", 0));
    // Each client reads after each write, and sees its own.
    for number in 0..WRITES {
        let client = &mut clients[number % 2];
        let data = Bytes::from(number.to_string());
        harness.send(client, OpCode::SET_DATA, &set("/a", data));
        harness.send(client, OpCode::GET_DATA, &read("/a", false));
    }
    let pieces = finish(&mut harness, 10, |_| ());
    assert!(pieces >= 10, "{pieces}");
    for client in &mut clients {
        let received = harness.received(client);
        assert_eq!(received.len(), WRITES);
        for pair in received.chunks(2) {
            let [Received::Reply(write, _), Received::Reply(read, body)] = pair else {
                panic!("{pair:?}");
            };
            assert_eq!(read.xid.0, write.xid.0 + 1);
            response(OpCode::GET_DATA, body, |reply| {
                let Response::Data(reply) = reply else {
                    panic!("{reply:?}");
                };
                assert_eq!(reply.stat.mzxid, write.zxid, "no later write is seen");
            });
        }
    }
}

#[test]
fn an_event_for_very_many_is_told_in_pieces_and_before_anything_else() {
    const WATCHERS: usize = 20_000;
    let mut harness = Harness::new(config());
    let mut writer = harness.connect();
    harness.call(&mut writer, OpCode::CREATE, &create("/a", 0));
    let mut watchers: Vec<_> = (0..WATCHERS).map(|_| harness.connect()).collect();
    for watcher in &mut watchers {
        harness.call(watcher, OpCode::GET_DATA, &read("/a", true));
    }
    harness.send(&mut writer, OpCode::SET_DATA, &set("/a", Bytes::new()));
    piece(&mut harness, 50, Harness::force);
    assert_eq!(harness.received(&mut writer).len(), 1, "it need not wait");
    let changed = harness.engine.tree().last_zxid();
    let event = Received::Event(3, "/a".to_owned(), changed);
    // Whoever asks is told first; and a watch that is left now is not that event's.
    let (early, late) = (0, WATCHERS - 1);
    for number in [early, late] {
        let watcher = &mut watchers[number];
        harness.send(watcher, OpCode::GET_DATA, &read("/a", true));
        let received = harness.received(watcher);
        assert_eq!(received[0], event);
        assert!(matches!(&received[1..], [Received::Reply(..)]));
    }
    // A later change may not come before it either.
    harness.send(&mut writer, OpCode::SET_DATA, &set("/a", Bytes::new()));
    let pieces = finish(&mut harness, 50, |_| ());
    assert!(pieces >= WATCHERS / 1000, "{pieces}");
    let again = Received::Event(3, "/a".to_owned(), Zxid(changed.0 + 1));
    for (number, watcher) in watchers.iter_mut().enumerate() {
        let asked = [early, late].contains(&number);
        let expected = if asked { again.clone() } else { event.clone() };
        assert_eq!(harness.received(watcher), [expected], "{number}");
    }
    assert_eq!(harness.engine.watch_count(), 0);
}

#[test]
fn a_connection_with_very_many_watches_is_forgotten_in_pieces() {
    const WATCHES: usize = 100_000;
    let mut harness = Harness::new(config());
    let (mut gone, mut stays) = (harness.connect(), harness.connect());
    for number in 0..WATCHES {
        let path = format!("/item-{number:06}");
        harness.send(&mut gone, OpCode::EXISTS, &read(&path, true));
    }
    let last = format!("/item-{:06}", WATCHES - 1);
    harness.send(&mut stays, OpCode::EXISTS, &read(&last, true));
    harness.received(&mut stays);
    assert_eq!(harness.engine.watch_count(), WATCHES + 1);
    piece(&mut harness, 0, |harness| harness.engine.detach(gone.conn));
    harness.call(&mut stays, OpCode::CREATE, &create(&last, 0));
    let pieces = finish(&mut harness, 10, |_| ());
    assert_eq!(harness.engine.watch_count(), 0);
    println!("{pieces} pieces");
}

#[test]
fn very_many_watches_are_set_again_in_pieces_while_others_write() {
    const WATCHES: usize = 100_000;
    let mut harness = Harness::new(config());
    let (mut back, mut other) = (harness.connect(), harness.connect());
    let paths: Vec<_> = (0..WATCHES).map(|number| format!("/{number:05}")).collect();
    create_all(&mut harness, &mut other, &paths[..10], 0);
    let seen = harness.engine.tree().last_zxid();
    harness.call(&mut other, OpCode::SET_DATA, &set(&paths[0], Bytes::new()));
    let request = SetWatches2 {
        relative_zxid: seen,
        data_watches: Some(
            paths[..10]
                .iter()
                .map(|path| path.as_str().into())
                .collect(),
        ),
        exist_watches: Some(
            paths[10..]
                .iter()
                .map(|path| path.as_str().into())
                .collect(),
        ),
        ..SetWatches2::default()
    };
    let asked = piece(&mut harness, 2000, |harness| {
        harness.send(&mut back, OpCode::SET_WATCHES2, &request)
    });
    // Another's write does not wait, and is seen by what is registered after it.
    let last = paths.last().unwrap();
    harness.send(&mut other, OpCode::CREATE, &create(last, 0));
    piece(&mut harness, 300, Harness::force);
    assert_eq!(harness.received(&mut other).len(), 1);
    assert!(harness.engine.watch_count() < WATCHES / 2);
    // Its own does.
    let own = harness.send(&mut back, OpCode::CREATE, &create("/own", 0));
    finish(&mut harness, 300, |_| ());
    let received = harness.received(&mut back);
    let told = [
        Received::Event(3, paths[0].clone(), Zxid(-1)),
        Received::Event(1, last.clone(), Zxid(-1)),
    ];
    assert_eq!(received[..2], told);
    let answered: Vec<_> = received[2..]
        .iter()
        .map(|received| match received {
            Received::Reply(header, _) => (header.xid, header.err),
            event @ Received::Event(..) => panic!("{event:?}"),
        })
        .collect();
    assert_eq!(answered, [(asked, ErrorCode::OK), (own, ErrorCode::OK)]);
    assert_eq!(harness.engine.watch_count(), WATCHES - 2);
}

#[test]
fn very_many_connections_that_waited_for_the_log_are_read_again_in_pieces() {
    const CONNECTIONS: usize = 5000;
    let mut harness = Harness::new(EngineConfig {
        global_outstanding_limit: 100,
        ..config()
    });
    let clients: Vec<_> = (0..CONNECTIONS).map(|_| harness.connect()).collect();
    harness.engine.take_dirty(&mut Vec::new());
    // The log is slow. One request of each connection is taken; the next waits, but for those who came first.
    let frame = frame(OpCode::CREATE, &create("/a", 0));
    let (now, wall) = (harness.now(), harness.wall());
    let mut taken = 0;
    for client in &clients {
        for _ in 0..2 {
            taken += usize::from(harness.engine.handle_frame(client.conn, &frame, now, wall));
        }
    }
    assert!((CONNECTIONS..CONNECTIONS + 100).contains(&taken), "{taken}");
    let pieces = finish(&mut harness, 10, |_| ());
    assert!(pieces >= CONNECTIONS / 1000, "{pieces}");
    let mut dirty = Vec::new();
    harness.engine.take_dirty(&mut dirty);
    assert_eq!(dirty.len(), CONNECTIONS);
    assert!(
        clients
            .iter()
            .all(|client| harness.engine.can_read(client.conn))
    );
}

#[test]
fn the_sweep_looks_at_few_nodes_at_a_time() {
    const CONTAINERS: usize = 20_000;
    let mut harness = Harness::new(EngineConfig {
        container_check_interval: Duration::from_secs(1),
        container_max_per_minute: u32::MAX,
        ..config()
    });
    let mut client = harness.connect_for(10_000);
    let nodes = harness.engine.tree().node_count();
    let paths: Vec<_> = (0..CONTAINERS)
        .map(|number| format!("/container-{number:06}"))
        .collect();
    create_all(
        &mut harness,
        &mut client,
        &paths,
        CreateMode::Container.flags(),
    );
    // Every other one had a child.
    for path in paths.iter().step_by(2) {
        let child = format!("{path}/child");
        harness.call(&mut client, OpCode::CREATE, &create(&child, 0));
        let delete = DeleteRequest {
            path: child.into(),
            version: -1,
        };
        harness.call(&mut client, OpCode::DELETE, &delete);
    }
    harness.now_ms += 1000;
    piece(&mut harness, 10, |harness| {
        harness.engine.tick(harness.now(), harness.wall());
    });
    let mut pieces = finish(&mut harness, 10, |_| ());
    // It deletes at its pace, so time has to pass.
    while harness.engine.next_deadline().unwrap().since(harness.now()) < Duration::from_millis(1) {
        harness.now_ms += 5;
        piece(&mut harness, 10, |harness| {
            harness.engine.tick(harness.now(), harness.wall());
        });
        pieces += finish(&mut harness, 10, |_| ());
    }
    assert!(pieces >= CONTAINERS / 1000, "{pieces}");
    assert_eq!(harness.engine.tree().node_count(), nodes + CONTAINERS / 2);
}

fn frame(op: OpCode, body: &impl Encode) -> Bytes {
    let mut frame = BytesMut::new();
    RequestHeader { xid: Xid(1), op }.encode(&mut frame);
    body.encode(&mut frame);
    frame.freeze()
}

/// A client that never pauses has its turn: the engine takes a piece of its requests, or as many as it wants.
fn feed(harness: &mut Harness, client: &Client, frame: &Bytes) {
    let budget = Budget::new(harness.engine.work());
    let (now, wall) = (harness.now(), harness.wall());
    while !budget.is_spent(harness.engine.work())
        && harness.engine.handle_frame(client.conn, frame, now, wall)
    {}
}

/// Writers that never pause leave always something that is safe and not applied. All else must get its turn beside that.
#[test]
fn steady_writes_hold_up_neither_events_nor_the_end_of_sessions() {
    const WATCHERS: usize = 40;
    const ROUNDS: u64 = 500;
    let mut harness = Harness::new(config());
    let mut writers: Vec<_> = (0..4).map(|_| harness.connect_for(10_000)).collect();
    harness.call(&mut writers[0], OpCode::CREATE, &create("/a", 0));
    harness.call(&mut writers[0], OpCode::CREATE, &create("/b", 0));
    let mut watchers: Vec<_> = (0..WATCHERS).map(|_| harness.connect_for(10_000)).collect();
    for watcher in &mut watchers {
        harness.call(watcher, OpCode::GET_DATA, &read("/a", true));
    }
    let mut silent = harness.connect_for(200);
    harness.call(&mut silent, OpCode::CREATE, &create("/silent", 1));
    let mut gone = harness.connect();
    harness.call(&mut gone, OpCode::EXISTS, &read("/nowhere", true));
    harness.engine.detach(gone.conn);
    harness.send(&mut writers[0], OpCode::SET_DATA, &set("/a", Bytes::new()));
    let ops = (0..10).map(|_| MultiOp::SetData(set("/b", Bytes::new())));
    let request = frame(OpCode::MULTI, &MultiRequest { ops: ops.collect() });
    let mut told = vec![false; WATCHERS];
    for round in 0..ROUNDS {
        // As the threads of a server that is never idle take the lock in turns: a connection, the log, the rest.
        let writer = &writers[round as usize % 4];
        feed(&mut harness, writer, &request);
        harness.force();
        if let Some(out) = harness.engine.output(writer.conn) {
            out.clear();
        }
        if harness.engine.has_pending() {
            harness.engine.run_pending(harness.now(), harness.wall());
        }
        harness.now_ms += 5;
        if harness
            .engine
            .next_deadline()
            .is_some_and(|at| at <= harness.now())
        {
            harness.engine.tick(harness.now(), harness.wall());
        }
        for (watcher, told) in watchers.iter_mut().zip(&mut told) {
            *told |= !harness.received(watcher).is_empty();
        }
        if told.iter().all(|told| *told) && harness.closed(&silent).is_some() {
            return;
        }
    }
    panic!(
        "{} told, silent {:?}, {} outstanding, {} watches",
        told.iter().filter(|told| **told).count(),
        harness.closed(&silent),
        harness.engine.outstanding(),
        harness.engine.watch_count(),
    );
}

/// Who reads behind a write of its own, and never pauses, has always a request that waits for its turn.
#[test]
fn steady_reads_hold_up_no_write() {
    let mut harness = Harness::new(config());
    let (mut reader, mut writer) = (harness.connect(), harness.connect());
    harness.call(&mut reader, OpCode::CREATE, &create("/a", 0));
    let data = Bytes::from(vec![0; 100_000]);
    harness.call(&mut reader, OpCode::SET_DATA, &set("/a", data));
    let get = frame(OpCode::GET_DATA, &read("/a", false));
    harness.send(&mut reader, OpCode::CREATE, &create("/b", 0));
    harness.send(&mut writer, OpCode::SET_DATA, &set("/", Bytes::new()));
    let mut answered = 0;
    for _ in 0..200 {
        feed(&mut harness, &reader, &get);
        harness.force();
        if let Some(out) = harness.engine.output(reader.conn) {
            out.clear();
        }
        harness.engine.run_pending(harness.now(), harness.wall());
        if !harness.received(&mut writer).is_empty() {
            answered += 1;
            harness.send(&mut writer, OpCode::SET_DATA, &set("/", Bytes::new()));
        }
    }
    assert!(answered > 20, "{answered} answers");
}

#[test]
fn a_snapshot_looks_at_few_nodes_bytes_and_lists_at_a_time() {
    const CHILDREN: usize = 20_000;
    const PIECE: Work = Work {
        items: 400,
        bytes: 128 << 10,
    };
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    let paths: Vec<_> = (0..CHILDREN)
        .map(|number| format!("/{number:06}"))
        .collect();
    create_all(&mut harness, &mut client, &paths, 0);
    let large = Bytes::from(vec![7; 1 << 20]);
    for (number, path) in paths.iter().enumerate().step_by(1000) {
        harness.call(&mut client, OpCode::SET_DATA, &set(path, large.clone()));
        for list in 0..100 {
            let id = Id::new("ip", format!("10.{}.{list}.0/24", number / 1000));
            let acl = SetAclRequest {
                path: paths[number + list].as_str().into(),
                acl: Some(vec![Acl {
                    perms: Perms::READ,
                    id,
                }]),
                version: -1,
            };
            harness.call(&mut client, OpCode::SET_ACL, &acl);
        }
    }
    let tree = harness.engine.tree();
    let mut cursor = tree.start_snapshot();
    let (mut out, mut pieces) = (BytesMut::new(), 0);
    while !tree.snapshot_acls(&mut cursor, PIECE, &mut out) {
        assert!(out.len() as u64 <= PIECE.bytes + 100);
        out.clear();
        pieces += 1;
    }
    // The one of ZooKeeper's own configuration, and the one that closes a node.
    assert_eq!(cursor.acl_count(), CHILDREN / 10 + 2);
    assert!(pieces >= CHILDREN / 10 / 400, "{pieces}");
    let (mut bytes, mut pieces) = (0, 0);
    out.clear();
    while !tree.snapshot_nodes(&mut cursor, PIECE, &mut out) {
        assert!(out.len() <= PIECE.bytes as usize + large.len() + 200);
        bytes += out.len();
        out.clear();
        pieces += 1;
    }
    assert!(bytes > CHILDREN / 1000 * large.len());
    // Each child is noted, and each is written.
    assert!(pieces >= 2 * CHILDREN / 400, "{pieces}");
}

/// An access list of `auth` is logged with all identities of its client: five bytes that become sixty thousand.
#[test]
fn short_requests_with_long_records_are_prepared_in_pieces() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    for number in 0..100 {
        let packet = AuthPacket {
            auth_type: 0,
            scheme: "digest".into(),
            auth: Bytes::from(format!("{number:0600}:password")).into(),
        };
        let code = harness.code(&mut client, OpCode::AUTH, &packet);
        assert_eq!(code, ErrorCode::OK);
    }
    let request = CreateRequest {
        acl: Some(vec![Acl {
            perms: Perms::ALL,
            id: Id::new("auth", ""),
        }]),
        ..create("/a-", CreateMode::PersistentSequential.flags())
    };
    let request = frame(OpCode::CREATE, &request);
    let mut records = Vec::new();
    piece(&mut harness, 100, |harness| {
        feed(harness, &client, &request)
    });
    harness.engine.take_appends(&mut records);
    let bytes: usize = records.iter().map(|record| record.payload.len()).sum();
    assert!(
        records.len() > 1 && bytes < 2 << 20,
        "{} records of {bytes} bytes",
        records.len()
    );
}

/// Whether its client ends it or it expires, a session with very many nodes keeps nobody waiting.
#[test]
fn the_nodes_of_a_session_that_ends_go_in_pieces() {
    const NODES: usize = 20_000;
    let mut harness = Harness::new(config());
    let before = harness.engine.tree().node_count();
    let paths: Vec<_> = (0..NODES).map(|node| format!("/node-{node}")).collect();
    for closes in [true, false] {
        let mut other = harness.connect_for(10_000);
        let mut client = harness.connect_for(1000);
        create_all(&mut harness, &mut client, &paths, 1);
        // Something is on its way when the end comes.
        harness.send(&mut client, OpCode::CREATE, &create("/last", 1));
        harness.send(&mut other, OpCode::SET_DATA, &set("/node-0", Bytes::new()));
        if closes {
            piece(&mut harness, 10, |harness| {
                harness.send(
                    &mut client,
                    OpCode::CLOSE_SESSION,
                    &crate::support::Raw(vec![]),
                );
            });
            harness.send(&mut client, OpCode::EXISTS, &read("/", false));
        } else {
            assert!(piece(&mut harness, 10, |harness| {
                let (now, wall) = (harness.now(), harness.wall());
                harness.engine.expire_session(client.session, wall, now)
            }));
        }
        let pieces = finish(&mut harness, 1100, |_| ());
        assert!(pieces > NODES / 1000, "{pieces}");
        assert_eq!(harness.engine.tree().node_count(), before);
        assert!(harness.closed(&client).is_some());
        let received = harness.received(&mut client);
        let last = received.last();
        let is_answer = |last: &Received| matches!(last, Received::Reply(header, _) if header.err == ErrorCode::OK);
        assert!(!closes || last.is_some_and(is_answer), "{last:?}");
        assert_eq!(harness.received(&mut other).len(), 1);
        harness.call(
            &mut other,
            OpCode::CLOSE_SESSION,
            &crate::support::Raw(vec![]),
        );
        assert_eq!(harness.engine.session_count(), 0);
    }
}

/// What deletes the nodes of a session is no longer than a log takes, however long their paths are.
#[test]
fn long_paths_of_a_session_that_ends_fit_into_the_log() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    for node in 0..12 {
        let path = format!("/{node}{}", "x".repeat(300_000));
        let code = harness.code(&mut client, OpCode::CREATE, &create(&path, 1));
        assert_eq!(code, ErrorCode::OK);
    }
    let before = harness.log.len();
    harness.call(
        &mut client,
        OpCode::CLOSE_SESSION,
        &crate::support::Raw(vec![]),
    );
    assert_eq!(harness.engine.tree().ephemeral_count(), 0);
    let longest = harness.log[before..]
        .iter()
        .map(|record| record.payload.len());
    assert!(longest.max().is_some_and(|longest| longest < 600_000));
}

#[test]
fn a_list_of_few_ephemeral_nodes_does_not_look_at_all() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    let paths: Vec<_> = (0..20_000).map(|node| format!("/node-{node}")).collect();
    create_all(&mut harness, &mut client, &paths, 1);
    for (prefix, expected) in [("/node-199", 111), ("/none", 0), ("/", 20_000)] {
        let before = harness.engine.work();
        let request = PathRequest {
            path: prefix.into(),
        };
        let (_, _, body) = harness.call(&mut client, OpCode::GET_EPHEMERALS, &request);
        assert_eq!(body[..4], i32::to_be_bytes(expected), "{prefix}");
        let items = harness.engine.work().since(before).items;
        assert!(items <= expected as u64 + 10, "{prefix}: {items}");
    }
}
