//! What ends a connection, a session or the client, and what that does to everything else: requests are answered, watches
//! told, the next attempt planned. Each is told in the order that user code may rely on.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::session::KeeperState;
use zk_proto::{OpCode, SessionId, Zxid};

use super::attempts::FailureReason;
use super::event::{Output, ReplyTo, Submission, Time, is_write};
use super::inflight::{Purpose, SentRequest};
use super::quorum::Evidence;
use super::stall::stall_reason;
use super::{Phase, SessionCore};
use crate::error::{Error, ErrorKind, Outcome};
use crate::session::SessionState;

/// How long a client that nobody holds tries to close its session.
pub(super) const CLOSE_ON_DROP_TIMEOUT_MS: u64 = 1_000;

/// Why a session, or the client, is over.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum EndReason {
    Expired(SessionId),
    AuthFailed,
    Closed { confirmed: bool },
}

impl EndReason {
    fn error_kind(self) -> ErrorKind {
        match self {
            Self::Expired(_) => ErrorKind::SessionExpired,
            Self::AuthFailed => ErrorKind::AuthFailed,
            Self::Closed { .. } => ErrorKind::Closed,
        }
    }

    fn keeper_state(self) -> KeeperState {
        match self {
            Self::Expired(_) => KeeperState::EXPIRED,
            Self::AuthFailed => KeeperState::AUTH_FAILED,
            Self::Closed { .. } => KeeperState::CLOSED,
        }
    }

    fn state(self) -> SessionState {
        match self {
            Self::Expired(session) => SessionState::Lost { session },
            Self::AuthFailed => SessionState::AuthFailed,
            Self::Closed { .. } => SessionState::Closed,
        }
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Nobody holds the client, and nobody waits for its end. Without a connection it tries for one all the same, as long as
    /// an answer may take: what hangs on the session (the node of an acquire that was given up) would else be in the way
    /// of others for a whole timeout.
    pub(super) fn on_handles_dropped(&mut self, now: Time) {
        self.close(
            now,
            CLOSE_ON_DROP_TIMEOUT_MS.min(self.keepalive.close_timeout_ms()),
        );
    }

    pub(super) fn close(&mut self, now: Time, timeout_ms: u64) {
        if self.is_terminated() || self.close_deadline.is_some() {
            return;
        }
        self.close_deadline = Some(now.plus(timeout_ms));
        // What hangs on the session ends as soon as a server hears of the close: its owners must know before.
        self.set_state(SessionState::Closed);
        match &mut self.phase {
            Phase::Connected { .. } => {
                self.send_unsent(now);
                self.send_close(now);
            }
            // There is a session, but no connection: attach once more to end it, as long as a close may take. That may be
            // shorter than the wait before the next attempt.
            Phase::Backoff { until } if self.session.is_some() => *until = now,
            _ if self.session.is_some() => {}
            _ => self.terminate(EndReason::Closed { confirmed: true }),
        }
    }

    pub(super) fn send_close(&mut self, now: Time) {
        let (requests, out) = (&mut self.requests, &mut self.out);
        requests.send_internal(now, OpCode::CLOSE_SESSION, &EmptyBody, Purpose::Close, out);
    }

    /// Gives the connection up, whoever began it, and plans the next.
    pub(super) fn drop_connection(&mut self, now: Time, reason: FailureReason) {
        let was_connected = matches!(self.phase, Phase::Connected { .. });
        if let Phase::Connecting { host, .. }
        | Phase::Handshaking { host, .. }
        | Phase::Connected { host, .. } = self.phase
        {
            tracing::debug!(session = %self.session_id(), host, %reason, "the connection is given up");
            self.loss_reason = Some(Arc::from(&*reason));
            self.attempts.on_failure(host, reason);
        }
        self.out.clear();
        self.pending_state = None;
        self.keepalive.on_connection_lost();
        self.evidence.on_connection_lost();
        self.credentials.on_connection_lost();
        self.watches.on_connection_lost();
        let sent = self.requests.take_sent();
        let writes_lost = has_writes(&sent);
        self.outputs.push_back(Output::Disconnect { writes_lost });
        if was_connected && let Some(session) = &self.session {
            let session = session.id;
            self.set_state(SessionState::Suspended { session });
        }
        self.fail_sent(sent, || ErrorKind::ConnectionLost);
        if writes_lost {
            // A later write must not happen where an earlier one did not (fs C18). Reads wait for the next connection.
            self.fail_unsent(|unsent| is_write(unsent.op), || ErrorKind::ConnectionLost);
        }
        if was_connected {
            self.waiting_since = if self.credentials.has_waiters() {
                self.waiting_since.or(Some(now))
            } else {
                self.requests.has_unsent().then_some(now)
            };
        }
        // A close without an answer goes on: the next handshake is refused, or carries another close.
        let rounds = self.rotation.failed_rounds();
        let until = if was_connected {
            self.rotation.retry_at_after_loss(now)
        } else {
            self.rotation.retry_at_after_failure(now)
        };
        let until = self.limit_backoff(now, until);
        self.report_failed_rounds(rounds);
        self.phase = Phase::Backoff { until };
        if now >= until {
            self.connect(now);
        }
    }

    /// Tells the log that no server can be reached: after the second round of attempts, then ever more rarely.
    fn report_failed_rounds(&self, previous_rounds: u32) {
        let rounds = self.rotation.failed_rounds();
        if rounds > previous_rounds.max(1) && rounds.is_power_of_two() {
            let (attempts, session) = (self.attempts.summary(), self.session_id());
            tracing::warn!(%attempts, %session, "no server can be reached; the client goes on trying");
        }
    }

    /// The session is over by the client's own clock.
    pub(super) fn expire_locally(&mut self, now: Time) {
        let reason = format!(
            "no server was heard for too long: {}",
            self.attempts.summary()
        );
        self.on_session_lost(now, reason.into());
    }

    /// The session is over; the client may go on with a new one.
    pub(super) fn on_session_lost(&mut self, now: Time, reason: FailureReason) {
        let Some(session) = self.session.take() else {
            return;
        };
        let reason = self
            .stall_ms
            .take()
            .map_or(reason, |ms| stall_reason(ms).into());
        self.loss_reason = Some(Arc::from(&*reason));
        let end = EndReason::Expired(session.id);
        if self.close_deadline.is_some() {
            return self.terminate(EndReason::Closed { confirmed: true });
        }
        if !self.config.renew_session {
            return self.terminate(end);
        }
        self.end_session(end);
        let since = self.waiting_since.unwrap_or(now);
        let has_waiters = self.credentials.has_waiters() || self.requests.has_unsent();
        self.waiting_since = has_waiters.then_some(since);
        self.phase = Phase::Backoff {
            until: self.rotation.retry_at_after_expiry(now),
        };
    }

    /// Everything that ends with a session, told in the order that user code may rely on: the state first. Where another
    /// session follows, requests that were not sent wait for it, unless they were meant for this one only.
    fn end_session(&mut self, end: EndReason) {
        self.set_state(end.state());
        let sent = self.requests.take_sent();
        let is_last = !(self.config.renew_session && matches!(end, EndReason::Expired(_)));
        let writes_lost = is_last || has_writes(&sent);
        self.outputs.push_back(Output::Disconnect { writes_lost });
        self.out.clear();
        self.pending_state = None;
        self.keepalive.on_connection_lost();
        self.credentials.on_connection_lost();
        let deliveries = self.watches.end_session(end.keeper_state());
        self.deliver(deliveries);
        self.fail_sent(sent, || end.error_kind());
        let should_fail = |unsent: &Submission<'_>| {
            is_last || unsent.pinned_session.is_some() || (writes_lost && is_write(unsent.op))
        };
        self.fail_unsent(should_fail, || end.error_kind());
        self.session = None;
        self.seen_writable = false;
        // A session that starts from nothing has seen nothing: a restored ensemble must not lock the client out.
        self.last_zxid = Zxid(0);
        let timeout_ms = u64::try_from(self.config.timeout_ms).unwrap_or(1);
        self.keepalive.on_session_ended(timeout_ms);
        self.evidence = Evidence::default();
    }

    pub(super) fn terminate(&mut self, end: EndReason) {
        if self.is_terminated() {
            return;
        }
        self.end_session(end);
        for slot in self.credentials.take_waiters() {
            self.fail(OpCode::AUTH, None, slot, end.error_kind(), Outcome::NotDone);
        }
        self.phase = Phase::Terminated;
        self.close_deadline = None;
        let confirmed = matches!(
            end,
            EndReason::Closed { confirmed: true } | EndReason::Expired(_)
        );
        self.outputs.push_back(Output::Terminated { confirmed });
    }

    fn fail_sent(&mut self, sent: VecDeque<SentRequest<S>>, kind: impl Fn() -> ErrorKind) {
        for sent in sent {
            if let Purpose::User(slot) = sent.purpose {
                self.fail(sent.op, sent.path, slot, kind(), Outcome::Unknown);
            }
        }
    }

    /// Fails requests that were not sent and `predicate` a condition.
    pub(super) fn fail_unsent(
        &mut self,
        predicate: impl Fn(&Submission<'_>) -> bool,
        kind: impl Fn() -> ErrorKind,
    ) {
        for (submission, slot) in self.requests.take_unsent(predicate) {
            self.fail_submission(submission, slot, kind());
        }
    }

    /// Fails a request that was not sent.
    pub(super) fn fail_submission(&mut self, submission: Submission<'_>, slot: S, kind: ErrorKind) {
        let pinned_session_expired =
            submission.pinned_session.is_some() && matches!(kind, ErrorKind::SessionExpired);
        let error = self.make_error(submission.op, submission.path, kind, Outcome::NotDone);
        let error = if pinned_session_expired {
            error.permanent()
        } else {
            error
        };
        self.outputs.push_back(Output::Reply(slot, Err(error)));
    }

    pub(super) fn fail(
        &mut self,
        op: OpCode,
        path: Option<String>,
        slot: S,
        kind: ErrorKind,
        outcome: Outcome,
    ) {
        let error = self.make_error(op, path, kind, outcome);
        self.outputs.push_back(Output::Reply(slot, Err(error)));
    }

    /// Why the last connection, or session, was lost.
    pub(crate) fn loss_reason(&self) -> Option<Arc<str>> {
        self.loss_reason.clone()
    }

    fn make_error(
        &self,
        op: OpCode,
        path: Option<String>,
        kind: ErrorKind,
        outcome: Outcome,
    ) -> Error {
        let reason = match kind {
            ErrorKind::ConnectionLost | ErrorKind::SessionExpired | ErrorKind::AuthFailed => {
                self.loss_reason.clone()
            }
            _ => None,
        };
        let permanent = matches!(kind, ErrorKind::SessionExpired) && !self.config.renew_session;
        let runtime_shut_down = self.shutting_down && matches!(kind, ErrorKind::Closed);
        let error = Error::new(op, path, kind, outcome).with_reason(reason);
        match (permanent, runtime_shut_down) {
            (true, _) => error.permanent(),
            (_, true) => error.with_runtime_shutdown_reason(),
            _ => error,
        }
    }
}

/// Whether a request of the user's is among them that may have changed something.
fn has_writes<S>(sent: &VecDeque<SentRequest<S>>) -> bool {
    sent.iter()
        .any(|sent| matches!(sent.purpose, Purpose::User(_)) && is_write(sent.op))
}

/// The body of closeSession.
struct EmptyBody;

impl zk_proto::jute::Encode for EmptyBody {
    fn encode(&self, _out: &mut BytesMut) {}
}
