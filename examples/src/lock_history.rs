//! Checks a recorded lock history for violations of mutual exclusion, fairness and fencing.
//!
//! Events must be recorded by a single process, in the order they were observed. The checker
//! performs no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// An event in the lock history, such as a client acquiring or releasing the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The contender joined the queue.
    Queued,
    /// The contender stopped waiting.
    Cancelled,
    /// The contender acquired the lock.
    Granted {
        /// The fencing token that the contender received with the lock.
        token: u64,
    },
    /// The holder is about to release the lock.
    Released,
    /// The holder's node is about to be removed, so another contender may acquire the lock.
    Evicted,
    /// The holder was notified that it lost the lock.
    LossNotified,
    /// The contender attempted a write to the protected resource.
    Wrote {
        /// The fencing token sent with the write.
        token: u64,
        /// Whether the resource accepted the write.
        accepted: bool,
    },
}

/// The lock events recorded during a run, in the order they were observed.
#[derive(Clone, Debug, Default)]
pub struct History {
    events: Vec<(&'static str, Event)>,
}

/// A violation of the lock's guarantees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// Two contenders held the lock at once.
    TwoHolders {
        /// The contender that already held the lock.
        holder: &'static str,
        /// The contender that acquired the lock while it was still held.
        intruder: &'static str,
    },
    /// A contender acquired the lock ahead of its turn.
    OutOfTurn {
        /// The contender that acquired the lock.
        granted: &'static str,
        /// The contender at the head of the queue, which should have acquired the lock.
        expected: Option<&'static str>,
    },
    /// The lock was granted with a fencing token that was less than or equal to an earlier token.
    TokenNotGreater {
        /// The contender that acquired the lock.
        granted: &'static str,
        /// The highest fencing token issued previously.
        before: u64,
        /// The new token.
        token: u64,
    },
    /// The resource accepted a write with a stale token.
    StaleWrite {
        /// The former lock holder that performed the write.
        writer: &'static str,
        /// The stale token.
        token: u64,
    },
    /// A holder was evicted, but was never notified that it lost the lock.
    LossNotReported {
        /// The contender that lost the lock.
        holder: &'static str,
    },
    /// At the end of the run, a contender was still holding the lock or waiting for it.
    Unfinished {
        /// The contender's name.
        contender: &'static str,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TwoHolders { holder, intruder } => {
                write!(f, "{intruder} acquired the lock while {holder} held it")
            }
            Self::OutOfTurn { granted, expected } => match expected {
                Some(expected) => write!(f, "{granted} acquired the lock ahead of {expected}"),
                None => write!(f, "{granted} acquired the lock without queuing"),
            },
            Self::TokenNotGreater {
                granted,
                before,
                token,
            } => write!(
                f,
                "{granted}'s fencing token {token} is not greater than the earlier token {before}"
            ),
            Self::StaleWrite { writer, token } => {
                write!(
                    f,
                    "a write by {writer} with stale token {token} was accepted"
                )
            }
            Self::LossNotReported { holder } => {
                write!(f, "{holder} was not notified that it lost the lock")
            }
            Self::Unfinished { contender } => {
                write!(
                    f,
                    "{contender} was still waiting for the lock or holding it when the run ended"
                )
            }
        }
    }
}

impl History {
    /// Appends an event.
    pub fn push(&mut self, name: &'static str, event: Event) {
        self.events.push((name, event));
    }

    /// Returns the number of times the lock was granted.
    pub fn grants(&self) -> usize {
        let granted = |event: &Event| matches!(event, Event::Granted { .. });
        self.events
            .iter()
            .filter(|(_, event)| granted(event))
            .count()
    }

    /// Returns all violations in the history.
    ///
    /// Once a contender is evicted, it no longer counts as the lock holder. However, it
    /// may keep writing until it learns that it lost the lock. Those writes are violations only if
    /// the resource accepts a stale fencing token.
    pub fn violations(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        let mut queue: VecDeque<&'static str> = VecDeque::new();
        let mut holder: Option<&'static str> = None;
        let mut unnotified: BTreeMap<&'static str, ()> = BTreeMap::new();
        let mut highest = None;
        for &(name, event) in &self.events {
            match event {
                Event::Queued => queue.push_back(name),
                Event::Cancelled => queue.retain(|waiting| *waiting != name),
                Event::Granted { token } => {
                    if let Some(holder) = holder {
                        violations.push(Violation::TwoHolders {
                            holder,
                            intruder: name,
                        });
                    }
                    if queue.front() == Some(&name) {
                        queue.pop_front();
                    } else {
                        let expected = queue.front().copied();
                        violations.push(Violation::OutOfTurn {
                            granted: name,
                            expected,
                        });
                        queue.retain(|waiting| *waiting != name);
                    }
                    match highest {
                        Some(before) if before >= token => {
                            violations.push(Violation::TokenNotGreater {
                                granted: name,
                                before,
                                token,
                            });
                        }
                        _ => highest = Some(token),
                    }
                    holder = Some(name);
                }
                Event::Released => holder = holder.filter(|holder| *holder != name),
                Event::Evicted => {
                    if holder == Some(name) {
                        unnotified.insert(name, ());
                        holder = None;
                    }
                }
                Event::LossNotified => {
                    unnotified.remove(name);
                }
                Event::Wrote { token, accepted } => {
                    if accepted && highest.is_some_and(|highest| token < highest) {
                        violations.push(Violation::StaleWrite {
                            writer: name,
                            token,
                        });
                    }
                }
            }
        }
        violations.extend(
            unnotified
                .into_keys()
                .map(|holder| Violation::LossNotReported { holder }),
        );
        let unfinished = queue.into_iter().chain(holder);
        violations.extend(unfinished.map(|contender| Violation::Unfinished { contender }));
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::Event::{Cancelled, Evicted, LossNotified, Queued, Released};
    use super::*;

    fn granted(token: u64) -> Event {
        Event::Granted { token }
    }

    fn violations(events: &[(&'static str, Event)]) -> Vec<Violation> {
        let events = events.to_vec();
        History { events }.violations()
    }

    #[test]
    fn fifo_history_has_no_violations() {
        let history = [
            ("a", Queued),
            ("a", granted(1)),
            ("b", Queued),
            ("c", Queued),
            ("d", Queued),
            ("c", Cancelled),
            ("a", Released),
            ("b", granted(2)),
            ("b", Evicted),
            ("d", granted(3)),
            (
                "b",
                Event::Wrote {
                    token: 2,
                    accepted: false,
                },
            ),
            ("b", LossNotified),
            ("d", Released),
        ];
        assert_eq!(violations(&history), []);
        let events = history.to_vec();
        assert_eq!(History { events }.grants(), 3);
    }

    #[test]
    fn each_kind_of_violation_is_detected() {
        let two = [
            ("a", Queued),
            ("b", Queued),
            ("a", granted(1)),
            ("b", granted(2)),
            ("b", Released),
        ];
        assert_eq!(
            violations(&two),
            [Violation::TwoHolders {
                holder: "a",
                intruder: "b"
            }]
        );
        let turn = [
            ("a", Queued),
            ("b", Queued),
            ("b", granted(1)),
            ("b", Released),
            ("a", granted(2)),
            ("a", Released),
        ];
        assert_eq!(
            violations(&turn),
            [Violation::OutOfTurn {
                granted: "b",
                expected: Some("a")
            }]
        );
        let token = [
            ("a", Queued),
            ("a", granted(2)),
            ("a", Released),
            ("b", Queued),
            ("b", granted(2)),
            ("b", Released),
        ];
        assert_eq!(
            violations(&token),
            [Violation::TokenNotGreater {
                granted: "b",
                before: 2,
                token: 2
            }]
        );
        let stale = Event::Wrote {
            token: 1,
            accepted: true,
        };
        let stale_write = [
            ("a", Queued),
            ("a", granted(1)),
            ("a", Evicted),
            ("b", Queued),
            ("b", granted(2)),
            ("a", stale),
        ];
        assert_eq!(
            violations(&stale_write),
            [
                Violation::StaleWrite {
                    writer: "a",
                    token: 1
                },
                Violation::LossNotReported { holder: "a" },
                Violation::Unfinished { contender: "b" },
            ]
        );
    }

    #[test]
    fn violation_message_names_both_holders() {
        let violation = Violation::TwoHolders {
            holder: "a",
            intruder: "b",
        };
        assert_eq!(violation.to_string(), "b acquired the lock while a held it");
    }
}
