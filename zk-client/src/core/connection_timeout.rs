//! Waiting for a connection: how long, and what those are told who waited in vain. It must not know why there is none.

use std::sync::Arc;

use zk_proto::OpCode;

use super::event::{Output, ReplyTo, Time, is_write};
use super::{Phase, SessionCore};
use crate::error::{Error, ErrorKind, Outcome};

impl<S: ReplyTo> SessionCore<S> {
    /// When those who wait for a connection have waited long enough.
    pub(super) fn connection_deadline(&self) -> Option<Time> {
        let since = self
            .waiting_since
            .filter(|_| !matches!(self.phase, Phase::Connected { .. }))?;
        Some(since.plus(self.config.connection_timeout_ms))
    }

    /// Nobody took the session for as long as a request may wait. All that wait are told, not only the first: a later
    /// write must not happen where an earlier one did not (fs C18).
    pub(super) fn on_connection_timeout(&mut self) {
        self.waiting_since = None;
        let reason = self
            .attempts
            .unreachable_reason(self.config.connection_timeout_ms);
        tracing::warn!(%reason, "requests have waited long enough");
        self.unreachable_reason = Some(reason.clone());
        self.outputs.push_back(Output::ConnectionTimedOut);
        self.fail_unsent(|_| true, || ErrorKind::Unreachable(reason.clone()));
        for slot in self.credentials.take_waiters() {
            let kind = ErrorKind::Unreachable(reason.clone());
            self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
        }
    }

    /// The error of a request that was under way when others were lost; `None` if it may be sent all the same.
    pub(crate) fn error_after_loss(&self, op: OpCode, path: Option<&str>) -> Option<Error> {
        if self.is_terminated() {
            // What is submitted now is told so.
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

    /// What was tried to reach a server, for somebody who waited that long.
    pub(crate) fn unreachable_reason(&self, waited_ms: u64) -> Arc<str> {
        self.attempts.unreachable_reason(waited_ms)
    }
}
