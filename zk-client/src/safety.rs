//! The guards that keep a session alive for work that depends on it.
//!
//! The algorithm behind quorum heartbeats is in `core::quorum`.

use std::sync::Arc;
use std::time::Duration;

use zk_proto::SessionId;

use crate::Client;
use crate::driver::guards::CloseGuard;
use crate::driver::mailbox::Control;
use crate::liveness::Liveness;

/// While the quorum heartbeat runs, a healthy connection keeps the safety deadline at least this
/// fraction of the session timeout ahead.
const RESERVE_DIVISOR: u32 = 3;

/// A guard that keeps the quorum heartbeat running until it is dropped.
///
/// The heartbeat extends the session's [safety deadline](Client::safe_for), which is the earliest
/// time at which the ensemble could expire the session.
///
/// The locks, elections and queue deliveries in `zk-recipes` hold it for you. Use it directly if
/// you build your own recipe on top of ephemeral nodes:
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
/// let create = client.create("/owner-", "").mode(CreateMode::EphemeralSequential);
/// let node = create.protected().await?;
/// let session = node.stat.ephemeral_owner;
/// // In this view, `safe_for` stays zero once the session has ended.
/// let owner = client.with_session(session);
/// let _heartbeat = owner.quorum_heartbeat();
/// owner.wait_until_safe(session).await;
/// // The heartbeat covers only the session. Another client can still delete the node.
/// let (stat, mut changed) = owner.exists(&node.path).watch().await?;
///
/// let mut steps = 0;
/// while steps < 10 && stat.is_some() && owner.safe_for() > Duration::from_secs(1) {
///     tokio::select! {
///         biased;
///         _ = &mut changed => break,
///         () = async { /* Work that takes less than a second. */ } => steps += 1,
///     }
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
    /// Returns a guard that makes [`close`](Self::close) wait until it is dropped, or `None` if
    /// `close` has already been called.
    ///
    /// Closing the session releases its locks, so hold this guard during work that needs a lock and
    /// cannot be canceled. `close` still changes the state to `Closed` at once, so requests fail
    /// and recipes stop. Only the session stays alive, with all of its ephemeral nodes. If queue
    /// items are pending, `close` waits for them first, and hands out guards until then.
    ///
    /// If the runtime shuts down while the guard exists, the session reconnects on a new thread.
    /// Dropping the last guard then closes it, which blocks for up to a second.
    ///
    /// Do not wait for `close` while holding the guard. The `spawn_blocking` methods in
    /// `zk-recipes` hold this guard for you.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let guard = client.defer_close().ok_or("the client is closing")?;
    /// std::thread::spawn(move || {
    ///     println!("the session is still open");
    ///     drop(guard);
    /// });
    /// client.close().await?;
    /// # Ok(()) }
    /// ```
    pub fn defer_close(&self) -> Option<CloseGuard> {
        self.shared().guards.close_guard()
    }

    /// Starts sending quorum heartbeats, and keeps sending them until the returned guard is
    /// dropped.
    ///
    /// Heartbeats confirm that the session is alive, which extends the time that
    /// [`safe_for`](Self::safe_for) reports. Each heartbeat is a multi that contains only a check
    /// operation. It changes nothing, but is committed and logged like a write. All guards in a
    /// session share the same heartbeats.
    ///
    /// The client sends a heartbeat only when `safe_for` has dropped to half the session timeout.
    /// No heartbeats are sent while the application's own writes keep extending the deadline.
    ///
    /// Each heartbeat grows every server's transaction log, so set `autopurge.purgeInterval` on the
    /// servers, or [disable heartbeats](crate::ClientBuilder::without_quorum_heartbeat). The
    /// deployment guide has their cost.
    pub fn quorum_heartbeat(&self) -> QuorumHeartbeat {
        let shared = self.shared();
        if shared.liveness.add_holder() {
            // Fails only if the client is closed.
            drop(shared.control.send(Control::Holding));
        }
        QuorumHeartbeat(Arc::clone(&shared.liveness))
    }

    /// Waits for confirmation from a quorum that `session` is alive. Returns false if the session
    /// ends first.
    ///
    /// If [`safe_for`](Self::safe_for) already exceeds a third of the session timeout, the last
    /// confirmation is recent enough, and this method returns without sending anything. Otherwise,
    /// it sends [heartbeats](Self::quorum_heartbeat) until `safe_for` exceeds that threshold, which
    /// normally takes one or two commits. If commits are too slow to reach the threshold, the call
    /// returns once `safe_for` is above zero.
    ///
    /// The call keeps waiting while there is no quorum, or while commits take longer than about a
    /// quarter of the session timeout.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. A confirmation expires, so if canceled calls are seconds apart, keep a
    /// [`quorum_heartbeat`](Self::quorum_heartbeat) between them.
    pub async fn wait_until_safe(&self, session: SessionId) -> bool {
        let liveness = &self.shared().liveness;
        let mut deadline = liveness.safety_deadline();
        let mut extensions = 0u32;
        let mut waiting = None;
        loop {
            let extended = liveness.extended().notified();
            let previous = std::mem::replace(&mut deadline, liveness.safety_deadline());
            if deadline != previous {
                extensions += 1;
            }
            // The first time the deadline is extended, the extension may come from an old reply. So
            // keep requiring a third of the session timeout. After the second extension, waiting
            // longer would not help, so accept any deadline in the future.
            let required = match extensions {
                0 | 1 => self.session_timeout() / RESERVE_DIVISOR,
                _ => Duration::ZERO,
            };
            // Read the deadline before the state. If the state still refers to `session`, then the
            // deadline also belonged to that session.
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
