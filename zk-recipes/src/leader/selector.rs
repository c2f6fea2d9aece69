//! The `LeaderSelector` recipe, in which the elected participant remains the leader only while a
//! caller-supplied future runs.
//!
//! As in Curator, a selector uses the same queue nodes as a mutex. The election is driven entirely
//! by the task that calls `run`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use zk_client::{Client, IntoPath};

use super::candidate::{Candidate, candidate};
use super::state::{CandidateEvent, CandidateState};
use crate::error::{ElectionError, Error, ErrorKind};
use crate::guard::{FencingToken, Guard, GuardWatcher};
use crate::kit::contention::acquisition::Acquisition;
use crate::kit::contention::names::LOCK_NAME;
use crate::kit::contention::order::{QueueRules, Role};
use crate::kit::contention::queue::{Queue, QueueOptions};
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::ConnectionMonitor;
use crate::kit::session::wait_timeout::WaitTimeout;

/// Waits to be elected leader, runs a future, and then gives up leadership.
///
/// Participants become leader one at a time, in the order they joined. Once elected, the selector
/// calls the closure passed to [`run`](Self::run) and awaits the future it returns. These docs call
/// that future the *work*. When the work finishes, the next participant takes over. The node layout
/// matches Curator's `LeaderSelector`, so Java and Rust programs can join the same election.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::LeaderSelector;
///
/// let selector = LeaderSelector::builder(&client, "/app/migration").id("web-3").build()?;
/// // The outer error comes from the election, and the inner error from the work.
/// let rows = selector
///     .run(async |term| {
///         println!("web-3 is leader, token {}", term.fencing_token());
///         Ok::<_, std::io::Error>(7)
///     })
///     .await??;
/// assert_eq!(rows, 7);
/// # Ok(()) }
/// ```
///
/// Clones refer to the same participant, so another task can use a clone to
/// [interrupt](Self::interrupt_leadership) the work or check the [state](Self::state).
///
/// To hold leadership until you explicitly give it up, use a [`LeaderLatch`](crate::LeaderLatch).
/// Latches and selectors must not share a path; whichever joins second fails with
/// [`RecipeConflict`](ErrorKind::RecipeConflict). See
/// [`InterProcessMutex`](crate::InterProcessMutex) for what happens if another recipe uses the same
/// path.
#[derive(Clone, Debug)]
pub struct LeaderSelector {
    candidate: Arc<Candidate>,
    control: Arc<Control>,
}

candidate!(LeaderSelector, "this selector");

/// Settings and signals shared by all clones of a selector.
#[derive(Debug)]
struct Control {
    id: String,
    auto_requeue: bool,
    /// The fencing token of the most recent term in which `requeue` was called.
    requeue: watch::Sender<Option<FencingToken>>,
    /// The fencing token of the most recent term in which `interrupt_leadership` was called.
    interrupted: watch::Sender<Option<FencingToken>>,
    run_lock: tokio::sync::Mutex<()>,
}

/// A builder for a [`LeaderSelector`], created by [`LeaderSelector::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct LeaderSelectorBuilder {
    client: Client,
    path: String,
    id: String,
    auto_requeue: bool,
}

impl LeaderSelectorBuilder {
    /// Sets the id that other participants see for this selector, such as the host name.
    ///
    /// If no id is set, other participants see the client's [default data](Client::default_data),
    /// which is this host's address.
    #[doc(alias = "setId")]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Makes the selector rejoin the election each time its leadership ends, including when
    /// leadership is lost or the work is interrupted.
    ///
    /// With this option, [`run`](LeaderSelector::run) continues until the work returns an error or
    /// the election fails. Unlike in Curator, the selector does not requeue if the work fails. The
    /// work must return `Ok` for the selector to stay in the election.
    #[doc(alias = "autoRequeue")]
    pub fn auto_requeue(mut self) -> Self {
        self.auto_requeue = true;
        self
    }

    /// Builds the selector without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the id is too long.
    pub fn build(self) -> Result<LeaderSelector, Error> {
        let options = QueueOptions {
            data: (!self.id.is_empty()).then(|| self.id.clone().into()),
            fail_on_session_loss: false,
            movable: true,
        };
        let rules = QueueRules::new(Role::exclusive(LOCK_NAME)).reject_other_recipes();
        let queue = Queue::new(&self.client, &self.path, rules, options)?;
        Ok(LeaderSelector {
            candidate: Arc::new(Candidate::new(queue, CandidateState::Closed(None))),
            control: Arc::new(Control {
                id: self.id,
                auto_requeue: self.auto_requeue,
                requeue: watch::Sender::new(None),
                interrupted: watch::Sender::new(None),
                run_lock: tokio::sync::Mutex::default(),
            }),
        })
    }
}

impl LeaderSelector {
    /// Creates a selector on `path` without contacting the server.
    ///
    /// The selector has no id and does not requeue automatically.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Returns a builder for a selector on `path`.
    ///
    /// `path` is the parent of the participants' nodes. It is created on demand as a container
    /// node.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> LeaderSelectorBuilder {
        LeaderSelectorBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            id: String::new(),
            auto_requeue: false,
        }
    }

    /// Returns the id that other participants see for this selector, or an empty string if none was
    /// set.
    #[doc(alias = "getId")]
    pub fn id(&self) -> &str {
        &self.control.id
    }

    /// Waits to become leader, runs `work`, and then releases leadership.
    ///
    /// With [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), the selector then rejoins the
    /// queue and calls `work` again for each new term.
    ///
    /// `work` receives a [watcher](GuardWatcher) for the current leadership term. The future that
    /// `work` returns is canceled before another participant can become leader; see [`Guard::run`]
    /// for the limits of this guarantee. If the work panics, leadership is released and the panic
    /// propagates to the caller.
    ///
    /// Because `work` may be called again for each new term, its future cannot mutably borrow
    /// captured variables. The compiler reports this as "async closure does not implement `FnMut`".
    /// Keep mutable state in an atomic, a `Mutex` or a channel instead:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::sync::atomic::{AtomicU32, Ordering};
    /// use zk_recipes::LeaderSelector;
    ///
    /// let terms = AtomicU32::new(0);
    /// let selector = LeaderSelector::builder(&client, "/app/cleaner").auto_requeue().build()?;
    /// let result = selector
    ///     .run(async |_term| match terms.fetch_add(1, Ordering::Relaxed) {
    ///         2 => Err("done"), // an error ends the run, even with `auto_requeue`
    ///         _ => Ok(()),
    ///     })
    ///     .await?;
    /// assert_eq!((result, terms.into_inner()), (Err("done"), 3));
    /// # Ok(()) }
    /// ```
    ///
    /// Concurrent calls on the same selector, or on its clones, run one at a time.
    ///
    /// # Errors
    ///
    /// This method returns a nested `Result`. The inner error comes from `work`. It is returned
    /// even if [`auto_requeue`](LeaderSelectorBuilder::auto_requeue) is set, in which case a
    /// warning is also logged. The outer error is one of:
    ///
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired) or [`Lost`](ErrorKind::Lost) if the work was
    ///   canceled because another participant may be the leader, or because of
    ///   [`hand_over`](Self::hand_over). Not returned if the selector requeues.
    /// * [`Interrupted`](crate::ElectionError::Interrupted) if
    ///   [`interrupt_leadership`](Self::interrupt_leadership) was called. Not returned if the
    ///   selector requeues.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the server rejects a request, for example because of an
    ///   ACL or a quota, or because the path is an ephemeral node.
    /// * [`RecipeConflict`](ErrorKind::RecipeConflict) if the path is in use by a latch, or by a
    ///   kind of lock that is not mutually exclusive with a selector.
    ///
    /// # Panics
    ///
    /// Panics if polled outside a tokio runtime, if the runtime's timers are disabled, or if the
    /// work panics.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The work is dropped first, and then the selector releases leadership or leaves
    /// the queue in the background.
    ///
    /// After the work finishes, this method releases leadership before it returns. If the method is
    /// canceled during the release, the work's output is lost. The work should therefore save any
    /// important results itself.
    #[doc(alias = "takeLeadership")]
    #[doc(alias = "LeaderSelectorListener")]
    pub async fn run<T, E, F>(
        &self,
        mut work: impl FnMut(GuardWatcher) -> F,
    ) -> Result<Result<T, E>, Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            let result = self.run_terms(&WaitTimeout::default(), &mut work).await?;
            if let Some(outcome) = result {
                return Ok(outcome);
            }
        }
    }

    /// Like [`run`](Self::run), but returns `None` if the selector is not elected within `timeout`.
    ///
    /// On timeout, the selector leaves the queue without calling `work`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::time::Duration;
    /// use zk_recipes::{Error, LeaderSelector};
    ///
    /// let first = LeaderSelector::new(&client, "/app/report")?;
    /// let second = LeaderSelector::new(&client, "/app/report")?;
    /// let report = first.run(async |_| {
    ///     let another = second.run_timeout(Duration::ZERO, async |_| Ok::<_, Error>(()));
    ///     assert!(another.await?.is_none());
    ///     Ok::<_, Error>(())
    /// });
    /// report.await??;
    /// # Ok(()) }
    /// ```
    ///
    /// The timeout starts when the selector first has to wait for an earlier participant, for a
    /// concurrent call to `run` on this selector, or for a connection. Waiting for a server reply
    /// does not start it. Even if the server is unresponsive, the selector waits to be elected for
    /// at most `timeout` plus five seconds. This limit is measured from the start of the call, or
    /// from the end of a concurrent call that it had to wait for. With
    /// [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), the timeout applies only until the
    /// selector is first elected.
    ///
    /// # Errors
    ///
    /// Same as [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// Same as [`run`](Self::run).
    ///
    /// # Cancellation
    ///
    /// Same as [`run`](Self::run).
    pub async fn run_timeout<T, E, F>(
        &self,
        timeout: Duration,
        mut work: impl FnMut(GuardWatcher) -> F,
    ) -> Result<Option<Result<T, E>>, Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        self.run_terms(&WaitTimeout::new(timeout), &mut work).await
    }

    async fn run_terms<T, E, F>(
        &self,
        timeout: &WaitTimeout,
        work: &mut impl FnMut(GuardWatcher) -> F,
    ) -> Result<Option<Result<T, E>>, Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        let _run_guard = tokio::select! {
            biased;
            guard = self.control.run_lock.lock() => guard,
            () = timeout.expired() => return Ok(None),
        };
        let participation = Participation::start(&self.candidate);
        let to_error = |error| Error::from_attempt(self.path(), error);
        let first = self.wait_for_first_term(timeout).await.map_err(to_error)?;
        let Some((mut acquisition, mut term)) = first else {
            return Ok(None);
        };
        let no_timeout = WaitTimeout::default();
        loop {
            let outcome = self.run_term(&term, work).await;
            // The work has been dropped, so it is now safe to release leadership.
            let released = match participation.end_term() {
                Some(guard) => guard.release().await,
                None => Ok(()),
            };
            let requeue_requested = *self.control.requeue.borrow() == Some(term.fencing_token());
            let should_requeue = requeue_requested || self.control.auto_requeue;
            match (outcome, released) {
                (Ok(Err(error)), _) => {
                    if should_requeue {
                        tracing::warn!(
                            path = %self.path(),
                            "the leader's work failed; the selector is leaving the election \
                             without requeuing (return Ok from the work to requeue)"
                        );
                    }
                    return Ok(Some(Err(error)));
                }
                // The leader's node could not be deleted. It blocks every participant, including
                // this selector, so do not requeue.
                (_, Err(error)) if !error.is_lost() => return Err(error),
                (Err(stopped), _) if should_requeue => {
                    tracing::info!(
                        path = %self.path(),
                        reason = %stopped,
                        "leadership term ended early; rejoining the election"
                    );
                }
                (Ok(Ok(_)), _) if should_requeue => {}
                (outcome, _) => return outcome.map(Some),
            }
            term = loop {
                let acquired = self
                    .candidate
                    .wait_for_term(&mut acquisition, &no_timeout)
                    .await;
                if let Some(term) = acquired.map_err(to_error)? {
                    break term;
                }
            };
        }
    }

    /// Waits until the selector is first elected. On timeout, leaves the queue and returns `None`.
    async fn wait_for_first_term(
        &self,
        timeout: &WaitTimeout,
    ) -> Result<Option<(Acquisition, GuardWatcher)>, AttemptError> {
        let queue = &self.candidate.queue;
        let acquired = async {
            // If an earlier call to `run` was canceled, its node may still exist. Wait until that
            // node is deleted, so that this call does not queue behind it.
            queue.pending_releases.wait_deleted(&queue.client).await;
            let mut acquisition = Acquisition::new(queue);
            let Some(term) = self
                .candidate
                .wait_for_term(&mut acquisition, timeout)
                .await?
            else {
                acquisition.leave().await?;
                return Ok(None);
            };
            Ok(Some((acquisition, term)))
        };
        let bounded = timeout.run(ConnectionMonitor::new(&queue.client), acquired);
        bounded.await.unwrap_or(Ok(None))
    }

    /// Runs `work` for one term. Cancels the work if `interrupt_leadership` is called or leadership
    /// may have been lost.
    async fn run_term<T, E, F>(
        &self,
        term: &GuardWatcher,
        work: &mut impl FnMut(GuardWatcher) -> F,
    ) -> Result<Result<T, E>, Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        let token = term.fencing_token();
        let mut interrupted = self.control.interrupted.subscribe();
        let interrupted = async {
            // `wait_for` cannot fail, because `self` keeps the sender alive.
            let _ = interrupted.wait_for(|term| *term == Some(token)).await;
        };
        tokio::select! {
            biased;
            () = interrupted => Err(Error::new(self.path().as_str(), ErrorKind::Election(ElectionError::Interrupted))),
            outcome = term.run(work(term.clone())) => outcome,
        }
    }

    /// Makes the selector rejoin the election when its current leadership term ends.
    ///
    /// Unlike [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), this applies to the current
    /// term only.
    ///
    /// Returns `false` if the selector is already set to requeue, or if it is not the leader. In
    /// the latter case, the selector is either still in the queue or must be restarted by calling
    /// [`run`](Self::run).
    pub fn requeue(&self) -> bool {
        // Hold the state lock until the requeue request is recorded. `run` takes the same lock to
        // end the term before it checks for a request, so it cannot miss this one.
        let state = self.candidate.state.borrow();
        let CandidateState::Leading(guard) = &*state else {
            return false;
        };
        let term = Some(guard.fencing_token());
        !self.control.auto_requeue && self.control.requeue.send_replace(term) != term
    }

    /// Cancels the leader's running work and releases leadership.
    ///
    /// Returns `false` if this selector is not the leader. This affects only the current leadership
    /// term, even if it is called more than once.
    #[doc(alias = "CancelLeadershipException")]
    pub fn interrupt_leadership(&self) -> bool {
        let term = match &*self.candidate.state.borrow() {
            CandidateState::Leading(guard) => guard.fencing_token(),
            _ => return false,
        };
        self.control.interrupted.send_replace(Some(term));
        true
    }
}

/// A guard that leaves the election on drop, whether `run` returns, panics or is canceled.
struct Participation<'c>(&'c Candidate);

impl<'c> Participation<'c> {
    fn start(candidate: &'c Candidate) -> Self {
        candidate.state.send_replace(CandidateState::Enqueuing);
        Self(candidate)
    }

    fn end_term(&self) -> Option<Guard> {
        self.0.apply(CandidateEvent::Enqueuing)
    }
}

impl Drop for Participation<'_> {
    fn drop(&mut self) {
        drop(self.0.apply(CandidateEvent::Closed(None)));
    }
}
