//! Flow control tests for clients that send requests faster than they read the replies.
//!
//! Unsent replies apply backpressure to requests. Watch events cannot be throttled, so too many
//! unsent events close the connection. A client that keeps reading, however slowly, keeps its
//! session.

use std::collections::VecDeque;

use bytes::Bytes;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::*;
use zk_proto::{ErrorCode, OpCode};
use zk_server_lite::engine::CloseReason;

use super::support::{Client, Harness, create, frame};
use crate::modes::{Mode, in_every_mode};
use crate::request;

in_every_mode! {
    replies_arrive_in_order_when_burst_exceeds_output_limit,
    reads_after_pending_write_are_throttled_by_output_limit,
    oversized_reply_is_rejected_before_it_is_fully_built,
    unread_events_disconnect_slow_client_but_unread_replies_do_not,
    outstanding_limit_pauses_only_clients_with_requests_in_flight,
    throttled_client_keeps_its_session_while_it_reads_replies,
    session_expiry_is_deferred_only_while_client_is_throttled_by_slow_log,
    all_replies_arrive_in_order_despite_socket_and_log_stalls #[ignore = "slow"],
}

/// The maximum number of unsent bytes per connection.
///
/// The limit is large enough for three replies of [`DATA_BYTES`] each, but not for four.
const WINDOW_BYTES: usize = 100_000;
const DATA_BYTES: usize = 30_000;

fn harness(mode: Mode) -> Harness {
    Harness::start_with(mode, |config| {
        config.max_unsent_bytes = WINDOW_BYTES;
        config.global_outstanding_limit = 10;
    })
}

fn get(xid: i32, path: &str) -> Bytes {
    frame(xid, OpCode::GET_DATA, &request::read(path, false))
}

fn set(xid: i32, path: &'static str, length: usize) -> Bytes {
    let request = request::set_data(path, Some(vec![7; length].into()), -1);
    frame(xid, OpCode::SET_DATA, &request)
}

/// Submits frames to the engine until it refuses one, as the server's I/O driver does.
fn offer(harness: &mut Harness, client: &Client, frames: &mut VecDeque<Bytes>) {
    let (now, wall) = (harness.now(), harness.wall());
    while let Some(next) = frames.front()
        && harness.engine.handle_frame(client.conn, next, now, wall)
    {
        frames.pop_front();
    }
}

/// Returns the xid and body length of each reply received since the last call.
fn replies(harness: &mut Harness, client: &mut Client) -> Vec<(i32, usize)> {
    let summary = |(header, body): (ReplyHeader, Bytes)| {
        assert_eq!(header.err, ErrorCode::OK);
        (header.xid.0, body.len())
    };
    harness.replies(client).into_iter().map(summary).collect()
}

fn replies_arrive_in_order_when_burst_exceeds_output_limit(mode: Mode) {
    let mut harness = harness(mode);
    let mut client = harness.connect();
    harness.create(&mut client, "/a", &"x".repeat(DATA_BYTES), 0);
    // Queue 50 reads of the large node, then a write that shrinks the node, then more reads.
    let mut frames: VecDeque<_> = (0..50).map(|xid| get(xid, "/a")).collect();
    frames.push_back(set(50, "/a", 1));
    frames.extend((51..100).map(|xid| get(xid, "/a")));
    let mut all_replies = Vec::new();
    while all_replies.len() < 100 {
        offer(&mut harness, &client, &mut frames);
        assert!(
            harness.engine.output(client.conn).unwrap().len() < WINDOW_BYTES + DATA_BYTES + 200
        );
        harness.commit();
        let arrived = replies(&mut harness, &mut client);
        assert!(
            !arrived.is_empty(),
            "processing must resume once the output is drained"
        );
        assert!(frames.is_empty() || arrived.len() <= 50);
        all_replies.extend(arrived);
    }
    for (xid, (reply_xid, length)) in (0..).zip(all_replies) {
        assert_eq!(reply_xid, xid);
        assert_eq!(
            length > DATA_BYTES,
            xid < 50,
            "{xid}: a read must see exactly the writes that precede it"
        );
    }
    assert_eq!(harness.close_reason(&client), None);
}

fn reads_after_pending_write_are_throttled_by_output_limit(mode: Mode) {
    // The node is empty now, but a pending write makes it large before the reads run. A later write
    // shrinks it again, but the reads do not see that write.
    let mut harness = harness(mode);
    let (mut client, mut other) = (harness.connect(), harness.connect());
    harness.create(&mut client, "/a", "", 0);
    let mut frames = VecDeque::from([set(0, "/a", DATA_BYTES)]);
    offer(&mut harness, &client, &mut frames);
    harness.send(
        &mut other,
        OpCode::SET_DATA,
        &request::set_data("/a", None, -1),
    );
    frames.extend((1..9).map(|xid| get(xid, "/a")));
    frames.push_back(set(9, "/a", 1));
    offer(&mut harness, &client, &mut frames);
    assert_eq!(
        frames.len(),
        5,
        "the engine should accept three reads whose replies fit within the limit, plus one more"
    );
    assert!(!harness.engine.can_read(client.conn));
    harness.commit();
    let arrived = replies(&mut harness, &mut client);
    assert_eq!(arrived.len(), 5);
    assert!(arrived[1..].iter().all(|(_, length)| *length > DATA_BYTES));
    // With nothing left in flight, the remaining requests are accepted.
    assert!(harness.engine.can_read(client.conn));
    offer(&mut harness, &client, &mut frames);
    harness.commit();
    assert_eq!(replies(&mut harness, &mut client).len(), 5);

    // If the size of a reply cannot be predicted, later requests wait for that reply.
    let children = request::read("/", false);
    frames.extend([
        set(0, "/a", 1),
        frame(1, OpCode::GET_CHILDREN, &children),
        get(2, "/a"),
    ]);
    offer(&mut harness, &client, &mut frames);
    assert_eq!(frames.len(), 1);
    harness.commit();
    offer(&mut harness, &client, &mut frames);
    let xids: Vec<_> = replies(&mut harness, &mut client)
        .iter()
        .map(|(xid, _)| *xid)
        .collect();
    assert_eq!(xids, [0, 1, 2]);
}

fn oversized_reply_is_rejected_before_it_is_fully_built(mode: Mode) {
    let mut harness = Harness::start_with(mode, |config| {
        config.max_unsent_bytes = 200_000;
        config.max_txn_bytes = 150_000;
        config.multi_read_max_ops = 0;
    });
    let mut client = harness.connect();
    harness.create(&mut client, "/a", &"x".repeat(60_000), 0);

    let mut call = |harness: &mut Harness, op, body: &Request<'static>| {
        let before = harness.engine.work();
        let (_, header, body) = harness.call(&mut client, op, body);
        let written = harness.engine.work().since(before).bytes;
        (header.err, body.len(), written)
    };
    // A request of about 35 KB whose reply would exceed 100 MB.
    for (count, expected) in [(3, ErrorCode::OK), (2200, ErrorCode::MARSHALLING_ERROR)] {
        let ops = vec![MultiOp::GetData(request::read("/a", false)); count];
        let request = Request::Multi(MultiRequest { ops });
        let (err, _, written) = call(&mut harness, OpCode::MULTI_READ, &request);
        assert_eq!(err, expected, "{count}");
        assert!(written < 300_000, "{written}");
    }
    // A getChildren reply is never truncated. If it is too large, the request fails and sets no
    // watch. The same limit applies to getEphemerals.
    let name = "x".repeat(50_000);
    for number in 0..5 {
        let fits = number < 4;
        let list = Request::PathWatch(request::read("/", number == 4));
        let root = Request::Path(PathRequest { path: "/".into() });
        for (op, body) in [
            (OpCode::GET_CHILDREN, list.clone()),
            (OpCode::GET_CHILDREN2, list),
            (OpCode::GET_EPHEMERALS, root),
        ] {
            let (err, length, _) = call(&mut harness, op, &body);
            let rejected = (ErrorCode::MARSHALLING_ERROR, 0);
            match fits {
                true => assert_eq!(err, ErrorCode::OK, "{op:?} with {number} nodes"),
                false => assert_eq!((err, length), rejected, "{op:?} with {number} nodes"),
            }
        }
        let path = format!("/{number}{name}");
        let result = call(&mut harness, OpCode::CREATE, &create(&path, "", 1));
        assert_eq!(result.0, ErrorCode::OK);
    }
    assert_eq!(harness.engine.watch_count(), 0);
}

fn unread_events_disconnect_slow_client_but_unread_replies_do_not(mode: Mode) {
    let mut harness = harness(mode);
    let (mut slow, mut writer) = (harness.connect(), harness.connect());
    let path: &'static str = format!("/{}", "x".repeat(DATA_BYTES)).leak();
    harness.create(&mut writer, path, "", 0);
    harness.create(&mut writer, "/a", &"x".repeat(DATA_BYTES), 0);
    let watch = request::add_watch(path, AddWatchMode::PERSISTENT);
    harness.ok(&mut slow, OpCode::ADD_WATCH, &watch);
    // Fill the output buffer with replies. Watch events have a separate limit.
    let mut frames: VecDeque<_> = (0..50).map(|xid| get(xid, "/a")).collect();
    offer(&mut harness, &slow, &mut frames);
    assert!(!frames.is_empty());
    for event in 1..=4 {
        assert_eq!(harness.close_reason(&slow), None, "{event}");
        let set = request::set_data(path, None, -1);
        harness.ok(&mut writer, OpCode::SET_DATA, &set);
    }
    assert_eq!(harness.close_reason(&slow), Some(CloseReason::SlowClient));
    assert!(harness.engine.output(slow.conn).unwrap().is_empty());
}

fn outstanding_limit_pauses_only_clients_with_requests_in_flight(mode: Mode) {
    let mut harness = harness(mode);
    let (mut busy, mut other) = (harness.connect(), harness.connect());
    for index in 0..11 {
        assert!(harness.engine.can_read(busy.conn), "{index}");
        harness.send_create(&mut busy, &format!("/{index}"), 0);
    }
    assert!(!harness.engine.can_read(busy.conn));
    // The server still reads from and serves a connection that has no requests in flight.
    assert!(harness.engine.can_read(other.conn));
    assert_eq!(harness.engine.pending_requests(), 11);
    let get = request::read("/", false);
    harness.send(&mut other, OpCode::GET_DATA, &get);
    assert_eq!(harness.received(&mut other).len(), 1);
    let mut dirty = Vec::new();
    harness.engine.take_dirty(&mut dirty);
    dirty.clear();
    harness.commit();
    harness.engine.take_dirty(&mut dirty);
    assert!(dirty.contains(&busy.conn) && harness.engine.can_read(busy.conn));
    assert_eq!(harness.received(&mut busy).len(), 11);
}

/// Returns whether the client is still connected after six seconds of simulated time.
///
/// The clock advances in increments of 300 ms, and `step` is called after each increment.
fn survives(
    harness: &mut Harness,
    client: &Client,
    mut step: impl FnMut(&mut Harness, usize),
) -> bool {
    for number in 0..20 {
        harness.skip(300);
        step(harness, number);
        harness.tick();
    }
    harness.close_reason(client).is_none()
}

fn throttled_client_keeps_its_session_while_it_reads_replies(mode: Mode) {
    // Each closure maps a step number to the number of bytes that are still unsent at that step.
    let never_reads = |_| 2 * WINDOW_BYTES;
    let reads_slowly = |step: usize| 20 * WINDOW_BYTES - step;
    // This client reads a little at first and then stops.
    let stops_reading = |step: usize| 20 * WINDOW_BYTES - step.min(3);
    let cases: [fn(usize) -> usize; 3] = [never_reads, reads_slowly, stops_reading];
    for (number, (unsent, expected)) in cases.into_iter().zip([false, true, false]).enumerate() {
        let mut harness = harness(mode);
        let client = harness.connect_with_timeout(1000);
        let survived = survives(&mut harness, &client, |harness, step| {
            let now = harness.now();
            harness
                .engine
                .set_unsent_bytes(client.conn, unsent(step), now);
            assert!(!harness.engine.can_read(client.conn));
            harness.commit();
            let paused: Vec<_> = harness.engine.paused_by_output(None).collect();
            assert!(paused == [client.conn] || harness.close_reason(&client).is_some());
        });
        assert_eq!(survived, expected, "case {number}");
    }
    // If the connection is not paused, reading replies does not keep the session alive. The client
    // must send pings.
    let mut harness = harness(mode);
    let client = harness.connect_with_timeout(1000);
    let survived = survives(&mut harness, &client, |harness, step| {
        let now = harness.now();
        harness
            .engine
            .set_unsent_bytes(client.conn, 1000 - step, now);
        assert!(step > 2 || harness.engine.can_read(client.conn));
        harness.commit();
    });
    assert!(!survived);
}

fn session_expiry_is_deferred_only_while_client_is_throttled_by_slow_log(mode: Mode) {
    let mut harness = harness(mode);
    let (mut waiting, mut dead) = (
        harness.connect_with_timeout(1000),
        harness.connect_with_timeout(1000),
    );
    let mut busy = harness.connect_with_timeout(10_000);
    harness.send_create(&mut dead, "/dead", 0);
    for index in 0..12 {
        harness.send_create(&mut busy, &format!("/{index}"), 0);
    }
    harness.send_create(&mut waiting, "/waiting", 0);
    for client in [&waiting, &dead] {
        assert!(!harness.engine.can_read(client.conn));
    }
    let appends = harness.take_appends();
    let first = appends
        .iter()
        .find(|append| append.bytes.windows(5).any(|part| part == b"/dead"));
    let first = first.unwrap().zxid;
    let survived = survives(&mut harness, &waiting, |harness, step| {
        // Persist only the write from the `dead` client, so that the server stays over its
        // outstanding request limit.
        if step == 5 {
            assert_eq!(harness.close_reason(&dead), None);
            harness.persist_up_to(first);
            let mut dirty = Vec::new();
            harness.engine.take_dirty(&mut dirty);
            assert!(dirty.contains(&dead.conn) && harness.engine.can_read(dead.conn));
            assert!(!harness.engine.can_read(waiting.conn));
        }
    });
    // A follower learns of an expiry only when it commits.
    harness.commit();
    assert!(
        survived && harness.close_reason(&waiting).is_none(),
        "a session must survive while its pings are queued after a pending write"
    );
    assert_eq!(
        harness.close_reason(&dead),
        Some(CloseReason::SessionExpired)
    );
}

/// The per-connection state of a simulated I/O driver.
///
/// Like the real driver, it polls a connection only when the engine marks the connection as dirty
/// or when the connection's output has been drained.
struct DriverConn {
    client: Client,
    frames: VecDeque<Bytes>,
    can_read: bool,
    /// Whether the socket's send buffer is full.
    blocked: bool,
    /// The number of bytes taken from the engine but not yet sent.
    unsent: usize,
    next_xid: i32,
    last_write_xid: i32,
}

impl DriverConn {
    /// Sends any pending output unless the socket is blocked, then updates `can_read`.
    ///
    /// The real driver does the same when the engine marks a connection as dirty.
    fn service(&mut self, harness: &mut Harness) {
        assert_eq!(harness.close_reason(&self.client), None);
        if !self.blocked {
            self.drain_output(harness);
        }
        self.can_read = harness.engine.can_read(self.client.conn);
    }

    /// Drains the output, checking that replies are in request order and that each read sees the
    /// preceding write.
    fn drain_output(&mut self, harness: &mut Harness) {
        let out = harness.engine.output(self.client.conn).unwrap().split();
        let mut unread = out;
        while let Some(frame) = FrameDecoder::new(1 << 24).decode(&mut unread).unwrap() {
            let mut reader = Reader::new(&frame, "reply");
            let header = ReplyHeader::decode(&mut reader).unwrap();
            assert_eq!((header.xid.0, header.err), (self.next_xid, ErrorCode::OK));
            self.next_xid += 1;
            match frame.len() {
                // A setData reply consists of a header and a `Stat`.
                84 => self.last_write_xid = header.xid.0,
                _ => {
                    let data = reader.buffer("data").unwrap().unwrap();
                    let seen_write_xid = data[..4].try_into().map(i32::from_be_bytes).unwrap();
                    assert_eq!(seen_write_xid, self.last_write_xid, "read {}", header.xid.0);
                }
            }
        }
    }
}

fn all_replies_arrive_in_order_despite_socket_and_log_stalls(mode: Mode) {
    const REQUESTS: i32 = 300;
    for seed in 0..testkit::scaled(10, 200) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut harness = Harness::start_with(mode, |config| {
            config.max_unsent_bytes = 20_000;
            config.global_outstanding_limit = rng.usize(3..40);
        });
        let mut conns: Vec<_> = (0..3)
            .map(|number| {
                let path: &'static str = ["/0", "/1", "/2"][number];
                let mut client = harness.connect();
                harness.create(&mut client, path, "\0\0\0\0", 0);
                let request = |xid: i32| {
                    if rng.u8(..) < 200 {
                        return get(xid, path);
                    }
                    let mut data = xid.to_be_bytes().to_vec();
                    data.resize(rng.usize(4..9000), 0);
                    let set = request::set_data(path, Some(data.into()), -1);
                    frame(xid, OpCode::SET_DATA, &set)
                };
                DriverConn {
                    client,
                    frames: (0..REQUESTS).map(request).collect(),
                    can_read: true,
                    blocked: false,
                    unsent: 0,
                    next_xid: 0,
                    last_write_xid: 0,
                }
            })
            .collect();
        let (mut durable, mut appends, mut dirty) = (None, Vec::new(), Vec::new());
        harness.engine.take_dirty(&mut dirty);
        dirty.clear();
        let mut idle_steps = 0;
        // Stalls stop after 3000 steps. The loop ends once no more replies arrive.
        for step in 0.. {
            assert!(step < 200_000, "seed {seed} did not terminate");
            let stalling = step < 3000;
            let index = rng.usize(0..3);
            let (now, wall) = (harness.now(), harness.wall());
            let before = conns.iter().map(|state| state.next_xid).sum::<i32>();
            match rng.u8(0..6) {
                0 | 1 if conns[index].can_read => {
                    let state = &mut conns[index];
                    for _ in 0..rng.usize(1..60) {
                        if state.frames.front().is_none_or(|next| {
                            !harness
                                .engine
                                .handle_frame(state.client.conn, next, now, wall)
                        }) {
                            break;
                        }
                        state.frames.pop_front();
                    }
                    state.service(&mut harness);
                }
                2 if stalling || conns[index].blocked => {
                    let state = &mut conns[index];
                    state.blocked = stalling && rng.bool();
                    state.unsent = if state.blocked {
                        rng.usize(0..40_000)
                    } else {
                        0
                    };
                    harness
                        .engine
                        .set_unsent_bytes(state.client.conn, state.unsent, now);
                    state.service(&mut harness);
                }
                3 => {
                    appends.extend(harness.take_appends());
                    let count = if stalling {
                        rng.usize(0..=appends.len())
                    } else {
                        appends.len()
                    };
                    if let Some(last) = appends.drain(..count).last() {
                        durable = Some(last.zxid);
                    }
                }
                4 => {
                    if let Some(durable) = durable.take() {
                        harness.persist_up_to(durable);
                    }
                }
                _ => harness.engine.run_pending(now, wall),
            }
            harness.engine.take_dirty(&mut dirty);
            for conn in dirty.drain(..) {
                let state = conns.iter_mut().find(|state| state.client.conn == conn);
                state.unwrap().service(&mut harness);
            }
            let after = conns.iter().map(|state| state.next_xid).sum::<i32>();
            idle_steps = if stalling || after > before {
                0
            } else {
                idle_steps + 1
            };
            if idle_steps > 200 {
                break;
            }
        }
        for state in &conns {
            assert_eq!(
                state.next_xid,
                REQUESTS,
                "seed {seed}: {} requests were never accepted",
                state.frames.len()
            );
        }
    }
}
