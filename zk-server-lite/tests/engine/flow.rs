//! What waits, and what is cut off, when a client asks for more than it takes: replies wait and requests with them, events
//! cannot, and a client that takes something lives.

use std::collections::VecDeque;

use crate::support::{Client, Harness, Received, config, create};
use bytes::{Bytes, BytesMut};
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::*;
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_server_lite::pipeline::{CloseReason, EngineConfig};

/// Room for three of the replies below, and a bit.
const WINDOW: usize = 100_000;
const DATA: usize = 30_000;

fn harness() -> Harness {
    Harness::new(EngineConfig {
        max_unsent_bytes: WINDOW,
        global_outstanding_limit: 10,
        ..config()
    })
}

fn frame(xid: i32, op: OpCode, body: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    RequestHeader { xid: Xid(xid), op }.encode(&mut out);
    body.encode(&mut out);
    out.freeze()
}

fn get(xid: i32, path: &'static str) -> Bytes {
    let request = PathWatchRequest {
        path: path.into(),
        watch: false,
    };
    frame(xid, OpCode::GET_DATA, &request)
}

fn set(xid: i32, path: &'static str, length: usize) -> Bytes {
    let request = SetDataRequest {
        path: path.into(),
        data: Some(vec![7; length].into()),
        version: -1,
    };
    frame(xid, OpCode::SET_DATA, &request)
}

/// Offers frames as a driver does: the first that is not taken stays, with all behind it.
fn offer(harness: &mut Harness, client: &Client, frames: &mut VecDeque<Bytes>) {
    let (now, wall) = (harness.now(), harness.wall());
    while let Some(next) = frames.front()
        && harness.engine.handle_frame(client.conn, next, now, wall)
    {
        frames.pop_front();
    }
}

/// Xids and sizes of replies that have arrived.
fn replies(harness: &mut Harness, client: &mut Client) -> Vec<(i32, usize)> {
    let received = harness.received(client).into_iter();
    received
        .map(|received| match received {
            Received::Reply(header, body) => {
                assert_eq!(header.err, ErrorCode::OK);
                (header.xid.0, body.len())
            }
            event @ Received::Event(..) => panic!("{event:?}"),
        })
        .collect()
}

#[test]
fn a_burst_that_asks_for_more_than_fits_is_answered_in_full_and_in_order() {
    let mut harness = harness();
    let mut client = harness.connect();
    let made = create("/a", &"x".repeat(DATA), 0);
    assert_eq!(
        harness.code(&mut client, OpCode::CREATE, &made),
        ErrorCode::OK
    );
    // Reads, a write that makes the node small, reads of that.
    let mut frames: VecDeque<_> = (0..50).map(|xid| get(xid, "/a")).collect();
    frames.push_back(set(50, "/a", 1));
    frames.extend((51..100).map(|xid| get(xid, "/a")));
    let mut answered = Vec::new();
    while answered.len() < 100 {
        offer(&mut harness, &client, &mut frames);
        assert!(harness.engine.output(client.conn).unwrap().len() < WINDOW + DATA + 200);
        harness.commit();
        let arrived = replies(&mut harness, &mut client);
        assert!(!arrived.is_empty(), "it goes on once there is room");
        assert!(frames.is_empty() || arrived.len() <= 50);
        answered.extend(arrived);
    }
    for (xid, (answered, length)) in (0..).zip(answered) {
        assert_eq!(answered, xid);
        assert_eq!(
            length > DATA,
            xid < 50,
            "{xid}: each read sees the writes before it"
        );
    }
    assert_eq!(harness.closed(&client), None);
}

#[test]
fn reads_behind_a_write_are_taken_as_far_as_their_replies_will_fit() {
    // The node is small, but will not be when the reads are served, whatever it becomes after that.
    let mut harness = harness();
    let (mut client, mut other) = (harness.connect(), harness.connect());
    assert_eq!(
        harness.code(&mut client, OpCode::CREATE, &create("/a", "", 0)),
        ErrorCode::OK
    );
    let mut frames = VecDeque::from([set(0, "/a", DATA)]);
    offer(&mut harness, &client, &mut frames);
    harness.send(
        &mut other,
        OpCode::SET_DATA,
        &SetDataRequest {
            path: "/a".into(),
            data: None,
            version: -1,
        },
    );
    frames.extend((1..9).map(|xid| get(xid, "/a")));
    frames.push_back(set(9, "/a", 1));
    offer(&mut harness, &client, &mut frames);
    assert_eq!(frames.len(), 5, "three replies fit, and one is over");
    assert!(!harness.engine.can_read(client.conn));
    harness.commit();
    let arrived = replies(&mut harness, &mut client);
    assert_eq!(arrived.len(), 5);
    assert!(arrived[1..].iter().all(|(_, length)| *length > DATA));
    // Nothing is in process any more: the rest comes.
    assert!(harness.engine.can_read(client.conn));
    offer(&mut harness, &client, &mut frames);
    harness.commit();
    assert_eq!(replies(&mut harness, &mut client).len(), 5);

    // Where it is not known how long a reply will be, what follows waits for it.
    let children = PathWatchRequest {
        path: "/".into(),
        watch: false,
    };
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

#[test]
fn a_reply_that_would_be_too_long_is_refused_before_it_is_there() {
    let mut harness = Harness::new(EngineConfig {
        max_unsent_bytes: 200_000,
        max_txn_bytes: 150_000,
        ..config()
    });
    let mut client = harness.connect();
    let made = create("/a", &"x".repeat(60_000), 0);
    assert_eq!(
        harness.code(&mut client, OpCode::CREATE, &made),
        ErrorCode::OK
    );
    let read = |path: &'static str, watch| PathWatchRequest {
        path: path.into(),
        watch,
    };
    let mut ask = |harness: &mut Harness, op, body: &dyn Fn() -> Request<'static>| {
        let before = harness.engine.work();
        let (_, header, body) = harness.call(&mut client, op, &body());
        let written = harness.engine.work().since(before).bytes;
        (header.err, body.len(), written)
    };
    // A few kilobytes that ask for a hundred megabytes.
    for (count, answer) in [(3, ErrorCode::OK), (2200, ErrorCode::MARSHALLING_ERROR)] {
        let ops = vec![MultiOp::GetData(read("/a", false)); count];
        let request = Request::Multi(MultiRequest { ops });
        let (err, _, written) = ask(&mut harness, OpCode::MULTI_READ, &|| request.clone());
        assert_eq!(err, answer, "{count}");
        assert!(written < 300_000, "{written}");
    }
    // A listing is whole or refused, and leaves no watch then. The session's own ephemeral nodes are listed as well.
    let name = "x".repeat(50_000);
    for number in 0..5 {
        let fits = number < 4;
        for (op, body) in [
            (
                OpCode::GET_CHILDREN,
                Request::PathWatch(read("/", number == 4)),
            ),
            (
                OpCode::GET_CHILDREN2,
                Request::PathWatch(read("/", number == 4)),
            ),
            (
                OpCode::GET_EPHEMERALS,
                Request::Path(PathRequest { path: "/".into() }),
            ),
        ] {
            let (err, length, _) = ask(&mut harness, op, &|| body.clone());
            let refused = (ErrorCode::MARSHALLING_ERROR, 0);
            match fits {
                true => assert_eq!(err, ErrorCode::OK, "{op:?} of {number}"),
                false => assert_eq!((err, length), refused, "{op:?} of {number}"),
            }
        }
        let path = format!("/{number}{name}");
        let made = ask(&mut harness, OpCode::CREATE, &|| create(&path, "", 1));
        assert_eq!(made.0, ErrorCode::OK);
    }
    assert_eq!(harness.engine.watch_count(), 0);
}

#[test]
fn only_events_that_nobody_takes_cut_a_client_off() {
    let mut harness = harness();
    let (mut deaf, mut writer) = (harness.connect(), harness.connect());
    let path: &'static str = format!("/{}", "x".repeat(DATA)).leak();
    assert_eq!(
        harness.code(&mut writer, OpCode::CREATE, &create(path, "", 0)),
        ErrorCode::OK
    );
    let made = create("/a", &"x".repeat(DATA), 0);
    assert_eq!(
        harness.code(&mut writer, OpCode::CREATE, &made),
        ErrorCode::OK
    );
    let watch = AddWatchRequest {
        path: path.into(),
        mode: AddWatchMode::PERSISTENT,
    };
    assert_eq!(
        harness.code(&mut deaf, OpCode::ADD_WATCH, &watch),
        ErrorCode::OK
    );
    // Its window is full of replies; that leaves the events theirs.
    let mut frames: VecDeque<_> = (0..50).map(|xid| get(xid, "/a")).collect();
    offer(&mut harness, &deaf, &mut frames);
    assert!(!frames.is_empty());
    for event in 1..=4 {
        assert_eq!(harness.closed(&deaf), None, "{event}");
        let set = SetDataRequest {
            path: path.into(),
            data: None,
            version: -1,
        };
        assert_eq!(
            harness.code(&mut writer, OpCode::SET_DATA, &set),
            ErrorCode::OK
        );
    }
    assert_eq!(harness.closed(&deaf), Some(CloseReason::SlowClient));
    assert!(harness.engine.output(deaf.conn).unwrap().is_empty());
}

#[test]
fn a_client_with_too_much_in_process_is_not_read() {
    let mut harness = harness();
    let (mut busy, mut other) = (harness.connect(), harness.connect());
    for at in 0..11 {
        assert!(harness.engine.can_read(busy.conn), "{at}");
        harness.send(&mut busy, OpCode::CREATE, &create(&format!("/{at}"), "", 0));
    }
    assert!(!harness.engine.can_read(busy.conn));
    // Who has nothing in process is read and served.
    assert!(harness.engine.can_read(other.conn));
    assert_eq!(harness.engine.outstanding(), 11);
    let get = PathWatchRequest {
        path: "/".into(),
        watch: false,
    };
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

/// Whether a session of 1000 ms is there after so many steps of 300 ms, in each of which something happens.
fn outlives(
    harness: &mut Harness,
    client: &Client,
    mut step: impl FnMut(&mut Harness, usize),
) -> bool {
    for number in 0..20 {
        harness.now_ms += 300;
        step(harness, number);
        harness.engine.tick(harness.now(), harness.wall());
    }
    harness.closed(client).is_none()
}

#[test]
fn a_client_whose_output_waits_lives_as_long_as_it_takes_some() {
    // What its peer left in the driver's hands at each step, and whether it lives.
    let steady = |_| 2 * WINDOW;
    let slower = |step: usize| 20 * WINDOW - step;
    // It took some at first, and then no more.
    let at_first = |step: usize| 20 * WINDOW - step.min(3);
    let cases: [fn(usize) -> usize; 3] = [steady, slower, at_first];
    for (number, (left, lives)) in cases.into_iter().zip([false, true, false]).enumerate() {
        let mut harness = harness();
        let client = harness.connect_for(1000);
        let there = outlives(&mut harness, &client, |harness, step| {
            let now = harness.now();
            harness
                .engine
                .set_unsent_bytes(client.conn, left(step), now);
            assert!(!harness.engine.can_read(client.conn));
            let tried_again: Vec<_> = harness.engine.paused_by_output(None).collect();
            assert!(tried_again == [client.conn] || harness.closed(&client).is_some());
        });
        assert_eq!(there, lives, "case {number}");
    }
    // While it is read, its pings are what counts.
    let mut harness = harness();
    let client = harness.connect_for(1000);
    let there = outlives(&mut harness, &client, |harness, step| {
        let now = harness.now();
        harness
            .engine
            .set_unsent_bytes(client.conn, 1000 - step, now);
        assert!(step > 2 || harness.engine.can_read(client.conn));
    });
    assert!(!there);
}

#[test]
fn a_slow_log_ends_no_session_that_waits_for_it_and_keeps_none_that_does_not() {
    let mut harness = harness();
    let (mut waiting, mut dead) = (harness.connect_for(1000), harness.connect_for(1000));
    let mut busy = harness.connect_for(10_000);
    harness.send(&mut dead, OpCode::CREATE, &create("/dead", "", 0));
    for at in 0..12 {
        harness.send(&mut busy, OpCode::CREATE, &create(&format!("/{at}"), "", 0));
    }
    harness.send(&mut waiting, OpCode::CREATE, &create("/waiting", "", 0));
    for client in [&waiting, &dead] {
        assert!(!harness.engine.can_read(client.conn));
    }
    let mut appends = Vec::new();
    harness.engine.take_appends(&mut appends);
    let first = appends
        .iter()
        .find(|append| append.payload.windows(5).any(|part| part == b"/dead"));
    let first = first.unwrap().zxid;
    let there = outlives(&mut harness, &waiting, |harness, step| {
        // The log gets as far as the first of them, and no further. The server stays loaded.
        if step == 5 {
            assert_eq!(harness.closed(&dead), None);
            let now = harness.now();
            harness.engine.on_persisted(first, now);
            let mut dirty = Vec::new();
            harness.engine.take_dirty(&mut dirty);
            assert!(dirty.contains(&dead.conn) && harness.engine.can_read(dead.conn));
            assert!(!harness.engine.can_read(waiting.conn));
        }
    });
    assert!(there, "its pings wait behind its unanswered write");
    assert_eq!(harness.closed(&dead), Some(CloseReason::SessionExpired));
}

/// A connection as a driver has it: it asks again only when the engine says that something changed, or when output was taken.
struct Driven {
    client: Client,
    frames: VecDeque<Bytes>,
    may_read: bool,
    /// The peer's socket is full.
    blocked: bool,
    /// What was taken from the engine while it was not, and is not sent.
    held: usize,
    answered: i32,
    written: i32,
}

impl Driven {
    /// As the driver does for every connection that the engine names.
    fn collect(&mut self, harness: &mut Harness) {
        assert_eq!(harness.closed(&self.client), None);
        if !self.blocked {
            self.take(harness);
        }
        self.may_read = harness.engine.can_read(self.client.conn);
    }

    /// Takes what there is. Replies come in the order of requests, and a read sees what was written before it.
    fn take(&mut self, harness: &mut Harness) {
        let out = harness.engine.output(self.client.conn).unwrap().split();
        let mut unread = out;
        while let Some(frame) = FrameDecoder::new(1 << 24).decode(&mut unread).unwrap() {
            let mut reader = Reader::new(&frame, "reply");
            let header = ReplyHeader::decode(&mut reader).unwrap();
            assert_eq!((header.xid.0, header.err), (self.answered, ErrorCode::OK));
            self.answered += 1;
            match frame.len() {
                // A write: its Stat.
                84 => self.written = header.xid.0,
                _ => {
                    let data = reader.buffer("data").unwrap().unwrap();
                    let written = data[..4].try_into().map(i32::from_be_bytes).unwrap();
                    assert_eq!(written, self.written, "read {}", header.xid.0);
                }
            }
        }
    }
}

#[test]
fn however_peers_and_the_log_stall_every_request_is_answered_in_order() {
    const REQUESTS: i32 = 300;
    for seed in 0..testkit::scaled(30, 200) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut harness = Harness::new(EngineConfig {
            max_unsent_bytes: 20_000,
            global_outstanding_limit: random.usize(3..40),
            ..config()
        });
        let mut driven: Vec<_> = (0..3)
            .map(|number| {
                let path: &'static str = ["/0", "/1", "/2"][number];
                let mut client = harness.connect();
                let made = create(path, "\0\0\0\0", 0);
                assert_eq!(
                    harness.code(&mut client, OpCode::CREATE, &made),
                    ErrorCode::OK
                );
                let request = |xid: i32| {
                    if random.u8(..) < 200 {
                        return get(xid, path);
                    }
                    let mut data = xid.to_be_bytes().to_vec();
                    data.resize(random.usize(4..9000), 0);
                    let set = SetDataRequest {
                        path: path.into(),
                        data: Some(data.into()),
                        version: -1,
                    };
                    frame(xid, OpCode::SET_DATA, &set)
                };
                Driven {
                    client,
                    frames: (0..REQUESTS).map(request).collect(),
                    may_read: true,
                    blocked: false,
                    held: 0,
                    answered: 0,
                    written: 0,
                }
            })
            .collect();
        let (mut safe, mut appends, mut dirty) = (None, Vec::new(), Vec::new());
        harness.engine.take_dirty(&mut dirty);
        dirty.clear();
        let mut calm = 0;
        // In the end nothing stalls any more, and all comes to rest.
        for step in 0.. {
            assert!(step < 200_000, "seed {seed} never ends");
            let stalls = step < 3000;
            let one = random.usize(0..3);
            let (now, wall) = (harness.now(), harness.wall());
            let before = driven.iter().map(|one| one.answered).sum::<i32>();
            match random.u8(0..6) {
                0 | 1 if driven[one].may_read => {
                    let one = &mut driven[one];
                    for _ in 0..random.usize(1..60) {
                        if one.frames.front().is_none_or(|next| {
                            !harness
                                .engine
                                .handle_frame(one.client.conn, next, now, wall)
                        }) {
                            break;
                        }
                        one.frames.pop_front();
                    }
                    one.collect(&mut harness);
                }
                2 if stalls || driven[one].blocked => {
                    let one = &mut driven[one];
                    one.blocked = stalls && random.bool();
                    one.held = if one.blocked {
                        random.usize(0..40_000)
                    } else {
                        0
                    };
                    harness
                        .engine
                        .set_unsent_bytes(one.client.conn, one.held, now);
                    one.collect(&mut harness);
                }
                3 => {
                    harness.engine.take_appends(&mut appends);
                    let count = if stalls {
                        random.usize(0..=appends.len())
                    } else {
                        appends.len()
                    };
                    if let Some(last) = appends.drain(..count).last() {
                        safe = Some(last.zxid);
                    }
                }
                4 => {
                    if let Some(safe) = safe.take() {
                        harness.engine.on_persisted(safe, now);
                    }
                }
                _ => harness.engine.run_pending(now, wall),
            }
            harness.engine.take_dirty(&mut dirty);
            for conn in dirty.drain(..) {
                let one = driven.iter_mut().find(|one| one.client.conn == conn);
                one.unwrap().collect(&mut harness);
            }
            let after = driven.iter().map(|one| one.answered).sum::<i32>();
            calm = if stalls || after > before {
                0
            } else {
                calm + 1
            };
            if calm > 200 {
                break;
            }
        }
        for one in &driven {
            assert_eq!(
                one.answered,
                REQUESTS,
                "seed {seed}: {} wait",
                one.frames.len()
            );
        }
    }
}
