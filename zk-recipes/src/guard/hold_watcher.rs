//! Observing the state of one held node.

use std::sync::Arc;

use tokio::sync::watch;
use zk_client::Client;
use zk_proto::{SessionId, ZPathBuf, Zxid};

use super::hold_log::HoldLog;
use super::revocations::VersionedData;
use super::state::{HoldEvent, LockState};
use crate::session::ConnectionMonitor;

/// A handle that observes the state of a hold without keeping the lock held.
#[derive(Clone, Debug)]
pub(crate) struct HoldWatcher {
    pub(crate) client: Client,
    pub(crate) path: ZPathBuf,
    pub(crate) session: SessionId,
    /// The fencing token. This is the node's czxid, except that a downgraded lock keeps the token
    /// of the original write lock.
    pub(crate) token: Zxid,
    pub(crate) state: watch::Receiver<LockState>,
    pub(crate) data: watch::Receiver<VersionedData>,
    pub(crate) connection: ConnectionMonitor,
    pub(crate) log: Arc<HoldLog>,
}

impl HoldWatcher {
    /// Returns the current state of the lock, lease or leadership.
    ///
    /// This also checks the session, because the monitoring task may not have run yet after a
    /// process pause.
    ///
    /// If the server has not responded for too long, this returns `Suspended` but leaves the stored
    /// state unchanged. That condition is temporary: either the server responds, or the connection
    /// state changes.
    pub(crate) fn state(&self) -> LockState {
        let event = HoldEvent::Connection(self.connection.state());
        let published = *self.state.borrow();
        match published.transition(self.session, event) {
            LockState::Held if self.connection.is_in_doubt() => LockState::Suspended,
            state => state,
        }
    }
}
