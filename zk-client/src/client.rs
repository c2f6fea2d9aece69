//! The `Client` handle.
//!
//! A `Client` consists of a channel to the session task and a view of the data tree. Its operations
//! are implemented in `ops`. This module contains no socket or protocol logic.

use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use zk_proto::session::{Secret, SessionPassword};
use zk_proto::{OpCode, SessionId};
use zk_seed::WallClock;

use crate::__private::Extensions;
use crate::background::ErrorListeners;
use crate::background_delete::queue::DeleteQueue;
use crate::core::{drain_timeout_ms, stall_reason};
use crate::driver::guards::GuardRegistry;
use crate::driver::mailbox::Control;
use crate::driver::pending_items::{Drain, ItemRegistry};
use crate::driver::request_queue::RequestSender;
use crate::error::{Error, ErrorKind, Outcome};
use crate::error_context::ErrorContext;
use crate::health::SessionMonitor;
use crate::hosts::Host;
use crate::liveness::{Liveness, read_consistent};
use crate::ops::IntoData;
use crate::retry::RetryBudget;
use crate::session::{SessionState, StateChanges, StateHistory};
use crate::sync::Mutex;
use crate::view::View;

/// A handle to a ZooKeeper session.
///
/// Cloning is cheap. All clones, and all views derived from them, share one session.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let hosts = server.connect_string();
/// let client = zk_client::Client::connect(hosts).await?;
/// let other = client.clone();
/// tokio::spawn(async move { other.create("/config", "on").await }).await??;
/// assert_eq!(&client.get_data("/config").await?.data[..], b"on");
/// client.close().await?;
/// # Ok(()) }
/// ```
///
/// Dropping the last clone closes the session in the background. [`close`](Self::close) waits for
/// that, and reports whether the session was closed.
///
/// # Exiting without `close`
///
/// When the runtime shuts down, for example because `main` returns or panics, the client sends any
/// requests that were already submitted and then closes the session. Other processes therefore
/// don't have to wait for the session to time out before they can acquire its locks. If replies are
/// outstanding, closing delays shutdown by up to 100 ms in total across all clients in the process.
/// The state then becomes [`Closed`](SessionState::Closed). If another thread is still working
/// under a lock, the session stays open until that thread's guard is
/// dropped.
///
/// In the following cases, the session and its ephemeral nodes remain until the session times out.
/// Call `close` first if that matters.
///
/// * The process is killed by SIGKILL or an unhandled signal. SIGTERM and SIGINT (Ctrl-C) terminate
///   a process immediately unless it handles them, for example with `tokio::signal`.
/// * The process calls [`std::process::exit`] or aborts. With `panic = "abort"` in the Cargo
///   profile, every panic aborts.
/// * The runtime is never dropped (for example, because it is in a `static`), or is [shut down in
///   the background](tokio::runtime::Runtime::shutdown_background) just before the process exits.
/// * The client is disconnected when the runtime shuts down, its server is frozen, or its socket's
///   send buffer is full.
/// * The client uses TLS or a custom connector, and a thread that holds a lock outlives the
///   runtime without a [`defer_close`](Self::defer_close) guard.
///
/// # Request ordering and connection loss
///
/// Requests are sent in the order in which their futures are first polled, and replies arrive in
/// the same order. Dropping a future before its request is sent cancels the request. When the
/// connection is lost:
///
/// * In-flight reads are [retried](crate::retry#default-behavior) on the next connection, as are
///   writes marked `protected` or `idempotent`. A retried write can be applied after writes that
///   were sent later. It can also succeed even though an earlier write failed. If one write depends
///   on another, await the first before sending the second.
/// * Other in-flight writes fail with [`ConnectionLost`](ErrorKind::ConnectionLost) and an unknown
///   outcome, because only the caller knows whether applying them twice is safe. Writes queued
///   after them fail with the same error and do not take effect. This gives the following guarantee
///   for a write that is not retried: if it was applied, then so were all earlier writes on the
///   same connection.
/// * Other unsent requests wait for the next connection, which may belong to a new session. After
///   the [`connection_timeout`](crate::ClientBuilder::connection_timeout) (15 seconds by default),
///   they fail with [`Unreachable`](ErrorKind::Unreachable) and do not take effect. Use
///   [`with_session`](Self::with_session) for requests that must not run in a different session.
///
/// While the client is connected, requests have no timeout unless a [`Retry`](crate::retry::Retry)
/// sets a deadline. If the server sends nothing, not even ping replies, for two thirds of the
/// session timeout, the client fails over to another server.
///
/// A request larger than [`max_request_bytes`](crate::ClientBuilder::max_request_bytes) fails with
/// [`RequestTooLarge`](ErrorKind::RequestTooLarge) without being sent.
///
/// # Runtime requirements
///
/// The session is driven by a task on the runtime that started the client. That runtime can stall
/// if its thread is blocked, or if it is a `current_thread` runtime that nothing is driving.
/// Requests and notifications then wait until it runs again, even on other threads. However,
/// [`state`](Self::state) and [`safe_for`](Self::safe_for) read the clock, so they stay accurate.
///
/// Blocking a runtime thread can also expire the session, along with its locks and ephemeral nodes,
/// because no pings are sent while the task cannot run. This can happen even on a multi-threaded
/// runtime with idle workers, since tokio does not always move tasks or I/O polling off a blocked
/// thread. The client logs a warning in that case, and [`loss_reason`](Self::loss_reason) reports
/// the stall. Move blocking work to [`spawn_blocking`](tokio::task::spawn_blocking), or run the
/// client on a [dedicated thread](crate::ClientBuilder::dedicated_thread).
///
/// # Memory use
///
/// The data that a read returns shares its allocation with the connection's read buffer (32 KiB or
/// more). Copy any data that you keep for a long time.
#[derive(Clone)]
#[doc(alias("ZooKeeper", "CuratorFramework", "KazooClient", "ZooKeeperAdmin"))]
pub struct Client {
    shared: Arc<Shared>,
    view: Arc<View>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("root", &self.view.root())
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

/// This has no `Debug`, which would show the unsent requests of every task.
pub(crate) struct Shared {
    pub(crate) extensions: Extensions,
    pub(crate) request_queue: RequestSender,
    /// The channel for control messages, which bypass the request queue.
    pub(crate) control: mpsc::UnboundedSender<Control>,
    pub(crate) delete_queue: DeleteQueue,
    pub(crate) states: watch::Receiver<StateHistory>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) credentials: watch::Receiver<Option<(SessionId, SessionPassword)>>,
    pub(crate) guards: Arc<GuardRegistry>,
    pub(crate) pending_items: Arc<ItemRegistry>,
    pub(crate) error_context: ErrorContext,
    pub(crate) monitor: Arc<SessionMonitor>,
    pub(crate) connection_timeout: Duration,
    pub(crate) max_ephemeral_bytes: usize,
    #[cfg(feature = "gzip")]
    pub(crate) max_reply_bytes: usize,
    /// The current server list. The session task keeps its own copy.
    pub(crate) servers: Mutex<Arc<[Host]>>,
    pub(crate) listeners: ErrorListeners,
    pub(crate) wall_clock: WallClock,
    /// The runtime that runs the session task.
    pub(crate) runtime: Handle,
}

/// A handle that does not keep the session open.
#[derive(Debug, Clone)]
pub(crate) struct WeakClient(Weak<Shared>);

impl WeakClient {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self(Arc::downgrade(shared))
    }

    pub(crate) fn upgrade(&self) -> Option<Client> {
        let shared = self.0.upgrade()?;
        Some(Client::new(shared, View::default()))
    }

    /// Waits for a connection, and returns the later state changes and the client.
    ///
    /// No `Client` is held while waiting, or the session would stay open after the application
    /// drops its last handle.
    pub(crate) async fn connected(&self) -> Option<(StateChanges, Client)> {
        let mut states = self.upgrade()?.state_changes();
        states.wait_for(|state| state.is_connected()).await?;
        Some((states, self.upgrade()?))
    }
}

impl Client {
    pub(crate) fn new(shared: Arc<Shared>, view: View) -> Self {
        Self {
            shared,
            view: Arc::new(view),
        }
    }

    /// Returns the current session state.
    ///
    /// If the client has received nothing from a server for too long, this returns
    /// [`Lost`](SessionState::Lost) even if the session task has not detected the expiry yet. Use
    /// [`state_changes`](Self::state_changes) to be notified of changes.
    #[doc(alias("getState", "client_state"))]
    pub fn state(&self) -> SessionState {
        let (state, is_expired) = self.with_state(Liveness::is_expired);
        match state.session_id() {
            Some(session) if is_expired => SessionState::Lost { session },
            // The session task has exited, so its last published state is stale.
            Some(_) if self.shared.states.has_changed().is_err() => SessionState::Closed,
            _ => state,
        }
    }

    /// Returns a stream that yields the current session state and then every change.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// // Wait for a connection.
    /// client.state_changes().wait_for(|state| state.is_connected()).await;
    /// assert!(client.state().is_connected());
    /// # Ok(()) }
    /// ```
    #[doc(alias(
        "ConnectionStateListener",
        "add_listener",
        "getConnectionStateListenable",
        "Watcher"
    ))]
    pub fn state_changes(&self) -> StateChanges {
        StateChanges::new(self.shared.states.clone(), || self.state())
    }

    /// Returns the time left until the session's *safety deadline*.
    ///
    /// Before that deadline the ensemble cannot expire the session, so no other client can take
    /// over its locks.
    ///
    /// Only activity confirmed by a quorum extends the deadline; replies to pings and reads do not.
    /// If the session does not write, the remaining time therefore drops to zero. To prevent this,
    /// hold the guard returned by [`quorum_heartbeat`](Self::quorum_heartbeat). On a healthy
    /// connection, heartbeats keep the remaining time above a third of the session timeout. The
    /// time keeps counting down while the client is disconnected, and is zero if there is no
    /// session or the client is closing.
    ///
    /// After the client replaces an expired session, the result describes the new session. If you
    /// rely on an ephemeral node, use [`with_session`](Self::with_session) to pin a view to the
    /// session that owns the node, and call this method on that view. Once that session has ended,
    /// the method always returns zero for that view.
    ///
    /// When the remaining time reaches zero, stop any work that depends on a lock. Do not wait for
    /// the [`Lost`](SessionState::Lost) state, which is reported later.
    ///
    /// # Assumptions
    ///
    /// * The servers' `tickTime` is at most half the negotiated session timeout. Servers enforce
    ///   this unless `minSessionTimeout` or `maxSessionTimeout` is below two ticks.
    /// * An Apache leader that is still committing sends its pings less than 1/32 of the session
    ///   timeout late.
    /// * Observers connect directly to the leader, not to an `observerMasterPort`.
    /// * The process is not paused, and the work does not block its thread.
    /// * The client's clock does not run slower than the servers' clocks. It counts the time for
    ///   which a Linux or macOS machine is suspended, but a paused virtual machine may stop it.
    /// * No operator or other client deletes the lock node or closes the session.
    ///
    /// If an action must never happen twice, also record a fencing token in the target resource
    /// before the first read, and check it on every write.
    pub fn safe_for(&self) -> Duration {
        let (state, safe) = self.with_state(Liveness::safe_for);
        match (state.session_id(), self.view.pinned_session) {
            (Some(current), pinned) if pinned.is_none_or(|pinned| pinned == current) => safe,
            _ => Duration::ZERO,
        }
    }

    /// Returns a human-readable explanation of why `session` was lost, or why the client is not
    /// receiving replies for it.
    ///
    /// Returns `None` if the cause is unknown. Only the reason for the most recently lost session
    /// is retained.
    ///
    /// The explanation also covers client-side causes, such as a blocked runtime thread that kept
    /// the session task from running.
    pub fn loss_reason(&self, session: SessionId) -> Option<Arc<str>> {
        let (recorded, latest) = {
            let states = self.shared.states.borrow();
            (states.loss_reason(session), states.latest())
        };
        recorded.or_else(|| {
            let stall_ms = self.shared.liveness.stall_ms()?;
            (latest.session_id() == Some(session)).then(|| stall_reason(stall_ms).into())
        })
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Calls `read` on the client's `Liveness` and returns the result together with the session
    /// state.
    ///
    /// The two values are guaranteed to be consistent with each other.
    pub(crate) fn with_state<T>(&self, read: impl Fn(&Liveness) -> T) -> (SessionState, T) {
        read_consistent(
            || self.shared.states.borrow().latest(),
            || read(&self.shared.liveness),
        )
    }

    /// Returns the id of the current or most recently lost session, or 0 if there is none.
    ///
    /// The id changes whenever the client opens a new session, which can happen at any time.
    #[doc(alias("getSessionId", "client_id"))]
    pub fn session_id(&self) -> SessionId {
        match self.shared.states.borrow().latest() {
            SessionState::Connected { session, .. }
            | SessionState::Suspended { session }
            | SessionState::Lost { session } => session,
            _ => SessionId(0),
        }
    }

    /// Adds credentials to the current connection and all future connections.
    ///
    /// For the common `digest` scheme, `auth` is `"user:password"`.
    ///
    /// A server that enforces authentication rejects the client on any earlier request, including a
    /// ping or the chroot check in `connect`. For such a server, use
    /// [`ClientBuilder::auth`](crate::ClientBuilder::auth) instead.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// client.add_auth("digest", "bob:secret").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// * [`AuthFailed`](ErrorKind::AuthFailed) if the server rejects the credentials. As with
    ///   Apache ZooKeeper's client, the client is unusable afterward.
    /// * [`Unreachable`](ErrorKind::Unreachable) if no connection was established within the
    ///   connection timeout. The client keeps the credentials.
    ///
    /// Connection loss does not fail this call; the credentials are resent after reconnecting.
    ///
    /// # Cancellation
    ///
    /// Once the future has been polled, the client may keep the credentials even if the future is
    /// dropped.
    #[doc(alias = "addAuthInfo")]
    pub async fn add_auth(
        &self,
        scheme: impl Into<String>,
        auth: impl IntoData,
    ) -> Result<(), Error> {
        let scheme = scheme.into();
        let auth = Secret::from(auth.into_data());
        let request_queue = self.request_queue();
        let Some(permit) = request_queue.reserve().await else {
            return Err(self.terminated_error(OpCode::AUTH, None));
        };
        let Some(mut pending) =
            request_queue.add_auth(permit, scheme.clone(), auth.clone(), Waker::noop())
        else {
            return Err(self.terminated_error(OpCode::AUTH, None));
        };
        self.error_context().add_identity(&scheme, &auth);
        match poll_fn(|cx| pending.poll_reply(cx)).await {
            Some(result) => result.map(drop),
            // The runtime shut down and dropped the session task.
            None => Err(self.closed_error(OpCode::AUTH, None, Outcome::Unknown)),
        }
    }

    /// Returns the negotiated session timeout.
    ///
    /// This may be longer or shorter than the [requested
    /// timeout](crate::ClientBuilder::session_timeout).
    #[doc(alias = "getSessionTimeout")]
    pub fn session_timeout(&self) -> Duration {
        self.shared.liveness.timeout()
    }

    /// Closes the session, which removes its ephemeral nodes and watches.
    ///
    /// The close request is sent after all previously submitted requests. The state changes to
    /// [`Closed`](SessionState::Closed) before the server is notified. If the client is
    /// disconnected, it first tries to reconnect. The call takes at most three seconds, or a third
    /// of the session timeout if that is shorter. Calling `close` again returns the same result.
    ///
    /// The queues of `zk-recipes` may have items that exist only in this client: background puts,
    /// and items that were removed for a call that was canceled. `close` refuses new ones, and
    /// first gives those a third of its time to be stored. The client stays open meanwhile.
    ///
    /// If the server stays silent for half of the time limit, the client closes the session through
    /// another one. A request in flight gets two thirds, and then fails with an unknown outcome.
    ///
    /// The close request and that time limit wait until work under a lock has been canceled and
    /// dropped, and until blocking work has returned. See [`defer_close`](Self::defer_close). They
    /// wait only a second for a future that nothing polls, so drop such a future first.
    ///
    /// # Errors
    ///
    /// * [`UnconfirmedItems`](ErrorKind::UnconfirmedItems) if queue items were refused, or not
    ///   stored in time. That includes earlier failures that no `flush` has reported. The message
    ///   also says if the close itself was not acknowledged.
    /// * Otherwise, [`ConnectionLost`](ErrorKind::ConnectionLost) with an unknown outcome if no
    ///   server acknowledged the close. The session may then remain until it times out.
    ///
    /// The client is closed regardless.
    ///
    /// # Cancellation
    ///
    /// Once the future has been polled, the client closes even if the future is dropped.
    #[doc(alias = "stop")]
    pub async fn close(&self) -> Result<(), Error> {
        self.close_session().await
    }

    fn close_session(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let drained = self.drain_items().await;
            self.end_session().await;
            if self.shared.liveness.is_close_confirmed() {
                return drained;
            }
            let reason =
                "no server acknowledged the close; the session may remain until it times out";
            let lost = || Error::connection_lost(OpCode::CLOSE_SESSION, None, Outcome::Unknown);
            let error = drained.err().unwrap_or_else(lost).with_idempotence(true);
            Err(error.with_reason(Some(reason.into())))
        })
    }

    /// Refuses new queue items, and waits for the pending ones. The caller must close the client.
    pub(crate) async fn drain_items(&self) -> Result<(), Error> {
        let items = &self.shared.pending_items;
        if let Some(drain) = items.start_drain() {
            // Spawned, because the client must close even if this call is canceled.
            let task = self.clone().close_after(drain);
            self.shared.runtime.spawn(task);
        }
        match items.drained().await {
            0 => Ok(()),
            count => Err(Error::unconfirmed_items(count)),
        }
    }

    async fn close_after(self, drain: Drain) {
        let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let timeout_ms = drain_timeout_ms(to_ms(self.session_timeout()));
        let started = Instant::now();
        drain.wait(Duration::from_millis(timeout_ms)).await;
        let drained = Control::Drained(to_ms(started.elapsed()));
        // This fails only if the client is already closed.
        drop(self.shared.control.send(drained));
        // Callers of `close` continue here, so the session task must have that message first.
        drop(drain);
        self.end_session().await;
    }

    /// Stops the client, waits for its guards, and then waits for the session task to finish.
    async fn end_session(&self) {
        let Shared {
            control,
            guards,
            runtime,
            ..
        } = &*self.shared;
        guards.close(control, runtime).await;
        let (close_waiter, closed) = oneshot::channel();
        if control.send(Control::Close(close_waiter)).is_ok() {
            // No value is ever sent; the session task drops the sender when it finishes.
            let _ = closed.await;
        } else {
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Builds the error to return after timing out while waiting for a connection.
    pub(crate) async fn unreachable_error(&self, waited: Duration) -> ErrorKind {
        let (sender, receiver) = oneshot::channel();
        let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
        // Ignore a send error. If the session task has exited, the receive below fails too.
        drop(
            self.shared
                .control
                .send(Control::UnreachableReason(waited_ms, sender)),
        );
        match receiver.await {
            Ok(reason) => ErrorKind::Unreachable(reason),
            Err(_) => ErrorKind::Closed,
        }
    }

    pub(crate) fn error_context(&self) -> &ErrorContext {
        &self.shared.error_context
    }

    pub(crate) fn listeners(&self) -> &ErrorListeners {
        &self.shared.listeners
    }

    pub(crate) fn request_queue(&self) -> &RequestSender {
        &self.shared.request_queue
    }

    /// Returns how many times a failure has caused pending requests to be lost. See
    /// [`Liveness::loss_count`].
    pub(crate) fn loss_count(&self) -> u64 {
        self.shared.liveness.loss_count()
    }

    /// Builds the error for a request submitted after the session task has terminated.
    pub(crate) fn terminated_error(&self, op: OpCode, path: Option<String>) -> Error {
        let kind = match self.shared.states.borrow().latest() {
            SessionState::AuthFailed => {
                let error = Error::new(op, path, ErrorKind::AuthFailed, Outcome::NotDone);
                return error
                    .with_reason(self.shared.monitor.last_disconnect())
                    .permanent();
            }
            SessionState::Lost { .. } => ErrorKind::SessionExpired,
            _ => return self.closed_error(op, path, Outcome::NotDone),
        };
        Error::new(op, path, kind, Outcome::NotDone).permanent()
    }

    pub(crate) fn closed_error(&self, op: OpCode, path: Option<String>, outcome: Outcome) -> Error {
        let error = Error::new(op, path, ErrorKind::Closed, outcome).permanent();
        if self.shared.liveness.is_runtime_shut_down() {
            error.with_runtime_shutdown_reason()
        } else {
            error
        }
    }

    /// Creates a retry budget for an operation that is starting now.
    pub(crate) fn retry_budget(&self) -> RetryBudget {
        self.retry_budget_since(self.view.retries.start_time())
    }

    /// Creates a retry budget for an operation that started at `started_at`.
    ///
    /// See [`RetryMode::start_time`](crate::retry::RetryMode::start_time).
    pub(crate) fn retry_budget_since(&self, started_at: Option<Instant>) -> RetryBudget {
        let runtime = self.shared.runtime.clone();
        RetryBudget::new(self.view.retries.clone(), started_at, Some(runtime))
    }

    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn shared_view(&self) -> Arc<View> {
        Arc::clone(&self.view)
    }

    pub(crate) fn with_view(&self, view: View) -> Self {
        Self::new(Arc::clone(&self.shared), view)
    }

    pub(crate) fn delete_queue(&self) -> &DeleteQueue {
        &self.shared.delete_queue
    }
}
