//! `LeaderSelector`: leads for as long as its work takes.
//!
//! Its queue is that of a mutex, as in Curator. Everything happens in the task that calls `run`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use zk_client::{Client, IntoPath};

use super::candidate::{Candidate, candidate};
use super::state::{CandidateEvent, CandidateState};
use crate::error::{Error, ErrorKind};
use crate::guard::{FencingToken, Guard, GuardWatcher};
use crate::kit::acquisition::Acquisition;
use crate::kit::attempt_error::AttemptError;
use crate::kit::connection::ConnectionMonitor;
use crate::kit::names::LOCK_NAME;
use crate::kit::order::{QueueRules, Role};
use crate::kit::queue::{Queue, QueueOptions};
use crate::kit::wait_timeout::WaitTimeout;

/// Runs work while it leads. One of all who take part leads, first come first served; when its work is done, the next one does. Same
/// nodes as Curator's `LeaderSelector`, so Java and Rust programs can take turns.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::LeaderSelector;
///
/// let selector = LeaderSelector::builder(&client, "/app/migration").id("web-3").build()?;
/// // The outer error is that of the election, the inner one that of the work.
/// let rows = selector
///     .run(async |term| {
///         println!("web-3 leads, with token {}", term.fencing_token());
///         Ok::<_, std::io::Error>(7)
///     })
///     .await??;
/// assert_eq!(rows, 7);
/// # Ok(()) }
/// ```
///
/// A clone is the same instance: with one of them another task can [interrupt](Self::interrupt_leadership) the work, or look at the
/// [state](Self::state). For leadership that goes on whether or not there is work, use a [`LeaderLatch`](crate::LeaderLatch). The two must
/// not share a path: the one that comes second fails with [`RecipeConflict`](ErrorKind::RecipeConflict). What else may be on the path of a selector
/// is the same as with an [`InterProcessMutex`](crate::InterProcessMutex).
#[derive(Clone, Debug)]
pub struct LeaderSelector {
    candidate: Arc<Candidate>,
    control: Arc<Control>,
}

candidate!(LeaderSelector, "this selector");

/// What the clones of a selector share beside the candidate.
#[derive(Debug)]
struct Control {
    id: String,
    auto_requeue: bool,
    /// The last term after which another one is wanted.
    requeue: watch::Sender<Option<FencingToken>>,
    /// The term that was interrupted last.
    interrupted: watch::Sender<Option<FencingToken>>,
    run_lock: tokio::sync::Mutex<()>,
}

/// Options of a [`LeaderSelector`]. From [`LeaderSelector::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it builds"]
pub struct LeaderSelectorBuilder {
    client: Client,
    path: String,
    id: String,
    auto_requeue: bool,
}

impl LeaderSelectorBuilder {
    /// By what the others know this selector: the name of the host, say. Without one they see the client's
    /// [default data](Client::default_data), the address of this host.
    #[doc(alias = "setId")]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Queues again after each term, also after one that was lost or interrupted: [`run`](LeaderSelector::run) goes on until the work
    /// returns an error, or the election itself fails. Curator queues again after an error, too: work that is to go on returns `Ok`.
    #[doc(alias = "autoRequeue")]
    pub fn auto_requeue(mut self) -> Self {
        self.auto_requeue = true;
        self
    }

    /// The selector. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`TooLarge`](ErrorKind::TooLarge): the id is too long.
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
    /// A selector without an id, for one term at a time. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Starts to describe a selector on `path`, the parent of the nodes of all who take part. It is made when needed, as a container.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> LeaderSelectorBuilder {
        LeaderSelectorBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            id: String::new(),
            auto_requeue: false,
        }
    }

    /// By what the others know this selector; empty if it has no id.
    #[doc(alias = "getId")]
    pub fn id(&self) -> &str {
        &self.control.id
    }

    /// Waits until this selector leads, runs `work`, and gives the leadership back when that is done. With
    /// [`auto_requeue`](LeaderSelectorBuilder::auto_requeue) it queues again then, and calls `work` for each term.
    ///
    /// The work gets a [watcher](GuardWatcher) of its term. It is dropped, at the await point where it is, before somebody else can lead:
    /// see [`Guard::run`], also for what that cannot stop. If it panics, the leadership is given back, and the panic goes on to the caller.
    ///
    /// The work is called once for each term, so it cannot keep a mutable borrow of what it captures: the compiler says then that an `async
    /// closure does not implement FnMut`. Read it changes is in an atomic, a `Mutex` or a channel:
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
    /// let ended = selector
    ///     .run(async |_term| match terms.fetch_add(1, Ordering::Relaxed) {
    ///         2 => Err("enough"), // ends the run, also with auto_requeue
    ///         _ => Ok(()),
    ///     })
    ///     .await?;
    /// assert_eq!((ended, terms.into_inner()), (Err("enough"), 3));
    /// # Ok(()) }
    /// ```
    ///
    /// Several runs of one instance follow each other.
    ///
    /// # Errors
    ///
    /// The inner error is that of the work, which ends the run, also with [`auto_requeue`](LeaderSelectorBuilder::auto_requeue): a warning in
    /// the log says so then. The outer ones:
    ///
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired), [`Lost`](ErrorKind::Lost): the work was stopped, because somebody else may lead, or is to lead by
    ///   [`hand_over`](Self::hand_over). Not if the selector queues again.
    /// * [`Interrupted`](ErrorKind::Interrupted): by [`interrupt_leadership`](Self::interrupt_leadership). Not if it queues again.
    /// * [`Closed`](ErrorKind::Closed): the client is closed.
    /// * [`Request`](ErrorKind::Request): the server refuses a request (no permission, the path is an ephemeral node, a quota).
    /// * [`RecipeConflict`](ErrorKind::RecipeConflict): the path is used by latches, or by locks that this selector does not wait for.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer, and if the work does.
    ///
    /// # Cancellation
    ///
    /// Safe: the work is dropped first; then the leadership, or the place in the queue, is given up in the background.
    /// This function returns only after it has released the leadership, so cancelling it can drop
    /// the output of work that has finished. Record results that matter inside the work.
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

    /// As [`run`](Self::run), but waits for `timeout` at most until it leads; `None` when the time is up. The work was not called then, and
    /// this selector has left the queue.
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
    /// Only waiting counts: for others who came first, for another run of this instance, and for a connection. The requests that it takes do
    /// not, unless a server does not answer for five seconds. With [`auto_requeue`](LeaderSelectorBuilder::auto_requeue) the limit is
    /// that of the first term.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// As [`run`](Self::run).
    ///
    /// # Cancellation
    ///
    /// As [`run`](Self::run).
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
            // The work is dropped by now.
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
                            "the work returned an error: run ends with it, and this selector does not queue again; work that returns Ok is \
                             called for the next term"
                        );
                    }
                    return Ok(Some(Err(error)));
                }
                // The node is in everybody's way, also in ours.
                (_, Err(error)) if !error.is_lost() => return Err(error),
                (Err(stopped), _) if should_requeue => {
                    tracing::info!(%stopped, "a term ended early, queueing again");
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

    /// Waits for the first term of a run; `None` if that takes longer than `timeout` allows, with the place given up.
    async fn wait_for_first_term(
        &self,
        timeout: &WaitTimeout,
    ) -> Result<Option<(Acquisition, GuardWatcher)>, AttemptError> {
        let queue = &self.candidate.queue;
        let acquired = async {
            // That of a run that was dropped is nobody to wait for.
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

    /// Runs the work of one term to its end, or stops it.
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
            // Not an error: the sender is in `self`.
            let _ = interrupted.wait_for(|term| *term == Some(token)).await;
        };
        tokio::select! {
            biased;
            () = interrupted => Err(Error::new(self.path().as_str(), ErrorKind::Interrupted)),
            outcome = term.run(work(term.clone())) => outcome,
        }
    }

    /// Has [`run`](Self::run) queue once more after the present term, also without
    /// [`auto_requeue`](LeaderSelectorBuilder::auto_requeue). False if that is the case already, or this selector does not lead: then it
    /// is in the queue, or `run` is to be called.
    pub fn requeue(&self) -> bool {
        // Locked until that is noted: `run` ends the term before it looks.
        let state = self.candidate.state.borrow();
        let CandidateState::Leading(guard) = &*state else {
            return false;
        };
        let term = Some(guard.fencing_token());
        !self.control.auto_requeue && self.control.requeue.send_replace(term) != term
    }

    /// Drops the work of the present term, and gives the leadership back. False if this selector does not lead. Later terms are not
    /// concerned, however often this is called.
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

/// Dropped by the end of a run, whichever it is, it leaves the election.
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
