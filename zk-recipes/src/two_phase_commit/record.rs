//! The human-readable text format of transaction nodes.
//!
//! ```text
//! two-phase commit 1
//! mark 0b8e8a3c-62f6-4a8c-9f0e-0b7c5c0f7f0e
//! time limit 30000 ms
//! yes orders
//! no stock
//! abort: 2 apples are left
//! ```
//!
//! The first line gives the format version. The `mark` line holds the nonce, and the `time limit`
//! line holds the voting timeout. These are followed by one line per participant, which starts with
//! `asked` (no vote yet), `yes` or `no`.
//!
//! Once the transaction is decided, a final line holds the decision:
//!
//! * `commit` if all participants voted yes.
//! * `abort: <reason>` if a participant voted no.
//! * `abort` if the transaction timed out.
//!
//! In a participant's copy, the record is followed by an empty line and that participant's data.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

/// The longest timeout that the format can represent.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_millis(u64::MAX);

const HEADER: &str = "two-phase commit 1";
const DATA_SEPARATOR: &[u8] = b"\n\n";

/// The maximum length of an abort reason. Longer reasons are truncated.
pub(super) const MAX_REASON_BYTES: usize = 500;

/// The outcome of a transaction, which is the same for all participants.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum TransactionDecision {
    /// All participants voted yes. Each participant must now commit its change.
    Committed,
    /// The transaction was aborted. Each participant must roll back any change that it prepared.
    Aborted(AbortReason),
}

/// The reason a transaction aborted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum AbortReason {
    /// A participant voted no.
    #[non_exhaustive]
    VotedNo {
        /// The name of the participant that voted no.
        participant: String,
        /// The reason that the participant gave.
        reason: String,
    },
    /// The timeout expired before all participants had voted.
    #[non_exhaustive]
    TimedOut {
        /// The names of the participants that had not voted.
        participants: Vec<String>,
    },
    /// The transaction's node was deleted before a decision was reached.
    NodeDeleted,
}

impl TransactionDecision {
    /// Returns `true` if the transaction committed.
    pub fn is_committed(&self) -> bool {
        *self == Self::Committed
    }
}

impl fmt::Display for TransactionDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Committed => write!(f, "committed"),
            Self::Aborted(reason) => write!(f, "aborted: {reason}"),
        }
    }
}

impl fmt::Display for AbortReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::VotedNo {
                participant,
                reason,
            } => write!(f, "{participant} voted no: {reason}"),
            Self::TimedOut { participants } => {
                write!(
                    f,
                    "timed out waiting for votes from {}",
                    participants.join(", ")
                )
            }
            Self::NodeDeleted => write!(
                f,
                "the transaction node was deleted before a decision was reached"
            ),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Vote {
    Pending,
    Yes,
    No,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Decision {
    Commit,
    /// The transaction was aborted. Contains the participant's reason for voting no, or `None` if
    /// the transaction timed out.
    Abort(Option<String>),
}

/// The stored state of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Record {
    /// A random value that distinguishes this transaction from earlier ones with the same id.
    pub(super) nonce: Uuid,
    pub(super) timeout: Duration,
    /// The votes, keyed by participant name. A vote never changes once cast.
    pub(super) votes: BTreeMap<String, Vote>,
    /// The decision, or `None` while the transaction is undecided. Once set, it never changes and
    /// no further votes are accepted.
    pub(super) decision: Option<Decision>,
}

impl Record {
    /// Splits a node's data into the record's text and the participant data.
    pub(super) fn split(data: &Bytes) -> (&[u8], Bytes) {
        let mut windows = data.windows(DATA_SEPARATOR.len());
        match windows.position(|bytes| bytes == DATA_SEPARATOR) {
            Some(end) => (&data[..end], data.slice(end + DATA_SEPARATOR.len()..)),
            None => (data, Bytes::new()),
        }
    }

    /// Parses a node's data. Returns the record and any participant data that follows the record.
    pub(super) fn parse(data: &Bytes) -> Option<(Self, Bytes)> {
        let (text, rest) = Self::split(data);
        let mut lines = std::str::from_utf8(text).ok()?.lines();
        if lines.next()? != HEADER {
            return None;
        }
        let nonce = lines.next()?.strip_prefix("mark ")?.parse().ok()?;
        let timeout = lines.next()?.strip_prefix("time limit ")?;
        let timeout = timeout.strip_suffix(" ms")?.parse().ok()?;
        let mut votes = BTreeMap::new();
        let mut decision = None;
        for line in lines {
            if decision.is_some() {
                return None;
            }
            let (keyword, name) = line.split_once(' ').unwrap_or((line, ""));
            let vote = match keyword {
                "asked" => Vote::Pending,
                "yes" => Vote::Yes,
                "no" => Vote::No,
                _ => {
                    decision = Some(match (keyword, name) {
                        ("commit", "") => Decision::Commit,
                        ("abort", "") => Decision::Abort(None),
                        ("abort:", reason) => Decision::Abort(Some(reason.to_owned())),
                        _ => return None,
                    });
                    continue;
                }
            };
            votes.insert(name.to_owned(), vote);
        }
        let timeout = Duration::from_millis(timeout);
        let record = Self {
            nonce,
            timeout,
            votes,
            decision,
        };
        Some((record, rest))
    }

    /// Returns a function that encodes the record, followed by a participant's data.
    pub(super) fn encoder(&self) -> impl Fn(&[u8]) -> Bytes + use<> {
        let text = self.to_string();
        move |data| [text.as_bytes(), b"\n", data].concat().into()
    }

    /// Returns the decision as a [`TransactionDecision`], or `None` if the transaction is
    /// undecided.
    pub(super) fn to_decision(&self) -> Option<TransactionDecision> {
        let voters = |vote| {
            let votes = self.votes.iter().filter(move |(_, cast)| **cast == vote);
            votes.map(|(name, _)| name.clone())
        };
        Some(match self.decision.as_ref()? {
            Decision::Commit => TransactionDecision::Committed,
            Decision::Abort(Some(reason)) => TransactionDecision::Aborted(AbortReason::VotedNo {
                participant: voters(Vote::No).collect(),
                reason: reason.clone(),
            }),
            Decision::Abort(None) => TransactionDecision::Aborted(AbortReason::TimedOut {
                participants: voters(Vote::Pending).collect(),
            }),
        })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        writeln!(f, "mark {}", self.nonce)?;
        writeln!(f, "time limit {} ms", self.timeout.as_millis())?;
        for (name, vote) in &self.votes {
            let vote = match vote {
                Vote::Pending => "asked",
                Vote::Yes => "yes",
                Vote::No => "no",
            };
            writeln!(f, "{vote} {name}")?;
        }
        match &self.decision {
            None => Ok(()),
            Some(Decision::Commit) => writeln!(f, "commit"),
            Some(Decision::Abort(None)) => writeln!(f, "abort"),
            Some(Decision::Abort(Some(reason))) => writeln!(f, "abort: {reason}"),
        }
    }
}

/// Flattens `reason` to a single line and truncates it to `MAX_REASON_BYTES`.
pub(super) fn sanitize_reason(reason: &str) -> String {
    let mut line = String::new();
    for segment in reason.split(char::is_control) {
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(segment);
    }
    let fits = |end: &usize| line.is_char_boundary(*end);
    let end = (0..=MAX_REASON_BYTES).rev().find(fits);
    line.truncate(end.unwrap_or_default());
    line
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    fn records() -> impl Strategy<Value = Record> {
        let vote = prop_oneof![Just(Vote::Pending), Just(Vote::Yes), Just(Vote::No)];
        let decision = prop_oneof![
            Just(Decision::Commit),
            Just(Decision::Abort(None)),
            any::<String>().prop_map(|reason| Decision::Abort(Some(sanitize_reason(&reason)))),
        ];
        (
            any::<u128>(),
            any::<u32>(),
            btree_map("[a-z0-9][a-z :é-]{0,9}", vote, 0..4),
            proptest::option::of(decision),
        )
            .prop_map(|(nonce, timeout, votes, decision)| Record {
                nonce: Uuid::from_u128(nonce),
                timeout: Duration::from_millis(timeout.into()),
                votes,
                decision,
            })
    }

    proptest! {
        #[test]
        fn record_round_trips_with_and_without_data(record in records(), data: Vec<u8>) {
            let bare = Bytes::from(record.to_string());
            prop_assert_eq!(Record::parse(&bare), Some((record.clone(), Bytes::new())));
            let node = record.encoder()(&data);
            prop_assert_eq!(Record::parse(&node), Some((record, Bytes::from(data))));
        }

        #[test]
        fn parse_never_panics_on_arbitrary_bytes(data: Vec<u8>, record in records(), len in 0_usize..200) {
            prop_assert_eq!(Record::parse(&Bytes::from(data.clone())), None);
            let mut text = record.to_string().into_bytes();
            text.truncate(len);
            text.extend(data);
            drop(Record::parse(&Bytes::from(text)));
        }
    }

    #[test]
    fn reason_is_flattened_to_one_line_and_truncated() {
        assert_eq!(sanitize_reason("none\nleft"), "none left");
        let long = sanitize_reason(&"é".repeat(MAX_REASON_BYTES));
        assert_eq!(long.len(), MAX_REASON_BYTES);
    }

    #[test]
    fn record_format_matches_example_in_module_docs() {
        let source = include_str!("record.rs");
        let example: String = source
            .lines()
            .skip_while(|line| *line != "//! ```text")
            .skip(1)
            .take_while(|line| *line != "//! ```")
            .map(|line| format!("{}\n", &line[4..]))
            .collect();
        let (record, _) = Record::parse(&Bytes::from(example.clone())).unwrap();
        assert_eq!(record.to_string(), example);
        assert_eq!(
            record.to_decision().unwrap().to_string(),
            "aborted: stock voted no: 2 apples are left"
        );
    }
}
