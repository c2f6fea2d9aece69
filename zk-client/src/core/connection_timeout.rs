//! The connection timeout, which limits how long requests wait for a connection.

use std::sync::Arc;

use zk_proto::OpCode;

use super::event::{Output, ReplyTo, Time, is_write};
use super::{Phase, SessionCore};
use crate::error::{Error, ErrorKind, Outcome};

impl<S: ReplyTo> SessionCore<S> {
    /// Returns the time at which queued requests fail if the client is still not connected.
    pub(super) fn connection_deadline(&self) -> Option<Time> {
        let since = self
            .waiting_since
            .filter(|_| !matches!(self.phase, Phase::Connected { .. }))?;
        Some(since.plus(self.config.connection_timeout_ms))
    }

    /// Fails every request that is waiting for a connection.
    ///
    /// Failing only the oldest request would break write ordering: a later write could take effect
    /// even though an earlier write did not (fs C18).
    pub(super) fn on_connection_timeout(&mut self, now: Time) {
        self.waiting_since = None;
        let reason = self
            .attempts
            .unreachable_reason(self.config.connection_timeout_ms);
        self.warn_of_outage(now, "failing the queued requests");
        self.unreachable_reason = Some(reason.clone());
        self.outputs.push_back(Output::ConnectionTimedOut);
        self.fail_unsent(|_| true, || ErrorKind::Unreachable(reason.clone()));
        for slot in self.credentials.take_waiters() {
            let kind = ErrorKind::Unreachable(reason.clone());
            self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
        }
    }

    /// Checks whether a queued request can still be sent after earlier requests were lost.
    ///
    /// Returns `None` if the request can be sent. Otherwise, returns the error to report to the
    /// caller.
    pub(crate) fn error_after_loss(&self, op: OpCode, path: Option<&str>) -> Option<Error> {
        if self.is_terminated() {
            // The client has terminated, so let `submit` fail the request with the right error.
            return None;
        }
        let path = path.map(str::to_owned);
        match &self.unreachable_reason {
            Some(reason) => {
                let kind = ErrorKind::Unreachable(reason.clone());
                Some(Error::new(op, path, kind, Outcome::NotDone))
            }
            None if is_write(op) => {
                let error = Error::connection_lost(op, path, Outcome::NotDone);
                Some(error.with_reason(self.loss_reason.clone()))
            }
            None => None,
        }
    }

    /// Sets the open file limit to blame if connecting fails.
    pub(crate) fn set_exhausted_fd_limit(&mut self, limit: Option<u64>) {
        self.attempts.exhausted_fd_limit = limit;
    }

    /// Returns the `Unreachable` error message, which lists the result of the last connection
    /// attempt to each host, or names the read-only server that the client is connected to.
    /// `waited_ms` is how long the caller has waited for a connection.
    pub(crate) fn unreachable_reason(&self, waited_ms: u64) -> Arc<str> {
        match self.phase {
            Phase::Connected {
                host,
                probing: Some(_),
            } => self.attempts.read_only_reason(host, waited_ms),
            _ => self.attempts.unreachable_reason(waited_ms),
        }
    }
}
