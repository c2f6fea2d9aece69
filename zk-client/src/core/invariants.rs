//! Invariants of the session core.
//!
//! Debug builds check the invariants after every input. As a result, every test that uses the
//! client also checks them, including tests in other crates.

use super::{Phase, ReplyTo, SessionCore};
use crate::session::SessionState;

impl<S: ReplyTo> SessionCore<S> {
    pub(super) fn check_invariants(&self) {
        let is_connected = matches!(self.phase, Phase::Connected { .. });
        let is_terminated = matches!(self.phase, Phase::Terminated);
        assert!(
            is_connected || self.requests.in_flight() == 0,
            "requests are in flight without a connection"
        );
        assert!(
            !is_connected || self.session.is_some(),
            "connected without a session"
        );
        assert!(
            !is_terminated || (self.session.is_none() && !self.requests.has_unsent()),
            "terminated core still has a session or queued requests"
        );
        assert!(
            is_connected
                || is_terminated
                || !self.requests.has_unsent()
                || self.waiting_since.is_some(),
            "requests are waiting for a connection, but the connection timeout is not running"
        );
        assert!(
            self.closing.is_none() || self.state == SessionState::Closed,
            "the session is closing but its published state is not Closed"
        );
        assert!(
            !self.state.is_connected() || is_connected,
            "the published state is Connected but there is no connection"
        );
        assert!(
            self.next_deadline().is_some() != is_terminated,
            "the core must have a next deadline if and only if it has not terminated"
        );
    }
}
