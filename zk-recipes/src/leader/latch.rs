//! The [`LeaderLatch`] recipe, which participates in an election until it is closed.
//!
//! A background task waits in the election queue and rejoins it whenever leadership is lost. Once
//! elected, the latch and its guards own the leader's node. The task exits when the latch is closed
//! or dropped.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use zk_client::{Client, IntoPath};

use super::candidate::{Candidate, candidate};
use super::state::{CandidateEvent, CandidateState};
use crate::error::{Error, ErrorKind};
use crate::guard::Guard;
use crate::kit::contention::acquisition::Acquisition;
use crate::kit::contention::names::LATCH_NAME;
use crate::kit::contention::order::{QueueRules, Role};
use crate::kit::contention::queue::{Queue, QueueOptions};
use crate::kit::hold::state::{HoldState, LossReason};
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::ConnectionMonitor;
use crate::kit::session::wait_timeout::WaitTimeout;

/// A leader election participant that stays in the election until it is closed or dropped.
///
/// Participants become leader one at a time, in the order they joined. The node layout matches
/// Curator's `LeaderLatch`, so Java and Rust programs can join the same election.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::LeaderLatch;
///
/// let latch = LeaderLatch::builder(&client, "/app/leader").id("web-3").start()?;
/// let term = latch.leadership().await?;
/// // `run` cancels the work before another participant can become leader.
/// term.run(async { println!("web-3 is leader, token {}", term.fencing_token()) }).await?;
///
/// let leader = latch.leader().await?.expect("this latch was elected");
/// assert_eq!(leader.id(), "web-3");
/// drop(term);
/// latch.close().await?;
/// # Ok(()) }
/// ```
///
/// # Terms
///
/// A term starts once all earlier participants have left, and is tied to the client's session. The
/// term is lost if the session ends or the leader's node is deleted. The latch then rejoins at the
/// back of the queue and may be elected again with a higher [fencing token](Guard::fencing_token).
///
/// ```no_run
/// # async fn serve(token: zk_recipes::FencingToken) {}
/// # async fn f(latch: zk_recipes::LeaderLatch) -> Result<(), zk_recipes::Error> {
/// loop {
///     let term = latch.leadership().await?;
///     if let Err(stopped) = term.run(serve(term.fencing_token())).await {
///         eprintln!("{stopped}"); // then wait for the next term
///     }
/// }
/// # }
/// ```
///
/// An elected latch holds leadership even if you never request a guard. Each guard also keeps the
/// term alive, so another participant can become leader only after the latch *and* all of its
/// guards are gone. Work running under a guard therefore never overlaps with the next leader's
/// work, even if the latch is closed in the meantime.
///
/// # Handing over
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # use zk_recipes::{ErrorKind, LeaderLatch, LossReason};
/// # let start = |id: &str| LeaderLatch::builder(&client, "/app/leader").id(id).start();
/// # let latch = start("web-1")?;
/// # latch.leadership().await?;
/// # let _web_2 = start("web-2")?;
/// # while latch.participants().await?.len() < 2 { tokio::task::yield_now().await; }
/// # let web_3 = start("web-3")?;
/// # while latch.participants().await?.len() < 3 { tokio::task::yield_now().await; }
/// let term = latch.leadership().await?;
/// let work = term.run(std::future::pending::<()>());
/// // Hand over to web-3, even though web-2 has waited longer.
/// let (stopped, next) = tokio::join!(work, latch.hand_over("web-3"));
/// assert_eq!(next?.id(), "web-3");
/// assert!(matches!(stopped.unwrap_err().kind(), ErrorKind::Lost(LossReason::HandedOver)));
///
/// drop(term); // web-3 now becomes leader
/// # web_3.leadership().await?;
/// # Ok(()) }
/// ```
///
/// See [`hand_over`](Self::hand_over) for details. A process outside the election can choose the
/// next leader with [`LeaderObserver::set_successor`](crate::LeaderObserver::set_successor).
///
/// # Other recipes on the same path
///
/// Do not share a path between latches and other recipes, because they do not exclude each other. A
/// latch fails with [`RecipeConflict`](ErrorKind::RecipeConflict) if it finds the node of a lock, a
/// [`LeaderSelector`](crate::LeaderSelector) or a semaphore ahead of its own.
#[derive(Debug)]
#[doc(alias = "LeaderElection")]
#[must_use = "dropping the latch leaves the election"]
pub struct LeaderLatch {
    candidate: Arc<Candidate>,
    id: String,
    /// The handle of the background task, or `None` after `close` has been called. The task returns
    /// its `Acquisition` when the latch is closed.
    task: Option<JoinHandle<Acquisition>>,
}

candidate!(LeaderLatch, "this latch");

/// A builder for a [`LeaderLatch`], created by [`LeaderLatch::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct LeaderLatchBuilder {
    client: Client,
    path: String,
    id: String,
}

impl LeaderLatchBuilder {
    /// Sets the id that identifies this latch to other participants. A host name is a typical
    /// choice.
    ///
    /// The id is stored as the data of the latch's node and does not need to be unique. Defaults to
    /// an empty string.
    #[doc(alias = "setId")]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Starts the latch and returns immediately.
    ///
    /// The latch joins the election in the background, waiting for a connection if necessary.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the id is too long.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime. The runtime must outlive the latch, or the latch
    /// fails with [`RuntimeShutdown`](LossReason::RuntimeShutdown).
    pub fn start(self) -> Result<LeaderLatch, Error> {
        let options = QueueOptions {
            data: Some(self.id.clone().into()),
            fail_on_session_loss: false,
            movable: true,
        };
        let rules = QueueRules::new(Role::exclusive(LATCH_NAME)).reject_other_recipes();
        let queue = Queue::new(&self.client, &self.path, rules, options)?;
        let candidate = Arc::new(Candidate::new(queue, CandidateState::Enqueuing));
        let task = tokio::spawn(LatchTask(Arc::clone(&candidate)).run());
        Ok(LeaderLatch {
            candidate,
            id: self.id,
            task: Some(task),
        })
    }
}

impl LeaderLatch {
    /// Starts a latch on `path` with an empty id.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    ///
    /// # Panics
    ///
    /// Same as [`LeaderLatchBuilder::start`].
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).start()
    }

    /// Returns a builder for a latch on `path`.
    ///
    /// `path` is the parent of the participants' nodes. It is created on demand as a container
    /// node.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> LeaderLatchBuilder {
        LeaderLatchBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            id: String::new(),
        }
    }

    /// Returns the id that identifies this latch to other participants.
    #[doc(alias = "getId")]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Waits until this latch is the leader and returns a guard for the current term.
    ///
    /// Returns immediately if the latch is already the leader. Use [`lost`](Guard::lost) or
    /// [`run`](Guard::run) to react to the end of the term. The latch remains the leader after the
    /// guard is released.
    ///
    /// # Errors
    ///
    /// All errors are permanent. Start a new latch to rejoin the election.
    ///
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the server rejects a request, for example because of an
    ///   ACL or a quota, or because the path is an ephemeral node.
    /// * [`RecipeConflict`](ErrorKind::RecipeConflict) if another kind of recipe is using the path.
    /// * [`Lost`](ErrorKind::Lost) if the tokio runtime that started the latch has shut down.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The latch keeps its place in the queue.
    #[doc(alias = "await")]
    pub async fn leadership(&self) -> Result<Guard, Error> {
        loop {
            if let Some(guard) = self.wait_for_leadership(&WaitTimeout::default()).await? {
                return Ok(guard);
            }
        }
    }

    /// Like [`leadership`](Self::leadership), but returns `None` if the latch is not elected within
    /// `timeout`.
    ///
    /// The latch keeps its place in the queue after a timeout.
    ///
    /// The timeout starts when the latch first has to wait for an earlier participant or for a
    /// connection. Waiting for a server reply does not start it. In all cases, the call returns at
    /// most `timeout` plus five seconds after it starts.
    ///
    /// # Errors
    ///
    /// Same as [`leadership`](Self::leadership).
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The latch keeps its place in the queue.
    pub async fn leadership_timeout(&self, timeout: Duration) -> Result<Option<Guard>, Error> {
        let wait_timeout = WaitTimeout::new(timeout);
        let connection = ConnectionMonitor::new(&self.candidate.queue.client);
        let bounded = wait_timeout.run(connection, self.wait_for_leadership(&wait_timeout));
        bounded.await.unwrap_or(Ok(None))
    }

    async fn wait_for_leadership(&self, timeout: &WaitTimeout) -> Result<Option<Guard>, Error> {
        let mut state = self.candidate.state.subscribe();
        loop {
            let (term, is_queued) = match &*state.borrow_and_update() {
                CandidateState::Closed(error) => return Err(self.closed_error(error.as_ref())),
                CandidateState::Leading(guard) if guard.is_held() => {
                    return Ok(Some(guard.reenter()));
                }
                CandidateState::Leading(guard) => (Some(guard.watcher()), false),
                CandidateState::Queued(_) => (None, true),
                CandidateState::Enqueuing => (None, false),
            };
            let held_again = async {
                let resolved = match term {
                    Some(term) => term.changed(HoldState::Suspended).await,
                    None => std::future::pending().await,
                };
                // The term has ended. Wait for the latch task to notice and update the state.
                if resolved.is_final() {
                    std::future::pending().await
                }
            };
            let timed_out = async {
                if is_queued {
                    timeout.expired().await;
                } else {
                    std::future::pending().await
                }
            };
            tokio::select! {
                biased;
                _ = state.changed() => {}
                () = held_again => {}
                () = timed_out => return Ok(None),
            }
        }
    }

    fn closed_error(&self, error: Option<&Error>) -> Error {
        let closed = || Error::new(self.path().as_str(), ErrorKind::Closed);
        error.cloned().unwrap_or_else(closed)
    }

    /// Leaves the election and waits until the latch's node has been deleted.
    ///
    /// If guards for the current term still exist, the term continues until the last one is
    /// released. Only then can another participant become leader.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost) if the latch was the leader but lost leadership before the close
    ///   completed. Another participant may already have taken over.
    /// * [`Request`](ErrorKind::Request) if the server refuses to delete the node. The node then
    ///   blocks other participants until the session ends.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is still deleted in the background.
    pub async fn close(mut self) -> Result<(), Error> {
        let term_guard = self.candidate.apply(CandidateEvent::Closed(None));
        if let Some(term) = term_guard {
            return term.release().await;
        }
        let result = match self.task.take() {
            Some(task) => match task.await {
                Ok(acquisition) => acquisition.leave().await,
                // The runtime shut down and dropped the task, which has already left the queue.
                Err(_) => Ok(()),
            },
            None => Ok(()),
        };
        // If the latch was elected while closing, its node is being deleted in the background. Wait
        // for that delete too.
        let queue = &self.candidate.queue;
        queue.pending_releases.wait_deleted(&queue.client).await;
        match result {
            // A closed client is not an error here. The latch was not the leader, and closing the
            // session deletes its ephemeral node.
            Ok(()) | Err(AttemptError::Closed) => Ok(()),
            Err(failure) => Err(Error::from_attempt(self.path(), failure)),
        }
    }
}

impl Drop for LeaderLatch {
    fn drop(&mut self) {
        drop(self.candidate.apply(CandidateEvent::Closed(None)));
    }
}

/// The background task of a latch. If the runtime shuts down and drops the task, the latch fails
/// with `RuntimeShutdown`.
struct LatchTask(Arc<Candidate>);

impl LatchTask {
    /// Participates in the election until the latch is closed or fails.
    ///
    /// Returns the acquisition so that `close` can wait for the queue node to be deleted.
    async fn run(self) -> Acquisition {
        let mut acquisition = Acquisition::new(&self.0.queue);
        let mut state = self.0.state.subscribe();
        let closed = async {
            // `wait_for` cannot fail, because this task keeps the sender alive.
            let closed = |state: &CandidateState<Guard>| matches!(state, CandidateState::Closed(_));
            let _ = state.wait_for(closed).await;
        };
        tokio::select! {
            biased;
            () = closed => {}
            failure = self.lead(&mut acquisition) => {
                let error = Error::from_attempt(self.0.queue.path(), failure);
                tracing::warn!(
                    path = %self.0.queue.path,
                    %error,
                    "leader latch failed; leaving the election"
                );
                drop(self.0.apply(CandidateEvent::Closed(Some(error))));
            }
        }
        acquisition
    }

    async fn lead(&self, acquisition: &mut Acquisition) -> AttemptError {
        let no_timeout = WaitTimeout::default();
        loop {
            match self.0.wait_for_term(acquisition, &no_timeout).await {
                Ok(None) => {}
                Ok(Some(term)) => {
                    let (token, end) = (term.fencing_token(), term.ended().await);
                    tracing::info!(
                        path = %self.0.queue.path,
                        %token,
                        reason = ?end,
                        "leadership ended"
                    );
                    if end == HoldState::Released {
                        // The latch was closed, and `run` will cancel this future. Do not rejoin
                        // the queue, because that would briefly create an unneeded node.
                        std::future::pending::<()>().await;
                    }
                }
                Err(failure) => return failure,
            }
        }
    }
}

impl Drop for LatchTask {
    fn drop(&mut self) {
        let error = Error::lost(self.0.queue.path(), LossReason::RuntimeShutdown);
        drop(self.0.apply(CandidateEvent::Closed(Some(error))));
    }
}
