//! The state machine of an election candidate, and the states that it reports to subscribers.
//!
//! This module performs no I/O. Events can arrive in any order: for example, a create can complete
//! after the candidate was closed, or the session can expire while no subscriber is polling. The
//! invariants are:
//!
//! * A closed candidate never becomes leader, regardless of which replies arrive later.
//! * A subscriber that has seen a leadership term start is always notified that the term ended, and
//!   why, before it sees the next term.
//! * A term that has ended is never reported as active.

use std::fmt;

use crate::error::{Error, LossReason};
use crate::guard::{FencingToken, LockState};

/// The leadership state of a [`LeaderLatch`](crate::LeaderLatch) or
/// [`LeaderSelector`](crate::LeaderSelector).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum LeaderState {
    /// The participant is in the election but is not the leader. This includes a selector that is
    /// waiting to rejoin the queue after a term.
    #[doc(alias = "notLeader")]
    Waiting,
    /// The participant is the leader. Each term has a higher fencing token than all earlier terms.
    #[doc(alias = "isLeader")]
    Leading(FencingToken),
    /// The participant is the leader but is disconnected, so it cannot confirm its leadership.
    ///
    /// Once the [safety deadline](zk_client::Client::safe_for) has passed, another participant may
    /// have taken over. See [`LockState::Suspended`].
    Suspended(FencingToken),
    /// The participant lost leadership and is rejoining the queue.
    Lost {
        /// The fencing token of the lost term.
        token: FencingToken,
        /// The reason why leadership was lost.
        reason: LossReason,
    },
    /// The participant is not in the election, because it was closed or failed permanently.
    #[doc(alias = "LATENT")]
    Closed,
}

impl LeaderState {
    /// Returns `true` if leadership is held and is not suspended.
    #[doc(alias = "hasLeadership")]
    pub fn is_leading(self) -> bool {
        matches!(self, Self::Leading(_))
    }

    fn from_term(term: &impl Term) -> Self {
        let token = term.token();
        match term.state() {
            LockState::Held => Self::Leading(token),
            LockState::Suspended => Self::Suspended(token),
            LockState::Lost(loss) => Self::Lost {
                token,
                reason: loss,
            },
            LockState::Released => Self::Closed,
        }
    }
}

impl fmt::Display for LeaderState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting => f.write_str("waiting"),
            Self::Leading(token) => write!(f, "leading (token {token})"),
            Self::Suspended(token) => write!(f, "suspended (token {token})"),
            Self::Lost { token, reason } => write!(f, "lost (token {token}): {reason}"),
            Self::Closed => f.write_str("closed"),
        }
    }
}

/// A single continuous period of leadership.
pub(super) trait Term {
    fn token(&self) -> FencingToken;
    fn state(&self) -> LockState;
}

/// The state of a candidate in the election. `T` is the type of the leadership guard.
#[derive(Debug)]
pub(super) enum CandidateState<T> {
    /// The candidate is about to create a queue node, either because it is joining the election or
    /// because its previous node is gone.
    Enqueuing,
    /// The candidate is waiting for earlier participants. Contains the path of its queue node.
    Queued(String),
    /// The candidate was elected. The contained guard tracks whether leadership has since been
    /// suspended or lost.
    Leading(T),
    /// The candidate has left the election. Contains the error if it left because of a failure.
    Closed(Option<Error>),
}

impl<T: Term> CandidateState<T> {
    /// Moves to `next`, unless the candidate is closed. Returns a leadership guard if the caller
    /// must release one.
    pub(super) fn apply(&mut self, next: Self) -> Option<T> {
        let discarded = match self {
            // If the candidate was elected after it was closed, release leadership immediately.
            Self::Closed(_) => next,
            _ => std::mem::replace(self, next),
        };
        match discarded {
            Self::Leading(term) => Some(term),
            _ => None,
        }
    }

    pub(super) fn state(&self) -> LeaderState {
        match self {
            Self::Enqueuing | Self::Queued(_) => LeaderState::Waiting,
            Self::Leading(term) => LeaderState::from_term(term),
            Self::Closed(_) => LeaderState::Closed,
        }
    }
}

/// Tracks what was last reported to a subscriber.
///
/// `W` is a handle that observes a leadership term without keeping it alive.
#[derive(Debug)]
pub(super) struct ReportedState<W> {
    term: Option<W>,
    last: Option<LeaderState>,
}

impl<W: Term> ReportedState<W> {
    pub(super) fn new() -> Self {
        Self {
            term: None,
            last: None,
        }
    }

    /// Returns the next state to report, or `None` if nothing has changed.
    ///
    /// The `watch` closure is called to create a watcher for the current leadership term.
    pub(super) fn next<T: Term>(
        &mut self,
        current: &CandidateState<T>,
        watch: impl FnOnce(&T) -> W,
    ) -> Option<LeaderState> {
        // If the previously reported term was lost, report the loss before any newer state.
        let reported_state = self.term.take().map(|term| LeaderState::from_term(&term));
        let state = match (reported_state, current) {
            (Some(lost @ LeaderState::Lost { .. }), _) => lost,
            (_, CandidateState::Leading(term)) => {
                let watcher = watch(term);
                let state = LeaderState::from_term(&watcher);
                // Keep watching the term, so that a later call can report its loss.
                if !matches!(state, LeaderState::Lost { .. }) {
                    self.term = Some(watcher);
                }
                state
            }
            (_, current) => current.state(),
        };
        if self.last == Some(state) {
            return None;
        }
        self.last = Some(state);
        Some(state)
    }

    /// Returns the watcher for the last reported leadership term, along with the state that was
    /// reported (held or suspended).
    ///
    /// Returns `None` if the last reported state was neither `Leading` nor `Suspended`.
    pub(super) fn term(&self) -> Option<(&W, LockState)> {
        let state = match self.last? {
            LeaderState::Leading(_) => LockState::Held,
            LeaderState::Suspended(_) => LockState::Suspended,
            _ => return None,
        };
        Some((self.term.as_ref()?, state))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use zk_proto::Zxid;

    use super::*;

    #[derive(Clone, Debug)]
    struct FakeTerm {
        number: i64,
        state: Rc<Cell<LockState>>,
    }

    impl Term for FakeTerm {
        fn token(&self) -> FencingToken {
            FencingToken::new(Zxid(self.number))
        }

        fn state(&self) -> LockState {
            self.state.get()
        }
    }

    /// An event that the test model can apply to a candidate.
    ///
    /// The candidate's task has one request in flight at a time. While a request is in flight, any
    /// of the following can happen, in any order: the session changes state, the node is deleted,
    /// the latch is closed, or a subscriber polls.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Event {
        /// The task's request completed, and other participants are ahead of the candidate.
        Queued,
        /// The task's request completed with the candidate at the front of the queue.
        Elected,
        /// The task noticed that its queue node was deleted or its leadership has ended.
        Requeue,
        Suspended,
        Resumed,
        SessionEnds,
        NodeDeleted,
        Close,
        SubscriberPolls,
    }
    const ALL_EVENTS: [Event; 9] = [
        Event::Queued,
        Event::Elected,
        Event::Requeue,
        Event::Suspended,
        Event::Resumed,
        Event::SessionEnds,
        Event::NodeDeleted,
        Event::Close,
        Event::SubscriberPolls,
    ];

    struct Model {
        candidate: CandidateState<FakeTerm>,
        /// The most recent term. Cleared when the task notices that the term has ended.
        term: Option<FakeTerm>,
        terms: i64,
        closed: bool,
        reported: ReportedState<FakeTerm>,
        received: Vec<LeaderState>,
    }

    impl Model {
        /// Replays `events` from the initial state. Returns `None` if the sequence is impossible.
        fn replay(events: &[Event]) -> Option<Self> {
            let mut model = Self {
                candidate: CandidateState::Enqueuing,
                term: None,
                terms: 0,
                closed: false,
                reported: ReportedState::new(),
                received: Vec::new(),
            };
            for event in events {
                model.step(*event)?;
            }
            Some(model)
        }

        fn transition(&self, from: &[LockState], to: LockState) -> Option<()> {
            let term = self.term.as_ref()?;
            from.contains(&term.state()).then(|| term.state.set(to))
        }

        fn step(&mut self, event: Event) -> Option<()> {
            const ALIVE: [LockState; 2] = [LockState::Held, LockState::Suspended];
            match event {
                Event::Queued if self.term.is_none() => {
                    let node = CandidateState::Queued("node".to_owned());
                    assert!(self.candidate.apply(node).is_none());
                }
                Event::Elected if self.term.is_none() => {
                    self.terms += 1;
                    let term = FakeTerm {
                        number: self.terms,
                        state: Rc::new(Cell::new(LockState::Held)),
                    };
                    let rejected = self.candidate.apply(CandidateState::Leading(term.clone()));
                    assert_eq!(rejected.is_some(), self.closed);
                    self.term = (!self.closed).then_some(term);
                }
                Event::Requeue => {
                    let term = self.term.take();
                    if term.is_some_and(|term| !term.state().is_final()) {
                        return None;
                    }
                    drop(self.candidate.apply(CandidateState::Enqueuing));
                }
                Event::Suspended => self.transition(&[LockState::Held], LockState::Suspended)?,
                Event::Resumed => self.transition(&[LockState::Suspended], LockState::Held)?,
                Event::SessionEnds => {
                    self.transition(&ALIVE, LockState::Lost(LossReason::SessionEnded))?
                }
                Event::NodeDeleted => {
                    self.transition(&ALIVE, LockState::Lost(LossReason::NodeDeleted))?
                }
                Event::Close if !self.closed => {
                    self.closed = true;
                    if let Some(released) = self.candidate.apply(CandidateState::Closed(None))
                        && !released.state().is_final()
                    {
                        released.state.set(LockState::Released);
                    }
                }
                Event::SubscriberPolls => self.poll_subscriber().then_some(())?,
                _ => return None,
            }
            Some(())
        }

        fn poll_subscriber(&mut self) -> bool {
            let next = self.reported.next(&self.candidate, Clone::clone);
            self.received.extend(next);
            next.is_some()
        }
    }

    fn active_token(state: LeaderState) -> Option<FencingToken> {
        match state {
            LeaderState::Leading(token) | LeaderState::Suspended(token) => Some(token),
            _ => None,
        }
    }

    fn check(events: &mut Vec<Event>, depth: usize) -> usize {
        let mut model = Model::replay(events).expect("only feasible event sequences are checked");
        let state = model.candidate.state();
        if model.closed {
            assert_eq!(state, LeaderState::Closed, "{events:?}");
        }
        if let Some(token) = active_token(state) {
            let term = model.term.as_ref().expect("an active state has a term");
            assert!(
                term.token() == token && !term.state().is_final(),
                "{events:?}"
            );
        }
        while model.poll_subscriber() {
            assert!(model.received.len() < 100, "{events:?}");
        }
        // A subscriber that has drained the stream has seen the current state.
        assert_eq!(model.received.last(), Some(&state), "{events:?}");
        for pair in model.received.windows(2) {
            let (before, after) = (active_token(pair[0]), active_token(pair[1]));
            assert!(
                pair[0] != pair[1] && (before == after || before.is_none() || after.is_none()),
                "{events:?}: {pair:?}"
            );
            let end_was_reported = match pair[1] {
                LeaderState::Lost { token, .. } => before.is_none_or(|before| before == token),
                LeaderState::Waiting => before.is_none(),
                _ => true,
            };
            assert!(
                end_was_reported,
                "{events:?}: the end of a term was not reported: {pair:?}"
            );
        }
        let terms: Vec<_> = model
            .received
            .iter()
            .copied()
            .filter_map(active_token)
            .collect();
        assert!(terms.is_sorted(), "{events:?}: {terms:?}");
        let mut checked = 1;
        if depth > 0 {
            for event in ALL_EVENTS {
                events.push(event);
                if Model::replay(events).is_some() {
                    checked += check(events, depth - 1);
                }
                events.pop();
            }
        }
        checked
    }

    #[test]
    fn invariants_hold_for_every_event_order() {
        let checked = check(&mut Vec::new(), 7);
        assert!(checked > 10_000, "{checked}");
    }

    #[test]
    fn curator_3_leadership_is_released_if_elected_after_close() {
        let mut candidate = CandidateState::Enqueuing;
        assert!(candidate.apply(CandidateState::Closed(None)).is_none());
        let late = FakeTerm {
            number: 1,
            state: Rc::new(Cell::new(LockState::Held)),
        };
        assert!(candidate.apply(CandidateState::Leading(late)).is_some());
        assert_eq!(candidate.state(), LeaderState::Closed);
    }
}
