//! Session state shared with the client handles.

use std::sync::Arc;

use tokio::sync::watch;
use zk_proto::SessionId;
use zk_proto::session::SessionPassword;

use super::mailbox::EventSinks;
use crate::health::SessionMonitor;
use crate::liveness::Liveness;
use crate::session::{SessionState, StateHistory};

#[derive(Debug)]
pub(crate) struct Publisher {
    pub(crate) states: watch::Sender<StateHistory>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) credentials: watch::Sender<Option<(SessionId, SessionPassword)>>,
    pub(crate) sinks: EventSinks,
    pub(crate) monitor: Arc<SessionMonitor>,
}

impl Publisher {
    /// Publishes `state`, and notifies subscribers if it changed. `reason` explains the latest
    /// connection loss or session loss.
    pub(crate) fn publish(
        &self,
        state: SessionState,
        credentials: Option<(SessionId, SessionPassword)>,
        reason: Option<Arc<str>>,
    ) {
        // A session that is kept alive for blocking work still changes state after `close`.
        if self.states.borrow().latest() == SessionState::Closed && state != SessionState::Closed {
            return;
        }
        self.credentials.send_replace(credentials);
        self.monitor.on_state(state, reason.as_ref());
        self.states.send_if_modified(|states| {
            if let (SessionState::Lost { session }, Some(reason)) = (state, reason) {
                states.set_loss_reason(session, reason);
            }
            states.push(state)
        });
    }
}
