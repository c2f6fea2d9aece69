//! What holds between two inputs, whatever servers, users and clocks did. Checked after each input in debug builds: by all tests
//! of this crate and of those above it.

use super::{Phase, ReplyTo, SessionCore};
use crate::session::SessionState;

impl<S: ReplyTo> SessionCore<S> {
    pub(super) fn check_invariants(&self) {
        let is_connected = matches!(self.phase, Phase::Connected { .. });
        let is_terminated = matches!(self.phase, Phase::Terminated);
        assert!(
            is_connected || self.requests.in_flight() == 0,
            "a request is on a connection that is gone"
        );
        assert!(
            !is_connected || self.session.is_some(),
            "a connection is attached to no session"
        );
        assert!(
            !is_terminated || (self.session.is_none() && !self.requests.has_unsent()),
            "the client is over, and somebody still waits"
        );
        assert!(
            is_connected
                || is_terminated
                || !self.requests.has_unsent()
                || self.waiting_since.is_some(),
            "a request waits for a connection, and nothing ends its wait"
        );
        assert!(
            self.close_deadline.is_none() || self.state == SessionState::Closed,
            "the session is being closed, and its owners do not know"
        );
        assert!(
            !self.state.is_connected() || is_connected,
            "the client says that it is connected, and is not"
        );
        assert!(
            self.next_deadline().is_some() != is_terminated,
            "nothing would wake the core again, or something wakes it for nothing"
        );
    }
}
