//! Measures the worst-case latency of an engine call for each operation that runs in chunks.
//!
//! An engine call blocks all other clients until it returns.
//!
//! `cargo bench -p zk-server-lite --bench chunk_latency`

#![expect(clippy::unwrap_used, reason = "a benchmark may panic on failure")]

use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::session::{
    ConnectRequest, CreateRequest, MultiOp, MultiRequest, PathWatchRequest, RequestHeader,
    SetDataRequest, SetWatches2,
};
use zk_proto::{Acl, OpCode, Xid, Zxid};
use zk_server_lite::engine::{Command, ConnId, Database, Engine, EngineConfig, PeerEvent};
use zk_server_lite::state::Time;

/// An engine wrapper that records the duration of each call.
struct TimedEngine {
    engine: Engine,
    now: Time,
    durations: Vec<Duration>,
}

impl TimedEngine {
    fn new() -> Self {
        let config = EngineConfig {
            min_session_timeout: 1000,
            max_session_timeout: 1 << 30,
            ..EngineConfig::default()
        };
        Self {
            engine: Engine::new(config, Database::empty(false), Time::default()),
            now: Time::default(),
            durations: Vec::new(),
        }
    }

    fn timed<T>(&mut self, call: impl FnOnce(&mut Engine, Time) -> T) -> T {
        let start = Instant::now();
        let result = call(&mut self.engine, self.now);
        self.durations.push(start.elapsed());
        result
    }

    fn request(&mut self, conn: u64, op: OpCode, body: &impl Encode) {
        let mut frame = BytesMut::new();
        RequestHeader { xid: Xid(1), op }.encode(&mut frame);
        body.encode(&mut frame);
        let frame = frame.freeze();
        assert!(self.timed(|engine, now| engine.handle_frame(ConnId(conn), &frame, now, 0)));
    }

    fn connect(&mut self, conn: u64, timeout: i32) {
        let mut handshake = BytesMut::new();
        ConnectRequest {
            timeout,
            ..ConnectRequest::default()
        }
        .encode(&mut handshake);
        self.engine
            .attach(ConnId(conn), [127, 0, 0, 1].into(), self.now);
        let handshake = handshake.freeze();
        assert!(
            self.engine
                .handle_frame(ConnId(conn), &handshake, self.now, 0)
        );
        self.drain();
    }

    /// Runs all pending work to completion. Transactions are marked as persisted immediately, as in
    /// an in-memory server.
    fn drain(&mut self) {
        let mut commands = Vec::new();
        loop {
            self.engine.take_commands(&mut commands);
            if let Some(Command::Write(ticket, _)) = commands.drain(..).next_back() {
                self.timed(|engine, now| {
                    engine.on_peer_event(PeerEvent::Persisted(ticket), now, 0)
                });
            } else if self.engine.has_pending() {
                self.timed(|engine, now| engine.run_pending(now, 0));
            } else {
                break;
            }
        }
        let mut dirty = Vec::new();
        self.engine.take_dirty(&mut dirty);
        for conn in dirty {
            if let Some(out) = self.engine.output(conn) {
                out.clear();
            }
        }
    }

    /// Runs `work` and any follow-up work, then prints the call durations.
    fn measure(&mut self, label: &str, work: impl FnOnce(&mut Self)) {
        self.durations.clear();
        work(self);
        self.drain();
        self.durations.sort_unstable();
        let total: Duration = self.durations.iter().sum();
        let count = self.durations.len();
        println!(
            "{label:<58} {total:>10.1?} in {count:>6} calls, median {:>8.1?}, longest {:>8.1?}",
            self.durations[count / 2],
            self.durations[count - 1]
        );
    }
}

fn create(path: &str, flags: i32) -> CreateRequest<'_> {
    CreateRequest {
        path: path.into(),
        data: Some(Bytes::from_static(&[7; 100])),
        acl: Some(vec![Acl::open_unsafe()]),
        flags,
    }
}

fn watch_request(path: &str) -> PathWatchRequest<'_> {
    PathWatchRequest {
        path: path.into(),
        watch: true,
    }
}

fn main() {
    let mut server = TimedEngine::new();
    for number in 1..=15_000 {
        server.connect(number, 10_000);
        let paths: Vec<_> = (0..10)
            .map(|index| format!("/{number:06}-{index}"))
            .collect();
        let ops = paths.iter().map(|path| MultiOp::Create(create(path, 1)));
        let request = MultiRequest { ops: ops.collect() };
        server.request(number, OpCode::MULTI, &request);
        server.drain();
    }
    server.measure(
        "expire 15,000 sessions with 10 ephemeral nodes each",
        |server| {
            server.now = server.engine.next_deadline().unwrap();
            server.timed(|engine, now| engine.tick(now, 0));
        },
    );

    let mut server = TimedEngine::new();
    server.connect(1, 1 << 30);
    server.request(1, OpCode::CREATE, &create("/a", 0));
    server.drain();
    for number in 2..=50_001 {
        server.connect(number, 1 << 30);
        server.request(number, OpCode::GET_DATA, &watch_request("/a"));
        server.drain();
    }
    server.measure("update a node watched by 50,000 clients", |server| {
        let set = SetDataRequest {
            path: "/a".into(),
            data: None,
            version: -1,
        };
        server.request(1, OpCode::SET_DATA, &set);
    });

    let paths: Vec<_> = (0..1_000_000).map(|index| format!("/{index:07}")).collect();
    server.measure("re-register 1M watches, 50,000 per request", |server| {
        for paths in paths.chunks(50_000) {
            let paths = paths.iter().map(|path| path.as_str().into());
            let request = SetWatches2 {
                relative_zxid: Zxid(0),
                exist_watches: Some(paths.collect()),
                ..SetWatches2::default()
            };
            server.request(1, OpCode::SET_WATCHES2, &request);
            server.drain();
        }
    });
    server.measure("close the connection that holds 1M watches", |server| {
        server.timed(|engine, _| engine.detach(ConnId(1)));
    });

    server.connect(1 << 20, 1 << 30);
    server.measure("create 4M nodes, one per request", |server| {
        for number in 0..4_000_000 {
            let path = format!("/{number:07}");
            server.request(1 << 20, OpCode::CREATE, &create(&path, 0));
            server.drain();
        }
    });

    println!("\nWork that is not split into chunks:");
    server.measure("list 4M children", |server| {
        server.request(1 << 20, OpCode::GET_CHILDREN, &watch_request("/"));
    });
    let mut server = TimedEngine::new();
    server.connect(1, 1 << 30);
    let paths: Vec<_> = (0..1_000_000).map(|index| format!("/{index:06}")).collect();
    server.measure(
        "create 1M ephemeral nodes, 4,000 per transaction",
        |server| {
            for paths in paths.chunks(4000) {
                let ops = paths.iter().map(|path| MultiOp::Create(create(path, 1)));
                let request = MultiRequest { ops: ops.collect() };
                server.request(1, OpCode::MULTI, &request);
                server.drain();
            }
        },
    );
    server.measure(
        "expire the session that owns 1M ephemeral nodes",
        |server| {
            let session = server.engine.sessions().next().unwrap().0;
            server.timed(|engine, now| engine.expire_session(session, 0, now));
        },
    );
}
