//! `TcpTransport`: the election port and the quorum port of a member, and its connections to those of the others, over the network.
//!
//! One thread has them all. Who is called and which connection stays is decided by [`ElectionConnections`]; what is said on the quorum port, by the member. Here
//! bytes become messages, and messages bytes:
//!
//! | file | has |
//! |---|---|
//! | `conn` | a connection between election ports |
//! | `conn` | a connection between quorum ports |
//! | `pending_handshakes` | which connections may be there that have not said whose they are |
//! | `streams` | how a port is opened, and how it is found by its name |
//! | here | the two ports, and what goes to which connection |
//!
//! Whoever connects has a limited time to say who it is, and there is a limited number of such connections, so that strangers are in nobody's way. A
//! connection is read no further than the member can follow.

mod election_conn;
mod pending_handshakes;
mod quorum_conn;
mod streams;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use zk_proto::quorum::ServerId;
use zk_zab::{ConnectionAction, ElectionConnId, ElectionConnections, QuorumConnId};

use super::inbox::{Inbox, Incoming};
use super::transport::{AcceptId, PeerTransport};
use crate::driver::log_rate_limiter::LogRateLimiter;
use crate::net::descriptors::FdLimit;
use crate::pipeline::{Command, PeerEvent};
use crate::time::Time;
use election_conn::ElectionConn;
use pending_handshakes::{HandshakeSlot, PendingHandshakes};
use quorum_conn::{Handshake, QuorumConn};
use streams::{accept, configure_stream, connect, listen};

/// How long nobody is accepted after that has failed: without free files it fails again at once.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a connection has to take its last bytes.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// A host, by name or address, and a port. The name is resolved anew for every attempt to connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostPort {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl std::fmt::Display for HostPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { host, port } = self;
        match host.contains(':') {
            true => write!(f, "[{host}]:{port}"),
            false => write!(f, "{host}:{port}"),
        }
    }
}

/// The ports of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberPorts {
    pub(crate) quorum: HostPort,
    pub(crate) election: HostPort,
}

/// Where everybody is.
#[derive(Debug, Clone)]
pub(crate) struct TransportConfig {
    pub(crate) my_id: ServerId,
    /// This member's, too.
    pub(crate) members: HashMap<ServerId, MemberPorts>,
    /// `cnxTimeout`: how long it may take to connect.
    pub(crate) connect_timeout: Duration,
    /// No transaction is longer, in bytes.
    pub(crate) max_txn_bytes: usize,
    /// `quorumListenOnAllIPs`: whether the ports are open on all addresses of the machine.
    pub(crate) listen_on_all_ips: bool,
}

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct TcpTransport {
    config: Arc<TransportConfig>,
    io_thread: Mutex<Option<IoThread>>,
}

#[derive(Debug)]
struct IoThread {
    /// Dropped, it ends the thread.
    request_tx: mpsc::UnboundedSender<TransportRequest>,
    thread: JoinHandle<()>,
}

/// What the member wants.
#[derive(Debug)]
enum TransportRequest {
    Command(Command),
    Accept(QuorumConnId, AcceptId),
    AckSnapshotChunk(QuorumConnId),
}

/// What has become of something that takes its time.
#[derive(Debug)]
enum TaskEvent {
    /// The election port of this member was dialled and greeted, or that failed.
    ElectionConnectFinished(ServerId, io::Result<TcpStream>),
    /// Somebody has dialled ours, and said who it is.
    ElectionAccepted(ServerId, TcpStream),
    /// A connection between election ports has ended.
    ElectionClosed(ElectionConnId),
    /// The quorum port of a member was dialled; `None` if that failed.
    QuorumConnectFinished(QuorumConnId, Option<TcpStream>),
    /// A connection between quorum ports has ended.
    QuorumClosed(QuorumConnId),
}

impl TcpTransport {
    pub(crate) fn new(config: TransportConfig) -> Self {
        Self {
            config: Arc::new(config),
            io_thread: Mutex::default(),
        }
    }

    fn submit(&self, requests: impl IntoIterator<Item = TransportRequest>) {
        let io_thread = self
            .io_thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(io_thread) = &*io_thread {
            for request in requests {
                // A thread that has ended has no connections.
                let _ = io_thread.request_tx.send(request);
            }
        }
    }
}

impl PeerTransport for TcpTransport {
    fn join(&self) -> io::Result<Arc<Inbox>> {
        let inbox = Arc::new(Inbox::default());
        let (request_tx, request_rx) = mpsc::unbounded_channel();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let event_loop = runtime.block_on(EventLoop::bind(&self.config, Arc::clone(&inbox)))?;
        let thread = std::thread::Builder::new()
            .name("zk-network".to_owned())
            .spawn(move || {
                runtime.block_on(event_loop.run(request_rx));
                // A name that is being resolved may take long, and nobody waits for it any more.
                runtime.shutdown_background();
            })?;
        let mut io_thread = self
            .io_thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *io_thread = Some(IoThread { request_tx, thread });
        Ok(inbox)
    }

    fn execute(&self, commands: &mut dyn Iterator<Item = Command>) {
        self.submit(commands.map(TransportRequest::Command));
    }

    fn accept(&self, conn_id: QuorumConnId, accept_id: AcceptId) {
        self.submit([TransportRequest::Accept(conn_id, accept_id)]);
    }

    fn ack_snapshot_chunk(&self, conn_id: QuorumConnId) {
        self.submit([TransportRequest::AckSnapshotChunk(conn_id)]);
    }

    fn leave(&self) {
        let io_thread = self.io_thread.lock();
        let io_thread = io_thread.unwrap_or_else(PoisonError::into_inner).take();
        if let Some(IoThread { request_tx, thread }) = io_thread {
            drop(request_tx);
            // A panic there has been told.
            let _ = thread.join();
        }
    }
}

/// The thread's own.
struct EventLoop {
    config: Arc<TransportConfig>,
    inbox: Arc<Inbox>,
    election_listener: TcpListener,
    quorum_listener: TcpListener,
    pending_handshakes: PendingHandshakes,
    log_limiter: LogRateLimiter,
    /// When to accept again after that has failed.
    next_accept_at: Instant,
    election: ElectionConnections,
    started_at: Instant,
    election_conns: HashMap<ElectionConnId, ElectionConn>,
    last_election_conn_id: u64,
    /// Members whose election ports are dialled.
    election_connect_tasks: HashMap<ServerId, AbortHandle>,
    /// Connections to the quorum port that the member has not accepted yet, and how many there were.
    pending_accepts: HashMap<AcceptId, (TcpStream, HandshakeSlot)>,
    last_accept_id: u64,
    quorum_conns: HashMap<QuorumConnId, QuorumConn>,
    quorum_connect_tasks: HashMap<QuorumConnId, AbortHandle>,
    event_tx: mpsc::UnboundedSender<TaskEvent>,
    event_rx: mpsc::UnboundedReceiver<TaskEvent>,
}

impl EventLoop {
    async fn bind(config: &Arc<TransportConfig>, inbox: Arc<Inbox>) -> io::Result<Self> {
        let own_ports = config.members.get(&config.my_id);
        let own_ports =
            own_ports.ok_or_else(|| io::Error::other("this member is not in the configuration"))?;
        let (event_tx, event_rx) = mpsc::unbounded_channel();
        Ok(Self {
            election_listener: listen(config, &own_ports.election).await?,
            quorum_listener: listen(config, &own_ports.quorum).await?,
            election: ElectionConnections::new(
                Duration::ZERO,
                config.my_id,
                config.members.keys().copied(),
            ),
            config: Arc::clone(config),
            inbox,
            pending_handshakes: PendingHandshakes::default(),
            log_limiter: LogRateLimiter::default(),
            next_accept_at: Instant::now(),
            started_at: Instant::now(),
            election_conns: HashMap::new(),
            last_election_conn_id: 0,
            election_connect_tasks: HashMap::new(),
            pending_accepts: HashMap::new(),
            last_accept_id: 0,
            quorum_conns: HashMap::new(),
            quorum_connect_tasks: HashMap::new(),
            event_tx,
            event_rx,
        })
    }

    async fn run(mut self, mut request_rx: mpsc::UnboundedReceiver<TransportRequest>) {
        let mut requests = Vec::new();
        loop {
            self.election.tick(self.started_at.elapsed());
            self.run_election_actions();
            let deadline = self
                .election
                .next_deadline()
                .map(|deadline| self.started_at + deadline);
            let timer = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                count = request_rx.recv_many(&mut requests, 256) => {
                    if count == 0 {
                        return;
                    }
                    requests.drain(..).for_each(|request| self.on_request(request));
                }
                Some(event) = self.event_rx.recv() => self.on_task_event(event),
                accepted = accept(&self.election_listener, self.next_accept_at) => self.on_election_accept(accepted),
                accepted = accept(&self.quorum_listener, self.next_accept_at) => self.on_quorum_accept(accepted),
                () = timer => {}
            }
        }
    }

    fn on_request(&mut self, request: TransportRequest) {
        match request {
            TransportRequest::Command(Command::SendVote(to, notification)) => {
                self.election.send(to, notification)
            }
            TransportRequest::Command(Command::Connect(conn_id, to)) => {
                self.connect_quorum_port(conn_id, to)
            }
            TransportRequest::Command(Command::Send(conn_id, message)) => {
                if let Some(conn) = self.quorum_conns.get(&conn_id)
                    && !conn.send(message)
                {
                    tracing::warn!(
                        ?conn_id,
                        "a member takes too little of what it is sent; the connection ends"
                    );
                    self.on_task_event(TaskEvent::QuorumClosed(conn_id));
                }
            }
            TransportRequest::Command(Command::ReadLog(conn_id, last_zxid, allow_snapshot)) => {
                if let Some(conn) = self.quorum_conns.get(&conn_id) {
                    conn.queue_read_log(last_zxid, allow_snapshot);
                }
            }
            TransportRequest::Command(Command::SendSnapshotChunk(conn_id, chunk)) => {
                if let Some(conn) = self.quorum_conns.get(&conn_id) {
                    conn.send_snapshot_chunk(chunk);
                }
            }
            TransportRequest::Command(Command::Close(conn_id)) => {
                if let Some(task) = self.quorum_connect_tasks.remove(&conn_id) {
                    task.abort();
                }
                if let Some(conn) = self.quorum_conns.remove(&conn_id) {
                    conn.close(LINGER_TIMEOUT);
                }
            }
            // The member's own business.
            TransportRequest::Command(_) => {}
            TransportRequest::Accept(conn_id, accept_id) => {
                if let Some((stream, slot)) = self.pending_accepts.remove(&accept_id) {
                    let connect_timeout = self.config.connect_timeout;
                    self.start_quorum_conn(
                        conn_id,
                        stream,
                        Some(Handshake {
                            timeout: connect_timeout,
                            slot,
                        }),
                    );
                }
            }
            TransportRequest::AckSnapshotChunk(conn_id) => {
                if let Some(conn) = self.quorum_conns.get(&conn_id) {
                    conn.ack_snapshot_chunk();
                }
            }
        }
    }

    fn on_task_event(&mut self, event: TaskEvent) {
        let now = self.started_at.elapsed();
        match event {
            TaskEvent::ElectionConnectFinished(to, stream) => {
                // It may have been given up meanwhile.
                if self.election_connect_tasks.remove(&to).is_none() {
                    return;
                }
                if let Err(error) = &stream
                    && self.should_log("unreachable")
                {
                    tracing::warn!(member = to.0, %error, "cannot be reached, and is called again");
                }
                let conn_id = stream
                    .ok()
                    .map(|stream| self.start_election_conn(to, stream));
                self.election.on_connect_result(now, to, conn_id);
            }
            TaskEvent::ElectionAccepted(from, stream) => {
                let conn_id = self.start_election_conn(from, stream);
                self.election.on_initial_message(now, from, conn_id);
            }
            TaskEvent::ElectionClosed(conn_id) => {
                self.election_conns.remove(&conn_id);
                self.election.on_disconnect(now, conn_id);
            }
            TaskEvent::QuorumConnectFinished(conn_id, stream) => {
                // It may have been given up meanwhile.
                if self.quorum_connect_tasks.remove(&conn_id).is_some() {
                    match stream {
                        Some(stream) => self.start_quorum_conn(conn_id, stream, None),
                        None => self
                            .inbox
                            .push(Incoming::Event(PeerEvent::QuorumDisconnected(conn_id))),
                    }
                }
            }
            TaskEvent::QuorumClosed(conn_id) => {
                if let Some(conn) = self.quorum_conns.remove(&conn_id) {
                    conn.abort();
                    self.inbox
                        .push(Incoming::Event(PeerEvent::QuorumDisconnected(conn_id)));
                }
            }
        }
    }

    fn run_election_actions(&mut self) {
        while let Some(action) = self.election.poll_action() {
            match action {
                ConnectionAction::Connect(to) => {
                    let (config, event_tx) = (Arc::clone(&self.config), self.event_tx.clone());
                    let task = tokio::spawn(async move {
                        let result = election_conn::connect_and_handshake(&config, to).await;
                        // The thread may have ended.
                        let _ = event_tx.send(TaskEvent::ElectionConnectFinished(to, result));
                    });
                    self.election_connect_tasks.insert(to, task.abort_handle());
                }
                ConnectionAction::CancelConnect(to) => {
                    if let Some(task) = self.election_connect_tasks.remove(&to) {
                        task.abort();
                    }
                }
                ConnectionAction::Close(conn_id) => drop(self.election_conns.remove(&conn_id)),
                ConnectionAction::Send(conn_id, notification) => {
                    if let Some(conn) = self.election_conns.get(&conn_id) {
                        conn.send(notification);
                    }
                }
                ConnectionAction::ConnectivityChanged(member, is_up) => {
                    match is_up {
                        true => tracing::info!(member = member.0, "is connected"),
                        false => tracing::info!(member = member.0, "is not connected any more"),
                    }
                    let event = PeerEvent::ElectionConnectionChanged(member, is_up);
                    self.inbox.push(Incoming::Event(event));
                }
            }
        }
    }

    /// A connection between election ports, on which either side may say something.
    fn start_election_conn(&mut self, peer_id: ServerId, stream: TcpStream) -> ElectionConnId {
        self.last_election_conn_id += 1;
        let conn_id = ElectionConnId(self.last_election_conn_id);
        let (inbox, event_tx) = (Arc::clone(&self.inbox), self.event_tx.clone());
        let on_closed = move || drop(event_tx.send(TaskEvent::ElectionClosed(conn_id)));
        self.election_conns.insert(
            conn_id,
            ElectionConn::start(peer_id, stream, inbox, on_closed),
        );
        conn_id
    }

    /// Somebody has dialled the election port, and has to say who it is.
    fn on_election_accept(&mut self, accepted: io::Result<(TcpStream, SocketAddr)>) {
        let Some((stream, mut slot)) = self.admit(accepted) else {
            return;
        };
        let (connect_timeout, event_tx) = (self.config.connect_timeout, self.event_tx.clone());
        tokio::spawn(async move {
            let handshake = tokio::select! {
                handshake = election_conn::read_handshake(stream, connect_timeout) => handshake,
                () = slot.evicted() => Err(io::Error::other("others need its place")),
            };
            match handshake {
                Ok((from, stream)) => {
                    drop(event_tx.send(TaskEvent::ElectionAccepted(from, stream)))
                }
                Err(error) => tracing::debug!(%error, "a stranger at the election port"),
            }
        });
    }

    /// Somebody has dialled the quorum port. The member says whether that is accepted, and hears what comes.
    fn on_quorum_accept(&mut self, accepted: io::Result<(TcpStream, SocketAddr)>) {
        if let Some(pending) = self.admit(accepted) {
            self.last_accept_id += 1;
            let accept_id = AcceptId(self.last_accept_id);
            self.pending_accepts.insert(accept_id, pending);
            self.inbox.push(Incoming::ConnectRequest(accept_id));
        }
    }

    fn admit(
        &mut self,
        accepted: io::Result<(TcpStream, SocketAddr)>,
    ) -> Option<(TcpStream, HandshakeSlot)> {
        let (stream, from) = accepted
            .inspect_err(|error| {
                tracing::warn!(%error, "a member's port cannot accept");
                self.next_accept_at = Instant::now() + ACCEPT_RETRY_DELAY;
            })
            .ok()?;
        let stream = configure_stream(stream)
            .inspect_err(|error| tracing::debug!(%from, %error, "it has hung up"))
            .ok()?;
        let has_free_fds = FdLimit::current().has_free_fd(&stream);
        let (slot, evicted) = self.pending_handshakes.admit(has_free_fds);
        if evicted {
            self.pending_accepts
                .retain(|_, (_, slot)| !slot.is_evicted());
            if self.should_log("strangers") {
                tracing::warn!(%from, "too many connections to the ports for members; the oldest that is silent is closed");
            }
        }
        Some((stream, slot))
    }

    /// Whether to write a line of this kind, of which others cause as many as they like.
    fn should_log(&self, kind: &'static str) -> bool {
        let now = Time::default() + self.started_at.elapsed();
        for (kind, count) in self.log_limiter.expire_windows(now) {
            tracing::warn!(kind, count, "as many more lines were not written");
        }
        self.log_limiter.should_log(kind, now)
    }

    fn connect_quorum_port(&mut self, conn_id: QuorumConnId, to: ServerId) {
        let (config, event_tx) = (Arc::clone(&self.config), self.event_tx.clone());
        let task = tokio::spawn(async move {
            let stream = match config.members.get(&to) {
                Some(ports) => connect(&ports.quorum, config.connect_timeout).await,
                None => Err(io::Error::other("no such member")),
            };
            if let Err(error) = &stream {
                tracing::debug!(leader = to.0, %error, "cannot be reached");
            }
            // The thread may have ended.
            let _ = event_tx.send(TaskEvent::QuorumConnectFinished(conn_id, stream.ok()));
        });
        self.quorum_connect_tasks
            .insert(conn_id, task.abort_handle());
    }

    /// From now on there is a connection between quorum ports.
    fn start_quorum_conn(
        &mut self,
        conn_id: QuorumConnId,
        stream: TcpStream,
        handshake: Option<Handshake>,
    ) {
        self.inbox
            .push(Incoming::Event(PeerEvent::QuorumConnected(conn_id)));
        let event_tx = self.event_tx.clone();
        // The thread may have ended.
        let on_closed = move || drop(event_tx.send(TaskEvent::QuorumClosed(conn_id)));
        let conn = QuorumConn::start(
            conn_id,
            stream,
            handshake,
            self.config.max_txn_bytes,
            Arc::clone(&self.inbox),
            on_closed,
        );
        self.quorum_conns.insert(conn_id, conn);
    }
}

#[cfg(test)]
mod tests;
