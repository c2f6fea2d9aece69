//! The session core: every rule of the protocol, no I/O, no clock, no runtime.
//!
//! [`SessionCore::handle`] takes one [`Input`] with the time at which it happened; afterwards
//! [`poll_output`](SessionCore::poll_output) yields what must be done, in order, [`outgoing`](SessionCore::outgoing) holds
//! bytes for the transport, and [`next_deadline`](SessionCore::next_deadline) says when to come back without an input.
//! The driver does what it is told, entirely, before the next input.
//!
//! | file | decides |
//! |---|---|
//! | `handshake` | what a connect response means |
//! | `inflight` | xids, matching, who waits for what |
//! | `keepalive` | pings, dead connections, local judgement of expiry |
//! | `quorum` | the safety deadline, and the heartbeats that extend it |
//! | `watches` | who is told of an event, what is set again, what is removed |
//! | `reconnect` | which host next, and when |
//! | `rebalance` | whether a new list of hosts moves this client, and how |
//! | `attempts` | what became of each host's last attempt, in words |
//! | `auth` | credentials to send again |
//! | `frames` | what a frame from a server means |
//! | `sending` | what is sent, and what has to wait |
//! | `frame_limits` | how long frames may be, each way |
//! | `disconnect_hint` | why a server may have hung up without a word |
//! | `deadline` | what ends a connection, a session or the client, and what that does to everything else |
//! | `connection_deadline` | how long requests wait for a connection |
//! | `stall` | whether the task that drives the core ran in time |
//! | `invariants` | what holds between two inputs |
//! | here | the phases, and what goes from one to the next |
//!
//! # Invariants
//!
//! * A request is on one connection at most, and is answered exactly once.
//! * The clock is looked at before the input: after a long pause the loss of the session is the first thing that comes out,
//!   and what a connection had to say by then is not heard any more (fs K3).
//! * An event comes out before the answer that shows its change, because frames are handled in the order of arrival.
//! * `closeSession` goes out only on the connection that carries the session.

mod attempts;
mod auth;
mod connection_timeout;
mod disconnect_hint;
mod event;
mod frame_limits;
mod frames;
mod handshake;
mod inflight;
mod invariants;
mod keepalive;
mod quorum;
mod rebalance;
mod reconnect;
mod sending;
mod stall;
mod teardown;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::frame::FrameDecoder;
use zk_proto::session::{Password, Secret};
use zk_proto::{OpCode, SessionId, Xid, Zxid};

use crate::session::SessionState;

use attempts::{ConnectAttempts, FailureReason};
use auth::Credentials;
pub(crate) use event::{
    Input, Output, ReplyTo, ServerReply, SessionEvent, Submission, Time, WatchKind, Watcher,
    WatcherId,
};
pub(crate) use frame_limits::check_credentials;
use handshake::Session;
use inflight::InFlight;
use keepalive::Keepalive;
use quorum::Evidence;
use rebalance::PendingMove;
use reconnect::HostRotation;
pub(crate) use stall::stall_reason;
use teardown::EndReason;
use watches::{Delivery, WatchRegistry};

/// First look for a server that takes writes, and the longest pause between two (client-protocol, 15.7).
const MIN_PROBE_INTERVAL_MS: u64 = 100;
const MAX_PROBE_INTERVAL_MS: u64 = 60_000;
/// A server that speaks, and has answered none of so many pings, is no server of this session.
const MAX_PINGS_IN_FLIGHT: usize = 16;
/// With this much left to write there is no room for more requests.
const MAX_WRITE_BUFFER_BYTES: usize = 4 << 20;

/// What a session is asked to be.
#[derive(Debug)]
pub(crate) struct Config {
    /// Their names, for errors.
    pub(crate) hosts: Vec<String>,
    pub(crate) timeout_ms: i32,
    pub(crate) allow_read_only: bool,
    /// Base the safety deadline on commits instead of replies.
    pub(crate) quorum_heartbeat: bool,
    /// Build a new session after one is lost.
    pub(crate) renew_session: bool,
    pub(crate) credentials: Vec<(String, Secret)>,
    /// The longest frame that is sent.
    pub(crate) max_request_bytes: usize,
    /// The longest answer that is taken.
    pub(crate) max_reply_bytes: usize,
    pub(crate) max_in_flight: usize,
    /// How long requests wait for a connection.
    pub(crate) connection_timeout_ms: u64,
    /// The longest wait before the first attempt after a lost connection.
    pub(crate) jitter_ms: u64,
    pub(crate) seed: u64,
}

/// Where the connection is in its life.
#[derive(Debug)]
enum Phase {
    /// No transport until then.
    Backoff { until: Time },
    /// The driver opens a transport.
    Connecting { host: usize, deadline: Time },
    /// The connect request is on its way.
    Handshaking { host: usize, deadline: Time },
    /// The session is attached.
    Connected {
        host: usize,
        probing: Option<ProbeSchedule>,
    },
    /// Nothing will happen any more.
    Terminated,
}

/// The search for a server that takes writes.
#[derive(Debug)]
struct ProbeSchedule {
    /// `None` while a probe is out.
    next: Option<Time>,
    interval_ms: u64,
}

#[derive(Debug)]
pub(crate) struct SessionCore<S> {
    config: Config,
    phase: Phase,
    /// The session that lives, or may still live.
    session: Option<Session>,
    /// A server that takes writes has carried this session; what read-only servers give out is valid nowhere else.
    seen_writable: bool,
    /// The newest change that an answer showed: a server that has not seen it must not take the session.
    last_zxid: Zxid,
    keepalive: Keepalive,
    evidence: Evidence,
    /// Whether anything relies on the safety deadline.
    holding: bool,
    /// The host that timed out last, and until when holders avoid it.
    silent_host: Option<(usize, Time)>,
    rotation: HostRotation,
    attempts: ConnectAttempts,
    /// Since when somebody waits for a connection.
    waiting_since: Option<Time>,
    /// What was told to those who waited in vain, until a server is reached.
    unreachable_reason: Option<Arc<str>>,
    /// Why the last connection, or session, was lost.
    loss_reason: Option<Arc<str>>,
    /// When the last input came.
    last_input_at: Time,
    /// For how long the task could not run, until a connection has outlived it.
    stall_ms: Option<u64>,
    requests: InFlight<S>,
    watches: WatchRegistry,
    credentials: Credentials<S>,
    decoder: FrameDecoder,
    /// What is still to come of an answer that is too long.
    bytes_to_skip: usize,
    /// The last bytes that came end in the middle of a frame.
    mid_frame: bool,
    close_deadline: Option<Time>,
    pending_move: Option<PendingMove>,
    /// The driver ends: a connection that was silent for long may still take the goodbye.
    shutting_down: bool,
    state: SessionState,
    /// To be shown once the server has taken the credentials: a client that it refuses was never connected.
    pending_state: Option<SessionState>,
    out: BytesMut,
    outputs: VecDeque<Output<S>>,
}

impl<S: ReplyTo> SessionCore<S> {
    pub(crate) fn new(now: Time, mut config: Config) -> Self {
        let credentials = Credentials::new(std::mem::take(&mut config.credentials));
        let hosts = std::mem::take(&mut config.hosts);
        let timeout_ms = u64::try_from(config.timeout_ms).unwrap_or(1);
        Self {
            phase: Phase::Backoff { until: now },
            session: None,
            seen_writable: false,
            last_zxid: Zxid(0),
            keepalive: Keepalive::new(timeout_ms),
            evidence: Evidence::default(),
            holding: false,
            silent_host: None,
            rotation: HostRotation::new(hosts.len(), config.jitter_ms, config.seed),
            attempts: ConnectAttempts::new(hosts),
            waiting_since: None,
            unreachable_reason: None,
            loss_reason: None,
            last_input_at: now,
            stall_ms: None,
            requests: InFlight::new(config.max_in_flight),
            watches: WatchRegistry::default(),
            credentials,
            decoder: FrameDecoder::new(config.max_reply_bytes),
            bytes_to_skip: 0,
            mid_frame: false,
            close_deadline: None,
            pending_move: None,
            shutting_down: false,
            state: SessionState::Connecting,
            pending_state: None,
            out: BytesMut::new(),
            outputs: VecDeque::new(),
            config,
        }
    }

    /// One thing that happened.
    pub(crate) fn handle(&mut self, now: Time, input: Input<'_, S>) {
        self.shutting_down |= matches!(input, Input::ShuttingDown);
        if !self.shutting_down {
            self.detect_stall(now);
            self.check_deadlines(now);
            self.clear_stall();
        }
        match input {
            Input::Submit(submission, slot) => self.submit(now, submission, slot),
            Input::AddAuth { scheme, auth, slot } => self.add_auth(now, scheme, auth, slot),
            Input::Unwatch(watcher) => {
                self.watches.drop_watcher(&watcher);
                self.remove_stale_watches(now, &watcher.path);
            }
            Input::Opened => self.on_opened(now),
            Input::Received(bytes) => self.on_received(now, bytes),
            Input::Disconnected(reason) => {
                let reason = match self.disconnect_hint() {
                    Some(hint) => format!("{reason}; {hint}"),
                    None => reason,
                };
                self.on_disconnected(now, reason.into());
            }
            Input::Refused(reason) => self.on_disconnected(now, reason.into()),
            Input::Probed { host, writable } => self.on_probe_result(now, host, writable),
            Input::UpdateHosts(hosts) => self.replace_hosts(now, hosts),
            Input::Holding(holding) => self.holding = holding,
            Input::Close => self.close(now, self.keepalive.close_timeout_ms()),
            Input::HandlesDropped => self.on_handles_dropped(now),
            Input::DeclaredExpired => self.expire_locally(now),
            Input::DriverDropped => self.terminate(EndReason::Closed { confirmed: false }),
            Input::Tick | Input::ShuttingDown => {}
        }
        self.advance_move(now);
        if !self.shutting_down {
            self.send_heartbeat(now);
        }
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output<S>> {
        self.outputs.pop_front()
    }

    /// Bytes for the transport, in order. The driver takes them; what it could not write when the transport is dropped
    /// is void.
    pub(crate) fn outgoing(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// When to call [`handle`](Self::handle) at the latest.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let phase = match &self.phase {
            Phase::Terminated => return None,
            Phase::Backoff { until } => *until,
            Phase::Connecting { deadline, .. } | Phase::Handshaking { deadline, .. } => *deadline,
            Phase::Connected { probing, .. } => {
                let keepalive_deadline =
                    self.keepalive.read_deadline().min(self.keepalive.ping_at());
                let probe = probing.as_ref().and_then(|probing| probing.next);
                let others = [
                    probe,
                    self.next_move_deadline(),
                    self.heartbeat_at(),
                    self.failover_at(),
                ];
                others
                    .into_iter()
                    .flatten()
                    .fold(keepalive_deadline, Time::min)
            }
        };
        let expiry = self.session_expiry().unwrap_or(phase);
        let close_deadline = self.close_deadline.unwrap_or(phase);
        let connection_deadline = self.connection_deadline().unwrap_or(phase);
        Some(
            phase
                .min(expiry)
                .min(close_deadline)
                .min(connection_deadline),
        )
    }

    /// From when on the session is given up, whatever a server says later.
    pub(crate) fn session_expiry(&self) -> Option<Time> {
        self.session.as_ref().map(|_| self.keepalive.expiry())
    }

    /// From when on a server may have ended the session, unless it answers before; connected or not. `None` also once the
    /// session is being closed: it ends as soon as a server hears of that.
    pub(crate) fn safety_deadline(&self) -> Option<Time> {
        self.session
            .as_ref()
            .filter(|_| self.close_deadline.is_none())?;
        match self.config.quorum_heartbeat {
            true => Some(self.evidence.deadline()),
            false => self.keepalive.safe_until(),
        }
    }

    /// From when on the session is unsafe, or its connection counts as dead, whether or not anybody has noticed.
    pub(crate) fn health_deadline(&self) -> Option<Time> {
        self.session
            .as_ref()
            .map(|_| self.keepalive.health_deadline())
    }

    /// Whether more requests should be given in; more are taken all the same.
    pub(crate) fn has_capacity(&self) -> bool {
        self.requests.has_capacity()
            && self.credentials.in_flight() < self.config.max_in_flight
            && self.out.len() < MAX_WRITE_BUFFER_BYTES
    }

    /// The session's timeout, as granted; before that, as asked for.
    pub(crate) fn timeout_ms(&self) -> u64 {
        self.keepalive.timeout_ms()
    }

    /// Requests that are sent and not answered.
    pub(crate) fn in_flight(&self) -> usize {
        self.requests.in_flight()
    }

    /// Whether the server owes answers to more than one request, pings and credentials included.
    pub(crate) fn has_multiple_outstanding(&self) -> bool {
        let outstanding = self.credentials.in_flight() + self.keepalive.pings_in_flight();
        self.in_flight() + outstanding > 1
    }

    pub(crate) fn is_terminated(&self) -> bool {
        matches!(self.phase, Phase::Terminated)
    }

    /// Deadlines that have passed, the gravest first.
    fn check_deadlines(&mut self, now: Time) {
        if self.close_deadline.is_some_and(|deadline| now >= deadline) {
            self.terminate(EndReason::Closed { confirmed: false });
        }
        if self.session_expiry().is_some_and(|expiry| now >= expiry) {
            self.expire_locally(now);
        }
        if self
            .connection_deadline()
            .is_some_and(|deadline| now >= deadline)
        {
            self.on_connection_timeout();
        }
        if self.failover_at().is_some_and(|at| now >= at) {
            self.time_out(now, "timed out waiting for a quorum heartbeat");
        }
        match &mut self.phase {
            Phase::Backoff { until } if now >= *until => self.connect(now),
            Phase::Connecting { deadline, .. } if now >= *deadline => {
                self.time_out(now, "no connection in time");
            }
            Phase::Handshaking { deadline, .. } if now >= *deadline => {
                self.time_out(now, "connected, but no handshake in time");
            }
            Phase::Connected { .. } if now >= self.keepalive.read_deadline() => {
                self.drop_connection(now, "nothing heard for too long".into());
            }
            Phase::Connected { host, probing } => {
                if let Some(probing) = probing
                    && probing.next.is_some_and(|at| now >= at)
                {
                    match self.rotation.peek_other(*host) {
                        Some(other) => {
                            probing.next = None;
                            self.outputs.push_back(Output::Probe { host: other });
                        }
                        // The only server may find its ensemble again: the next connection shows.
                        None => {
                            probing.next = None;
                            self.outputs.push_back(Output::Probe { host: *host });
                        }
                    }
                }
                if now >= self.keepalive.ping_at() {
                    // Behind a long frame that is still coming their answers may yet be.
                    let too_many_pings = self.keepalive.pings_in_flight() >= MAX_PINGS_IN_FLIGHT;
                    if too_many_pings && !self.mid_frame {
                        return self.drop_connection(now, "no ping is answered".into());
                    }
                    inflight::write_frame(&mut self.out, Xid::PING, OpCode::PING, &[]);
                    self.keepalive.on_ping_sent(now);
                }
            }
            _ => {}
        }
    }

    fn session_id(&self) -> SessionId {
        self.session
            .as_ref()
            .map_or(SessionId(0), |session| session.id)
    }

    fn set_state(&mut self, state: SessionState) {
        // Which connections a close still needs is nobody's business: a client that is closed stays so.
        if self.state != state && self.state != SessionState::Closed {
            tracing::info!(?state, "session state");
            self.state = state;
            self.outputs.push_back(Output::State(state));
        }
    }

    /// The server has taken all of this client.
    fn publish_pending_state(&mut self) {
        if let Some(state) = self.pending_state.take() {
            self.attempts.on_success();
            self.set_state(state);
        }
    }

    fn connect(&mut self, now: Time) {
        let (host, timeout_ms) = self.next_attempt(now);
        self.phase = Phase::Connecting {
            host,
            deadline: now.plus(timeout_ms),
        };
        self.attempts.on_start(host);
        self.outputs.push_back(Output::Connect { host, timeout_ms });
    }

    fn on_opened(&mut self, now: Time) {
        let Phase::Connecting { host, deadline } = self.phase else {
            return;
        };
        (self.bytes_to_skip, self.mid_frame) = (0, false);
        // What a read-only server gave out is unknown to the others.
        let session = self.session.as_ref().filter(|_| self.seen_writable);
        handshake::write_request(
            &mut self.out,
            session,
            self.last_zxid,
            self.config.timeout_ms,
            self.config.allow_read_only,
        );
        self.phase = Phase::Handshaking { host, deadline };
        self.keepalive.on_ping_sent(now);
    }

    /// The session is attached: credentials, watches, requests, in this order (client-protocol, 15.4).
    fn on_attached(&mut self, now: Time, session: Session, timeout_ms: u64, read_only: bool) {
        let Phase::Handshaking { host, .. } = self.phase else {
            return;
        };
        if let Some(sent) = self.keepalive.oldest_ping().filter(|_| !read_only) {
            match self.seen_writable {
                true => self.evidence.on_revalidated(sent, timeout_ms),
                false => self.evidence = Evidence::on_session_created(sent, timeout_ms),
            }
        }
        self.keepalive.on_attached(now, timeout_ms, read_only);
        self.rotation.on_attached(now);
        let reason = "it has taken the session, and not answered the credentials";
        self.attempts.on_failure(host, reason.into());
        if !self.credentials.has_waiters() {
            // Requests are sent now; credentials wait for their answer, over all connections that end before it.
            self.waiting_since = None;
        }
        self.unreachable_reason = None;
        self.seen_writable |= !read_only;
        let probing = read_only.then(|| ProbeSchedule {
            next: Some(now.plus(MIN_PROBE_INTERVAL_MS)),
            interval_ms: MIN_PROBE_INTERVAL_MS,
        });
        self.phase = Phase::Connected { host, probing };
        self.pending_state = Some(SessionState::Connected {
            session: session.id,
            read_only,
        });
        self.session = Some(session);
        self.credentials.replay(&mut self.out);
        if self.credentials.in_flight() == 0 {
            self.publish_pending_state();
        }
        self.restore_watches(now);
        self.send_unsent(now);
        if self.close_deadline.is_some() {
            self.send_close(now);
        }
    }

    fn on_probe_result(&mut self, now: Time, other: usize, writable: bool) {
        let Phase::Connected {
            probing: Some(probing),
            ..
        } = &mut self.phase
        else {
            return;
        };
        if writable {
            // The connection has done what it was for.
            self.rotation.on_success();
            self.rotation.prefer(other);
            self.drop_connection(now, "left for a server that takes writes".into());
        } else {
            probing.interval_ms = (probing.interval_ms * 2).min(MAX_PROBE_INTERVAL_MS);
            probing.next = Some(now.plus(probing.interval_ms));
            // The next probe is for the next host.
            self.rotation.next_host();
        }
    }

    /// The driver's transport is gone.
    fn on_disconnected(&mut self, now: Time, reason: FailureReason) {
        if matches!(
            self.phase,
            Phase::Connecting { .. } | Phase::Handshaking { .. } | Phase::Connected { .. }
        ) {
            self.drop_connection(now, reason);
        }
    }

    /// The number and the password of the session that lives, or may.
    pub(crate) fn session_credentials(&self) -> Option<(SessionId, Password)> {
        let session = self.session.as_ref()?;
        Some((session.id, session.password.clone()))
    }

    fn deliver(&mut self, deliveries: Vec<Delivery>) {
        let outputs = deliveries
            .into_iter()
            .map(|(watcher, event, last)| Output::Event {
                watcher,
                event,
                last,
            });
        self.outputs.extend(outputs);
    }
}
