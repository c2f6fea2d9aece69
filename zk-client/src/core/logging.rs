//! The log lines for connection and session events, whose level follows their consequence.
//!
//! Connections fail in every leader election, so that alone is not worth a warning.

use std::time::Duration;

use tracing::field::display;

use super::SessionCore;
use super::event::{ReplyTo, Time};
use crate::session::SessionState;

/// The interval between the warnings of one outage doubles, within these bounds.
const MIN_WARNING_INTERVAL_MS: u64 = 10_000;
const MAX_WARNING_INTERVAL_MS: u64 = 300_000;
/// The first warning comes after this fraction of the session timeout. A shorter outage normally
/// does not interrupt work.
const FIRST_WARNING_DIVISOR: u64 = 3;

/// A period without a working connection. A connection that serves nothing does not end it.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// When the last connection was lost, or `None` while there is one.
    disconnected_at: Option<Time>,
    /// The time spent disconnected before that.
    earlier_ms: u64,
    /// The earliest time for the next warning.
    quiet_until: Time,
    has_warned_of_rejection: bool,
}

impl Outage {
    pub(super) fn new(now: Time) -> Self {
        Self {
            disconnected_at: Some(now),
            ..Self::default()
        }
    }

    pub(super) fn on_attached(&mut self, now: Time) {
        self.earlier_ms = self.duration_ms(now);
        self.disconnected_at = None;
    }

    /// Records the loss of a connection, which starts a new outage if it `has_worked`.
    pub(super) fn on_connection_lost(&mut self, now: Time, has_worked: bool) {
        if has_worked {
            *self = Self::new(now);
        } else {
            self.disconnected_at = Some(now);
        }
    }

    /// Postpones the next warning, because one has just been logged.
    pub(super) fn on_warning(&mut self, now: Time) {
        let interval_ms = self.duration_ms(now);
        self.quiet_until =
            now.plus(interval_ms.clamp(MIN_WARNING_INTERVAL_MS, MAX_WARNING_INTERVAL_MS));
    }

    fn duration_ms(&self, now: Time) -> u64 {
        self.earlier_ms + now.0.saturating_sub(self.disconnected_at.unwrap_or(now).0)
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Logs the change from the current state to `next`.
    pub(super) fn log_state(&self, next: SessionState) {
        let server = self.attempts.last_server();
        let reason = self.loss_reason.as_deref().unwrap_or_default();
        match next {
            SessionState::Connected { session, read_only } => {
                let timeout = Duration::from_millis(self.timeout_ms());
                let event = if self.state.session_id() == Some(session) {
                    "session resumed"
                } else {
                    "session established"
                };
                let mode = if read_only {
                    " on a read-only server"
                } else {
                    ""
                };
                tracing::info!(session_id = %session, %server, ?timeout, "{event}{mode}");
            }
            SessionState::Suspended { session } => {
                tracing::info!(session_id = %session, %server, %reason, "session suspended");
            }
            SessionState::Lost { session } => {
                tracing::warn!(session_id = %session, %server, %reason, "session lost");
            }
            SessionState::Closed => {
                let session_id = self.state.session_id().map(display);
                tracing::info!(session_id, "closing the client");
            }
            SessionState::AuthFailed => {
                let server = self.attempts.host_name(self.phase.host());
                tracing::warn!(%server, %reason, "authentication failed; closing the client");
            }
            SessionState::Connecting => {}
        }
    }

    /// Returns when to warn next if no connection is established.
    pub(super) fn outage_warning_at(&self) -> Option<Time> {
        let outage = &self.outage;
        let is_running = self.closing.is_none() && !self.is_terminated();
        let since = outage.disconnected_at.filter(|_| is_running)?;
        let delay_ms =
            (self.timeout_ms() / FIRST_WARNING_DIVISOR).saturating_sub(outage.earlier_ms);
        Some(since.plus(delay_ms).max(outage.quiet_until))
    }

    /// Warns that there is no connection, unless the last warning is recent.
    pub(super) fn warn_of_outage(&mut self, now: Time, consequence: &str) {
        if now >= self.outage.quiet_until {
            self.outage.on_warning(now);
            tracing::warn!(
                session_id = self.state.session_id().map(display),
                reason = %self.attempts.summary(),
                "no connection to any server for {:.1?}; {consequence}",
                Duration::from_millis(self.outage.duration_ms(now)),
            );
        }
    }

    /// Warns of a failure that waiting will not fix, once per outage.
    pub(super) fn warn_of_rejection(&mut self, now: Time, reason: &str) {
        if !std::mem::replace(&mut self.outage.has_warned_of_rejection, true) {
            self.outage.on_warning(now);
            let server = self.attempts.host_name(self.phase.host());
            tracing::warn!(%server, %reason, "the handshake was rejected; retrying");
        }
    }
}
