//! What ends a connection, a session or the client, and what that does to everything else: requests are answered, watches
//! told, the next attempt planned. Each is told in the order that user code may rely on.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::session::KeeperState;
use zk_proto::{OpCode, SessionId, Zxid};

use super::attempts::Why;
use super::event::{Output, ReplyTo, Submission, Time, may_change};
use super::inflight::{Purpose, Sent};
use super::quorum::Evidence;
use super::standstill::words;
use super::{Phase, SessionCore};
use crate::error::{Error, ErrorKind, Outcome};
use crate::session::SessionState;

/// How long a client that nobody holds tries to close its session.
pub(super) const LET_GO_MS: u64 = 1_000;

/// Why a session, or the client, is over.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum End {
    Expired(SessionId),
    AuthFailed,
    Closed { confirmed: bool },
}

impl End {
    fn error(self) -> ErrorKind {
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
    pub(super) fn let_go(&mut self, now: Time) {
        self.close(now, LET_GO_MS.min(self.keepalive.close_ms()));
    }

    pub(super) fn close(&mut self, now: Time, patience_ms: u64) {
        if self.is_over() || self.closing.is_some() {
            return;
        }
        self.closing = Some(now.plus(patience_ms));
        // What hangs on the session ends as soon as a server hears of the close: its owners must know before.
        self.set_state(SessionState::Closed);
        match &mut self.phase {
            Phase::Live { .. } => {
                self.send_unsent(now);
                self.send_close(now);
            }
            // There is a session, but no connection: attach once more to end it, as long as a close may take. That may be
            // shorter than the wait before the next attempt.
            Phase::Waiting { until } if self.session.is_some() => *until = now,
            _ if self.session.is_some() => {}
            _ => self.finish(End::Closed { confirmed: true }),
        }
    }

    pub(super) fn send_close(&mut self, now: Time) {
        let (requests, out) = (&mut self.requests, &mut self.out);
        requests.send_own(now, OpCode::CLOSE_SESSION, &Nothing, Purpose::Close, out);
    }

    /// Gives the connection up, whoever began it, and plans the next.
    pub(super) fn drop_connection(&mut self, now: Time, why: Why) {
        let was_live = matches!(self.phase, Phase::Live { .. });
        if let Phase::Opening { host, .. }
        | Phase::Greeting { host, .. }
        | Phase::Live { host, .. } = self.phase
        {
            tracing::debug!(session = %self.session_id(), host, %why, "the connection is given up");
            self.why = Some(Arc::from(&*why));
            self.attempts.failed(host, why);
        }
        self.out.clear();
        self.taken = None;
        self.keepalive.connection_lost();
        self.evidence.connection_lost();
        self.credentials.connection_lost();
        self.watches.connection_lost();
        let sent = self.requests.take_sent();
        let lost = has_changes(&sent);
        self.outputs.push_back(Output::Disconnect { lost });
        if was_live && let Some(session) = &self.session {
            let session = session.id;
            self.set_state(SessionState::Suspended { session });
        }
        self.fail_sent(sent, || ErrorKind::ConnectionLost);
        if lost {
            // A later write must not happen where an earlier one did not (fs C18). Reads wait for the next connection.
            self.fail_unsent(|unsent| may_change(unsent.op), || ErrorKind::ConnectionLost);
        }
        if was_live {
            self.waiting_since = if self.credentials.has_waiting() {
                self.waiting_since.or(Some(now))
            } else {
                self.requests.has_unsent().then_some(now)
            };
        }
        // A close without an answer goes on: the next handshake is refused, or carries another close.
        let rounds = self.rotation.failed_rounds();
        let until = if was_live {
            self.rotation.after_loss(now)
        } else {
            self.rotation.after_failure(now)
        };
        let until = self.limit_backoff(now, until);
        self.report_failed_rounds(rounds);
        self.phase = Phase::Waiting { until };
        if now >= until {
            self.connect(now);
        }
    }

    /// Tells the log that no server can be reached: after the second round of attempts, then ever more rarely.
    fn report_failed_rounds(&self, before: u32) {
        let rounds = self.rotation.failed_rounds();
        if rounds > before.max(1) && rounds.is_power_of_two() {
            let (tried, session) = (self.attempts.tried(), self.session_id());
            tracing::warn!(%tried, %session, "no server can be reached; the client goes on trying");
        }
    }

    /// The session is over by the client's own clock.
    pub(super) fn give_session_up(&mut self, now: Time) {
        let why = format!(
            "no server was heard for too long: {}",
            self.attempts.tried()
        );
        self.lose_session(now, why.into());
    }

    /// The session is over; the client may go on with a new one.
    pub(super) fn lose_session(&mut self, now: Time, why: Why) {
        let Some(session) = self.session.take() else {
            return;
        };
        let why = self.standstill_ms.take().map_or(why, |ms| words(ms).into());
        self.why = Some(Arc::from(&*why));
        let end = End::Expired(session.id);
        if self.closing.is_some() {
            return self.finish(End::Closed { confirmed: true });
        }
        if !self.config.renew {
            return self.finish(end);
        }
        self.end_session(end);
        let since = self.waiting_since.unwrap_or(now);
        let waits = self.credentials.has_waiting() || self.requests.has_unsent();
        self.waiting_since = waits.then_some(since);
        self.phase = Phase::Waiting {
            until: self.rotation.after_expiry(now),
        };
    }

    /// Everything that ends with a session, told in the order that user code may rely on: the state first. Where another
    /// session follows, requests that were not sent wait for it, unless they were meant for this one only.
    fn end_session(&mut self, end: End) {
        self.set_state(end.state());
        let sent = self.requests.take_sent();
        let is_last = !(self.config.renew && matches!(end, End::Expired(_)));
        let lost = is_last || has_changes(&sent);
        self.outputs.push_back(Output::Disconnect { lost });
        self.out.clear();
        self.taken = None;
        self.keepalive.connection_lost();
        self.credentials.connection_lost();
        let told = self.watches.end(end.keeper_state());
        self.deliver(told);
        self.fail_sent(sent, || end.error());
        let ends_too = |unsent: &Submission<'_>| {
            is_last || unsent.only_in.is_some() || (lost && may_change(unsent.op))
        };
        self.fail_unsent(ends_too, || end.error());
        self.session = None;
        self.seen_writable = false;
        // A session that starts from nothing has seen nothing: a restored ensemble must not lock the client out.
        self.last_zxid = Zxid(0);
        let timeout_ms = u64::try_from(self.config.timeout_ms).unwrap_or(1);
        self.keepalive.session_ended(timeout_ms);
        self.evidence = Evidence::default();
    }

    pub(super) fn finish(&mut self, end: End) {
        if self.is_over() {
            return;
        }
        self.end_session(end);
        for slot in self.credentials.take_waiting() {
            self.fail(OpCode::AUTH, None, slot, end.error(), Outcome::NotDone);
        }
        self.phase = Phase::Over;
        self.closing = None;
        let confirmed = matches!(end, End::Closed { confirmed: true } | End::Expired(_));
        self.outputs.push_back(Output::Over { confirmed });
    }

    fn fail_sent(&mut self, sent: VecDeque<Sent<S>>, kind: impl Fn() -> ErrorKind) {
        for sent in sent {
            if let Purpose::User(slot) = sent.purpose {
                self.fail(sent.op, sent.path, slot, kind(), Outcome::Unknown);
            }
        }
    }

    /// Fails requests that were not sent and `meet` a condition.
    pub(super) fn fail_unsent(
        &mut self,
        meet: impl Fn(&Submission<'_>) -> bool,
        kind: impl Fn() -> ErrorKind,
    ) {
        for (submission, slot) in self.requests.take_unsent(meet) {
            self.fail_submission(submission, slot, kind());
        }
    }

    /// Fails a request that was not sent.
    pub(super) fn fail_submission(&mut self, submission: Submission<'_>, slot: S, kind: ErrorKind) {
        let over = submission.only_in.is_some() && matches!(kind, ErrorKind::SessionExpired);
        let error = self.error(submission.op, submission.path, kind, Outcome::NotDone);
        let error = if over { error.for_good() } else { error };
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
        let error = self.error(op, path, kind, outcome);
        self.outputs.push_back(Output::Reply(slot, Err(error)));
    }

    /// Why the last connection, or session, was lost.
    pub(crate) fn why(&self) -> Option<Arc<str>> {
        self.why.clone()
    }

    fn error(&self, op: OpCode, path: Option<String>, kind: ErrorKind, outcome: Outcome) -> Error {
        let why = match kind {
            ErrorKind::ConnectionLost | ErrorKind::SessionExpired | ErrorKind::AuthFailed => {
                self.why.clone()
            }
            _ => None,
        };
        let for_good = matches!(kind, ErrorKind::SessionExpired) && !self.config.renew;
        let runtime_ended = self.leaving && matches!(kind, ErrorKind::Closed);
        let error = Error::new(op, path, kind, outcome).because(why);
        match (for_good, runtime_ended) {
            (true, _) => error.for_good(),
            (_, true) => error.without_runtime(),
            _ => error,
        }
    }
}

/// Whether a request of the user's is among them that may have changed something.
fn has_changes<S>(sent: &VecDeque<Sent<S>>) -> bool {
    sent.iter()
        .any(|sent| matches!(sent.purpose, Purpose::User(_)) && may_change(sent.op))
}

/// The body of closeSession.
struct Nothing;

impl zk_proto::jute::Encode for Nothing {
    fn encode(&self, _out: &mut BytesMut) {}
}
