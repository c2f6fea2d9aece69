//! Tests that the engine splits large jobs into batches, so that each call does a limited amount of
//! work. Batching must not change the result.
//!
//! The tests count units of work instead of measuring time.

use std::assert_matches;
use std::ops::{Add, Range};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use testkit::scaled;
use zk_proto::session::*;
use zk_proto::{CreateMode, ErrorCode, OpCode, Perms, Zxid};
use zk_server_lite::engine::{Budget, Work};

use super::support::{Client, Harness, Received, config, frame, response};
use crate::modes::{Mode, in_every_mode};
use crate::request::{self, create, read};

in_every_mode! {
    #[ignore = "slow: 15,000 sessions"]
    mass_session_expiry_does_not_block_other_clients,
    large_group_commit_is_applied_in_batches_and_in_order #[ignore = "slow"],
    event_for_many_watchers_is_delivered_in_batches_and_in_order #[ignore = "slow"],
    watches_of_closed_connection_are_removed_in_batches #[ignore = "slow"],
    large_set_watches_request_is_batched_and_does_not_block_other_writers,
    connections_paused_by_slow_log_resume_in_batches #[ignore = "slow"],
    container_sweep_runs_in_batches #[ignore = "slow"],
    continuous_writes_do_not_starve_events_or_session_expiry #[ignore = "slow"],
    continuous_reads_do_not_starve_writes,
    snapshot_serializes_acls_and_nodes_in_bounded_batches #[ignore = "slow"],
    small_requests_that_produce_large_txns_are_processed_in_batches,
    txn_size_is_bounded_when_closing_session_with_long_ephemeral_paths #[ignore = "slow"],
    get_ephemerals_scans_only_nodes_matching_prefix #[ignore = "slow"],
}

fn set(path: &str, data: Bytes) -> SetDataRequest<'static> {
    request::set_data(path, Some(data), -1)
}

/// Creates the nodes at `paths`, using multi requests of 1000 operations each.
fn create_all(harness: &mut Harness, client: &mut Client, paths: &[String], flags: i32) {
    for paths in paths.chunks(1000) {
        let ops = paths
            .iter()
            .map(|path| MultiOp::Create(create(path, flags)));
        let request = MultiRequest { ops: ops.collect() };
        harness.ok(client, OpCode::MULTI, &request);
    }
}

/// Runs `call` and asserts that the engine stays within its work budget.
///
/// The last step of a batch can overshoot the budget. `slack` is the allowed overshoot, both in
/// items and in KiB.
#[track_caller]
fn within_budget<T>(harness: &mut Harness, slack: u64, call: impl FnOnce(&mut Harness) -> T) -> T {
    let before = harness.engine.work();
    harness.message_work.clear();
    let result = call(harness);
    // Each message from another member is a separate engine call, with its own budget.
    let messages = harness.message_work.iter().copied();
    let own = harness
        .engine
        .work()
        .since(messages.clone().fold(before, Work::add));
    // A member has a second budget for the output of its ZAB state machine.
    let limit = match harness.engine.mode() {
        "standalone" => Budget::DEFAULT_LIMIT,
        _ => Budget::DEFAULT_LIMIT + Budget::DEFAULT_LIMIT,
    };
    for work in messages.chain([own]) {
        assert!(
            work.items <= limit.items + slack,
            "one batch exceeded the item budget: {work:?}"
        );
        assert!(
            work.bytes <= limit.bytes + (slack << 10),
            "one batch exceeded the byte budget: {work:?}"
        );
    }
    result
}

/// Persists the log and runs the engine until it is idle, then returns the number of batches.
///
/// Asserts that each batch stays within the work budget. The `between` callback runs between
/// batches to simulate other threads that acquire the engine lock.
#[track_caller]
fn run_until_idle(
    harness: &mut Harness,
    slack: u64,
    mut between: impl FnMut(&mut Harness),
) -> usize {
    let mut batches = 0;
    loop {
        within_budget(harness, slack, Harness::fsync);
        let messages = harness.message_work.iter();
        batches += 1 + messages.filter(|work| work.items > 0).count();
        if !harness.engine.has_pending() && !harness.has_writes() && !harness.offer_frames() {
            return batches;
        }
        between(harness);
        within_budget(harness, slack, |harness| {
            harness.engine.run_pending(harness.now(), harness.wall());
        });
        batches += 1;
    }
}

/// Opens `sessions` sessions with ten ephemeral nodes each.
fn open_sessions(harness: &mut Harness, sessions: usize) -> Vec<Client> {
    let open_session = |number| {
        let mut client = harness.connect_with_timeout(1000);
        let paths: Vec<_> = (0..10)
            .map(|node| format!("/member-{number:06}-{node}"))
            .collect();
        create_all(harness, &mut client, &paths, 1);
        client
    };
    (0..sessions).map(open_session).collect()
}

fn mass_session_expiry_does_not_block_other_clients(mode: Mode) {
    const SESSIONS: usize = 15_000;
    let mut harness = Harness::start(mode, config());
    let mut other = harness.connect_with_timeout(10_000);
    let nodes = harness.engine.tree().node_count();
    let mut clients = open_sessions(&mut harness, SESSIONS);
    assert_eq!(harness.engine.tree().ephemeral_count(), 10 * SESSIONS);
    harness.skip(harness.next_deadline().as_millis() - harness.now_ms);
    within_budget(&mut harness, 50, Harness::tick);
    assert!(harness.engine.session_count() > SESSIONS / 2);
    // A ping cannot revive a session that has timed out and is waiting to be closed. A follower
    // learns of the timeout only from the closeSession transaction.
    if mode != Mode::Follower {
        let last = clients.last_mut().unwrap();
        harness.send(last, OpCode::PING, &Request::Empty);
        assert_eq!(harness.codes(last), [ErrorCode::SESSION_EXPIRED]);
    }
    let mut served = 0;
    let batches = run_until_idle(&mut harness, 50, |harness| {
        harness.send(&mut other, OpCode::EXISTS, &read("/", false));
        assert_eq!(harness.received(&mut other).len(), 1);
        served += 1;
    });
    // Most of a follower's batches handle messages, which the harness delivers back to back.
    let share = if mode == Mode::Follower { 10 } else { 2 };
    assert!(
        batches > 100 && served >= batches / share,
        "served {served} requests in {batches} batches"
    );
    assert_eq!(harness.engine.tree().node_count(), nodes);
    assert_eq!(harness.engine.session_count(), 1);
    assert!(
        clients
            .iter()
            .all(|client| harness.close_reason(client).is_some())
    );
}

fn large_group_commit_is_applied_in_batches_and_in_order(mode: Mode) {
    const WRITES: usize = 10_000;
    let mut harness =
        Harness::start_with(mode, |config| config.global_outstanding_limit = 4 * WRITES);
    let mut clients = [harness.connect(), harness.connect()];
    harness.call(&mut clients[0], OpCode::CREATE, &create("/a", 0));
    // Each client sends a read after every write. The read must return the data of that write.
    for number in 0..WRITES {
        let client = &mut clients[number % 2];
        let data = Bytes::from(number.to_string());
        harness.send(client, OpCode::SET_DATA, &set("/a", data));
        harness.send(client, OpCode::GET_DATA, &read("/a", false));
    }
    let batches = run_until_idle(&mut harness, 10, |_| ());
    assert!(batches >= 10, "{batches}");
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
                assert_eq!(
                    reply.stat.mzxid, write.zxid,
                    "a read must not see a later write"
                );
            });
        }
    }
}

fn event_for_many_watchers_is_delivered_in_batches_and_in_order(mode: Mode) {
    let count: usize = scaled(5000, 20_000);
    let mut harness = Harness::start(mode, config());
    let mut writer = harness.connect();
    harness.call(&mut writer, OpCode::CREATE, &create("/a", 0));
    let mut watchers: Vec<_> = (0..count).map(|_| harness.connect()).collect();
    for watcher in &mut watchers {
        harness.call(watcher, OpCode::GET_DATA, &read("/a", true));
    }
    harness.send(&mut writer, OpCode::SET_DATA, &set("/a", Bytes::new()));
    within_budget(&mut harness, 50, Harness::fsync);
    assert_eq!(
        harness.received(&mut writer).len(),
        1,
        "the writer must not wait for event delivery"
    );
    let changed = harness.engine.tree().last_zxid();
    let event = Received::Event(3, "/a".to_owned(), changed);
    // If a watcher sends a request while its event is still queued, it receives the event before
    // the reply. The new watch that the request sets must not fire for the same change.
    let (early, late) = (0, count - 1);
    for number in [early, late] {
        let watcher = &mut watchers[number];
        harness.send(watcher, OpCode::GET_DATA, &read("/a", true));
        let received = harness.received(watcher);
        assert_eq!(received[0], event);
        assert_matches!(&received[1..], [Received::Reply(..)]);
    }
    // The event for a later change must not overtake the queued events either.
    harness.send(&mut writer, OpCode::SET_DATA, &set("/a", Bytes::new()));
    let batches = run_until_idle(&mut harness, 50, |_| ());
    assert!(batches >= count / 1000, "{batches}");
    let second_event = Received::Event(3, "/a".to_owned(), Zxid(changed.0 + 1));
    for (number, watcher) in watchers.iter_mut().enumerate() {
        let watched_again = [early, late].contains(&number);
        let expected = if watched_again {
            second_event.clone()
        } else {
            event.clone()
        };
        assert_eq!(harness.received(watcher), [expected], "{number}");
    }
    assert_eq!(harness.engine.watch_count(), 0);
}

fn watches_of_closed_connection_are_removed_in_batches(mode: Mode) {
    let count: usize = scaled(20_000, 100_000);
    let mut harness = Harness::start(mode, config());
    let (mut disconnected, mut other) = (harness.connect(), harness.connect());
    for number in 0..count {
        let path = format!("/item-{number:06}");
        harness.send(&mut disconnected, OpCode::EXISTS, &read(&path, true));
    }
    let last = format!("/item-{:06}", count - 1);
    harness.send(&mut other, OpCode::EXISTS, &read(&last, true));
    harness.received(&mut other);
    assert_eq!(harness.engine.watch_count(), count + 1);
    within_budget(&mut harness, 0, |harness| {
        harness.engine.detach(disconnected.conn)
    });
    harness.call(&mut other, OpCode::CREATE, &create(&last, 0));
    let batches = run_until_idle(&mut harness, 10, |_| ());
    assert_eq!(harness.engine.watch_count(), 0);
    println!("{batches} batches");
}

fn large_set_watches_request_is_batched_and_does_not_block_other_writers(mode: Mode) {
    let count: usize = scaled(20_000, 100_000);
    let mut harness = Harness::start(mode, config());
    let (mut reconnected, mut other) = (harness.connect(), harness.connect());
    let paths: Vec<_> = (0..count).map(|number| format!("/{number:05}")).collect();
    create_all(&mut harness, &mut other, &paths[..10], 0);
    let seen = harness.engine.tree().last_zxid();
    harness.call(&mut other, OpCode::SET_DATA, &set(&paths[0], Bytes::new()));
    let list =
        |range: Range<usize>| Some(paths[range].iter().map(|it| it.as_str().into()).collect());
    let request = SetWatches2 {
        relative_zxid: seen,
        data_watches: list(0..10),
        exist_watches: list(10..paths.len()),
        ..SetWatches2::default()
    };
    let set_watches_xid = within_budget(&mut harness, 2000, |harness| {
        harness.send(&mut reconnected, OpCode::SET_WATCHES2, &request)
    });
    // Another client's write is not blocked. Watches that are restored after the write see its
    // effect.
    let last = paths.last().unwrap();
    harness.send(&mut other, OpCode::CREATE, &create(last, 0));
    within_budget(&mut harness, 300, Harness::fsync);
    assert_eq!(harness.received(&mut other).len(), 1);
    assert!(harness.engine.watch_count() < count / 2);
    // A write from the same client has to wait for setWatches.
    let create_xid = harness.send(&mut reconnected, OpCode::CREATE, &create("/own", 0));
    run_until_idle(&mut harness, 300, |_| ());
    let received = harness.received(&mut reconnected);
    let events = [
        Received::Event(3, paths[0].clone(), Zxid(-1)),
        Received::Event(1, last.clone(), Zxid(-1)),
    ];
    assert_eq!(received[..2], events);
    let [Received::Reply(first, _), Received::Reply(second, _)] = &received[2..] else {
        panic!("{received:?}");
    };
    assert_eq!((first.xid, first.err), (set_watches_xid, ErrorCode::OK));
    assert_eq!((second.xid, second.err), (create_xid, ErrorCode::OK));
    assert_eq!(harness.engine.watch_count(), count - 2);
}

fn connections_paused_by_slow_log_resume_in_batches(mode: Mode) {
    const CONNECTIONS: usize = 5000;
    let mut harness = Harness::start_with(mode, |config| config.global_outstanding_limit = 100);
    let clients: Vec<_> = (0..CONNECTIONS).map(|_| harness.connect()).collect();
    harness.engine.take_dirty(&mut Vec::new());
    // While the log is stalled, the engine accepts one request from every connection. It accepts a
    // second request only from the first few, until the outstanding request limit is reached.
    let frame = frame(1, OpCode::CREATE, &create("/a", 0));
    let (now, wall) = (harness.now(), harness.wall());
    let mut accepted = 0;
    for client in &clients {
        for _ in 0..2 {
            accepted += usize::from(harness.engine.handle_frame(client.conn, &frame, now, wall));
        }
    }
    assert!(
        (CONNECTIONS..CONNECTIONS + 100).contains(&accepted),
        "{accepted}"
    );
    let batches = run_until_idle(&mut harness, 10, |_| ());
    assert!(batches >= CONNECTIONS / 1000, "{batches}");
    let mut dirty = Vec::new();
    harness.engine.take_dirty(&mut dirty);
    assert_eq!(dirty.len(), CONNECTIONS);
    assert!(
        clients
            .iter()
            .all(|client| harness.engine.can_read(client.conn))
    );
}

fn container_sweep_runs_in_batches(mode: Mode) {
    let count: usize = scaled(4000, 20_000);
    let mut harness = Harness::start_with(mode, |config| {
        config.container_check_interval = Duration::from_secs(1);
        config.container_max_per_minute = u32::MAX;
    });
    let mut client = harness.connect_with_timeout(10_000);
    let nodes = harness.engine.tree().node_count();
    let paths: Vec<_> = (0..count)
        .map(|number| format!("/container-{number:06}"))
        .collect();
    create_all(
        &mut harness,
        &mut client,
        &paths,
        CreateMode::Container.flags(),
    );
    // Give every second container a child and delete the child, which makes the container eligible
    // for deletion.
    for path in paths.iter().step_by(2) {
        let child = format!("{path}/child");
        harness.call(&mut client, OpCode::CREATE, &create(&child, 0));
        harness.call(&mut client, OpCode::DELETE, &request::delete(&child, -1));
    }
    harness.skip(1000);
    within_budget(&mut harness, 10, Harness::tick);
    let mut batches = run_until_idle(&mut harness, 10, |_| ());
    // Deletions are rate limited, so the clock has to advance.
    while harness.next_deadline().since(harness.now()) < Duration::from_millis(1) {
        harness.skip(5);
        within_budget(&mut harness, 10, Harness::tick);
        batches += run_until_idle(&mut harness, 10, |_| ());
    }
    assert!(batches >= count / 1000, "{batches}");
    assert_eq!(harness.engine.tree().node_count(), nodes + count / 2);
}

/// Submits `frame` repeatedly until the work budget is spent or the engine stops accepting it.
fn flood(harness: &mut Harness, client: &Client, frame: &Bytes) {
    let budget = Budget::new(harness.engine.work());
    let (now, wall) = (harness.now(), harness.wall());
    while !budget.is_spent(harness.engine.work())
        && harness.engine.handle_frame(client.conn, frame, now, wall)
    {}
}

/// Under a continuous write load, the engine always has durable transactions to apply. It must
/// still deliver watch events and expire sessions.
fn continuous_writes_do_not_starve_events_or_session_expiry(mode: Mode) {
    const WATCHERS: usize = 40;
    const ROUNDS: u64 = 500;
    let mut harness = Harness::start(mode, config());
    let mut writers: Vec<_> = (0..4)
        .map(|_| harness.connect_with_timeout(10_000))
        .collect();
    harness.call(&mut writers[0], OpCode::CREATE, &create("/a", 0));
    harness.call(&mut writers[0], OpCode::CREATE, &create("/b", 0));
    let mut watchers: Vec<_> = (0..WATCHERS)
        .map(|_| harness.connect_with_timeout(10_000))
        .collect();
    for watcher in &mut watchers {
        harness.call(watcher, OpCode::GET_DATA, &read("/a", true));
    }
    let mut silent = harness.connect_with_timeout(200);
    harness.call(&mut silent, OpCode::CREATE, &create("/silent", 1));
    let mut disconnected = harness.connect();
    harness.call(&mut disconnected, OpCode::EXISTS, &read("/nowhere", true));
    harness.engine.detach(disconnected.conn);
    harness.send(&mut writers[0], OpCode::SET_DATA, &set("/a", Bytes::new()));
    let ops = (0..10).map(|_| MultiOp::SetData(set("/b", Bytes::new())));
    let request = frame(1, OpCode::MULTI, &MultiRequest { ops: ops.collect() });
    let mut notified = vec![false; WATCHERS];
    for round in 0..ROUNDS {
        // Simulate a busy server, where a connection thread, the log thread and background work
        // take the engine lock in turn.
        let writer = &writers[round as usize % 4];
        flood(&mut harness, writer, &request);
        harness.fsync();
        if let Some(out) = harness.engine.output(writer.conn) {
            out.clear();
        }
        if harness.engine.has_pending() {
            harness.engine.run_pending(harness.now(), harness.wall());
        }
        harness.skip(5);
        if harness.next_deadline() <= harness.now() {
            harness.tick();
        }
        for (watcher, notified) in watchers.iter_mut().zip(&mut notified) {
            *notified |= !harness.received(watcher).is_empty();
        }
        if notified.iter().all(|notified| *notified) && harness.close_reason(&silent).is_some() {
            return;
        }
    }
    panic!(
        "events or session expiry were starved: {} watchers notified, idle client's close reason \
         {:?}, {} outstanding requests, {} watches",
        notified.iter().filter(|notified| **notified).count(),
        harness.close_reason(&silent),
        harness.engine.outstanding(),
        harness.engine.watch_count(),
    );
}

/// Writes from other clients must still complete while one client sends a write followed by an
/// endless stream of pipelined reads.
fn continuous_reads_do_not_starve_writes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut reader, mut writer) = (harness.connect(), harness.connect());
    harness.call(&mut reader, OpCode::CREATE, &create("/a", 0));
    let data = Bytes::from(vec![0; 100_000]);
    harness.call(&mut reader, OpCode::SET_DATA, &set("/a", data));
    let get = frame(1, OpCode::GET_DATA, &read("/a", false));
    harness.send(&mut reader, OpCode::CREATE, &create("/b", 0));
    harness.send(&mut writer, OpCode::SET_DATA, &set("/", Bytes::new()));
    let mut completed = 0;
    for _ in 0..200 {
        flood(&mut harness, &reader, &get);
        harness.fsync();
        if let Some(out) = harness.engine.output(reader.conn) {
            out.clear();
        }
        harness.engine.run_pending(harness.now(), harness.wall());
        if !harness.received(&mut writer).is_empty() {
            completed += 1;
            harness.send(&mut writer, OpCode::SET_DATA, &set("/", Bytes::new()));
        }
    }
    assert!(completed > 20, "only {completed} writes completed");
}

fn snapshot_serializes_acls_and_nodes_in_bounded_batches(mode: Mode) {
    let count: usize = scaled(4000, 20_000);
    const BATCH_LIMIT: Work = Work {
        items: 400,
        bytes: 128 << 10,
    };
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let paths: Vec<_> = (0..count).map(|number| format!("/{number:06}")).collect();
    create_all(&mut harness, &mut client, &paths, 0);
    let large = Bytes::from(vec![7; 1 << 20]);
    for (number, path) in paths.iter().enumerate().step_by(1000) {
        harness.call(&mut client, OpCode::SET_DATA, &set(path, large.clone()));
        for acl_number in 0..100 {
            let network = format!("10.{}.{acl_number}.0/24", number / 1000);
            let acl = vec![request::acl(Perms::READ, "ip", &network)];
            let acl = request::set_acl(&paths[number + acl_number], Some(acl), -1);
            harness.call(&mut client, OpCode::SET_ACL, &acl);
        }
    }
    let tree = harness.engine.tree();
    let mut cursor = tree.start_snapshot();
    let (mut out, mut batches) = (BytesMut::new(), 0);
    while !tree.snapshot_acls(&mut cursor, BATCH_LIMIT, &mut out) {
        assert!(out.len() as u64 <= BATCH_LIMIT.bytes + 100);
        out.clear();
        batches += 1;
    }
    // The two extra entries are the ACL of `/zookeeper/config` and the deny-all ACL.
    assert_eq!(cursor.acl_count(), count / 10 + 2);
    assert!(batches >= count / 10 / 400, "{batches}");
    let (mut bytes, mut batches) = (0, 0);
    out.clear();
    while !tree.snapshot_nodes(&mut cursor, BATCH_LIMIT, &mut out) {
        assert!(out.len() <= BATCH_LIMIT.bytes as usize + large.len() + 200);
        bytes += out.len();
        out.clear();
        batches += 1;
    }
    assert!(bytes > count / 1000 * large.len());
    // Each child costs two items: one to enqueue it and one to write it.
    assert!(batches >= 2 * count / 400, "{batches}");
}

/// A small request can produce a large transaction, because an `auth` ACL expands to all of the
/// client's identities. Here a few bytes expand to about 60 KB.
fn small_requests_that_produce_large_txns_are_processed_in_batches(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    for number in 0..100 {
        let packet = request::auth("digest", &format!("{number:0600}:password"));
        harness.ok(&mut client, OpCode::AUTH, &packet);
    }
    let request = request::create_private("/a-", CreateMode::PersistentSequential.flags());
    let request = frame(1, OpCode::CREATE, &request);
    within_budget(&mut harness, 100, |harness| {
        flood(harness, &client, &request)
    });
    let records = harness.take_appends();
    let bytes: usize = records.iter().map(|record| record.bytes.len()).sum();
    // A follower only forwards the requests. Its leader expands them in batches of its own.
    assert!(
        records.len() > 1 && (bytes < 2 << 20 || mode == Mode::Follower),
        "{} records totaling {bytes} bytes",
        records.len()
    );
}

/// The transaction that deletes a session's ephemeral nodes must stay within the size limit for a
/// log entry, even if the paths are very long.
fn txn_size_is_bounded_when_closing_session_with_long_ephemeral_paths(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    for node in 0..12 {
        let path = format!("/{node}{}", "x".repeat(300_000));
        harness.ok(&mut client, OpCode::CREATE, &create(&path, 1));
    }
    let before = harness.log.len();
    harness.call(&mut client, OpCode::CLOSE_SESSION, &Request::Empty);
    assert_eq!(harness.engine.tree().ephemeral_count(), 0);
    let longest = harness.log[before..]
        .iter()
        .map(|record| record.bytes.len());
    assert!(longest.max().is_some_and(|longest| longest < 600_000));
}

fn get_ephemerals_scans_only_nodes_matching_prefix(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let paths: Vec<_> = (0..2000).map(|node| format!("/node-{node}")).collect();
    create_all(&mut harness, &mut client, &paths, 1);
    for (prefix, expected) in [("/node-19", 111), ("/none", 0), ("/", 2000)] {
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
