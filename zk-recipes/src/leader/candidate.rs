//! Somebody who wants to lead: queues, leads, and can be asked about it meanwhile.
//!
//! It uses the queue of [`kit`](crate::kit); what follows from what it learns is decided in [`state`](super::state). When to
//! stop leading is not decided here, but by the latch or the selector.

use std::sync::Arc;

use tokio::sync::watch;

use super::state::{CandidateEvent, CandidateState, LeaderState, ReportedState, Term};
use super::succession::set_successor;
use crate::error::{Error, ErrorKind};
use crate::guard::{FencingToken, Guard, GuardWatcher};
use crate::kit::acquisition::Acquisition;
use crate::kit::attempt_error::AttemptError;
use crate::kit::contender::Contender;
use crate::kit::hold_state::HoldState;
use crate::kit::queue::Queue;
use crate::kit::stream::{Unfold, stream};
use crate::kit::wait_timeout::WaitTimeout;
use crate::participant::Participant;

#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) queue: Arc<Queue>,
    pub(super) state: watch::Sender<CandidateState<Guard>>,
    /// Taken by who hands the leadership over: of two at the same time one finds that it does not lead any more.
    handover_lock: tokio::sync::Mutex<()>,
}

impl Term for Guard {
    fn token(&self) -> FencingToken {
        self.fencing_token()
    }

    fn state(&self) -> HoldState {
        self.state()
    }
}

impl Term for GuardWatcher {
    fn token(&self) -> FencingToken {
        self.fencing_token()
    }

    fn state(&self) -> HoldState {
        self.state()
    }
}

impl Candidate {
    pub(super) fn new(queue: Queue, state: CandidateState<Guard>) -> Self {
        Self {
            queue: Arc::new(queue),
            state: watch::Sender::new(state),
            handover_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Takes in what was learned; returns the leadership that is to be given up.
    pub(super) fn apply(&self, event: CandidateEvent<Guard>) -> Option<Guard> {
        let mut released = None;
        self.state
            .send_modify(|state| released = state.apply(event));
        released
    }

    /// Waits for the next term, through lost sessions; `None` if others were to be waited for longer than `timeout` allows. The guard is
    /// in the standing.
    ///
    /// # Cancellation
    ///
    /// Safe: the place in the queue is the campaign's.
    pub(super) async fn wait_for_term(
        &self,
        acquisition: &mut Acquisition,
        timeout: &WaitTimeout,
    ) -> Result<Option<GuardWatcher>, AttemptError> {
        loop {
            match self.acquire_once(acquisition, timeout).await {
                Ok(Some(guard)) => {
                    let term = guard.watcher();
                    drop(self.apply(CandidateEvent::Elected(guard)));
                    return Ok(Some(term));
                }
                Ok(None) => return Ok(None),
                Err(error) => acquisition.recover(error).await?,
            }
        }
    }

    async fn acquire_once(
        &self,
        acquisition: &mut Acquisition,
        timeout: &WaitTimeout,
    ) -> Result<Option<Guard>, AttemptError> {
        drop(self.apply(CandidateEvent::Enqueuing));
        acquisition.enqueue().await?;
        let is_waiting = |contender: &&Contender| contender.position() > 0;
        if let Some(contender) = acquisition.contender().filter(is_waiting) {
            drop(self.apply(CandidateEvent::Queued(contender.path().as_str().to_owned())));
        }
        let acquired = acquisition.acquire_once(timeout).await?;
        Ok(acquired.map(|hold| Guard::from_holds(self.queue.path(), vec![hold])))
    }

    pub(super) fn state(&self) -> LeaderState {
        self.state.borrow().state()
    }

    pub(super) fn state_changes(&self) -> LeaderStateChanges {
        let source = (self.state.subscribe(), ReportedState::new());
        LeaderStateChanges {
            items: Unfold::new(source, |source| Box::pin(next_state(source))),
        }
    }

    pub(super) async fn leader(&self) -> Result<Option<Participant>, Error> {
        let participants = self.queue.explain().await?.participants;
        Ok(participants.into_iter().find(Participant::is_holder))
    }

    pub(super) async fn hand_over(&self, id: &str) -> Result<Participant, Error> {
        let _handover_guard = self.handover_lock.lock().await;
        let current_term = |state: &CandidateState<Guard>| match state {
            CandidateState::Leading(guard) if !guard.state().is_final() => Some(guard.watcher()),
            _ => None,
        };
        let term = current_term(&self.state.borrow());
        let not_leader = || Error::new(self.queue.path().as_str(), ErrorKind::NotLeader);
        let term = term.ok_or_else(not_leader)?;
        let successor = set_successor(&self.queue, Some(term.path()), id).await?;
        // Whoever owns the term gives it up when it is lost. If it has ended by itself, the successor is the next one all the same.
        if let CandidateState::Leading(guard) = &*self.state.borrow()
            && guard.fencing_token() == term.fencing_token()
        {
            guard.hand_over();
        }
        Ok(successor)
    }

    pub(super) async fn position(&self) -> Result<Option<usize>, Error> {
        let own_path = match &*self.state.borrow() {
            CandidateState::Queued(path) => path.clone(),
            CandidateState::Leading(guard) => guard.path().as_str().to_owned(),
            CandidateState::Enqueuing | CandidateState::Closed(_) => return Ok(None),
        };
        let participants = self.queue.explain().await?.participants;
        let mut participants = participants.iter();
        Ok(participants.position(|other| other.path.as_str() == own_path))
    }
}

/// The states of somebody who wants to lead: the present one, then each change. From `state_changes()`. It ends when the latch is
/// closed or dropped.
///
/// The end of each term that was yielded is yielded too, with the reason. Terms, and states of them, that are over before the next one is
/// asked for are left out.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct LeaderStateChanges {
    items: Unfold<Source, LeaderState>,
}

stream! {
    /// The next state; `None` after the last.
    LeaderStateChanges, LeaderState
}

type Source = (
    watch::Receiver<CandidateState<Guard>>,
    ReportedState<GuardWatcher>,
);

async fn next_state((mut state_rx, mut reported): Source) -> Option<(LeaderState, Source)> {
    let mut sender_dropped = false;
    loop {
        let next = reported.next(&state_rx.borrow_and_update(), Guard::watcher);
        if let Some(state) = next {
            return Some((state, (state_rx, reported)));
        }
        if sender_dropped {
            return None;
        }
        let term = async {
            match reported.term() {
                Some((term, state)) => term.changed(state).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = state_rx.changed() => sender_dropped = changed.is_err(),
            _ = term => {}
        }
    }
}

/// What can be asked of everybody who wants to lead. `$what` takes part.
macro_rules! candidate {
    ($type:ty, $what:literal) => {
        impl $type {
            /// The path whose children are those who want to lead.
            pub fn path(&self) -> zk_proto::ZPath<'_> {
                self.candidate.queue.path()
            }

            #[doc = concat!("Whether ", $what, " leads, as far as this client knows at this moment.")]
            #[doc(alias = "getState")]
            pub fn state(&self) -> crate::LeaderState {
                self.candidate.state()
            }

            /// Whether the state is `Leading`: neither in doubt nor lost.
            #[doc(alias = "hasLeadership")]
            pub fn is_leading(&self) -> bool {
                self.state().is_leading()
            }

            /// Follows the state: a stream that yields the present one first, and then every change, with the reason for each loss.
            #[doc(alias = "addListener")]
            #[doc(alias = "LeaderLatchListener")]
            pub fn state_changes(&self) -> crate::LeaderStateChanges {
                self.candidate.state_changes()
            }

            /// All who want to lead, the leader first, then in the order in which they will. Their ids are
            /// [`id`](crate::Participant::id).
            ///
            /// # Errors
            ///
            /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request) where this client may not read their
            /// nodes, or if there is no connection for as long as its requests wait for one.
            ///
            /// # Cancellation
            ///
            /// Safe.
            #[doc(alias = "getParticipants")]
            pub async fn participants(&self) -> Result<Vec<crate::Participant>, crate::Error> {
                Ok(self.explain().await?.participants)
            }

            /// Who leads now; `None` if nobody does.
            ///
            /// # Errors
            ///
            /// As [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Safe.
            #[doc(alias = "getLeader")]
            pub async fn leader(&self) -> Result<Option<crate::Participant>, crate::Error> {
                self.candidate.leader().await
            }

            #[doc = concat!("How many are ahead of ", $what, " now, which is 0 for the leader; `None` while it has no place in the queue.")]
            ///
            /// # Errors
            ///
            /// As [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn position(&self) -> Result<Option<usize>, crate::Error> {
                self.candidate.position().await
            }

            /// Hands the leadership over to the first who waits and has this id. Returns that participant when it is the next in the queue and
            /// the present term is over.
            ///
            /// The term is [lost](crate::LossReason::HandedOver), which drops the work in [`run`](crate::Guard::run). The other one leads when the
            /// work and all guards of the term are dropped, not before. Should this process die meanwhile, it leads then; should it die
            /// itself, whoever is behind it does. Those who waited ahead of it queue again at the end of the queue, so that each later term
            /// has a greater token. So does this one.
            ///
            /// The other one may be a Java program, and so may those behind it. One that waits ahead of it would not be moved for certain, and
            /// the request is refused.
            ///
            /// # Errors
            ///
            /// This one leads on, and the queue is as it was:
            ///
            /// * [`NotLeader`](crate::ErrorKind::NotLeader): it does not lead; also the later of two requests at the same time.
            /// * [`ParticipantNotFound`](crate::ErrorKind::ParticipantNotFound): nobody who waits has this id, or not any more.
            /// * [`NotMovable`](crate::ErrorKind::NotMovable): a Java program waits ahead of it, or a mutex or an older version of this crate.
            ///
            /// This one leads on, and the other one may be the next in the queue:
            ///
            /// * [`Request`](crate::ErrorKind::Request): the server refuses a request, or there is no connection for as long as requests wait
            ///   for one. [`Closed`](crate::ErrorKind::Closed).
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: this one leads on, and the other one may be the next in the queue.
            pub async fn hand_over(&self, id: &str) -> Result<crate::Participant, crate::Error> {
                self.candidate.hand_over(id).await
            }

            /// The participants for people to read, with what else is at the path.
            ///
            /// # Errors
            ///
            /// As [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn explain(&self) -> Result<crate::Explanation, crate::Error> {
                self.candidate.queue.explain().await
            }
        }
    };
}
pub(super) use candidate;
