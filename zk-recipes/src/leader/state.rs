//! Where somebody stands who wants to lead, and what those are told who follow that.
//!
//! Pure. What is learned may come in any order: a node that was being created when the candidate was closed, a session that ends while
//! nobody looks. Invariants:
//!
//! * Whoever was closed does not lead, whatever answers arrive afterwards.
//! * Whoever was told of a term is told of its end before the next term, and of the reason.
//! * A term that is over is never told as one that goes on.

use crate::error::Error;
use crate::guard::FencingToken;
use crate::kit::hold_state::{HoldState, LossReason};

/// Whether somebody leads who wants to. From `state()` of a [`LeaderLatch`](crate::LeaderLatch) and of its like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaderState {
    /// Takes part, and somebody else leads, or nobody yet.
    #[doc(alias = "notLeader")]
    Waiting,
    /// Leads. Each term has a greater token than all before.
    #[doc(alias = "isLeader")]
    Leading(FencingToken),
    /// Leads, as far as is known: the connection is lost. Nobody else leads yet. See [`HoldState::Suspended`].
    Suspended(FencingToken),
    /// The term with this token is over, against our will. A place in the queue is sought again.
    Lost {
        /// Which term.
        token: FencingToken,
        /// Why.
        reason: LossReason,
    },
    /// Takes no part: was closed, or cannot go on.
    #[doc(alias = "LATENT")]
    Closed,
}

impl LeaderState {
    /// Whether this is a term that is not in doubt.
    #[doc(alias = "hasLeadership")]
    pub fn is_leading(self) -> bool {
        matches!(self, Self::Leading(_))
    }

    fn from_term(term: &impl Term) -> Self {
        let token = term.token();
        match term.state() {
            HoldState::Held => Self::Leading(token),
            HoldState::Suspended => Self::Suspended(token),
            HoldState::Lost(loss) => Self::Lost {
                token,
                reason: loss,
            },
            HoldState::Released => Self::Closed,
        }
    }
}

/// Leadership from its beginning to its end.
pub(super) trait Term {
    fn token(&self) -> FencingToken;
    fn state(&self) -> HoldState;
}

/// Where a candidate stands. `T` owns the leadership.
#[derive(Debug)]
pub(super) enum CandidateState<T> {
    /// Without a place in the queue, and about to get one.
    Enqueuing,
    /// Behind others, with this node.
    Queued(String),
    /// Leads, until the term says otherwise.
    Leading(T),
    /// Takes no part. With the reason, if it was not asked to stop.
    Closed(Option<Error>),
}

/// What a candidate learns.
#[derive(Debug)]
pub(super) enum CandidateEvent<T> {
    /// It has no place in the queue, or no more.
    Enqueuing,
    /// This is its node, and others are ahead.
    Queued(String),
    /// It is its turn.
    Elected(T),
    /// It is to take no part any more, or cannot.
    Closed(Option<Error>),
}

impl<T: Term> CandidateState<T> {
    /// Takes in what was learned. Returns the leadership that is to be given up, if there is one.
    pub(super) fn apply(&mut self, event: CandidateEvent<T>) -> Option<T> {
        let next = match (&*self, event) {
            // An answer to something that was asked before the end.
            (Self::Closed(_), CandidateEvent::Elected(term)) => return Some(term),
            (Self::Closed(_), _) => return None,
            (_, CandidateEvent::Enqueuing) => Self::Enqueuing,
            (_, CandidateEvent::Queued(node)) => Self::Queued(node),
            (_, CandidateEvent::Elected(term)) => Self::Leading(term),
            (_, CandidateEvent::Closed(error)) => Self::Closed(error),
        };
        match std::mem::replace(self, next) {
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

/// What a follower was told last, and the term that he was told of. `W` watches a term and owns nothing.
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

    /// What to tell next; `None` if there is no news. `watch` makes a watcher of a term.
    pub(super) fn next<T: Term>(
        &mut self,
        current: &CandidateState<T>,
        watch: impl FnOnce(&T) -> W,
    ) -> Option<LeaderState> {
        // Before anything else the end of the term that was told of.
        let reported_state = self.term.take().map(|term| LeaderState::from_term(&term));
        let state = match (reported_state, current) {
            (Some(lost @ LeaderState::Lost { .. }), _) => lost,
            (_, CandidateState::Leading(term)) => {
                let watcher = watch(term);
                let state = LeaderState::from_term(&watcher);
                let is_active = !matches!(state, LeaderState::Lost { .. });
                self.term = is_active.then_some(watcher);
                state
            }
            (_, current) => current.state(),
        };
        let changed = self.last != Some(state);
        self.last = Some(state);
        changed.then_some(state)
    }

    /// The term that goes on as far as the follower was told, and the state that he was told of.
    pub(super) fn term(&self) -> Option<(&W, HoldState)> {
        let state = match self.last? {
            LeaderState::Leading(_) => HoldState::Held,
            LeaderState::Suspended(_) => HoldState::Suspended,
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
        state: Rc<Cell<HoldState>>,
    }

    impl Term for FakeTerm {
        fn token(&self) -> FencingToken {
            FencingToken::new(Zxid(self.number))
        }

        fn state(&self) -> HoldState {
            self.state.get()
        }
    }

    /// What can happen next. The candidate's task asks one thing at a time; the session, the node's watch, the owner of the latch and
    /// a follower do as they like.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Event {
        /// The task's request was answered: a place behind others.
        Queued,
        /// The task's request was answered: first.
        Elected,
        /// The task noticed the end of the place, or of the term.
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
        /// The newest term, and whether the task has yet to notice its end.
        term: Option<FakeTerm>,
        terms: i64,
        closed: bool,
        reported: ReportedState<FakeTerm>,
        received: Vec<LeaderState>,
    }

    impl Model {
        /// Replays events; `None` if the last one cannot happen then.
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

        fn transition(&self, from: &[HoldState], to: HoldState) -> Option<()> {
            let term = self.term.as_ref()?;
            from.contains(&term.state()).then(|| term.state.set(to))
        }

        fn step(&mut self, event: Event) -> Option<()> {
            const ALIVE: [HoldState; 2] = [HoldState::Held, HoldState::Suspended];
            match event {
                Event::Queued if self.term.is_none() => {
                    let node = CandidateEvent::Queued("node".to_owned());
                    assert!(self.candidate.apply(node).is_none());
                }
                Event::Elected if self.term.is_none() => {
                    self.terms += 1;
                    let term = FakeTerm {
                        number: self.terms,
                        state: Rc::new(Cell::new(HoldState::Held)),
                    };
                    let rejected = self.candidate.apply(CandidateEvent::Elected(term.clone()));
                    assert_eq!(rejected.is_some(), self.closed);
                    self.term = (!self.closed).then_some(term);
                }
                Event::Requeue => {
                    let term = self.term.take();
                    if term.is_some_and(|term| !term.state().is_final()) {
                        return None;
                    }
                    drop(self.candidate.apply(CandidateEvent::Enqueuing));
                }
                Event::Suspended => self.transition(&[HoldState::Held], HoldState::Suspended)?,
                Event::Resumed => self.transition(&[HoldState::Suspended], HoldState::Held)?,
                Event::SessionEnds => {
                    self.transition(&ALIVE, HoldState::Lost(LossReason::SessionEnded))?
                }
                Event::NodeDeleted => {
                    self.transition(&ALIVE, HoldState::Lost(LossReason::NodeDeleted))?
                }
                Event::Close if !self.closed => {
                    self.closed = true;
                    if let Some(released) = self.candidate.apply(CandidateEvent::Closed(None))
                        && !released.state().is_final()
                    {
                        released.state.set(HoldState::Released);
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
        let mut model = Model::replay(events).expect("it was possible");
        let state = model.candidate.state();
        if model.closed {
            assert_eq!(state, LeaderState::Closed, "{events:?}");
        }
        if let Some(token) = active_token(state) {
            let term = model.term.as_ref().expect("a term");
            assert!(
                term.token() == token && !term.state().is_final(),
                "{events:?}"
            );
        }
        while model.poll_subscriber() {
            assert!(model.received.len() < 100, "{events:?}");
        }
        // Whoever has heard everything knows the present state.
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
                "{events:?}: a term ended without a word: {pair:?}"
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
    fn curator_3_leadership_won_after_close_is_released() {
        let mut candidate = CandidateState::Enqueuing;
        assert!(candidate.apply(CandidateEvent::Closed(None)).is_none());
        let late = FakeTerm {
            number: 1,
            state: Rc::new(Cell::new(HoldState::Held)),
        };
        assert!(candidate.apply(CandidateEvent::Elected(late)).is_some());
        assert_eq!(candidate.state(), LeaderState::Closed);
    }
}
