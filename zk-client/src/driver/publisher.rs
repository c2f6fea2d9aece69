//! What the handles of a client read of its session. Written by the session's task; and by the
//! [timekeeper](super::watchdog), which says that a session is over while its task does not run.

use std::sync::Arc;

use tokio::sync::watch;
use zk_proto::SessionId;
use zk_proto::session::Password;

use super::mailbox::EventSinks;
use crate::core::stall_reason;
use crate::liveness::Liveness;
use crate::session::{SessionState, StateHistory};

#[derive(Debug)]
pub(crate) struct Publisher {
    pub(crate) states: watch::Sender<StateHistory>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) credentials: watch::Sender<Option<(SessionId, Password)>>,
    pub(crate) sinks: EventSinks,
}

impl Publisher {
    /// Shows a state, and tells of it if it is news. `reason` is for the loss of a session.
    pub(crate) fn publish(
        &self,
        state: SessionState,
        credentials: Option<(SessionId, Password)>,
        reason: Option<Arc<str>>,
    ) {
        self.credentials.send_replace(credentials);
        self.states.send_if_modified(|states| {
            if let (SessionState::Lost { session }, Some(reason)) = (state, reason) {
                states.set_loss_reason(session, reason);
            }
            states.push(state)
        });
    }

    /// Says that the session is over, if the clock does and its task has not. The task then ends it, whatever it has heard
    /// meanwhile: what was said stays true.
    pub(crate) fn publish_expiry_if_due(&self) {
        let state = self.states.borrow().latest();
        if let Some(session) = state.session_id()
            && self.liveness.declare_expired()
        {
            tracing::debug!(%session, "the session is over by the clock");
            let reason = match self.liveness.stall_ms() {
                Some(ms) => stall_reason(ms).into(),
                None => "no server was heard for too long".into(),
            };
            self.publish(SessionState::Lost { session }, None, Some(reason));
            self.sinks.expire_all();
        }
    }
}
