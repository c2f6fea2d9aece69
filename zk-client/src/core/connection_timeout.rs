//! The connection timeout, which limits how long requests wait for a connection.

use std::sync::Arc;

use zk_proto::OpCode;

use super::event::{Output, ReplyTo, Time, is_write};
use super::{Phase, SessionCore};
use crate::error::{Error, ErrorKind, Outcome};

impl<S: ReplyTo> SessionCore<S> {
    /// Returns when the requests waiting for a connection time out.
    pub(super) fn connection_deadline(&self) -> Option<Time> {
        let since = self
            .waiting_since
            .filter(|_| !matches!(self.phase, Phase::Connected { .. }))?;
        Some(since.plus(self.config.connection_timeout_ms))
    }

    /// Fails every request that is waiting for a connection.
    ///
    /// If only the oldest request failed, a later write could take effect even though an earlier
    /// write did not (fs C18).
    pub(super) fn on_connection_timeout(&mut self) {
        self.waiting_since = None;
        let reason = self
            .attempts
            .unreachable_reason(self.config.connection_timeout_ms);
        tracing::warn!(%reason, "timed out waiting for a connection; failing queued requests");
        self.unreachable_reason = Some(reason.clone());
        self.outputs.push_back(Output::ConnectionTimedOut);
        self.fail_unsent(|_| true, || ErrorKind::Unreachable(reason.clone()));
        for slot in self.credentials.take_waiters() {
            let kind = ErrorKind::Unreachable(reason.clone());
            self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
        }
    }

    /// Decides whether a request must fail because earlier requests were lost while it was queued.
    /// Returns the error to fail it with, or `None` if it can still be sent.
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

    /// Describes the last attempt on each host, for a caller that has waited `waited_ms`.
    pub(crate) fn unreachable_reason(&self, waited_ms: u64) -> Arc<str> {
        self.attempts.unreachable_reason(waited_ms)
    }
}
