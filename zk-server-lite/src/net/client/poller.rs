//! The event loop that serves all client connections.
//!
//! The poller waits for socket readiness or a wakeup from another thread, then processes each ready
//! connection in turn.
//!
//! A connection is just a table entry with no task or timer, so idle sessions use little memory.
//! For fairness, each connection is read at most once per iteration.

mod port_changes;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token, Waker};
use tokio::io::DuplexStream;
use tokio::time::Instant;
use zk_proto::SessionId;

use super::accept::is_connection_error;
use super::auth::LOGIN_DELAY;
use super::connection::{Buffers, Connection, Handlers, NextStep, Stage};
use super::deadlines::DeadlineQueue;
use crate::config::{ClientPort, TlsMode};
use crate::engine::ConnId;
use crate::net::descriptors;
use crate::runtime::closed_port::Listener;
use crate::runtime::conn_handle::Transport;
use crate::runtime::disconnect_reason::DisconnectReason;
use crate::runtime::poll_waker::{PollWaker, PollerIndex};
use crate::runtime::shared::{Scratch, Shared};
use crate::runtime::shutdown::{Failure, ShuttingDown};

const READ_BUFFER_BYTES: usize = 128 << 10;
const MAX_EVENTS_PER_POLL: usize = 1024;
/// The maximum number of connections to accept per event loop iteration.
///
/// The limit prevents new connections from starving existing ones.
const MAX_ACCEPTS_PER_POLL: usize = 64;
/// Time allowed for a closing connection to flush its remaining output.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to stop accepting connections after `accept` fails or file descriptors run low.
/// Accepting resumes early if a connection closes.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

const LISTENER: Token = Token(usize::MAX);
const WAKER: Token = Token(usize::MAX - 1);

/// A poller that has been initialized but is not running yet.
///
/// All setup that can fail has already been done. The default has no sockets, and must
/// [run as a task](Self::run_as_task).
#[derive(Debug, Default)]
pub(crate) struct PreparedPoller {
    poll: Option<Poll>,
    listeners: Vec<(Listener, ClientPort)>,
    reserves_fds: bool,
}

impl PreparedPoller {
    /// Creates a poller and the waker that other threads use to wake it.
    ///
    /// The poller accepts TCP connections on each of the `listeners`. If `reserves_fds` is set, it
    /// leaves some [file descriptors](descriptors) for the data directory.
    pub(crate) fn new(
        mut listeners: Vec<(Listener, ClientPort)>,
        reserves_fds: bool,
    ) -> io::Result<(Self, PollWaker)> {
        let poll = Poll::new()?;
        let poll_waker = PollWaker::new(Waker::new(poll.registry(), WAKER)?);
        for (listener, _) in &mut listeners {
            poll.registry()
                .register(&mut listener.0, LISTENER, Interest::READABLE)?;
        }
        Ok((
            Self {
                poll: Some(poll),
                listeners,
                reserves_fds,
            },
            poll_waker,
        ))
    }

    /// Runs the event loop until the server shuts down.
    pub(crate) fn run(self, shared: &Arc<Shared>, handlers: Handlers) -> Result<(), ShuttingDown> {
        // On shutdown, dropping the poller closes its connections and gives up its ports.
        self.into_poller(shared, handlers).serve()
    }

    /// Serves in-process connections until the server shuts down, without blocking the thread.
    pub(crate) async fn run_as_task(
        self,
        shared: Arc<Shared>,
        handlers: Handlers,
    ) -> Result<(), ShuttingDown> {
        let mut poller = self.into_poller(&shared, handlers);
        loop {
            let woken = shared.poll_waker.task.notified();
            match poller.poll_timeout() {
                // Clients cannot send more while this task runs, so it need not yield.
                Some(Duration::ZERO) => {}
                Some(timeout) => drop(tokio::time::timeout(timeout, woken).await),
                None => woken.await,
            }
            shared.hooks.wait_while_paused(&shared.shutdown).await;
            poller.run_once(None)?;
        }
    }

    fn into_poller(self, shared: &Arc<Shared>, handlers: Handlers) -> Poller<'_> {
        Poller {
            shared,
            handlers,
            poll: self.poll,
            listeners: self.listeners,
            reserves_fds: self.reserves_fds,
            accept_ready: true,
            accept_retry_at: None,
            connections: Vec::new(),
            free_indices: Vec::new(),
            ready: Vec::new(),
            processing: Vec::new(),
            finished: Vec::new(),
            woken: Vec::new(),
            pipes: Vec::new(),
            handshake_deadlines: DeadlineQueue::new(shared.config.sessionless_timeout),
            tls_handshakes: Vec::new(),
            login_deadlines: DeadlineQueue::new(LOGIN_DELAY),
            linger_deadlines: DeadlineQueue::new(LINGER_TIMEOUT),
            buffers: Buffers {
                read_buf: vec![0; READ_BUFFER_BYTES].into(),
                scratch: Scratch::default(),
            },
        }
    }
}

struct Poller<'a> {
    shared: &'a Arc<Shared>,
    handlers: Handlers,
    poll: Option<Poll>,
    listeners: Vec<(Listener, ClientPort)>,
    reserves_fds: bool,
    /// Whether a listener may have a pending connection.
    accept_ready: bool,
    /// When to retry `accept` after a failure. The poller retries sooner if a connection closes.
    accept_retry_at: Option<Instant>,
    connections: Vec<Option<Connection>>,
    free_indices: Vec<PollerIndex>,
    /// The connections to process in the next event loop iteration. Contains no duplicates.
    ready: Vec<PollerIndex>,
    /// The connections being processed in the current event loop iteration.
    processing: Vec<PollerIndex>,
    /// Closed connections awaiting removal.
    finished: Vec<PollerIndex>,
    woken: Vec<PollerIndex>,
    pipes: Vec<DuplexStream>,
    handshake_deadlines: DeadlineQueue,
    /// The connections that have started a TLS handshake, oldest first. Pruned at the limit.
    tls_handshakes: Vec<(PollerIndex, ConnId)>,
    login_deadlines: DeadlineQueue,
    linger_deadlines: DeadlineQueue,
    buffers: Buffers,
}

impl Poller<'_> {
    fn serve(&mut self) -> Result<(), ShuttingDown> {
        let mut events = Events::with_capacity(MAX_EVENTS_PER_POLL);
        loop {
            let timeout = self.poll_timeout();
            match self.socket_poll().poll(&mut events, timeout) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    self.shared
                        .shutdown
                        .fail(Failure::Listen(error.to_string()));
                    return Err(ShuttingDown);
                }
            }
            self.run_once(Some(&events))?;
        }
    }

    fn socket_poll(&mut self) -> &mut Poll {
        self.poll.as_mut().expect("a poller task has no sockets")
    }

    /// Runs one iteration of the event loop.
    fn run_once(&mut self, events: Option<&Events>) -> Result<(), ShuttingDown> {
        self.shared
            .poll_waker
            .take_pending(&mut self.woken, &mut self.pipes);
        park_while_paused(self.shared)?;
        if self.shared.shutdown.token().is_cancelled() {
            return Err(ShuttingDown);
        }
        // A notification produces no `WAKER` event if the poller was awake.
        self.change_ports()?;
        self.enqueue_ready(events);
        self.process_ready()?;
        for pipe in std::mem::take(&mut self.pipes) {
            self.admit_pipe(pipe)?;
        }
        self.accept()?;
        self.close_timed_out()
    }

    /// Returns how long the next poll may block, or `None` for no limit.
    fn poll_timeout(&mut self) -> Option<Duration> {
        if !self.ready.is_empty() || self.accept_ready || !self.shared.poll_waker.try_sleep() {
            return Some(Duration::ZERO);
        }
        let connections = &self.connections;
        // If authentication is mandatory, the handshake deadline covers the login too.
        let is_enforced = !self
            .shared
            .config
            .security
            .access
            .required_schemes
            .is_empty();
        let is_in_stage = |stage| {
            move |index: PollerIndex, id| {
                get_connection(connections, index).is_some_and(|connection| {
                    connection.handle.id == id
                        && (connection.stage == stage || stage == Stage::Handshake && is_enforced)
                })
            }
        };
        let next = [
            self.handshake_deadlines
                .next_deadline(is_in_stage(Stage::Handshake)),
            self.linger_deadlines
                .next_deadline(is_in_stage(Stage::Closing)),
            self.login_deadlines.next_deadline(|_, _| true),
            self.accept_retry_at,
        ];
        let next = next.into_iter().flatten().min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Queues the connections that have a readiness event or were woken by another thread.
    fn enqueue_ready(&mut self, events: Option<&Events>) {
        for event in events.into_iter().flatten() {
            match event.token() {
                WAKER => {}
                LISTENER => self.accept_ready = true,
                Token(number) => {
                    let Some(index) = u32::try_from(number).ok().map(PollerIndex) else {
                        continue;
                    };
                    if let Some(Some(connection)) = self.connections.get_mut(number) {
                        let closed = event.is_read_closed() || event.is_error();
                        connection.readable |= event.is_readable() || closed;
                        connection.read_closed |= closed;
                        // Every new socket reports a writable event. Ignore such events unless the
                        // connection has output to send.
                        if connection.readable || connection.handle.is_blocked() {
                            enqueue(&mut self.ready, connection, index);
                        }
                    }
                }
            }
        }
        let now = Instant::now();
        while let Some((index, id)) = self.login_deadlines.pop_expired(now) {
            if let Some(Some(connection)) = self.connections.get_mut(index.0 as usize)
                && connection.handle.id == id
            {
                connection.end_login_delay();
                self.woken.push(index);
            }
        }
        for index in self.woken.drain(..) {
            if let Some(Some(connection)) = self.connections.get_mut(index.0 as usize) {
                enqueue(&mut self.ready, connection, index);
            }
        }
    }

    /// Processes each queued connection once.
    fn process_ready(&mut self) -> Result<(), ShuttingDown> {
        std::mem::swap(&mut self.ready, &mut self.processing);
        for index in self.processing.drain(..) {
            let Some(Some(connection)) = self.connections.get_mut(index.0 as usize) else {
                continue;
            };
            park_while_paused(self.shared)?;
            connection.queued = false;
            let (stage, was_in_tls_handshake) =
                (connection.stage, connection.is_in_tls_handshake());
            match connection.process(self.shared, &mut self.buffers, &self.handlers)? {
                NextStep::Wait => {}
                NextStep::Requeue => enqueue(&mut self.ready, connection, index),
                NextStep::DelayLogin => self.login_deadlines.add(index, connection.handle.id),
                NextStep::Remove => {
                    self.finished.push(index);
                    continue;
                }
            }
            if connection.is_in_tls_handshake() && !was_in_tls_handshake {
                self.tls_handshakes.push((index, connection.handle.id));
            }
            if connection.stage == Stage::Closing && stage != Stage::Closing {
                self.linger_deadlines.add(index, connection.handle.id);
            }
        }
        while let Some(index) = self.finished.pop() {
            self.remove(index)?;
        }
        self.limit_tls_handshakes()
    }

    /// Closes TLS handshakes until they are within the limit.
    ///
    /// Stalled handshakes go first, so that they cannot lock clients out. Then those of the busiest
    /// addresses go, newest first, so that in a reconnect storm the work already done is not wasted.
    fn limit_tls_handshakes(&mut self) -> Result<(), ShuttingDown> {
        let limit = self.shared.config.security.max_tls_handshakes;
        if self.tls_handshakes.len() <= limit {
            return Ok(());
        }
        let (mut stalled, mut active, now) = (Vec::new(), Vec::new(), Instant::now());
        let mut counts = HashMap::new();
        for (index, id) in std::mem::take(&mut self.tls_handshakes) {
            if let Some(connection) = get_connection(&self.connections, index)
                && connection.handle.id == id
                && let Some(auth) = connection
                    .auth
                    .as_ref()
                    .filter(|auth| auth.is_in_tls_handshake())
            {
                if auth.is_stalled(now) {
                    stalled.push((index, id));
                } else {
                    let count = counts.entry(connection.handle.peer().ip()).or_insert(0);
                    *count += 1;
                    active.push((*count, (index, id)));
                }
            }
        }
        active.sort_by_key(|(rank, _)| *rank);
        let mut active: Vec<_> = active.into_iter().map(|(_, entry)| entry).collect();
        let excess = (stalled.len() + active.len()).saturating_sub(limit);
        let mut evicted: Vec<_> = stalled.drain(..excess.min(stalled.len())).collect();
        evicted.extend(active.drain(limit.min(active.len())..));
        self.tls_handshakes = [stalled, active].concat();
        for (index, _) in evicted {
            if let Some(connection) = get_connection(&self.connections, index) {
                let key = "netty.server.outstandingHandshake.limit";
                let reason = DisconnectReason::TooManyConnections { key, limit };
                self.shared.metrics.record_rejected_connection();
                self.shared
                    .log_disconnect(connection.handle.peer(), SessionId(0), reason);
            }
            self.remove(index)?;
        }
        Ok(())
    }

    fn remove(&mut self, index: PollerIndex) -> Result<(), ShuttingDown> {
        if let Some(connection) = self
            .connections
            .get_mut(index.0 as usize)
            .and_then(Option::take)
        {
            self.free_indices.push(index);
            self.shared.remove_connection(&connection.handle)?;
            // Removing a connection frees its file descriptor once all threads have dropped their
            // handles, so try accepting again.
            if self.accept_retry_at.take().is_some() {
                self.accept_ready = true;
            }
        }
        Ok(())
    }

    /// Closes connections whose handshake or linger timeout has expired.
    fn close_timed_out(&mut self) -> Result<(), ShuttingDown> {
        let now = Instant::now();
        while let Some((index, id)) = self.handshake_deadlines.pop_expired(now) {
            let connection = get_connection(&self.connections, index);
            let Some(connection) = connection.filter(|connection| connection.handle.id == id)
            else {
                continue;
            };
            let reason = match connection.stage {
                Stage::Handshake => DisconnectReason::HandshakeTimeout,
                Stage::Serving if self.shared.lock()?.engine.needs_auth(id) => {
                    DisconnectReason::LoginLimit
                }
                _ => continue,
            };
            self.shared.metrics.record_handshake_timeout();
            self.shared
                .log_disconnect(connection.handle.peer(), SessionId(0), reason);
            self.remove(index)?;
        }
        while let Some((index, id)) = self.linger_deadlines.pop_expired(now) {
            let timed_out = get_connection(&self.connections, index)
                .filter(|connection| connection.handle.id == id);
            if let Some(connection) = timed_out {
                let peer = connection.handle.peer();
                let session = self.shared.lock()?.engine.session_of(id);
                self.shared
                    .log_disconnect(peer, session, DisconnectReason::LingerTimeout);
                self.remove(index)?;
            }
        }
        Ok(())
    }

    fn accept(&mut self) -> Result<(), ShuttingDown> {
        if self
            .accept_retry_at
            .is_some_and(|retry_at| retry_at <= Instant::now())
        {
            self.accept_retry_at = None;
            self.accept_ready = true;
        }
        if !self.accept_ready {
            return Ok(());
        }
        self.accept_ready = false;
        (0..self.listeners.len()).try_for_each(|number| self.accept_from(number))
    }

    fn accept_from(&mut self, number: usize) -> Result<(), ShuttingDown> {
        let fd_limit = descriptors::FdLimit::current();
        for _ in 0..MAX_ACCEPTS_PER_POLL {
            let (listener, port) = (&self.listeners[number].0, self.listeners[number].1);
            if self.reserves_fds && !fd_limit.has_free_fd((&listener.0).into()) {
                self.accept_later();
                if self.should_log("file descriptor shortage") {
                    tracing::warn!(
                        limit = fd_limit.total,
                        reserved = fd_limit.reserved,
                        "not accepting new connections: the remaining file descriptors are \
                         reserved for the transaction log and snapshots; raise the open file limit \
                         (ulimit -n, LimitNOFILE=) or lower maxCnxns"
                    );
                }
                return Ok(());
            }
            match listener.0.accept() {
                Ok((stream, mut peer)) => {
                    // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
                    peer.set_ip(peer.ip().to_canonical());
                    self.admit_socket(stream, peer, port)?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    self.accept_later();
                    if self.should_log("client accept failure") {
                        let error = crate::sys::explain_fd_limit(error);
                        tracing::warn!(%error, "failed to accept a client connection; retrying");
                    }
                    return Ok(());
                }
            }
        }
        self.accept_ready = true;
        Ok(())
    }

    fn accept_later(&mut self) {
        self.accept_ready = false;
        self.accept_retry_at = Some(Instant::now() + ACCEPT_RETRY_DELAY);
    }

    /// Returns whether the rate limit allows another log message of this kind.
    fn should_log(&self, kind: &'static str) -> bool {
        self.shared
            .log_limiter
            .should_log(kind, self.shared.clock.now())
    }

    fn admit_socket(
        &mut self,
        mut stream: TcpStream,
        peer: SocketAddr,
        port: ClientPort,
    ) -> Result<(), ShuttingDown> {
        if self.shared.hooks.should_refuse_connection() {
            tracing::debug!(%peer, "refusing client connection because of an injected fault");
            return Ok(());
        }
        if self.shared.config.tcp_keep_alive
            && let Err(error) = socket2::SockRef::from(&stream).set_keepalive(true)
        {
            tracing::debug!(%peer, %error, "failed to enable TCP keepalive on client connection");
        }
        let index = self.allocate_index();
        let registered = stream.set_nodelay(true).and_then(|()| {
            self.socket_poll().registry().register(
                &mut stream,
                Token(index.0 as usize),
                Interest::READABLE | Interest::WRITABLE,
            )
        });
        if let Err(error) = registered {
            tracing::debug!(%peer, %error, "failed to set up client connection; closing it");
            self.free_indices.push(index);
            return Ok(());
        }
        self.admit(peer, index, Transport::Tcp(stream), Some(port))
    }

    fn admit_pipe(&mut self, pipe: DuplexStream) -> Result<(), ShuttingDown> {
        let index = self.allocate_index();
        let peer = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
        let transport = Transport::pipe(pipe, Arc::clone(&self.shared.poll_waker), index);
        self.admit(peer, index, transport, None)?;
        // The pipe registers its waker on the first read, so queue the connection to be read.
        if let Some(Some(connection)) = self.connections.get_mut(index.0 as usize) {
            enqueue(&mut self.ready, connection, index);
        }
        Ok(())
    }

    fn admit(
        &mut self,
        peer: SocketAddr,
        index: PollerIndex,
        transport: Transport,
        port: Option<ClientPort>,
    ) -> Result<(), ShuttingDown> {
        let security = &self.shared.config.security;
        let tls_mode = port.map_or(TlsMode::Off, |port| security.tls_mode(port));
        match self.shared.add_connection(peer, index, transport)? {
            Ok(handle) => {
                self.handshake_deadlines.add(index, handle.id);
                if let Some(slot) = self.connections.get_mut(index.0 as usize) {
                    *slot = Some(Connection::new(handle, port, tls_mode));
                }
            }
            // Close without a response, as Apache ZooKeeper does.
            Err(reason) => {
                self.shared.metrics.record_rejected_connection();
                self.shared.log_disconnect(peer, SessionId(0), reason);
                self.free_indices.push(index);
            }
        }
        Ok(())
    }

    /// Returns a free index in the connection table, growing the table if necessary.
    fn allocate_index(&mut self) -> PollerIndex {
        self.free_indices.pop().unwrap_or_else(|| {
            let number = u32::try_from(self.connections.len())
                .expect("a process has fewer than 2^32 file descriptors");
            self.connections.push(None);
            PollerIndex(number)
        })
    }
}

/// Blocks the thread while the server is paused by an injected fault.
fn park_while_paused(shared: &Shared) -> Result<(), ShuttingDown> {
    if shared.hooks.is_paused() {
        if let Some(interceptor) = shared.hooks.interceptor() {
            interceptor.on_poller_paused();
        }
    } else if !shared.hooks.is_crashed() {
        // The checkpoint would block on a pause that starts now, without reporting it.
        return Ok(());
    }
    shared.checkpoint()
}

fn get_connection(connections: &[Option<Connection>], index: PollerIndex) -> Option<&Connection> {
    connections.get(index.0 as usize)?.as_ref()
}

fn enqueue(ready: &mut Vec<PollerIndex>, connection: &mut Connection, index: PollerIndex) {
    if !connection.queued {
        connection.queued = true;
        ready.push(index);
    }
}
