//! The election participant shared by the leader latch and the leader selector.
//!
//! A candidate waits for leadership in a [`kit`](crate::kit) queue and tracks its progress with the
//! state machine in [`state`](super::state). The latch or selector decides when to step down.

use std::sync::Arc;

use tokio::sync::watch;

use super::state::{CandidateEvent, CandidateState, LeaderState, ReportedState, Term};
use super::succession::set_successor;
use crate::error::{ElectionError, Error, ErrorKind};
use crate::guard::{FencingToken, Guard, GuardWatcher};
use crate::inspect::participant::Participant;
use crate::kit::contention::acquisition::Acquisition;
use crate::kit::contention::contender::Contender;
use crate::kit::contention::queue::Queue;
use crate::kit::hold::state::HoldState;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::wait_timeout::WaitTimeout;
use crate::kit::stream::{Unfold, stream};

#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) queue: Arc<Queue>,
    pub(super) state: watch::Sender<CandidateState<Guard>>,
    /// Serializes handovers, so that the second of two concurrent calls fails with `NotLeader`.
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

    /// Applies `event` to the state and returns the leadership guard to release, if any.
    pub(super) fn apply(&self, event: CandidateEvent<Guard>) -> Option<Guard> {
        let mut released = None;
        self.state
            .send_modify(|state| released = state.apply(event));
        released
    }

    /// Waits until this candidate is elected, rejoining the queue after session expiry.
    ///
    /// Stores the leadership guard in `self.state` and returns a watcher for the guard. Returns
    /// `None` if `timeout` expires while other participants are ahead.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The queue node is owned by `acquisition`.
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
            items: Unfold::new(source, next_state),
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
        let not_leader = || {
            Error::new(
                self.queue.path().as_str(),
                ErrorKind::Election(ElectionError::NotLeader),
            )
        };
        let term = term.ok_or_else(not_leader)?;
        let successor = set_successor(&self.queue, Some(term.path()), id).await?;
        // Mark the term as lost, so that the latch or selector releases leadership. If the term has
        // already ended, the successor is still next in line.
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

/// A stream of [`LeaderState`] changes, returned by `state_changes()` on a latch or selector.
///
/// The stream yields the current state first, then each change. It ends when the latch is closed,
/// or when the latch or selector is dropped.
///
/// If the stream has reported the start of a leadership term, it also reports when and why that
/// term ends. Terms and intermediate states that start and end between two polls are skipped.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct LeaderStateChanges {
    items: Unfold<LeaderState>,
}

stream! {
    /// Returns the next state, or `None` once the stream has ended.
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

/// Implements the methods that the latch and the selector have in common.
///
/// `$what` is the phrase that the generated docs use to refer to the type.
macro_rules! candidate {
    ($type:ty, $what:literal) => {
        impl $type {
            /// Returns the election path, which is the parent of the participants' nodes.
            pub fn path(&self) -> zk_proto::ZPath<'_> {
                self.candidate.queue.path()
            }

            #[doc = concat!("Returns the last known leadership state of ", $what, ".")]
            #[doc(alias = "getState")]
            pub fn state(&self) -> crate::LeaderState {
                self.candidate.state()
            }

            /// Returns `true` if this participant is the leader, that is, if its state is
            /// `Leading`.
            ///
            /// Returns `false` while leadership is suspended.
            #[doc(alias = "hasLeadership")]
            pub fn is_leading(&self) -> bool {
                self.state().is_leading()
            }

            /// Returns a stream that yields the current state and then every state change.
            ///
            /// If leadership is lost, the new state includes the reason.
            #[doc(alias = "addListener")]
            #[doc(alias = "LeaderLatchListener")]
            pub fn state_changes(&self) -> crate::LeaderStateChanges {
                self.candidate.state_changes()
            }

            /// Returns all participants in queue order, starting with the leader.
            ///
            /// Use [`Participant::id`](crate::Participant::id) to identify them.
            ///
            /// # Errors
            ///
            /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
            /// * [`Request`](crate::ErrorKind::Request) if the client is not allowed to read the
            ///   participants' nodes, or times out waiting for a connection.
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            #[doc(alias = "getParticipants")]
            pub async fn participants(&self) -> Result<Vec<crate::Participant>, crate::Error> {
                Ok(self.explain().await?.participants)
            }

            /// Returns the current leader, or `None` if there is no leader.
            ///
            /// # Errors
            ///
            /// Same as [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            #[doc(alias = "getLeader")]
            pub async fn leader(&self) -> Result<Option<crate::Participant>, crate::Error> {
                self.candidate.leader().await
            }

            #[doc = concat!("Returns the number of participants ahead of ", $what, ".")]
            ///
            /// The leader has position 0. Returns `None` if this participant is not in the queue.
            ///
            /// # Errors
            ///
            /// Same as [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            pub async fn position(&self) -> Result<Option<usize>, crate::Error> {
                self.candidate.position().await
            }

            /// Transfers leadership to the first waiting participant with the given id.
            ///
            /// Returns the successor once it is next in the queue and the current term has ended.
            ///
            /// The current term ends with [`HandedOver`](crate::LossReason::HandedOver), which
            /// cancels any work started with [`run`](crate::Guard::run). The successor becomes
            /// leader once that work and all guards for the term have been dropped, or this process
            /// dies. If the successor dies first, the next participant in the queue becomes leader.
            ///
            /// This participant rejoins at the back of the queue, as do any participants that were
            /// waiting ahead of the successor. This ensures that fencing tokens keep increasing.
            ///
            /// The successor and the participants after it may be Java Curator clients. A Java
            /// client ahead of the successor cannot be moved to the back of the queue reliably, so
            /// the handover is rejected in that case.
            ///
            /// # Errors
            ///
            /// These errors leave the current term and the queue unchanged:
            ///
            /// * [`NotLeader`](crate::ElectionError::NotLeader) if this participant is not the
            ///   leader. The second of two concurrent handovers also fails this way.
            /// * [`ParticipantNotFound`](crate::ElectionError::ParticipantNotFound) if no waiting
            ///   participant has this id.
            /// * [`NotMovable`](crate::ElectionError::NotMovable) if a Java client, a mutex or an
            ///   older version of this crate is waiting ahead of the successor.
            ///
            /// After the following errors, the current term continues, but the successor may
            /// already be next in the queue:
            ///
            /// * [`Request`](crate::ErrorKind::Request) if the server rejects a request or the
            ///   client times out waiting for a connection.
            /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
            ///
            /// # Cancellation
            ///
            /// The outcome is unknown if the future is dropped. The current term continues, but the
            /// successor may already be next in the queue.
            pub async fn hand_over(&self, id: &str) -> Result<crate::Participant, crate::Error> {
                self.candidate.hand_over(id).await
            }

            /// Returns a human-readable report of the participants and any other nodes under the
            /// election path.
            ///
            /// # Errors
            ///
            /// Same as [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            pub async fn explain(&self) -> Result<crate::Explanation, crate::Error> {
                self.candidate.queue.explain().await
            }
        }
    };
}
pub(super) use candidate;
