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
//! | `moving` | whether a new list of hosts moves this client, and how |
//! | `attempts` | what became of each host's last attempt, in words |
//! | `auth` | credentials to send again |
//! | `frames` | what a frame from a server means |
//! | `sending` | what is sent, and what has to wait |
//! | `lengths` | how long frames may be, each way |
//! | `hangup` | why a server may have hung up without a word |
//! | `end` | what ends a connection, a session or the client, and what that does to everything else |
//! | `patience` | how long requests wait for a connection |
//! | `standstill` | whether the task that drives the core ran in time |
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
mod end;
mod event;
mod frames;
mod handshake;
mod hangup;
mod inflight;
mod invariants;
mod keepalive;
mod lengths;
mod moving;
mod patience;
mod quorum;
mod reconnect;
mod sending;
mod standstill;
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

use attempts::{Attempts, Why};
use auth::Credentials;
use end::End;
pub(crate) use event::{
    Answer, Input, Output, ReplyTo, SessionEvent, Submission, Time, WatchKind, Watcher, WatcherId,
};
use handshake::Session;
use inflight::InFlight;
use keepalive::Keepalive;
pub(crate) use lengths::check_credentials;
use moving::Leaving;
use quorum::Evidence;
use reconnect::Rotation;
pub(crate) use standstill::words as standstill_words;
use watches::{Delivery, Watches};

/// First look for a server that takes writes, and the longest pause between two (client-protocol, 15.7).
const FIRST_PROBE_MS: u64 = 100;
const LONGEST_PROBE_MS: u64 = 60_000;
/// A server that speaks, and has answered none of so many pings, is no server of this session.
const MOST_PINGS: usize = 16;
/// With this much left to write there is no room for more requests.
const FULL_BYTES: usize = 4 << 20;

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
    pub(crate) renew: bool,
    pub(crate) credentials: Vec<(String, Secret)>,
    /// The longest frame that is sent.
    pub(crate) max_request: usize,
    /// The longest answer that is taken.
    pub(crate) max_reply: usize,
    pub(crate) max_in_flight: usize,
    /// How long requests wait for a connection.
    pub(crate) patience_ms: u64,
    /// The longest wait before the first attempt after a lost connection.
    pub(crate) jitter_ms: u64,
    pub(crate) seed: u64,
}

/// Where the connection is in its life.
#[derive(Debug)]
enum Phase {
    /// No transport until then.
    Waiting { until: Time },
    /// The driver opens a transport.
    Opening { host: usize, deadline: Time },
    /// The connect request is on its way.
    Greeting { host: usize, deadline: Time },
    /// The session is attached.
    Live {
        host: usize,
        probing: Option<Probing>,
    },
    /// Nothing will happen any more.
    Over,
}

/// The search for a server that takes writes.
#[derive(Debug)]
struct Probing {
    /// `None` while a probe is out.
    next: Option<Time>,
    pause_ms: u64,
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
    rotation: Rotation,
    attempts: Attempts,
    /// Since when somebody waits for a connection.
    waiting_since: Option<Time>,
    /// What was told to those who waited in vain, until a server is reached.
    overdue: Option<Arc<str>>,
    /// Why the last connection, or session, was lost.
    why: Option<Arc<str>>,
    /// When the last input came.
    handled: Time,
    /// For how long the task could not run, until a connection has outlived it.
    standstill_ms: Option<u64>,
    requests: InFlight<S>,
    watches: Watches,
    credentials: Credentials<S>,
    frames: FrameDecoder,
    /// What is still to come of an answer that is too long.
    to_pass_over: usize,
    /// The last bytes that came end in the middle of a frame.
    within_frame: bool,
    closing: Option<Time>,
    leaving_host: Option<Leaving>,
    /// The driver ends: a connection that was silent for long may still take the goodbye.
    leaving: bool,
    state: SessionState,
    /// To be shown once the server has taken the credentials: a client that it refuses was never connected.
    taken: Option<SessionState>,
    out: BytesMut,
    outputs: VecDeque<Output<S>>,
}

impl<S: ReplyTo> SessionCore<S> {
    pub(crate) fn new(now: Time, mut config: Config) -> Self {
        let credentials = Credentials::new(std::mem::take(&mut config.credentials));
        let hosts = std::mem::take(&mut config.hosts);
        let timeout_ms = u64::try_from(config.timeout_ms).unwrap_or(1);
        Self {
            phase: Phase::Waiting { until: now },
            session: None,
            seen_writable: false,
            last_zxid: Zxid(0),
            keepalive: Keepalive::new(timeout_ms),
            evidence: Evidence::default(),
            holding: false,
            silent_host: None,
            rotation: Rotation::new(hosts.len(), config.jitter_ms, config.seed),
            attempts: Attempts::new(hosts),
            waiting_since: None,
            overdue: None,
            why: None,
            handled: now,
            standstill_ms: None,
            requests: InFlight::new(config.max_in_flight),
            watches: Watches::default(),
            credentials,
            frames: FrameDecoder::new(config.max_reply),
            to_pass_over: 0,
            within_frame: false,
            closing: None,
            leaving_host: None,
            leaving: false,
            state: SessionState::Connecting,
            taken: None,
            out: BytesMut::new(),
            outputs: VecDeque::new(),
            config,
        }
    }

    /// One thing that happened.
    pub(crate) fn handle(&mut self, now: Time, input: Input<'_, S>) {
        self.leaving |= matches!(input, Input::Leaving);
        if !self.leaving {
            self.note_standstill(now);
            self.look_at_the_clock(now);
            self.forget_standstill();
        }
        match input {
            Input::Submit(submission, slot) => self.submit(now, submission, slot),
            Input::AddAuth { scheme, auth, slot } => self.add_auth(now, scheme, auth, slot),
            Input::Unwatch(watcher) => {
                self.watches.drop_watcher(&watcher);
                self.remove_stale(now, &watcher.path);
            }
            Input::Opened => self.opened(now),
            Input::Received(bytes) => self.received(now, bytes),
            Input::Disconnected(why) => {
                let why = match self.likely_reason() {
                    Some(reason) => format!("{why}; {reason}"),
                    None => why,
                };
                self.disconnected(now, why.into());
            }
            Input::Refused(why) => self.disconnected(now, why.into()),
            Input::Probed { host, writable } => self.probed(now, host, writable),
            Input::Hosts(hosts) => self.replace_hosts(now, hosts),
            Input::Holding(holding) => self.holding = holding,
            Input::Close => self.close(now, self.keepalive.close_ms()),
            Input::LetGo => self.let_go(now),
            Input::DeclaredOver => self.give_session_up(now),
            Input::Gone => self.finish(End::Closed { confirmed: false }),
            Input::Tick | Input::Leaving => {}
        }
        self.leave_host(now);
        if !self.leaving {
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
            Phase::Over => return None,
            Phase::Waiting { until } => *until,
            Phase::Opening { deadline, .. } | Phase::Greeting { deadline, .. } => *deadline,
            Phase::Live { probing, .. } => {
                let alive = self.keepalive.read_deadline().min(self.keepalive.ping_at());
                let probe = probing.as_ref().and_then(|probing| probing.next);
                let others = [
                    probe,
                    self.leaves_at(),
                    self.heartbeat_at(),
                    self.failover_at(),
                ];
                others.into_iter().flatten().fold(alive, Time::min)
            }
        };
        let expiry = self.session_expiry().unwrap_or(phase);
        let closing = self.closing.unwrap_or(phase);
        let patience = self.patience_ends().unwrap_or(phase);
        Some(phase.min(expiry).min(closing).min(patience))
    }

    /// From when on the session is given up, whatever a server says later.
    pub(crate) fn session_expiry(&self) -> Option<Time> {
        self.session.as_ref().map(|_| self.keepalive.expiry())
    }

    /// From when on a server may have ended the session, unless it answers before; connected or not. `None` also once the
    /// session is being closed: it ends as soon as a server hears of that.
    pub(crate) fn session_unsafe(&self) -> Option<Time> {
        self.session.as_ref().filter(|_| self.closing.is_none())?;
        match self.config.quorum_heartbeat {
            true => Some(self.evidence.deadline()),
            false => self.keepalive.safe_until(),
        }
    }

    /// From when on the session is unsafe, or its connection counts as dead, whether or not anybody has noticed.
    pub(crate) fn session_doubt(&self) -> Option<Time> {
        self.session.as_ref().map(|_| self.keepalive.doubt())
    }

    /// Whether more requests should be given in; more are taken all the same.
    pub(crate) fn has_room(&self) -> bool {
        self.requests.has_room()
            && self.credentials.unanswered() < self.config.max_in_flight
            && self.out.len() < FULL_BYTES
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
    pub(crate) fn owes_many(&self) -> bool {
        let unanswered = self.credentials.unanswered() + self.keepalive.unanswered_pings();
        self.in_flight() + unanswered > 1
    }

    pub(crate) fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Over)
    }

    /// Deadlines that have passed, the gravest first.
    fn look_at_the_clock(&mut self, now: Time) {
        if self.closing.is_some_and(|deadline| now >= deadline) {
            self.finish(End::Closed { confirmed: false });
        }
        if self.session_expiry().is_some_and(|expiry| now >= expiry) {
            self.give_session_up(now);
        }
        if self.patience_ends().is_some_and(|end| now >= end) {
            self.give_up_waiting();
        }
        if self.failover_at().is_some_and(|at| now >= at) {
            self.time_out(now, "timed out waiting for a quorum heartbeat");
        }
        match &mut self.phase {
            Phase::Waiting { until } if now >= *until => self.connect(now),
            Phase::Opening { deadline, .. } if now >= *deadline => {
                self.time_out(now, "no connection in time");
            }
            Phase::Greeting { deadline, .. } if now >= *deadline => {
                self.time_out(now, "connected, but no handshake in time");
            }
            Phase::Live { .. } if now >= self.keepalive.read_deadline() => {
                self.drop_connection(now, "nothing heard for too long".into());
            }
            Phase::Live { host, probing } => {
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
                    let many = self.keepalive.unanswered_pings() >= MOST_PINGS;
                    if many && !self.within_frame {
                        return self.drop_connection(now, "no ping is answered".into());
                    }
                    inflight::put(&mut self.out, Xid::PING, OpCode::PING, &[]);
                    self.keepalive.pinged(now);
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
    fn show_taken(&mut self) {
        if let Some(state) = self.taken.take() {
            self.attempts.succeeded();
            self.set_state(state);
        }
    }

    fn connect(&mut self, now: Time) {
        let (host, allowed_ms) = self.next_attempt(now);
        self.phase = Phase::Opening {
            host,
            deadline: now.plus(allowed_ms),
        };
        self.attempts.begun(host);
        self.outputs.push_back(Output::Connect { host, allowed_ms });
    }

    fn opened(&mut self, now: Time) {
        let Phase::Opening { host, deadline } = self.phase else {
            return;
        };
        (self.to_pass_over, self.within_frame) = (0, false);
        // What a read-only server gave out is unknown to the others.
        let known = self.session.as_ref().filter(|_| self.seen_writable);
        handshake::put_request(
            &mut self.out,
            known,
            self.last_zxid,
            self.config.timeout_ms,
            self.config.allow_read_only,
        );
        self.phase = Phase::Greeting { host, deadline };
        self.keepalive.pinged(now);
    }

    /// The session is attached: credentials, watches, requests, in this order (client-protocol, 15.4).
    fn attached(&mut self, now: Time, session: Session, timeout_ms: u64, read_only: bool) {
        let Phase::Greeting { host, .. } = self.phase else {
            return;
        };
        if let Some(sent) = self.keepalive.oldest_ping().filter(|_| !read_only) {
            match self.seen_writable {
                true => self.evidence.revalidated(sent, timeout_ms),
                false => self.evidence = Evidence::created(sent, timeout_ms),
            }
        }
        self.keepalive.attached(now, timeout_ms, read_only);
        self.rotation.attached(now);
        let unanswered = "it has taken the session, and not answered the credentials";
        self.attempts.failed(host, unanswered.into());
        if !self.credentials.has_waiting() {
            // Requests are sent now; credentials wait for their answer, over all connections that end before it.
            self.waiting_since = None;
        }
        self.overdue = None;
        self.seen_writable |= !read_only;
        let probing = read_only.then(|| Probing {
            next: Some(now.plus(FIRST_PROBE_MS)),
            pause_ms: FIRST_PROBE_MS,
        });
        self.phase = Phase::Live { host, probing };
        self.taken = Some(SessionState::Connected {
            session: session.id,
            read_only,
        });
        self.session = Some(session);
        self.credentials.replay(&mut self.out);
        if self.credentials.unanswered() == 0 {
            self.show_taken();
        }
        self.set_watches_again(now);
        self.send_unsent(now);
        if self.closing.is_some() {
            self.send_close(now);
        }
    }

    fn probed(&mut self, now: Time, other: usize, writable: bool) {
        let Phase::Live {
            probing: Some(probing),
            ..
        } = &mut self.phase
        else {
            return;
        };
        if writable {
            // The connection has done what it was for.
            self.rotation.succeeded();
            self.rotation.prefer(other);
            self.drop_connection(now, "left for a server that takes writes".into());
        } else {
            probing.pause_ms = (probing.pause_ms * 2).min(LONGEST_PROBE_MS);
            probing.next = Some(now.plus(probing.pause_ms));
            // The next probe is for the next host.
            self.rotation.take();
        }
    }

    /// The driver's transport is gone.
    fn disconnected(&mut self, now: Time, why: Why) {
        if matches!(
            self.phase,
            Phase::Opening { .. } | Phase::Greeting { .. } | Phase::Live { .. }
        ) {
            self.drop_connection(now, why);
        }
    }

    /// The number and the password of the session that lives, or may.
    pub(crate) fn password(&self) -> Option<(SessionId, Password)> {
        let session = self.session.as_ref()?;
        Some((session.id, session.password.clone()))
    }

    fn deliver(&mut self, told: Vec<Delivery>) {
        let outputs = told
            .into_iter()
            .map(|(watcher, event, last)| Output::Event {
                watcher,
                event,
                last,
            });
        self.outputs.extend(outputs);
    }
}
