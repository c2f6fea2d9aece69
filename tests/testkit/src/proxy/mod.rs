//! A fault-injecting proxy for TCP and in-memory connections.
//!
//! The proxy decodes client protocol frames, so a fault can target a byte offset, the n-th request
//! with a given opcode, or the reply to a request. Unframed data, such as a four-letter word,
//! passes through unchanged. Faults apply to all connections of a [`Proxy`]. A fault that targets a
//! specific byte, frame or request fires only once.
//!
//! The available faults are:
//!
//! * [`stall`](Proxy::stall): one direction stalls while the connection stays open.
//! * [`blackhole`](Proxy::blackhole): data, FINs and new connections are all blocked, as in a
//!   network partition.
//! * [`stall_open_connections`](Proxy::stall_open_connections): open connections stall forever, but
//!   new ones work.
//! * [`hide_client_close`](Proxy::hide_client_close): the server does not see the client
//!   disconnect.
//! * [`delay`](Proxy::delay), [`latency`](Proxy::latency): data arrives late, but in order.
//! * [`throttle`](Proxy::throttle): the bandwidth is limited.
//! * [`disconnect_all`](Proxy::disconnect_all), [`reset_all`](Proxy::reset_all): every connection
//!   closes, with FIN or RST.
//! * [`disconnect_after_bytes`](Proxy::disconnect_after_bytes): the connection closes after a given
//!   number of bytes.
//! * [`disconnect_after_frames`](Proxy::disconnect_after_frames): the connection closes after a
//!   given number of replies and events.
//! * [`disconnect_at_request`](Proxy::disconnect_at_request): the connection closes before or after
//!   a request is applied.
//! * [`disconnect_after_reply`](Proxy::disconnect_after_reply): the connection closes right after a
//!   reply.
//! * [`drop_next_reply`](Proxy::drop_next_reply): a request is applied, but its reply is lost.
//! * [`discard`](Proxy::discard): requests are not applied and get no reply.
//! * [`reject`](Proxy::reject): requests fail with a given error code.
//! * [`before_request`](Proxy::before_request): another client acts just before a request arrives.
//! * [`close_after_handshake`](Proxy::close_after_handshake): sessions resume, then disconnect.
//! * [`emulate_expiry`](Proxy::emulate_expiry): a session appears expired, but its nodes remain.
//! * [`emulate_read_only`](Proxy::emulate_read_only): the server appears to be in read-only mode.
//! * [`emulate_stale_sync`](Proxy::emulate_stale_sync): a sync succeeds, but has no effect.
//! * [`emulate_keeper`](Proxy::emulate_keeper): the server appears to be ClickHouse Keeper.
//! * [`emulate_pre_3_6`](Proxy::emulate_pre_3_6): the server appears to be older than 3.6, so
//!   persistent watches are unsupported.
//! * [`override_session_timeout`](Proxy::override_session_timeout): the server negotiates a
//!   different session timeout.
//! * [`refuse`](Proxy::refuse): new connections are accepted and closed immediately.

mod relay;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use zk_proto::{ErrorCode, OpCode};

use self::relay::{Connection, Stream};

use crate::sync::Mutex;

/// The placeholder opcode that identifies the client's quorum heartbeats. It is used to match
/// faults and appears in [`Proxy::requests`].
///
/// A quorum heartbeat is a multi request that the client sends to confirm that a quorum still
/// recognizes its session. The client's no-op commit before a read is the same request. A separate
/// opcode distinguishes both from the multi requests that a test sends.
pub const HEARTBEAT: OpCode = OpCode::CHECK;

/// The buffer size for each direction of an in-memory connection.
pub const DUPLEX_BYTES: usize = 1 << 20;

/// The direction in which data flows through the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
}

/// Whether the request that triggers [`Proxy::disconnect_at_request`] reaches the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestFate {
    /// The connection closes before the request is forwarded.
    Withheld,
    /// The request is applied, and the connection closes before the reply is forwarded.
    Delivered,
    /// The connection closes, and the request is applied just before the client's next write.
    ///
    /// Until then, reads miss it even after a sync. That is how a committed write looks on an
    /// Apache leader that lags or has been replaced.
    Deferred,
    /// The connection closes, and the proxy holds the request until
    /// [`release_late_request`](Proxy::release_late_request).
    ///
    /// The client's later writes overtake it. That is how a write looks when a stalled Apache
    /// follower forwards it, after a handshake that takes the session back.
    Late,
}

/// A handle to the proxy. Dropping the last clone closes every connection.
#[derive(Debug, Clone)]
pub struct Proxy(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
    listener: Option<(SocketAddr, JoinHandle<()>)>,
}

#[derive(Debug)]
struct Shared {
    /// Whether the proxy decodes traffic as client protocol frames.
    framed: bool,
    control: watch::Sender<Control>,
    faults: Mutex<Faults>,
}

#[derive(Clone)]
enum Upstream {
    Tcp(SocketAddr),
    Memory(Arc<dyn Fn() -> DuplexStream + Send + Sync>),
}

impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(addr) => addr.fmt(f),
            Self::Memory(_) => f.write_str("in memory"),
        }
    }
}

/// Proxy settings that apply until they are changed. The array fields are indexed by [`Direction`].
#[derive(Debug, Clone)]
struct Control {
    upstream: Upstream,
    upstream_grace: Duration,
    stalled: [bool; 2],
    blackholed: bool,
    delay: [Duration; 2],
    bytes_per_second: Option<u32>,
    /// Incrementing this closes all open connections.
    generation: u64,
    reset: bool,
    refuse: bool,
    read_only: bool,
    stale_sync: bool,
    pre_3_6: bool,
    keeper: bool,
    expired: bool,
    close_after_handshake: bool,
    discard: Option<fn(OpCode) -> bool>,
    reject: Option<(Vec<OpCode>, ErrorCode)>,
    hide_client_close: bool,
    session_timeout: Option<Duration>,
    /// The number of the last connection that is permanently stalled. All earlier connections are
    /// stalled too.
    stalled_up_to: usize,
}

/// One-shot faults and traffic counters.
#[derive(Debug, Default)]
struct Faults {
    bytes_left: [Option<usize>; 2],
    frames_left: Option<usize>,
    drop_replies: Vec<(OpCode, bool)>,
    disconnect_at: Vec<(OpCode, usize, RequestFate)>,
    disconnect_after_reply: Option<OpCode>,
    /// The opcode and body of a request whose fate is [`RequestFate::Deferred`].
    deferred: Option<(OpCode, Bytes)>,
    /// The same for each [`RequestFate::Late`] request that has not been released, oldest first.
    late: VecDeque<(OpCode, Bytes)>,
    stall_at: Vec<OpCode>,
    /// The number of requests that match `stall_at` but pass before the stall.
    stall_after: usize,
    accepted: usize,
    handshakes: usize,
    open: usize,
    requests: Vec<OpCode>,
    largest_reply: usize,
}

impl Proxy {
    /// Listens on a free loopback port and relays the client protocol to `upstream`.
    ///
    /// # Panics
    /// If no port is available, or if called outside a tokio runtime.
    #[must_use]
    pub fn start(upstream: SocketAddr) -> Self {
        Self::listen(Shared::new(Upstream::Tcp(upstream), true))
            .expect("a port should be available")
    }

    /// Like [`start`](Self::start), but for other protocols, such as the quorum and election
    /// protocols.
    ///
    /// Faults that target frames never fire.
    ///
    /// # Panics
    /// If no port is available, or if called outside a tokio runtime.
    #[must_use]
    pub fn start_unframed(upstream: SocketAddr) -> Self {
        Self::listen(Shared::new(Upstream::Tcp(upstream), false))
            .expect("a port should be available")
    }

    /// Creates an in-memory proxy. It uses no sockets, so it can be used while tokio's clock is
    /// paused.
    ///
    /// The proxy calls the `connect` closure to reach the server. Clients connect through
    /// [`Proxy::connect`].
    pub fn in_memory(connect: impl Fn() -> DuplexStream + Send + Sync + 'static) -> Self {
        Self(Arc::new(Handle {
            shared: Shared::new(Upstream::Memory(Arc::new(connect)), true),
            listener: None,
        }))
    }

    fn listen(shared: Arc<Shared>) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let addr = listener.local_addr()?;
        let accepting = Arc::clone(&shared);
        let acceptor = tokio::spawn(async move {
            loop {
                // Errors are ignored because the peer will reconnect. Nagle's algorithm is disabled
                // so that the proxy does not alter timing.
                if let Ok((client, _)) = listener.accept().await
                    && client.set_nodelay(true).is_ok()
                {
                    accepting.accept(client);
                }
            }
        });
        let listener = Some((addr, acceptor));
        Ok(Self(Arc::new(Handle { shared, listener })))
    }

    /// Opens an in-memory connection through the proxy.
    ///
    /// Waits while the proxy is [blackholed](Self::blackhole).
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn connect(&self) -> DuplexStream {
        self.0.shared.wait_for(|control| !control.blackholed).await;
        let (client, relayed) = tokio::io::duplex(DUPLEX_BYTES);
        self.0.shared.accept(relayed);
        client
    }

    /// Returns whether the proxy uses in-memory connections instead of TCP.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        self.0.listener.is_none()
    }

    /// Returns the address that clients connect to.
    ///
    /// # Panics
    /// If the proxy was created with [`in_memory`](Self::in_memory).
    #[must_use]
    #[track_caller]
    pub fn addr(&self) -> SocketAddr {
        let listener = self.0.listener.as_ref();
        listener.expect("an in-memory proxy has no address").0
    }

    fn set(&self, change: impl FnOnce(&mut Control)) {
        self.0.shared.control.send_modify(change);
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.0.shared.faults()
    }

    /// Routes new connections to a different server.
    pub fn set_upstream(&self, upstream: SocketAddr) {
        self.set(|control| control.upstream = Upstream::Tcp(upstream));
    }

    /// Stalls or resumes traffic in one direction. Data buffered during a stall is forwarded when
    /// traffic resumes.
    pub fn stall(&self, direction: Direction, stalled: bool) {
        self.set(|control| control.stalled[direction as usize] = stalled);
    }

    /// Sets whether the proxy stalls all traffic in both directions, including new connections.
    pub fn blackhole(&self, blackholed: bool) {
        self.set(|control| control.blackholed = blackholed);
    }

    /// Delays all data sent in `direction` by `delay`.
    pub fn delay(&self, direction: Direction, delay: Duration) {
        self.set(|control| control.delay[direction as usize] = delay);
    }

    /// Delays all data by `latency` in each direction, so a round trip is delayed by twice that
    /// amount.
    pub fn latency(&self, latency: Duration) {
        self.set(|control| control.delay = [latency; 2]);
    }

    /// Limits the bandwidth of each connection in each direction. The proxy buffers the excess, so
    /// the sender does not notice.
    pub fn throttle(&self, bytes_per_second: u32) {
        self.set(|control| control.bytes_per_second = Some(bytes_per_second));
    }

    /// Stalls all currently open connections forever, as if a firewall had lost its connection
    /// state.
    pub fn stall_open_connections(&self) {
        let accepted = self.accepted();
        self.set(|control| control.stalled_up_to = accepted);
    }

    /// Hides client disconnects from the server.
    ///
    /// The proxy discards the server's replies until the server closes the connection itself.
    pub fn hide_client_close(&self) {
        self.set(|control| control.hide_client_close = true);
    }

    /// Closes every connection by sending a FIN to both the client and the server.
    pub fn disconnect_all(&self) {
        self.0.shared.close_all(false);
    }

    /// Resets every connection by sending an RST to both the client and the server.
    ///
    /// For an in-memory proxy, this is the same as [`disconnect_all`](Self::disconnect_all).
    pub fn reset_all(&self) {
        self.0.shared.close_all(true);
    }

    /// Makes new connections wait up to `grace` for the upstream server to start listening.
    ///
    /// A directly connected client would see "connection refused" and retry. The proxy accepts the
    /// connection before it contacts the server, so it has to retry on the client's behalf.
    pub fn wait_for_upstream(&self, grace: Duration) {
        self.set(|control| control.upstream_grace = grace);
    }

    /// Sets whether new connections are closed immediately. Open connections are not affected.
    pub fn refuse(&self, refuse: bool) {
        self.set(|control| control.refuse = refuse);
    }

    /// Sets whether the server appears read-only to new connections. Writes on those connections
    /// fail with `NotReadOnly`.
    pub fn emulate_read_only(&self, read_only: bool) {
        self.set(|control| control.read_only = read_only);
    }

    /// Replies to each sync without waiting for the server to catch up, as an Apache leader does. A
    /// lagging member then serves stale reads after a sync.
    pub fn emulate_stale_sync(&self) {
        self.set(|control| control.stale_sync = true);
    }

    /// Sets whether the server appears older than ZooKeeper 3.6. The proxy replaces the opcodes
    /// added in 3.6 with an opcode that the server does not know.
    pub fn emulate_pre_3_6(&self, pre_3_6: bool) {
        self.set(|control| control.pre_3_6 = pre_3_6);
    }

    /// Makes the server appear to be ClickHouse Keeper: session passwords are all zeros, and an
    /// opcode that Keeper may lack closes the connection.
    pub fn emulate_keeper(&self) {
        self.set(|control| control.keeper = true);
    }

    /// Makes the server reply to every attempt to resume a session as if it had expired. The
    /// session and its ephemeral nodes remain until it really expires.
    pub fn emulate_expiry(&self) {
        self.set(|control| control.expired = true);
    }

    /// Closes each new connection as soon as the connect response has been forwarded.
    pub fn close_after_handshake(&self) {
        self.set(|control| control.close_after_handshake = true);
    }

    /// Discards the requests whose opcode matches `predicate`, and keeps the connection open.
    pub fn discard(&self, predicate: fn(OpCode) -> bool) {
        self.set(|control| control.discard = Some(predicate));
    }

    /// Fails all requests with opcode `op` with `code`, without applying them.
    pub fn reject(&self, op: OpCode, code: ErrorCode) {
        self.reject_all(&[op], code);
    }

    /// Like [`reject`](Self::reject), for several opcodes.
    pub fn reject_all(&self, ops: &[OpCode], code: ErrorCode) {
        self.set(|control| control.reject = Some((ops.to_vec(), code)));
    }

    /// Replaces the session timeout in connect requests.
    pub fn override_session_timeout(&self, timeout: Duration) {
        self.set(|control| control.session_timeout = Some(timeout));
    }

    /// Closes the connection once `bytes` more bytes have been forwarded in `direction`.
    ///
    /// The disconnect is triggered by the first byte that exceeds the limit.
    pub fn disconnect_after_bytes(&self, direction: Direction, bytes: usize) {
        self.faults().bytes_left[direction as usize] = Some(bytes);
    }

    /// Closes the connection once `frames` more frames have been forwarded to the client.
    ///
    /// The disconnect is triggered by the first frame that exceeds the limit.
    pub fn disconnect_after_frames(&self, frames: usize) {
        self.faults().frames_left = Some(frames);
    }

    /// Closes the connection when the `nth` request with opcode `op` arrives. If `nth` is 1, the
    /// next matching request triggers the disconnect.
    pub fn disconnect_at_request(&self, op: OpCode, nth: usize, fate: RequestFate) {
        self.faults().disconnect_at.push((op, nth, fate));
    }

    /// Applies the oldest [late](RequestFate::Late) request just before the client's next write.
    ///
    /// # Panics
    /// If the proxy holds no such request.
    #[track_caller]
    pub fn release_late_request(&self) {
        let mut faults = self.faults();
        let request = faults.late.pop_front();
        faults.deferred = Some(request.expect("the proxy should hold a late request"));
    }

    /// Closes the connection as soon as the reply to the next request with opcode `op` has been
    /// forwarded.
    pub fn disconnect_after_reply(&self, op: OpCode) {
        self.faults().disconnect_after_reply = Some(op);
    }

    /// [Stalls](Self::stall) traffic to the server just before the next request with one of these
    /// opcodes.
    ///
    /// Unlike a direct call to `stall`, this guarantees that the stall starts exactly at that
    /// request.
    pub fn stall_at_request(&self, ops: &[OpCode]) {
        self.faults().stall_at = ops.to_vec();
    }

    /// Holds back the `nth` request with opcode `op` while `action` runs. Join this with the call
    /// that sends the request.
    ///
    /// # Cancellation
    /// The stall remains until the proxy is [healed](Self::heal).
    pub async fn before_request<F: Future>(&self, op: OpCode, nth: usize, action: F) -> F::Output {
        self.stall_at_request(&[op]);
        self.faults().stall_after = nth - 1;
        let is_stalled = |control: &Control| control.stalled[Direction::ToServer as usize];
        self.0.shared.wait_for(is_stalled).await;
        let output = action.await;
        self.stall(Direction::ToServer, false);
        output
    }

    /// Drops the reply to the next request with opcode `op`. If `then_disconnect` is `true`, the
    /// connection is also closed.
    pub fn drop_next_reply(&self, op: OpCode, then_disconnect: bool) {
        self.faults().drop_replies.push((op, then_disconnect));
    }

    /// Returns the number of connections accepted so far.
    ///
    /// To count the reconnects of a `zk` process, use [`handshakes`](Self::handshakes). If its
    /// session is slow to start, `zk` opens another connection to check for TLS errors.
    #[must_use]
    pub fn accepted(&self) -> usize {
        self.faults().accepted
    }

    /// Returns the number of connect requests so far. A four-letter word does not send one.
    #[must_use]
    pub fn handshakes(&self) -> usize {
        self.faults().handshakes
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.faults().open
    }

    /// Returns the opcodes of all requests so far, in order of arrival.
    #[must_use]
    pub fn requests(&self) -> Vec<OpCode> {
        self.faults().requests.clone()
    }

    /// Returns the number of requests with opcode `op` so far.
    #[must_use]
    pub fn request_count(&self, op: OpCode) -> usize {
        let requests = &self.faults().requests;
        requests.iter().filter(|other| **other == op).count()
    }

    /// Returns the size in bytes of the largest reply so far.
    #[must_use]
    pub fn largest_reply(&self) -> usize {
        self.faults().largest_reply
    }

    /// Forgets the recorded requests, which would otherwise grow for as long as the proxy runs.
    pub fn clear_requests(&self) {
        self.faults().requests.clear();
    }

    /// Clears all faults.
    ///
    /// Connections that were stalled by [`stall_open_connections`](Self::stall_open_connections)
    /// are not resumed.
    pub fn heal(&self) {
        {
            let mut faults = self.faults();
            faults.bytes_left = [None; 2];
            faults.frames_left = None;
            faults.drop_replies.clear();
            faults.disconnect_at.clear();
            faults.disconnect_after_reply = None;
            faults.stall_at.clear();
            faults.stall_after = 0;
        }
        self.set(|control| {
            control.stalled = [false; 2];
            control.blackholed = false;
            control.delay = [Duration::ZERO; 2];
            control.refuse = false;
            control.read_only = false;
            control.stale_sync = false;
            control.pre_3_6 = false;
            control.keeper = false;
            control.expired = false;
            control.close_after_handshake = false;
            control.discard = None;
            control.reject = None;
            control.hide_client_close = false;
            control.session_timeout = None;
        });
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Some((_, acceptor)) = &self.listener {
            acceptor.abort();
        }
        self.shared.close_all(false);
    }
}

impl Shared {
    fn new(upstream: Upstream, framed: bool) -> Arc<Self> {
        Arc::new(Self {
            framed,
            control: watch::Sender::new(Control {
                upstream,
                upstream_grace: Duration::ZERO,
                stalled: [false; 2],
                blackholed: false,
                delay: [Duration::ZERO; 2],
                bytes_per_second: None,
                generation: 0,
                reset: false,
                refuse: false,
                read_only: false,
                stale_sync: false,
                pre_3_6: false,
                keeper: false,
                expired: false,
                close_after_handshake: false,
                discard: None,
                reject: None,
                hide_client_close: false,
                session_timeout: None,
                stalled_up_to: 0,
            }),
            faults: Mutex::default(),
        })
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock()
    }

    async fn wait_for(&self, condition: impl FnMut(&Control) -> bool) {
        let mut control = self.control.subscribe();
        let reached = control.wait_for(condition).await;
        drop(reached.expect("`self` owns the sender"));
    }

    fn close_all(&self, reset: bool) {
        self.control.send_modify(|control| {
            control.generation += 1;
            control.reset = reset;
        });
    }

    fn accept(self: &Arc<Self>, client: impl Stream) {
        let control = self.control.borrow().clone();
        let number = {
            let mut faults = self.faults();
            faults.accepted += 1;
            if control.refuse {
                return;
            }
            faults.open += 1;
            faults.accepted
        };
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let connection = Connection::new(&shared, number, &control);
            let is_closed = |now: &Control| now.generation != control.generation;
            shared
                .wait_for(|now| !now.blackholed || is_closed(now))
                .await;
            match &control.upstream {
                Upstream::Memory(connect) => connection.relay(client, connect()).await,
                // If the server is down, close the client's connection.
                Upstream::Tcp(addr) => {
                    if let Ok(server) = connect_within(*addr, control.upstream_grace).await
                        && server.set_nodelay(true).is_ok()
                    {
                        connection.relay(client, server).await;
                    }
                }
            }
            shared.faults().open -= 1;
        });
    }
}

async fn connect_within(addr: SocketAddr, grace: Duration) -> io::Result<TcpStream> {
    let deadline = Instant::now() + grace;
    loop {
        match TcpStream::connect(addr).await {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(10)).await,
            result => return result,
        }
    }
}
