//! `TransactionParticipant`: votes on transactions, and applies what was decided.
//!
//! Follows the list of one participant. What its nodes say is all that it goes by, so a new process goes on where the last one was.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tokio::time::Instant;
use zk_client::{Client, IntoPath, ZPathBuf};

use super::record::{AbortReason, Record, TransactionDecision};
use super::rules::{Event, ParticipantAction};
use super::store::{TransactionKey, TransactionStore};
use crate::error::{Error, ErrorKind};
use crate::kit::children::ChildrenCache;
use crate::kit::stream::{Unfold, stream};

/// What transactions need of one of their participants: a stream of votes to give, and of decisions to apply.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let coordinator = zk_recipes::TransactionCoordinator::new(&client, "/shop")?;
/// # let order = coordinator.begin("order-17").participant("stock", "3 apples").start().await?;
/// # fn reserve(id: &str, data: &[u8]) -> Result<(), String> { Ok(()) }
/// # fn sell(id: &str) {}
/// # fn release(id: &str) {}
/// use zk_recipes::{TransactionParticipant, TransactionTask};
///
/// let mut stock = TransactionParticipant::start(&client, "/shop", "stock")?;
/// while let Some(task) = stock.next().await.transpose()? {
///     match task {
///         // What is reserved is on the disk before the vote.
///         TransactionTask::Vote(vote) => match reserve(vote.id(), vote.data()) {
///             Ok(()) => vote.yes().await?,
///             Err(reason) => vote.no(&reason).await?,
///         },
///         TransactionTask::Apply(decided) => {
///             if decided.decision().is_committed() {
///                 sell(decided.id());
///             } else {
///                 release(decided.id());
///             }
///             decided.mark_applied().await?;
/// #           break;
///         }
///     }
/// }
/// # order.finish().await?;
/// # Ok(()) }
/// ```
///
/// # What a participant has to do itself
///
/// * Before it votes yes it writes down what it needs to make its change, on its disk or in its database, so that it can do so after a crash
///   and whatever happens meanwhile. A yes cannot be taken back: the others rely on it. If it is asked again after a crash, it says yes to what it
///   has prepared, because the first yes may be on its way.
/// * It applies a decision in such a way that it can be told twice: the second time changes nothing. That happens if it is killed before
///   [`mark_applied`](DecidedTransaction::mark_applied) was done. It may also be told to abort what it has never heard of, or voted no to.
/// * It comes back. What it has prepared stays so until then, and the others do not wait for it. A participant that is given up for good leaves
///   one node for each transaction below `<path>/participants/<name>`, which an operator may delete.
///
/// A process that starts again gets all that is open: what it was asked and has not voted on, and what is decided and was not said to be applied.
/// What it has voted on comes with the decision. Only one process at a time may be a participant: let replicas elect one.
///
/// Whoever works on several tasks at a time has to end with the preparation of a transaction before he applies its decision: it can be
/// aborted meanwhile.
///
/// The stream has to be asked for the next task for its clock to run: then it aborts a transaction on which others have not voted in time.
/// An error is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct TransactionParticipant {
    items: Unfold<Option<TaskSource>, Result<TransactionTask, Error>>,
}

stream! {
    /// What is to be done next, or why there is nothing more; `None` after that.
    TransactionParticipant, Result<TransactionTask, Error>
}

/// What a participant has to do. From [`TransactionParticipant::next`].
#[derive(Clone, Debug)]
pub enum TransactionTask {
    /// Prepare a change, and vote.
    Vote(VoteRequest),
    /// Make the change, or undo what was prepared.
    Apply(DecidedTransaction),
}

/// A transaction on which a participant is to vote. Without its vote the transaction is aborted when its time limit is over.
#[derive(Clone, Debug)]
#[must_use = "others wait for the vote"]
pub struct VoteRequest {
    participation: Participation,
}

/// A transaction that is decided. It is told again after a restart, unless it was [applied](Self::mark_applied).
#[derive(Clone, Debug)]
#[must_use = "it stays until applied() is called"]
pub struct DecidedTransaction {
    participation: Participation,
    decision: TransactionDecision,
}

/// What a participant has in a transaction.
#[derive(Clone, Debug)]
struct Participation {
    store: TransactionStore,
    name: String,
    key: TransactionKey,
    data: Bytes,
}

impl TransactionParticipant {
    /// Takes part in the transactions of a coordinator's path, under the name that coordinators give this participant. Nothing is sent before the
    /// first task is asked for.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath), [`BadName`](ErrorKind::BadName): the path or the name is malformed.
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>, name: &str) -> Result<Self, Error> {
        let store = TransactionStore::new(client, &path.into_path())?;
        store.check_name(name)?;
        let inbox = store.inbox_path(name);
        let parsed = ZPathBuf::new(&*inbox);
        let inbox = parsed.map_err(|error| Error::new(inbox, ErrorKind::BadPath(error)))?;
        let source = TaskSource {
            listing: ChildrenCache::new(store.client.clone(), inbox),
            store,
            name: name.to_owned(),
            undecided: BTreeMap::new(),
            ready: VecDeque::new(),
        };
        Ok(Self {
            items: Unfold::new(Some(source), |source| Box::pin(next_task(source))),
        })
    }
}

impl VoteRequest {
    /// The transaction's id.
    pub fn id(&self) -> &str {
        &self.participation.key.id
    }

    /// What the coordinator has sent to this participant.
    pub fn data(&self) -> &Bytes {
        &self.participation.data
    }

    /// Says that this participant makes its change if the others make theirs. Everything it needs for that must be written down before.
    ///
    /// If the time limit is over by now, the vote comes too late. That is no error: the next task says what was decided.
    ///
    /// # Errors
    ///
    /// [`ConflictingVote`](ErrorKind::ConflictingVote): this is a no, and another process has said yes for this participant; [`Closed`](ErrorKind::Closed);
    /// [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the vote may count. The same vote can be given again.
    pub async fn yes(&self) -> Result<(), Error> {
        self.vote(None).await
    }

    /// Says that this participant cannot make its change, and why: nobody makes his. Of the reason the first 500 bytes are kept, in one line.
    ///
    /// # Errors
    ///
    /// As [`yes`](Self::yes).
    ///
    /// # Cancellation
    ///
    /// As [`yes`](Self::yes).
    pub async fn no(&self, reason: &str) -> Result<(), Error> {
        self.vote(Some(reason)).await
    }

    async fn vote(&self, abort_reason: Option<&str>) -> Result<(), Error> {
        let Participation {
            store, name, key, ..
        } = &self.participation;
        let participant = name.as_str();
        store
            .apply_event(
                key,
                Event::Vote {
                    participant,
                    abort_reason,
                },
            )
            .await
            .map(drop)
    }
}

impl DecidedTransaction {
    /// The transaction's id.
    pub fn id(&self) -> &str {
        &self.participation.key.id
    }

    /// What the coordinator has sent to this participant.
    pub fn data(&self) -> &Bytes {
        &self.participation.data
    }

    /// What was decided. All participants are told the same.
    pub fn decision(&self) -> &TransactionDecision {
        &self.decision
    }

    /// Says that this participant has done what was decided, and need not be told again.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be told again after a restart. This can be called again.
    pub async fn mark_applied(&self) -> Result<(), Error> {
        let Participation {
            store, name, key, ..
        } = &self.participation;
        store.delete(&store.copy_path(name, key)).await
    }
}

/// What a participant has told its user, and is to tell next.
#[derive(Debug)]
struct TaskSource {
    store: TransactionStore,
    name: String,
    listing: ChildrenCache,
    /// What is not decided, by the name of the node.
    undecided: BTreeMap<String, UndecidedTransaction>,
    ready: VecDeque<TransactionTask>,
}

#[derive(Debug)]
struct UndecidedTransaction {
    participation: Participation,
    /// When its time limit is over; `None` if that was noted, or is beyond what a clock can show.
    deadline: Option<Instant>,
}

async fn next_task(
    source: Option<TaskSource>,
) -> Option<(Result<TransactionTask, Error>, Option<TaskSource>)> {
    let mut source = source?;
    Some(match source.next().await {
        Ok(task) => (Ok(task), Some(source)),
        Err(error) => (Err(error), None),
    })
}

impl TaskSource {
    async fn next(&mut self) -> Result<TransactionTask, Error> {
        loop {
            if let Some(task) = self.ready.pop_front() {
                return Ok(task);
            }
            let deadlines = self.undecided.iter();
            let deadlines = deadlines
                .filter_map(|(node, transaction)| Some((transaction.deadline?, node.clone())));
            let earliest = deadlines.min();
            let timed_out = async {
                match earliest {
                    Some((deadline, node)) => {
                        tokio::time::sleep_until(deadline).await;
                        node
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                diff = self.listing.next() => {
                    let path = self.listing.path();
                    let diff = diff.map_err(|error| Error::from_attempt(path, error))?;
                    for node in diff.removed.keys() {
                        self.undecided.remove(node);
                    }
                    self.on_nodes_changed([diff.added, diff.changed].concat());
                }
                node = timed_out => self.on_timeout(&node).await?,
            }
        }
    }

    /// Sees what is to be done for these nodes, in the order in which their transactions began.
    fn on_nodes_changed(&mut self, names: Vec<String>) {
        let known: BTreeMap<_, _> = self.listing.cached().collect();
        let mut entries: Vec<_> = names
            .iter()
            .filter_map(|name| known.get_key_value(name))
            .collect();
        entries.sort_by_key(|(_, node)| node.stat.czxid);
        for (name, node) in entries {
            let (Some(key), Some((record, data))) =
                (TransactionStore::parse_key(name), Record::parse(&node.data))
            else {
                // Without a vote of this participant it is aborted.
                tracing::warn!(
                    path = %self.listing.path(), node = %name,
                    "holds no transaction that this version can read, and is left alone"
                );
                continue;
            };
            let participation = Participation {
                store: self.store.clone(),
                name: self.name.clone(),
                key,
                // Without the buffer that it was received in.
                data: Bytes::copy_from_slice(&data),
            };
            let action = record.next_action(&self.name);
            if let Some(decision) = record.to_decision() {
                self.undecided.remove(*name);
                let decided = DecidedTransaction {
                    participation,
                    decision,
                };
                self.ready.push_back(TransactionTask::Apply(decided));
            } else if !self.undecided.contains_key(*name) {
                if action == ParticipantAction::Vote {
                    let vote = VoteRequest {
                        participation: participation.clone(),
                    };
                    self.ready.push_back(TransactionTask::Vote(vote));
                }
                let deadline = Instant::now().checked_add(record.timeout);
                self.undecided.insert(
                    (*name).clone(),
                    UndecidedTransaction {
                        participation,
                        deadline,
                    },
                );
            }
        }
    }

    /// The time limit of a transaction is over: aborts it, unless it is decided.
    async fn on_timeout(&mut self, node: &str) -> Result<(), Error> {
        let Some(transaction) = self.undecided.get_mut(node) else {
            return Ok(());
        };
        let key = &transaction.participation.key;
        let record = self.store.apply_event(key, Event::Timeout).await?;
        transaction.deadline = None;
        if record.is_some() {
            // The node of this participant was written with it, and is told of as a change.
            return Ok(());
        }
        // A coordinator deletes the record only when it has a decision, which is in this node by then.
        let copy_path = self.store.copy_path(&self.name, key);
        let is_undecided = match self.store.client.get_data(&copy_path).send().await {
            Ok(node) => {
                Record::parse(&node.data).is_some_and(|(record, _)| record.decision.is_none())
            }
            Err(error) if error.is_no_node() => false,
            Err(error) => return Err(Error::from_client(copy_path, error)),
        };
        if is_undecided && let Some(transaction) = self.undecided.remove(node) {
            let decided = DecidedTransaction {
                participation: transaction.participation,
                decision: TransactionDecision::Aborted(AbortReason::NodeDeleted),
            };
            self.ready.push_back(TransactionTask::Apply(decided));
        }
        Ok(())
    }
}
