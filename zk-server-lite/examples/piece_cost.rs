//! How long one piece of the engine's work takes, which is how long everybody else waits: the longest call of each kind of
//! work that is done in pieces. `cargo run --release -p zk-server-lite --example piece_cost`

#![expect(
    clippy::unwrap_used,
    reason = "a measurement reads the clock and may stop"
)]

use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::session::{
    ConnectRequest, CreateRequest, MultiOp, MultiRequest, PathWatchRequest, RequestHeader,
    SetDataRequest, SetWatches2,
};
use zk_proto::{Acl, OpCode, Xid, Zxid};
use zk_server_lite::pipeline::{ConnId, Database, Engine, EngineConfig};
use zk_server_lite::time::Time;

/// An engine, and the durations of its calls.
struct Clocked {
    engine: Engine,
    now: Time,
    calls: Vec<Duration>,
}

impl Clocked {
    fn new() -> Self {
        let config = EngineConfig {
            min_session_timeout: 1000,
            max_session_timeout: 1 << 30,
            ..EngineConfig::default()
        };
        Self {
            engine: Engine::new(config, Database::empty(false), Time::default()),
            now: Time::default(),
            calls: Vec::new(),
        }
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Engine, Time) -> T) -> T {
        let begun = Instant::now();
        let result = call(&mut self.engine, self.now);
        self.calls.push(begun.elapsed());
        result
    }

    fn request(&mut self, conn: u64, op: OpCode, body: &impl Encode) {
        let mut frame = BytesMut::new();
        RequestHeader { xid: Xid(1), op }.encode(&mut frame);
        body.encode(&mut frame);
        let frame = frame.freeze();
        assert!(self.call(|engine, now| engine.handle_frame(ConnId(conn), &frame, now, 0)));
    }

    fn connect(&mut self, conn: u64, timeout: i32) {
        let mut hello = BytesMut::new();
        ConnectRequest {
            timeout,
            ..ConnectRequest::default()
        }
        .encode(&mut hello);
        self.engine
            .attach(ConnId(conn), [127, 0, 0, 1].into(), self.now);
        let hello = hello.freeze();
        assert!(self.engine.handle_frame(ConnId(conn), &hello, self.now, 0));
        self.finish();
    }

    /// Everything that follows, as a server in memory does it.
    fn finish(&mut self) {
        let mut appends = Vec::new();
        loop {
            self.engine.take_appends(&mut appends);
            if let Some(last) = appends.last() {
                let zxid = last.zxid;
                self.call(|engine, now| engine.on_persisted(zxid, now));
                appends.clear();
            } else if self.engine.has_pending() {
                self.call(|engine, now| engine.run_pending(now, 0));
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

    /// Measures what is done from here on.
    fn measure(&mut self, what: &str, work: impl FnOnce(&mut Self)) {
        self.calls.clear();
        work(self);
        self.finish();
        self.calls.sort_unstable();
        let total: Duration = self.calls.iter().sum();
        let count = self.calls.len();
        println!(
            "{what:<58} {total:>10.1?} in {count:>6} calls, median {:>8.1?}, longest {:>8.1?}",
            self.calls[count / 2],
            self.calls[count - 1]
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

fn read(path: &str) -> PathWatchRequest<'_> {
    PathWatchRequest {
        path: path.into(),
        watch: true,
    }
}

fn main() {
    let mut server = Clocked::new();
    for number in 1..=15_000 {
        server.connect(number, 10_000);
        let paths: Vec<_> = (0..10).map(|at| format!("/{number:06}-{at}")).collect();
        let ops = paths.iter().map(|path| MultiOp::Create(create(path, 1)));
        let request = MultiRequest { ops: ops.collect() };
        server.request(number, OpCode::MULTI, &request);
        server.finish();
    }
    server.measure(
        "15,000 sessions with 10 ephemeral nodes each expire",
        |server| {
            server.now = server.engine.next_deadline().unwrap();
            server.call(|engine, now| engine.tick(now, 0));
        },
    );

    let mut server = Clocked::new();
    server.connect(1, 1 << 30);
    server.request(1, OpCode::CREATE, &create("/a", 0));
    server.finish();
    for number in 2..=50_001 {
        server.connect(number, 1 << 30);
        server.request(number, OpCode::GET_DATA, &read("/a"));
        server.finish();
    }
    server.measure("a node changes that 50,000 clients watch", |server| {
        let set = SetDataRequest {
            path: "/a".into(),
            data: None,
            version: -1,
        };
        server.request(1, OpCode::SET_DATA, &set);
    });

    let paths: Vec<_> = (0..1_000_000).map(|at| format!("/{at:07}")).collect();
    server.measure("a million watches, set again 50,000 at a time", |server| {
        for paths in paths.chunks(50_000) {
            let paths = paths.iter().map(|path| path.as_str().into());
            let request = SetWatches2 {
                relative_zxid: Zxid(0),
                exist_watches: Some(paths.collect()),
                ..SetWatches2::default()
            };
            server.request(1, OpCode::SET_WATCHES2, &request);
            server.finish();
        }
    });
    server.measure("their connection ends", |server| {
        server.call(|engine, _| engine.detach(ConnId(1)));
    });

    server.connect(1 << 20, 1 << 30);
    server.measure("four million nodes are made, one in a call", |server| {
        for number in 0..4_000_000 {
            let path = format!("/{number:07}");
            server.request(1 << 20, OpCode::CREATE, &create(&path, 0));
            server.finish();
        }
    });

    println!("\nWhat is never cut:");
    server.measure("their names are listed", |server| {
        server.request(1 << 20, OpCode::GET_CHILDREN, &read("/"));
    });
    let mut server = Clocked::new();
    server.connect(1, 1 << 30);
    let paths: Vec<_> = (0..1_000_000).map(|at| format!("/{at:06}")).collect();
    server.measure(
        "a million ephemeral nodes are made, 4000 in a transaction",
        |server| {
            for paths in paths.chunks(4000) {
                let ops = paths.iter().map(|path| MultiOp::Create(create(path, 1)));
                let request = MultiRequest { ops: ops.collect() };
                server.request(1, OpCode::MULTI, &request);
                server.finish();
            }
        },
    );
    server.measure("their session ends", |server| {
        let session = server.engine.sessions().next().unwrap().0;
        server.call(|engine, now| engine.expire_session(session, 0, now));
    });
}
