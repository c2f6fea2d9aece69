//! TCP transport for the election and quorum ports.
//!
//! The member's peer thread owns the two listeners and all peer connections. It also encodes and
//! decodes the messages. [`ElectionConnections`] decides which peers to connect to and which
//! election connections to keep. The quorum protocol itself is implemented by the member, not by
//! the transport.
//!
//! This module accepts connections and routes commands to them. The rest is in submodules:
//!
//! * `auth` and `tls` authenticate peers.
//! * `diagnostics` explains misconfigurations and missing quorums in the log.
//! * `election_conn` handles connections on the election port.
//! * `quorum_conn` handles connections on the quorum port.
//! * `pending_handshakes` limits the number of connections that have not completed their handshake.
//! * `streams` contains helpers for listening, connecting and resolving host names.
//!
//! Inbound handshakes have a timeout, and only a limited number can be pending at once. This
//! prevents unidentified clients from locking out real peers. If the member falls behind, the
//! transport stops reading to apply backpressure to the sender.

mod auth;
mod diagnostics;
mod election_conn;
mod pending_handshakes;
mod quorum_conn;
mod streams;
#[cfg_attr(not(feature = "tls"), path = "tls_disabled.rs")]
mod tls;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing::field::display;
use zk_proto::quorum::{InitialMessage, ServerId};
use zk_zab::{
    ConnectionAction, ElectionConnId, ElectionConnections, MemberConfig, Membership, QuorumConnId,
    Role,
};

use crate::config::EnsembleConfig;
use crate::engine::{Command, PeerEvent};
use crate::net::descriptors::FdLimit;
use crate::runtime::inbox::{AcceptId, Inbox, Incoming};
use crate::runtime::log_rate_limiter::LogRateLimiter;
use crate::runtime::shutdown::Failure;
use crate::runtime::transport::PeerTransport;
use crate::state::Time;
use crate::sync::Mutex;
pub(crate) use auth::PeerAuth;
use diagnostics::PeerReport;
pub(crate) use diagnostics::shared_settings;
use election_conn::ElectionConn;
use pending_handshakes::{HandshakeSlot, PendingHandshakes};
use quorum_conn::{Handshake, QuorumConn};
use streams::{
    Listeners, PeerStream, Socket, accept, configure_stream, connect, listen_with_retry,
};

/// Delay before retrying a failed accept. If the process is out of file descriptors, an immediate
/// retry would fail too.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time allowed for a closing connection to flush its remaining output.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Peer addresses and connection settings for a [`TcpTransport`].
#[derive(Debug, Clone)]
pub(crate) struct TransportConfig {
    pub(crate) ensemble: EnsembleConfig,
    /// The result of [`shared_settings`].
    pub(crate) settings: Bytes,
    /// The maximum size of a transaction.
    pub(crate) max_txn_bytes: usize,
    pub(crate) auth: Arc<PeerAuth>,
}

impl TransportConfig {
    async fn connect_to_leader(&self, id: ServerId) -> Result<PeerStream, String> {
        let leader = (self.ensemble.member(id))
            .ok_or_else(|| format!("the elected leader {id} has no server.N line"))?;
        let (host, timeout) = (&leader.host, self.ensemble.connect_timeout);
        let stream = match connect(host, leader.quorum_port, timeout).await {
            Ok(stream) => self.initiate(stream, host.clone(), BytesMut::new()).await,
            Err(error) => Err(error),
        };
        stream.map_err(|error| {
            format!(
                "failed to connect to the elected leader at {}, the first port in server.{id}: \
                 {error}",
                leader.quorum_address()
            )
        })
    }

    /// Authenticates an outbound connection within the connect timeout.
    async fn initiate(
        &self,
        stream: TcpStream,
        host: String,
        greeting: BytesMut,
    ) -> io::Result<PeerStream> {
        let handshake = self
            .auth
            .offload(Arc::clone(&self.auth).initiate(stream, host, greeting));
        let handshake = tokio::time::timeout(self.ensemble.connect_timeout, handshake).await;
        handshake.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                "the TLS or SASL handshake timed out",
            )
        })?
    }
}

/// A [`PeerTransport`] over TCP. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct TcpTransport {
    config: Arc<TransportConfig>,
    /// Dropping the sender stops the event loop.
    request_tx: Mutex<Option<mpsc::UnboundedSender<TransportRequest>>>,
}

/// A request from the member to the event loop.
#[derive(Debug)]
enum TransportRequest {
    Command(Command),
    Accept(QuorumConnId, AcceptId),
    AckSnapshotChunk(QuorumConnId),
}

/// An event that a background task reports to the event loop.
#[derive(Debug)]
enum TaskEvent {
    /// Both ports are bound, or the last attempt has failed.
    Bound(MemberConfig, Result<Listeners, String>),
    /// An attempt to connect to an election port and send the handshake has finished, successfully
    /// or not.
    ElectionConnectFinished(ServerId, io::Result<PeerStream>),
    /// An inbound election connection completed its handshake.
    ElectionAccepted(InitialMessage, PeerStream),
    /// An election connection closed, with the reason if that was a TLS or SASL problem.
    ElectionClosed(ElectionConnId, ServerId, Option<String>),
    /// An inbound quorum connection was authenticated.
    QuorumAccepted(PeerStream, HandshakeSlot),
    /// An inbound connection failed to authenticate.
    Rejected(SocketAddr, String),
    /// An attempt to connect to a quorum port has finished, successfully or not.
    QuorumConnectFinished(QuorumConnId, Result<PeerStream, String>),
    QuorumClosed(QuorumConnId),
}

impl TcpTransport {
    pub(crate) fn new(config: TransportConfig) -> Self {
        Self {
            config: Arc::new(config),
            request_tx: Mutex::default(),
        }
    }

    fn submit(&self, requests: impl IntoIterator<Item = TransportRequest>) {
        if let Some(request_tx) = &*self.request_tx.lock() {
            for request in requests {
                // If the event loop has exited, there are no connections left to act on.
                let _ = request_tx.send(request);
            }
        }
    }
}

impl PeerTransport for TcpTransport {
    fn uses_sockets(&self) -> bool {
        true
    }

    fn join(&self, runtime: &Handle) -> Arc<Inbox> {
        let inbox = Arc::new(Inbox::default());
        let (request_tx, request_rx) = mpsc::unbounded_channel();
        let task = runtime.spawn(EventLoop::new(&self.config, Arc::clone(&inbox)).run(request_rx));
        let supervisor_inbox = Arc::clone(&inbox);
        // Without its transport, the member would stay up but never rejoin the ensemble.
        runtime.spawn(async move {
            if task.await.is_err_and(|error| error.is_panic()) {
                supervisor_inbox.push(Incoming::Failed(Failure::Panic("peer transport")));
            }
        });
        *self.request_tx.lock() = Some(request_tx);
        inbox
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
        *self.request_tx.lock() = None;
    }
}

/// The task that owns the listeners and connections.
struct EventLoop {
    config: Arc<TransportConfig>,
    inbox: Arc<Inbox>,
    listeners: Option<Listeners>,
    /// Whether both ports have ever been bound. Until then, the member contacts no peer: it could
    /// win an election, but no learner could reach it.
    has_started: bool,
    bind_task: Option<AbortHandle>,
    report: PeerReport,
    /// The address in each peer's last handshake, until it is used to connect back.
    announced: HashMap<ServerId, (String, u16)>,
    pending_handshakes: PendingHandshakes,
    log_limiter: LogRateLimiter,
    /// The earliest time at which a failed accept may be retried.
    next_accept_at: Instant,
    election: ElectionConnections,
    started_at: Instant,
    election_conns: HashMap<ElectionConnId, ElectionConn>,
    last_election_conn_id: u64,
    /// The tasks that are currently connecting to a peer's election port, keyed by server id.
    election_connect_tasks: HashMap<ServerId, AbortHandle>,
    /// Inbound quorum connections that the member has not accepted yet.
    pending_accepts: HashMap<AcceptId, (PeerStream, HandshakeSlot)>,
    last_accept_id: u64,
    quorum_conns: HashMap<QuorumConnId, QuorumConn>,
    quorum_connect_tasks: HashMap<QuorumConnId, AbortHandle>,
    event_tx: mpsc::UnboundedSender<TaskEvent>,
    event_rx: mpsc::UnboundedReceiver<TaskEvent>,
}

impl EventLoop {
    fn new(config: &Arc<TransportConfig>, inbox: Arc<Inbox>) -> Self {
        let my_id = config.ensemble.local.id;
        let ids = config.ensemble.membership.members().map(|member| member.id);
        let (event_tx, event_rx) = mpsc::unbounded_channel();
        Self {
            listeners: None,
            has_started: false,
            bind_task: None,
            report: PeerReport::default(),
            announced: HashMap::new(),
            election: ElectionConnections::new(Duration::ZERO, my_id, ids),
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
        }
    }

    /// Runs `task` in the background and delivers its result to the event loop.
    fn spawn(&self, task: impl Future<Output = TaskEvent> + Send + 'static) -> AbortHandle {
        let event_tx = self.event_tx.clone();
        // Ignore send errors, since the event loop may have exited.
        tokio::spawn(async move { drop(event_tx.send(task.await)) }).abort_handle()
    }

    async fn run(mut self, mut request_rx: mpsc::UnboundedReceiver<TransportRequest>) {
        let mut requests = Vec::new();
        self.report.set_has_leader(false);
        self.bind();
        loop {
            let mut deadline = None;
            if self.has_started {
                self.election.tick(self.started_at.elapsed());
                self.run_election_actions();
                self.report.log_if_due(&self.config.ensemble);
                let reconnect_at = self.election.next_deadline().map(|at| self.started_at + at);
                deadline = reconnect_at.into_iter().chain(self.report.next_at).min();
            }
            let listener = |index: usize| self.listeners.as_ref().map(|both| &both[index]);
            let timer = tokio::time::sleep_until(deadline.unwrap_or(self.started_at));
            tokio::select! {
                count = request_rx.recv_many(&mut requests, 256) => {
                    if count == 0 {
                        return;
                    }
                    requests.drain(..).for_each(|request| self.on_request(request));
                }
                Some(event) = self.event_rx.recv() => self.on_task_event(event),
                accepted = accept(listener(0), self.next_accept_at) => self.on_election_accept(accepted),
                accepted = accept(listener(1), self.next_accept_at) => self.on_quorum_accept(accepted),
                () = timer, if deadline.is_some() => {}
            }
        }
    }

    /// Closes any listeners, and starts to bind this server's current addresses.
    fn bind(&mut self) {
        self.listeners = None;
        let mut config = self.config.ensemble.clone();
        if self.has_started {
            // Keep running, so that another reconfiguration can correct a bad address.
            config.bind_attempts = Some(0);
        }
        let task = self.spawn(async move {
            let listeners = listen_with_retry(&config).await;
            TaskEvent::Bound(config.local, listeners)
        });
        if let Some(previous) = self.bind_task.replace(task) {
            previous.abort();
        }
    }

    /// Returns whether `other` has this server's current quorum and election addresses.
    fn is_local(&self, other: &MemberConfig) -> bool {
        let addresses = |member: &MemberConfig| (member.quorum_address(), member.election_port);
        addresses(other) == addresses(&self.config.ensemble.local)
    }

    /// Applies a membership change to new connections. Open connections are not affected.
    fn set_membership(&mut self, membership: Membership) {
        let ids = membership.members().map(|member| member.id);
        self.election.set_peers(self.started_at.elapsed(), ids);
        (self.report.problems).retain(|id, _| membership.member(*id).is_some());
        let previous = self.config.ensemble.local.clone();
        Arc::make_mut(&mut self.config)
            .ensemble
            .set_membership(membership);
        if !self.is_local(&previous) {
            self.bind();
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
                    tracing::warn!(?conn_id, "peer send queue is full; closing the connection");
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
            TransportRequest::Command(Command::RoleChanged(role)) => {
                self.report.set_has_leader(role != Role::Looking)
            }
            TransportRequest::Command(Command::SetMembership(membership)) => {
                self.set_membership(membership)
            }
            // The remaining commands do not involve the network.
            TransportRequest::Command(_) => {}
            TransportRequest::Accept(conn_id, accept_id) => {
                if let Some((stream, slot)) = self.pending_accepts.remove(&accept_id) {
                    let timeout = self.config.ensemble.connect_timeout;
                    self.start_quorum_conn(conn_id, stream, Some(Handshake { timeout, slot }));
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
            TaskEvent::Bound(local, _) if !self.is_local(&local) => {}
            TaskEvent::Bound(_, Ok(listeners)) => {
                (self.listeners, self.has_started) = (Some(listeners), true);
                // The only voter of an ensemble may be leading already.
                self.report.set_has_leader(self.report.next_at.is_none());
            }
            TaskEvent::Bound(_, Err(message)) => {
                self.inbox.push(Incoming::Failed(Failure::Listen(message)))
            }
            TaskEvent::ElectionConnectFinished(to, stream) => {
                // The attempt may have been canceled in the meantime.
                if self.election_connect_tasks.remove(&to).is_none() {
                    return;
                }
                match &stream {
                    Ok(_) => self.set_problem(
                        to,
                        "accepts connections but does not keep one open; check that this is its \
                         election port and that it can reach this server",
                    ),
                    Err(error) => {
                        let problem = error.to_string();
                        if self.report.problems.get(&to) != Some(&problem)
                            && self.should_log("peer connect failure")
                        {
                            let peer = self.config.ensemble.member(to);
                            tracing::warn!(
                                peer_sid = to.0,
                                address = peer.map(|peer| display(peer.election_address())),
                                %error,
                                "failed to connect to peer; retrying"
                            );
                        }
                        self.set_problem(to, &problem);
                    }
                }
                let conn_id = stream
                    .ok()
                    .map(|stream| self.start_election_conn(to, stream));
                self.election.on_connect_result(now, to, conn_id);
            }
            TaskEvent::ElectionAccepted(handshake, stream) => {
                let (from, address) = (handshake.sid, display(stream.address));
                // Almost any eight bytes decode as the handshake of a release before 3.5.
                if handshake.addresses.is_empty() && self.config.ensemble.member(from).is_none() {
                    if self.should_log("foreign protocol") {
                        tracing::warn!(
                            address,
                            "received another protocol on the election port; check that no client \
                             uses this port, and that no server.N line has its ports swapped"
                        );
                    }
                    return;
                }
                if let Some(problem) =
                    diagnostics::check_handshake(&self.config.ensemble, &handshake)
                    && self.should_log("peer misconfiguration")
                {
                    tracing::warn!(peer_sid = from.0, address, "{problem}");
                }
                if let Some(address) = announced_address(&handshake) {
                    // An unknown server is dialed at once or never, so only this one is kept.
                    self.announced
                        .retain(|id, _| self.config.ensemble.member(*id).is_some());
                    self.announced.insert(from, address);
                }
                let conn_id = self.start_election_conn(from, stream);
                self.election.on_initial_message(now, from, conn_id);
            }
            TaskEvent::ElectionClosed(conn_id, peer, reason) => {
                self.election_conns.remove(&conn_id);
                self.election.on_disconnect(now, conn_id);
                if let Some(reason) = reason {
                    if self.should_log("peer authentication failure") {
                        tracing::warn!(
                            peer_sid = peer.0,
                            "lost the connection to a peer: {reason}"
                        );
                    }
                    // The generic problem that the disconnect records must not replace this one.
                    self.run_election_actions();
                    self.set_problem(peer, &reason);
                }
            }
            TaskEvent::QuorumAccepted(stream, slot) => self.offer_quorum_conn(stream, slot),
            TaskEvent::Rejected(address, reason) => {
                if self.should_log("peer authentication failure") {
                    tracing::warn!(%address, "rejected a peer connection: {reason}");
                }
            }
            TaskEvent::QuorumConnectFinished(conn_id, stream) => {
                // The attempt may have been canceled in the meantime.
                if self.quorum_connect_tasks.remove(&conn_id).is_some() {
                    // A failure is normal until the leader listens, so only the report shows it.
                    self.report.leader_problem = stream.as_ref().err().cloned();
                    match stream {
                        Ok(stream) => self.start_quorum_conn(conn_id, stream, None),
                        Err(_) => self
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
                    let config = Arc::clone(&self.config);
                    let announced = self.announced.remove(&to);
                    let task = self.spawn(async move {
                        let result = election_conn::connect_and_handshake(&config, to, announced);
                        TaskEvent::ElectionConnectFinished(to, result.await)
                    });
                    self.election_connect_tasks.insert(to, task);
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
                    if is_up {
                        drop(self.report.problems.remove(&member));
                    } else {
                        self.set_problem(
                            member,
                            "closed the connection; if it is running, check that this is its \
                             election port",
                        );
                    }
                    if self.should_log("peer connection change") {
                        if is_up {
                            tracing::info!(peer_sid = member.0, "connected to peer");
                        } else {
                            tracing::info!(peer_sid = member.0, "disconnected from peer");
                        }
                    }
                    let event = PeerEvent::ElectionConnectionChanged(member, is_up);
                    self.inbox.push(Incoming::Event(event));
                }
            }
        }
    }

    /// Records why a configured peer is unreachable.
    fn set_problem(&mut self, peer: ServerId, problem: &str) {
        if self.config.ensemble.member(peer).is_some() {
            self.report.problems.insert(peer, problem.to_owned());
        }
    }

    /// Starts exchanging election notifications with `peer_id` over `stream`.
    fn start_election_conn(&mut self, peer_id: ServerId, stream: PeerStream) -> ElectionConnId {
        self.last_election_conn_id += 1;
        let conn_id = ElectionConnId(self.last_election_conn_id);
        let (inbox, event_tx) = (Arc::clone(&self.inbox), self.event_tx.clone());
        let on_closed =
            move |reason| drop(event_tx.send(TaskEvent::ElectionClosed(conn_id, peer_id, reason)));
        let settings = self.config.settings.clone();
        let conn = ElectionConn::start(peer_id, stream, settings, inbox, on_closed);
        self.election_conns.insert(conn_id, conn);
        conn_id
    }

    /// Spawns a task that authenticates an inbound election connection and reads its handshake.
    fn on_election_accept(&mut self, accepted: io::Result<(TcpStream, SocketAddr)>) {
        let Some((stream, from, slot)) = self.admit(accepted) else {
            return;
        };
        let config = Arc::clone(&self.config);
        let handshake = async move {
            let mut stream = config.auth.accept_tls(stream, &config.ensemble).await?;
            let greeting = election_conn::read_handshake(&mut stream).await?;
            config
                .auth
                .accept_login(&mut stream, &config.ensemble)
                .await?;
            Ok((greeting, stream))
        };
        self.spawn_handshake(from, slot, handshake, |(greeting, stream), _| {
            TaskEvent::ElectionAccepted(greeting, stream)
        });
    }

    fn on_quorum_accept(&mut self, accepted: io::Result<(TcpStream, SocketAddr)>) {
        let Some((stream, from, slot)) = self.admit(accepted) else {
            return;
        };
        if !self.config.auth.is_enabled() {
            return self
                .offer_quorum_conn(PeerStream::new(Socket::Plain(stream), from, false), slot);
        }
        let config = Arc::clone(&self.config);
        let handshake = async move {
            let mut stream = config.auth.accept_tls(stream, &config.ensemble).await?;
            config
                .auth
                .accept_login(&mut stream, &config.ensemble)
                .await?;
            Ok(stream)
        };
        self.spawn_handshake(from, slot, handshake, TaskEvent::QuorumAccepted);
    }

    /// Runs an inbound handshake until it finishes, times out or is evicted.
    fn spawn_handshake<T: Send + 'static>(
        &self,
        from: SocketAddr,
        mut slot: HandshakeSlot,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
        on_success: fn(T, HandshakeSlot) -> TaskEvent,
    ) {
        let (config, event_tx) = (Arc::clone(&self.config), self.event_tx.clone());
        tokio::spawn(async move {
            let timeout = tokio::time::sleep(config.ensemble.connect_timeout);
            let result = tokio::select! {
                biased;
                result = config.auth.offload(handshake) => result,
                () = timeout => Err(io::ErrorKind::TimedOut.into()),
                () = slot.evicted() => Err(io::Error::other("handshake aborted to make room for a \
                    newer connection")),
            };
            let event = match result {
                Ok(accepted) => on_success(accepted, slot),
                Err(error) => match auth::rejection_reason(&error, false) {
                    Some(reason) => TaskEvent::Rejected(from, reason),
                    None => return tracing::debug!(%from, %error, "inbound peer handshake failed"),
                },
            };
            // Ignore send errors, since the event loop may have exited.
            drop(event_tx.send(event));
        });
    }

    /// Stores an inbound quorum connection as pending and notifies the member, which decides
    /// whether to accept it.
    fn offer_quorum_conn(&mut self, stream: PeerStream, slot: HandshakeSlot) {
        self.last_accept_id += 1;
        let accept_id = AcceptId(self.last_accept_id);
        self.pending_accepts.insert(accept_id, (stream, slot));
        self.inbox.push(Incoming::ConnectRequest(accept_id));
    }

    fn admit(
        &mut self,
        accepted: io::Result<(TcpStream, SocketAddr)>,
    ) -> Option<(TcpStream, SocketAddr, HandshakeSlot)> {
        let (stream, from) = accepted
            .inspect_err(|error| {
                tracing::warn!(%error, "failed to accept a peer connection; retrying");
                self.next_accept_at = Instant::now() + ACCEPT_RETRY_DELAY;
            })
            .ok()?;
        let stream = configure_stream(stream)
            .inspect_err(|error| tracing::debug!(%from, %error, "failed to set socket options"))
            .ok()?;
        let has_free_fds = FdLimit::current().has_free_fd((&stream).into());
        let (slot, evicted) = self.pending_handshakes.admit(from.ip(), has_free_fds);
        if evicted {
            self.pending_accepts
                .retain(|_, (_, slot)| !slot.is_evicted());
            if self.should_log("peer handshake eviction") {
                tracing::warn!(
                    %from,
                    "too many pending handshakes on the election and quorum ports; closing the \
                     oldest one from the busiest address"
                );
            }
        }
        Some((stream, from, slot))
    }

    /// Returns whether the rate limit allows another log message of this kind.
    ///
    /// Used for messages that a remote host could trigger often enough to flood the log.
    fn should_log(&self, kind: &'static str) -> bool {
        let now = Time::default() + self.started_at.elapsed();
        for (kind, count) in self.log_limiter.expire_windows(now) {
            tracing::warn!(kind, count, "suppressed repeated log messages");
        }
        self.log_limiter.should_log(kind, now)
    }

    fn connect_quorum_port(&mut self, conn_id: QuorumConnId, to: ServerId) {
        let config = Arc::clone(&self.config);
        let task = self.spawn(async move {
            TaskEvent::QuorumConnectFinished(conn_id, config.connect_to_leader(to).await)
        });
        self.quorum_connect_tasks.insert(conn_id, task);
    }

    /// Notifies the member of a new quorum connection and starts its reader and writer.
    fn start_quorum_conn(
        &mut self,
        conn_id: QuorumConnId,
        stream: PeerStream,
        handshake: Option<Handshake>,
    ) {
        self.inbox
            .push(Incoming::Event(PeerEvent::QuorumConnected(conn_id)));
        let event_tx = self.event_tx.clone();
        // Ignore send errors, since the event loop may have exited.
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

/// Returns the host and port that a handshake announces, unless the host is a wildcard address.
fn announced_address(handshake: &InitialMessage) -> Option<(String, u16)> {
    let (host, port) = handshake.addresses.first()?.rsplit_once(':')?;
    let host = host.trim_matches(['[', ']']);
    let is_wildcard = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    (!is_wildcard).then_some((host.to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests;
