//! The handle side of the quorum heartbeat. `core::quorum` has the rule.

use std::sync::Arc;
use std::time::Duration;

use zk_proto::SessionId;

use crate::Client;
use crate::driver::mailbox::Control;
use crate::liveness::Liveness;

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
/// use std::time::Duration;
///
/// use zk_client::CreateMode;
///
/// let node = client.create("/owner", "").mode(CreateMode::Ephemeral).await?;
/// let session = node.stat.ephemeral_owner;
/// // In this view, `safe_for` stays zero once the session has ended.
/// let owner = client.with_session(session);
/// let _heartbeat = owner.quorum_heartbeat();
/// owner.wait_until_safe(session).await;
///
/// let mut steps = 0;
/// while steps < 10 && owner.safe_for() > Duration::from_secs(1) {
///     steps += 1; // Work that takes less than a second.
/// }
/// assert_eq!(steps, 10);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the heartbeat stops when this is dropped"]
pub struct QuorumHeartbeat(Arc<Liveness>);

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
        if shared.liveness.add_holder() {
            // Fails only if the client is closed.
            drop(shared.control.send(Control::Holding));
        }
        QuorumHeartbeat(Arc::clone(&shared.liveness))
    }

    /// Waits until a quorum has recently confirmed `session`. Returns false if the session ends
    /// first.
    ///
    /// This sends nothing if [`safe_for`](Self::safe_for) is more than a third of the session
    /// timeout. Otherwise it runs the [heartbeat](Self::quorum_heartbeat), which normally achieves
    /// that in one or two commits. If commits are too slow for that, any deadline in the future
    /// will do. It keeps waiting while there is no quorum, or while a commit takes longer than
    /// about a quarter of the session timeout.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn wait_until_safe(&self, session: SessionId) -> bool {
        let liveness = &self.shared().liveness;
        let (mut deadline, mut extensions) = (liveness.safety_deadline(), 0);
        let mut waiting = None;
        loop {
            let extended = liveness.extended().notified();
            let previous = std::mem::replace(&mut deadline, liveness.safety_deadline());
            extensions += u32::from(deadline != previous);
            // The first extension may only confirm old evidence. The second is as good as it gets.
            let required = match extensions {
                0 | 1 => self.session_timeout() / 3,
                _ => Duration::ZERO,
            };
            // The clock before the state: if that still names this session, so did the clock.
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
