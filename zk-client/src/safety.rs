//! The handle side of the quorum heartbeat. `core::quorum` has the rule.

use std::sync::Arc;
use std::time::Duration;

use zk_proto::SessionId;

use crate::Client;
use crate::driver::mailbox::Control;
use crate::trust::Trust;

/// Keeps the session's [safety deadline](Client::safe_for) ahead of the clock until it is dropped.
///
/// The locks, elections and queue deliveries of `zk-recipes` hold one for you. Use it directly to
/// build your own recipe on ephemeral nodes:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::CreateMode;
///
/// let node = client.create("/owner", "").mode(CreateMode::Ephemeral).await?;
/// let _heartbeat = client.quorum_heartbeat();
/// if client.wait_until_safe(node.stat.ephemeral_owner).await {
///     // The session, and so the node, cannot expire within this time.
///     assert!(!client.safe_for().is_zero());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the heartbeat stops when this is dropped"]
pub struct QuorumHeartbeat(Arc<Trust>);

impl Drop for QuorumHeartbeat {
    fn drop(&mut self) {
        self.0.remove_holder();
    }
}

impl Client {
    /// Starts the quorum heartbeat, which extends [`safe_for`](Self::safe_for) until the returned
    /// value is dropped.
    ///
    /// A heartbeat is a multi that only checks a node: it changes nothing, but is committed and
    /// logged like a write. All holders in a session share one. It is sent only once `safe_for` is
    /// down to half the session timeout, which takes up to about a dozen heartbeats per session
    /// timeout, and none while the application's own writes do the job.
    pub fn quorum_heartbeat(&self) -> QuorumHeartbeat {
        let shared = self.shared();
        if shared.trust.add_holder() {
            // Fails only if the client is closed.
            drop(shared.control.send(Control::Holding));
        }
        QuorumHeartbeat(Arc::clone(&shared.trust))
    }

    /// Waits until a quorum has recently confirmed `session`. Returns false if the session ends
    /// first.
    ///
    /// This sends nothing if [`safe_for`](Self::safe_for) is at least a quarter of the session
    /// timeout. Otherwise it runs the [heartbeat](Self::quorum_heartbeat) until the deadline moves
    /// into the future, which normally takes one or two commits. It keeps waiting while there is no
    /// quorum, or while a commit takes longer than about a quarter of the session timeout.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn wait_until_safe(&self, session: SessionId) -> bool {
        let trust = &self.shared().trust;
        let initial = trust.safety_deadline();
        let mut waiting = None;
        loop {
            let extended = trust.extended().notified();
            // The clock before the state: if that still names this session, so did the clock.
            let required = match trust.safety_deadline() == initial {
                true => self.session_timeout() / 4,
                false => Duration::ZERO,
            };
            let is_safe = self.safe_for() > required;
            if self.state().session_id() != Some(session) {
                return false;
            }
            if is_safe {
                return true;
            }
            let (_, changes) =
                waiting.get_or_insert_with(|| (self.quorum_heartbeat(), self.state_changes()));
            tokio::select! {
                biased;
                () = extended => {}
                change = changes.next() => if change.is_none() {
                    return false;
                },
            }
        }
    }
}
