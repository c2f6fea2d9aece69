//! A simulated server that runs the `zk-server-lite` engine on the test's runtime and uses
//! in-memory connections.
//!
//! The simulated server uses no threads, sockets or files, so it can run while tokio's clock is
//! paused. Long waits then complete instantly, and a slow machine cannot cause a timeout.
//! Transactions commit immediately.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use testkit::proxy::{DUPLEX_BYTES, Proxy};
use testkit::raw;
use testkit::sync::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use zk_proto::frame::{DEFAULT_MAX_FRAME_BYTES, FrameDecoder};
use zk_proto::session::{ConnectRequest, Request, SessionPassword};
use zk_proto::{OpCode, SessionId, Xid, Zxid};
use zk_seed::WallClock;
use zk_server_lite::engine::{Command, ConnId, Database, Engine, EngineConfig, PeerEvent};
use zk_server_lite::state::Time;

/// The simulated wall-clock time at server startup, in milliseconds since the Unix epoch.
const START_WALL_MS: i64 = 1_700_000_000_000;

thread_local! {
    static SEEDED: Cell<Option<zk_seed::Guard>> = const { Cell::new(None) };
}

/// Gives the clients that this thread creates from now on reproducible node names, and the wall
/// clock of the server that was started at `started`.
fn seed_thread(started: Instant) {
    // A second server in the same test must not restart the sequence of names.
    let first_seed = testkit::seed();
    let seed = zk_seed::random().map_or(first_seed, |number| number as u64);
    drop(SEEDED.take());
    let start = SystemTime::UNIX_EPOCH + Duration::from_millis(START_WALL_MS.unsigned_abs());
    let wall_clock = WallClock::new(move || start + started.elapsed());
    SEEDED.set(Some(zk_seed::enter(seed, wall_clock)));
}

/// Undoes [`seed_thread`], because the thread may run another test next.
struct UnseedOnDrop;

impl Drop for UnseedOnDrop {
    fn drop(&mut self) {
        drop(SEEDED.take());
    }
}

/// A simulated standalone server, which runs until its tokio runtime shuts down.
#[derive(Debug)]
pub(super) struct Simulation(Arc<Server>);

#[derive(Debug)]
struct Server {
    started: Instant,
    has_jitter: bool,
    state: Mutex<State>,
    /// Notified when the engine's next deadline may have changed.
    deadline_changed: Notify,
}

#[derive(Debug)]
struct State {
    engine: Engine,
    /// The output channel of each connection. Removing an entry closes the connection after its
    /// queued output is sent.
    outputs: BTreeMap<ConnId, mpsc::UnboundedSender<Bytes>>,
    last_conn: u64,
}

impl Simulation {
    pub(super) fn start(config: EngineConfig) -> Self {
        let started = Instant::now();
        seed_thread(started);
        let database = Database::empty(config.extended_types);
        let server = Arc::new(Server {
            started,
            has_jitter: std::env::var_os("ZK_TEST_JITTER").is_some(),
            state: Mutex::new(State {
                engine: Engine::new(config, database, Time::default()),
                outputs: BTreeMap::new(),
                last_conn: 0,
            }),
            deadline_changed: Notify::new(),
        });
        let unseed = UnseedOnDrop;
        let ticker = Arc::clone(&server).run_ticker();
        tokio::spawn(async move {
            let _until_shutdown = unseed;
            ticker.await;
        });
        Self(server)
    }

    /// Returns a new in-memory proxy to this server. Several clients can share it.
    pub(super) fn proxy(&self) -> Proxy {
        let server = Arc::clone(&self.0);
        Proxy::in_memory(move || {
            let (client, stream) = tokio::io::duplex(DUPLEX_BYTES);
            tokio::spawn(Arc::clone(&server).serve(stream));
            client
        })
    }

    /// Returns the number of data and child watches.
    pub(super) fn watches(&self) -> usize {
        self.0.state().engine.watch_count()
    }

    /// Returns the number of watches that `wchp` would list for paths with this prefix.
    pub(super) fn watches_below(&self, prefix: &str) -> usize {
        let state = self.0.state();
        let watches = state.engine.watches(None);
        watches
            .filter(|(.., path)| path.starts_with(prefix))
            .count()
    }

    /// Kills a session by resuming it on a new connection and then closing the session, like
    /// [`raw::kill_session`].
    pub(super) fn kill_session(&self, session_id: SessionId, password: &SessionPassword) {
        let connect = raw::frame(&ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: Zxid(0),
            timeout: 10_000,
            session_id,
            passwd: password.clone(),
            read_only: Some(false),
        });
        let close = raw::request(Xid(1), OpCode::CLOSE_SESSION, &Request::Empty);
        let (conn, _replies) = self.0.attach();
        for frame in [connect, close] {
            self.0.handle(conn, &frame.freeze().slice(4..));
        }
        self.0.detach(conn);
    }
}

impl Server {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs `call` on the engine, then commits the resulting transactions and sends any output to
    /// the clients.
    fn with_engine(&self, call: impl FnOnce(&mut Engine, Time, i64)) {
        let now = Time::from_duration(self.started.elapsed());
        let wall_ms = START_WALL_MS.saturating_add_unsigned(now.as_millis());
        let State {
            engine, outputs, ..
        } = &mut *self.state();
        call(engine, now, wall_ms);
        let mut commands = Vec::new();
        loop {
            engine.take_commands(&mut commands);
            if let Some(Command::Write(ticket, _)) = commands.drain(..).next_back() {
                engine.on_peer_event(PeerEvent::Persisted(ticket), now, wall_ms);
            } else if engine.has_pending() {
                engine.run_pending(now, wall_ms);
            } else {
                break;
            }
        }
        let mut dirty = Vec::new();
        engine.take_dirty(&mut dirty);
        for conn in dirty {
            if let Some(output) = outputs.get(&conn)
                && let Some(bytes) = engine.output(conn).filter(|bytes| !bytes.is_empty())
            {
                // Sending fails only if the runtime is shutting down and has dropped the
                // connection's task.
                drop(output.send(bytes.split().freeze()));
            }
            if engine.close_reason(conn).is_some() {
                outputs.remove(&conn);
            }
        }
        self.deadline_changed.notify_one();
    }

    fn attach(&self) -> (ConnId, mpsc::UnboundedReceiver<Bytes>) {
        let (sender, output) = mpsc::unbounded_channel();
        let conn = {
            let mut state = self.state();
            state.last_conn += 1;
            let conn = ConnId(state.last_conn);
            state.outputs.insert(conn, sender);
            conn
        };
        self.with_engine(|engine, now, _| engine.attach(conn, [127, 0, 0, 1].into(), now));
        (conn, output)
    }

    fn handle(&self, conn: ConnId, frame: &Bytes) {
        self.with_engine(|engine, now, wall_ms| {
            // The engine never applies backpressure here, because every earlier request has
            // completed and all output has been drained.
            let accepted = engine.handle_frame(conn, frame, now, wall_ms);
            assert!(
                accepted,
                "the engine unexpectedly applied backpressure to {conn:?}"
            );
        });
    }

    fn detach(&self, conn: ConnId) {
        self.state().outputs.remove(&conn);
        self.with_engine(|engine, _, _| engine.detach(conn));
    }

    /// Delays a request or a reply by a random amount, so that tests see the interleavings that a
    /// real network could produce.
    async fn jitter(&self) {
        if !self.has_jitter {
            return;
        }
        let up_to = |ms| tokio::time::sleep(Duration::from_millis(fastrand::u64(..ms)));
        match fastrand::u8(..100) {
            0 => up_to(150).await,
            1..30 => up_to(5).await,
            30..60 => {
                for _ in 0..fastrand::u8(..10) {
                    tokio::task::yield_now().await;
                }
            }
            _ => {}
        }
    }

    async fn serve(self: Arc<Self>, stream: DuplexStream) {
        let (conn, mut output) = self.attach();
        let (mut reader, mut writer) = tokio::io::split(stream);
        let read = async {
            let (decoder, mut buffer) =
                (FrameDecoder::new(DEFAULT_MAX_FRAME_BYTES), BytesMut::new());
            while let Ok(1..) = reader.read_buf(&mut buffer).await {
                loop {
                    match decoder.decode(&mut buffer) {
                        Ok(Some(frame)) => {
                            self.jitter().await;
                            self.handle(conn, &frame);
                        }
                        Ok(None) => break,
                        Err(_) => return,
                    }
                }
            }
        };
        let write = async {
            while let Some(bytes) = output.recv().await {
                self.jitter().await;
                if writer.write_all(&bytes).await.is_err() {
                    // The client has closed the connection. Wait here so that `read` can process
                    // the client's remaining requests.
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = write => {}
        }
        self.detach(conn);
    }

    async fn run_ticker(self: Arc<Self>) {
        loop {
            let Some(deadline) = self.state().engine.next_deadline() else {
                self.deadline_changed.notified().await;
                continue;
            };
            tokio::select! {
                biased;
                () = self.deadline_changed.notified() => {}
                () = tokio::time::sleep_until(self.started + deadline.since(Time::default())) => {
                    self.with_engine(Engine::tick);
                }
            }
        }
    }
}
