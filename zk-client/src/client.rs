//! The handle: a way into the session's task, and the view through which its user sees the tree.
//!
//! Operations are in `ops`; it must not know sockets or the protocol.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use zk_proto::session::{Password, Secret};
use zk_proto::{OpCode, SessionId};

use crate::core::stall_reason;
use crate::driver::mailbox::Control;
use crate::driver::request_queue::RequestSender;
use crate::driver::shutdown::{GuardRegistry, SessionGuard};
use crate::error::{Error, ErrorKind, Outcome};
use crate::error_context::ErrorContext;
use crate::listeners::ErrorListeners;
use crate::liveness::{Liveness, read_consistent};
use crate::reaper::queue::Reaper;
use crate::retry::RetryBudget;
use crate::servers::ServerList;
use crate::session::{SessionState, StateChanges, StateHistory};
use crate::view::View;

/// A session with ZooKeeper. A client is cheap to clone; all clones, and all views made of them, share one session.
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
/// When the last clone is dropped, a task closes the session at the server, for which it has a second.
/// [`close`](Self::close) has more time, and says whether it worked.
///
/// # Ending without `close`
///
/// When a runtime ends, as it does when `main` returns or panics, the session is closed at the server, after all requests
/// that were submitted before. So the next process need not wait for the locks of this one. If answers are outstanding,
/// this takes up to a tenth of a second, for all clients of the process together. From then on the state is
/// [`Closed`](SessionState::Closed). If a thread still works under a lock, the session is closed when that [use of the
/// session](Self::session_guard) ends.
///
/// In these cases the session and its ephemeral nodes stay until the session timeout. Call `close` before where that
/// matters:
///
/// * The process is killed, by SIGKILL or by a signal that it does not handle. SIGTERM and SIGINT (Ctrl-C) end a process
///   at once unless it handles them, with `tokio::signal` for example.
/// * The process calls [`std::process::exit`], or aborts. With `panic = "abort"` in the Cargo profile it aborts at every
///   panic.
/// * The runtime is never dropped, because it is in a `static` for example, or it is [shut down in the
///   background](tokio::runtime::Runtime::shutdown_background) just before the process ends.
/// * The client has no connection at that moment, or its socket takes no more data.
/// * Its connections are with TLS, or of a connector of yours, and a thread that works under a lock outlives the runtime.
///
/// # Requests and lost connections
///
/// Requests are sent in the order in which they are first polled, and answered in that order. A request whose future is
/// dropped before it was sent is not sent. When the connection is lost:
///
/// * Reads that were sent are [repeated](crate::retry#by-default) on the next connection. So are writes that say that they
///   may happen twice (`protected`, `idempotent`). These can happen after later writes, and without earlier ones: await a
///   write before you send one that depends on it.
/// * Other writes that were sent fail with [`ConnectionLost`](ErrorKind::ConnectionLost) and an unknown outcome: only the
///   caller can say whether they may be done twice. Writes that waited behind them fail with the same error, as not done.
///   So if one of these writes was done, all earlier ones that were sent on its connection were done too.
/// * Requests that were not sent wait for the next connection, in the next session if this one ends. After 15 seconds
///   ([`connection_timeout`](crate::ClientBuilder::connection_timeout)) they fail with
///   [`Unreachable`](ErrorKind::Unreachable), as not done. Use [`with_session`](Self::with_session) for what must not
///   happen in another session.
///
/// While there is a connection, a request waits as long as the server takes, unless a [`Retry`](crate::retry::Retry) has
/// a deadline. If a server sends nothing at all for two thirds of the session timeout, not even answers to pings, the
/// client leaves it for another one.
///
/// A request that is longer than servers accept ([`max_request_bytes`](crate::ClientBuilder::max_request_bytes)) fails
/// with [`RequestTooLarge`](ErrorKind::RequestTooLarge) and is not sent.
///
/// # The runtime
///
/// A task on the runtime on which the client was started does all this. If that runtime stands still (because its thread
/// is blocked, or because nobody drives a `current_thread` runtime), requests from other threads fail with `Unreachable`
/// after their patience, and sessions that are over by the clock are reported.
///
/// A blocked thread can also cost the session, with its locks and ephemeral nodes: while the task does not run, the server
/// hears nothing. That can happen on a runtime with several threads too, although one of them is free, because tokio does not always
/// move a task, or the wait for sockets, away from a thread that is blocked. Then a warning in the log and
/// [`loss_reason`](Self::loss_reason) say so. Move work that blocks to [`spawn_blocking`](tokio::task::spawn_blocking), or give the
/// client a [thread of its own](crate::ClientBuilder::dedicated_thread).
///
/// Received data shares the memory of the connection's read buffer (32 KiB or more). Copy what you keep for long.
#[derive(Clone, Debug)]
#[doc(alias("ZooKeeper", "CuratorFramework", "KazooClient", "ZooKeeperAdmin"))]
pub struct Client {
    shared: Arc<Shared>,
    view: Arc<View>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) request_queue: RequestSender,
    pub(crate) control: mpsc::UnboundedSender<Control>,
    pub(crate) reaper: Reaper,
    pub(crate) states: watch::Receiver<StateHistory>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) credentials: watch::Receiver<Option<(SessionId, Password)>>,
    pub(crate) guards: Arc<GuardRegistry>,
    pub(crate) error_context: ErrorContext,
    /// How many bytes an answer may have.
    #[cfg(feature = "gzip")]
    pub(crate) max_reply_bytes: usize,
    pub(crate) servers: ServerList,
    pub(crate) listeners: ErrorListeners,
    /// On which the session's task runs.
    pub(crate) runtime: Handle,
}

/// A handle that does not keep the session.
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
}

impl Client {
    pub(crate) fn new(shared: Arc<Shared>, view: View) -> Self {
        Self {
            shared,
            view: Arc::new(view),
        }
    }

    /// The state of the session at this moment. It asks the clock: a session from which nothing was heard for too long is
    /// [`Lost`](SessionState::Lost), even if the session's task has not noticed yet.
    /// [`state_changes`](Self::state_changes) follows the state.
    #[doc(alias("getState", "client_state"))]
    pub fn state(&self) -> SessionState {
        let (state, is_expired) = self.with_state(Liveness::is_expired);
        match state.session_id() {
            Some(session) if is_expired => SessionState::Lost { session },
            // Without the session's task nobody keeps the session, whatever was last said of it.
            Some(_) if self.shared.states.has_changed().is_err() => SessionState::Closed,
            _ => state,
        }
    }

    /// Follows the state: returns a new stream, which yields the present state first and then every change.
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

    /// Returns for how much longer the connection counts as healthy if the server sends nothing
    /// more. Zero without a connection, and on a read-only server.
    ///
    /// The time ends two thirds of the session timeout after the last byte was received, or a
    /// session timeout after the last answered request was sent, whichever is earlier. A server
    /// that is partitioned from its quorum keeps replying for a while, so use
    /// [`safe_for`](Self::safe_for) to decide whether a lock is still held.
    pub fn healthy_for(&self) -> Duration {
        match self.with_state(Liveness::healthy_for) {
            (
                SessionState::Connected {
                    read_only: false, ..
                },
                remaining,
            ) => remaining,
            _ => Duration::ZERO,
        }
    }

    /// Returns the time left until the *safety deadline*, before which the ensemble cannot expire
    /// the session, and so no other client can take over its locks.
    ///
    /// Only evidence that a quorum has confirmed extends the deadline; replies to pings and reads
    /// do not. On a session that does not write, it therefore runs down to zero unless a
    /// [`quorum_heartbeat`](Self::quorum_heartbeat) is held. With one, it stays above a third of
    /// the session timeout on a healthy connection. It keeps counting down through a lost connection, and is
    /// zero without a session or while the client closes.
    ///
    /// The client replaces an expired session, and this then describes the new one. To guard an
    /// ephemeral node, call it on a view [`with_session`](Self::with_session) of the node's owner,
    /// where it stays zero after that session.
    ///
    /// Stop work under a lock when this reaches zero. [`Lost`](SessionState::Lost) comes later.
    ///
    /// # Assumptions
    ///
    /// * The servers' `tickTime` is at most half the negotiated session timeout. They enforce that
    ///   unless `minSessionTimeout` is lowered.
    /// * An observer is connected to the leader, not to an `observerMasterPort`.
    /// * The client's clock is not slower than the servers', and its machine is not suspended.
    /// * No operator or other client closes the session.
    ///
    /// What must never happen twice also needs a fencing token, checked where it takes effect.
    pub fn safe_for(&self) -> Duration {
        let (state, safe) = self.with_state(Liveness::safe_for);
        match (state.session_id(), self.view.pinned_session()) {
            (Some(current), pinned) if pinned.is_none_or(|pinned| pinned == current) => safe,
            _ => Duration::ZERO,
        }
    }

    /// Why this session was lost, or why no server is heard in it, in words for people. `None` if that is not known; also for sessions
    /// before the one that was lost last.
    ///
    /// It says so if the client itself is the cause: its task could not run, because a thread of the runtime was blocked.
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

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// The state with what the clock says of it.
    fn with_state<T>(&self, read: impl Fn(&Liveness) -> T) -> (SessionState, T) {
        read_consistent(
            || self.shared.states.borrow().latest(),
            || read(&self.shared.liveness),
        )
    }

    /// The id of the present session, or of the last one; 0 before the first. It can change at any moment.
    #[doc(alias("getSessionId", "client_id"))]
    pub fn session_id(&self) -> SessionId {
        match self.shared.states.borrow().latest() {
            SessionState::Connected { session, .. }
            | SessionState::Suspended { session }
            | SessionState::Lost { session } => session,
            _ => SessionId(0),
        }
    }

    /// The id and the password of the present session; `None` if there is none. Another connection can use them to take
    /// over the session or to end it, as tests of lost sessions do.
    #[doc(alias = "getSessionPasswd")]
    pub fn session_credentials(&self) -> Option<(SessionId, Password)> {
        let credentials = self.shared.credentials.borrow().clone();
        credentials.filter(|_| !self.shared.liveness.is_expired())
    }

    /// Adds credentials to the session, on this connection and on every later one. For the usual scheme they are
    /// `("digest", "user:password")`.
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
    /// * [`AuthFailed`](ErrorKind::AuthFailed): the server refuses them. The client cannot be used any more, as with
    ///   ZooKeeper's own.
    /// * [`Unreachable`](ErrorKind::Unreachable): there was no connection for as long as a request waits. The client
    ///   keeps the credentials.
    ///
    /// A lost connection is no error here: the credentials are sent again.
    ///
    /// # Cancellation
    ///
    /// Once the future was polled, the client may keep the credentials.
    #[doc(alias = "addAuthInfo")]
    pub async fn add_auth(
        &self,
        scheme: impl Into<String>,
        auth: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let (scheme, auth) = (scheme.into(), Secret::from(auth.into()));
        let request_queue = self.request_queue();
        let Some(permit) = request_queue.reserve().await else {
            return Err(self.terminated_error(OpCode::AUTH, None));
        };
        let credential = (scheme.clone(), auth.clone());
        let Some(mut pending) = request_queue.add_auth(permit, scheme, auth, Waker::noop()) else {
            return Err(self.terminated_error(OpCode::AUTH, None));
        };
        self.error_context()
            .add_identity(&credential.0, &credential.1);
        match poll_fn(|cx| pending.poll_reply(cx)).await {
            Some(result) => result
                .map(drop)
                .map_err(|error| error.with_op_and_path(OpCode::AUTH, None)),
            // The runtime was shut down under the task.
            None => Err(self.closed_error(OpCode::AUTH, None, Outcome::Unknown)),
        }
    }

    /// How long the session outlives its connection: what the server granted, which may be more or less than was
    /// [asked for](crate::ClientBuilder::session_timeout).
    #[doc(alias = "getSessionTimeout")]
    pub fn session_timeout(&self) -> Duration {
        self.shared.liveness.timeout()
    }

    /// Ends the session at the server, after all requests that were submitted before. Its ephemeral nodes and watches go
    /// with it. The state is [`Closed`](SessionState::Closed) before the server is told. Without a connection the client
    /// tries to get one. All this takes a third of the session timeout at most. Closing again returns the same result.
    ///
    /// # Errors
    ///
    /// [`ConnectionLost`](ErrorKind::ConnectionLost) with an unknown outcome: no server has confirmed the end. The client
    /// is closed all the same, and the session ends by its timeout at the latest.
    ///
    /// # Cancellation
    ///
    /// Once the future was polled, the client closes.
    #[doc(alias = "stop")]
    pub async fn close(&self) -> Result<(), Error> {
        let Shared {
            liveness, control, ..
        } = &*self.shared;
        let stalled = liveness.stalled().notified();
        let (close_waiter, closed) = oneshot::channel();
        if control.send(Control::Close(close_waiter)).is_ok() {
            self.request_queue().expect_turn();
            tokio::select! {
                biased;
                // Nothing is sent: the other end goes when all is over.
                _ = closed => {}
                () = stalled => {}
            }
        }
        if liveness.is_close_confirmed() {
            return Ok(());
        }
        let reason = "no server has confirmed the end of the session, which comes by its timeout at the latest";
        let lost = Error::connection_lost(OpCode::CLOSE_SESSION, None, Outcome::Unknown);
        Err(lost.with_reason(Some(reason.into())))
    }

    /// Marks the session as used, for example by work under a lock, until the returned value is dropped.
    ///
    /// When a runtime ends, the client closes the session at once, so that other processes do not wait for its timeout.
    /// But work on another thread may go on until its next await point, and no other client may get the lock before. So
    /// the session is closed when the last use ends. [`close`](Self::close) does not wait for uses.
    ///
    /// The guards of `zk-recipes` call this while they run work.
    pub fn session_guard(&self) -> SessionGuard {
        SessionGuard::new(&self.shared.guards)
    }

    /// The error of somebody who waited that long for a connection.
    pub(crate) async fn unreachable_error(&self, waited: Duration) -> ErrorKind {
        let (sender, receiver) = oneshot::channel();
        let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
        // A task that has ended answers neither.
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

    #[cfg(feature = "gzip")]
    pub(crate) fn max_reply_bytes(&self) -> usize {
        self.shared.max_reply_bytes
    }

    pub(crate) fn error_context(&self) -> &ErrorContext {
        &self.shared.error_context
    }

    pub(crate) fn servers(&self) -> &ServerList {
        &self.shared.servers
    }

    /// Those who want to know what fails in the background.
    pub(crate) fn listeners(&self) -> &ErrorListeners {
        &self.shared.listeners
    }

    /// What the session's task is told at once.
    pub(crate) fn control(&self) -> &mpsc::UnboundedSender<Control> {
        &self.shared.control
    }

    /// The way to the session's task.
    pub(crate) fn request_queue(&self) -> &RequestSender {
        &self.shared.request_queue
    }

    /// How often requests were lost so far; see [`Liveness::loss_count`].
    pub(crate) fn loss_count(&self) -> u64 {
        self.shared.liveness.loss_count()
    }

    /// The error of what the task does not take any more.
    pub(crate) fn terminated_error(&self, op: OpCode, path: Option<String>) -> Error {
        let kind = match self.shared.states.borrow().latest() {
            SessionState::AuthFailed => ErrorKind::AuthFailed,
            SessionState::Lost { .. } => ErrorKind::SessionExpired,
            _ => return self.closed_error(op, path, Outcome::NotDone),
        };
        Error::new(op, path, kind, Outcome::NotDone).permanent()
    }

    /// The error of a client that has ended.
    pub(crate) fn closed_error(&self, op: OpCode, path: Option<String>, outcome: Outcome) -> Error {
        let error = Error::new(op, path, ErrorKind::Closed, outcome).permanent();
        if self.shared.liveness.is_runtime_shut_down() {
            error.with_runtime_shutdown_reason()
        } else {
            error
        }
    }

    /// Attempts and time of one call that begins now.
    pub(crate) fn retry_budget(&self) -> RetryBudget {
        self.retry_budget_since(self.view.retries().start_time())
    }

    /// The same for a call whose beginning was [noted](crate::retry::RetryMode::start_time).
    pub(crate) fn retry_budget_since(&self, started_at: Option<Instant>) -> RetryBudget {
        let Shared {
            runtime, liveness, ..
        } = &*self.shared;
        RetryBudget::new(self.view.retries(), started_at, runtime, liveness)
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

    pub(crate) fn reaper(&self) -> &Reaper {
        &self.shared.reaper
    }
}
