//! `LeaderLatch`: takes part in an election from its start until it is closed.
//!
//! A task queues and leads; the latch and its guards own the leadership. The task ends when the latch does.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use zk_client::{Client, IntoPath};

use super::candidate::{Candidate, candidate};
use super::state::{CandidateEvent, CandidateState};
use crate::error::{Error, ErrorKind};
use crate::guard::Guard;
use crate::kit::acquisition::Acquisition;
use crate::kit::attempt_error::AttemptError;
use crate::kit::connection::ConnectionMonitor;
use crate::kit::hold_state::{HoldState, LossReason};
use crate::kit::names::LATCH_NAME;
use crate::kit::order::{QueueRules, Role};
use crate::kit::queue::{Queue, QueueOptions};
use crate::kit::wait_timeout::WaitTimeout;

/// Takes part in the election of a leader, from its start until it is closed or dropped. One of all who take part leads, first come
/// first served. Same nodes as Curator's `LeaderLatch`, so Java and Rust programs can elect one leader among them.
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
/// // `run` stops the work before somebody else can lead.
/// term.run(async { println!("web-3 leads, with token {}", term.fencing_token()) }).await?;
///
/// let leader = latch.leader().await?.expect("a leader");
/// assert_eq!(leader.id(), "web-3");
/// drop(term);
/// latch.close().await?;
/// # Ok(()) }
/// ```
///
/// # Terms
///
/// A term begins when everybody who came before has left. It belongs to the session of the client. If that ends, or if somebody deletes
/// the leader's node, the term is lost; the latch queues again, behind the others, and may lead another term later, with a greater
/// [token](Guard::fencing_token).
///
/// ```no_run
/// # async fn serve(token: zk_recipes::FencingToken) {}
/// # async fn f(latch: zk_recipes::LeaderLatch) -> Result<(), zk_recipes::Error> {
/// loop {
///     let term = latch.leadership().await?;
///     if let Err(stopped) = term.run(serve(term.fencing_token())).await {
///         eprintln!("{stopped}"); // and wait for the next term
///     }
/// }
/// # }
/// ```
///
/// The latch keeps the leadership, whether or not anybody asks for it, and so does every guard of it: others can lead when the latch
/// *and* the guards are gone. So work that runs under a guard is never side by side with that of the next leader, also when the latch is
/// closed meanwhile.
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
/// // web-3 is to lead, though web-2 has waited for longer.
/// let (stopped, next) = tokio::join!(work, latch.hand_over("web-3"));
/// assert_eq!(next?.id(), "web-3");
/// assert!(matches!(stopped.unwrap_err().kind(), ErrorKind::Lost(LossReason::HandedOver)));
///
/// drop(term); // now it leads
/// # web_3.leadership().await?;
/// # Ok(()) }
/// ```
///
/// See [`hand_over`](Self::hand_over). Who takes no part can choose the next leader with
/// [`LeaderObserver::set_successor`](crate::LeaderObserver::set_successor).
///
/// # Other recipes on the same path
///
/// Do not share a path between latches and other recipes: their nodes do not wait for each other. The latch that finds the node
/// of a lock, a [`LeaderSelector`](crate::LeaderSelector) or a semaphore before its own fails with [`RecipeConflict`](ErrorKind::RecipeConflict).
#[derive(Debug)]
#[doc(alias = "LeaderElection")]
#[must_use = "a latch that is dropped leaves the election"]
pub struct LeaderLatch {
    candidate: Arc<Candidate>,
    id: String,
    /// Returns its place in the queue when the candidate is closed. `None` once somebody waits for that.
    task: Option<JoinHandle<Acquisition>>,
}

candidate!(LeaderLatch, "this latch");

/// Options of a [`LeaderLatch`]. From [`LeaderLatch::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it starts"]
pub struct LeaderLatchBuilder {
    client: Client,
    path: String,
    id: String,
}

impl LeaderLatchBuilder {
    /// By what the others know this latch: the name of the host, say. Empty by default. It is what the latch's node holds, and need
    /// not be unique.
    #[doc(alias = "setId")]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Starts to take part. Returns at once: the latch queues in the background, also if there is no connection yet.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`TooLarge`](ErrorKind::TooLarge): the id is too long.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime. The one that it is started on must outlive it: [`RuntimeShutdown`](LossReason::RuntimeShutdown).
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
    /// Starts to take part, without an id.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    ///
    /// # Panics
    ///
    /// As [`LeaderLatchBuilder::start`].
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).start()
    }

    /// Starts to describe a latch on `path`, the parent of the nodes of all who take part. It is made when needed, as a container.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> LeaderLatchBuilder {
        LeaderLatchBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            id: String::new(),
        }
    }

    /// By what the others know this latch.
    #[doc(alias = "getId")]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Waits until this latch leads: at once if it does. The guard is one of the present term, which
    /// [`lost`](Guard::lost) and [`run`](Guard::run) follow to its end. To release it leaves the leadership with the latch.
    ///
    /// # Errors
    ///
    /// When the latch cannot go on: [`Closed`](ErrorKind::Closed), if the client is closed; [`Request`](ErrorKind::Request) if the server
    /// refuses a request (no permission, the path is an ephemeral node, a quota); [`RecipeConflict`](ErrorKind::RecipeConflict);
    /// [`Lost`](ErrorKind::Lost) if the runtime is gone that the latch was started on. Start another one.
    ///
    /// # Cancellation
    ///
    /// Safe: the latch keeps its place in the queue.
    #[doc(alias = "await")]
    pub async fn leadership(&self) -> Result<Guard, Error> {
        loop {
            if let Some(guard) = self.wait_for_leadership(&WaitTimeout::default()).await? {
                return Ok(guard);
            }
        }
    }

    /// As [`leadership`](Self::leadership), but waits for `timeout` at most; `None` when the time is up. The latch keeps its place in the
    /// queue.
    ///
    /// Only waiting counts: for others who came first, and for a connection. The requests that it takes do not, unless a server does not
    /// answer for five seconds.
    ///
    /// # Errors
    ///
    /// As [`leadership`](Self::leadership).
    ///
    /// # Cancellation
    ///
    /// As [`leadership`](Self::leadership).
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
                // The task notices the end of a term, and then the standing changes.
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

    /// Leaves the election, and waits until the latch's node is gone. If there are guards of the present term left, the last of them
    /// ends it, and others lead after that.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost): the latch led, and lost that before this was done: somebody else may have led before.
    /// * [`Request`](ErrorKind::Request): the server refuses to delete the node, which then blocks others until the session ends.
    ///
    /// # Cancellation
    ///
    /// Safe: the background worker goes on.
    pub async fn close(mut self) -> Result<(), Error> {
        let term_guard = self.candidate.apply(CandidateEvent::Closed(None));
        if let Some(term) = term_guard {
            return term.release().await;
        }
        let result = match self.task.take() {
            Some(task) => match task.await {
                Ok(acquisition) => acquisition.leave().await,
                // A runtime that is gone has left the queue already.
                Err(_) => Ok(()),
            },
            None => Ok(()),
        };
        // A turn that came at the same time was given up in the background.
        let queue = &self.candidate.queue;
        queue.pending_releases.wait_deleted(&queue.client).await;
        match result {
            // Nothing was held, and the node goes with its session.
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

/// The task of a latch. Dropped by the end of its runtime, it closes the candidate.
struct LatchTask(Arc<Candidate>);

impl LatchTask {
    /// Queues and leads until the candidate is closed. Returns its place in the queue, for somebody to wait until that is gone.
    async fn run(self) -> Acquisition {
        let mut acquisition = Acquisition::new(&self.0.queue);
        let mut state = self.0.state.subscribe();
        let closed = async {
            // Not an error: the sender lives in this task.
            let closed = |state: &CandidateState<Guard>| matches!(state, CandidateState::Closed(_));
            let _ = state.wait_for(closed).await;
        };
        tokio::select! {
            biased;
            () = closed => {}
            failure = self.lead(&mut acquisition) => {
                let error = Error::from_attempt(self.0.queue.path(), failure);
                tracing::warn!(path = %self.0.queue.path, %error, "a leader latch cannot go on");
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
                    tracing::info!(path = %self.0.queue.path, %token, ?end, "leadership ended");
                    if end == HoldState::Released {
                        // The latch is closed, which `run` notices next. To queue again would leave a node for a moment.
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
