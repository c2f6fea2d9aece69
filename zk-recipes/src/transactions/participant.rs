//! `TransactionParticipant`: votes on transactions and applies their decisions.
//!
//! Each participant watches its own inbox node, whose children describe its pending transactions.
//! All tasks are derived from those children, so a restarted process resumes where the previous one
//! stopped.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tokio::time::Instant;
use zk_client::{Client, IntoPath, ZPathBuf};

use super::record::{AbortReason, Record, TransactionDecision};
use super::rules::{Event, ParticipantAction};
use super::store::{TransactionKey, TransactionStore};
use crate::error::{Error, ErrorKind};
use crate::kit::cache::children::ChildrenCache;
use crate::kit::stream::{Unfold, stream};
use crate::operation::Operation;

/// A participant in two-phase commit transactions.
///
/// This type is a stream that yields vote requests and decisions.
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
///         // Persist the reservation before voting.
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
/// # Participant responsibilities
///
/// * **Persist before voting yes.** Prepare the change and store it durably, on disk or in a
///   database. The participant must be able to commit the change even after a crash, regardless of
///   what else has happened since the vote. A yes vote is final, because the other participants
///   rely on it. After a crash, the participant may be asked to vote again. If the change is
///   already prepared, vote yes, because the first vote may still be in flight.
/// * **Apply decisions idempotently.** A decision is delivered again if the process crashes before
///   [`mark_applied`](DecidedTransaction::mark_applied) completes. A participant can also receive
///   an abort for a transaction that it voted against, or one that it has never seen.
/// * **Restart after a crash.** A prepared change remains pending until the participant restarts.
///   The other participants do not wait for the restart. If a participant is shut down permanently,
///   it leaves one node per transaction under `<path>/participants/<name>`. An operator can delete
///   those nodes.
///
/// After a restart, the stream yields all outstanding tasks: vote requests that the participant has
/// not voted on, and decisions that were not marked as applied. A transaction that the participant
/// has already voted on reappears once it is decided. Only one process at a time may act as a given
/// participant, so replicas should elect a leader.
///
/// A transaction can abort while it is still being prepared. If you process tasks concurrently,
/// finish preparing a transaction before applying its decision.
///
/// The stream aborts a transaction if the voting timeout expires. It checks timeouts only while it
/// is being polled. The stream ends after yielding an error.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct TransactionParticipant {
    items: Unfold<Result<TransactionTask, Error>>,
}

stream! {
    /// Waits for the next task. Returns `None` once the stream has yielded an error.
    TransactionParticipant, Result<TransactionTask, Error>
}

/// A task for a participant, returned by [`TransactionParticipant::next`].
#[derive(Clone, Debug)]
pub enum TransactionTask {
    /// The participant must prepare its change and then vote.
    Vote(VoteRequest),
    /// The participant must commit or roll back its prepared change, depending on the decision.
    Apply(DecidedTransaction),
}

/// A request for a participant to vote on a transaction.
///
/// If the participant does not vote before the timeout, the transaction aborts.
#[derive(Clone, Debug)]
#[must_use = "the transaction is blocked until this participant votes or the timeout expires"]
pub struct VoteRequest {
    participation: Participation,
}

/// A transaction that has been committed or aborted. The participant must now apply that decision.
///
/// The decision is delivered again after a restart unless it was [marked as
/// applied](Self::mark_applied).
#[derive(Clone, Debug)]
#[must_use = "the decision stays pending until `mark_applied` is called"]
pub struct DecidedTransaction {
    participation: Participation,
    decision: TransactionDecision,
}

/// One participant's view of a transaction.
#[derive(Clone, Debug)]
struct Participation {
    store: TransactionStore,
    name: String,
    key: TransactionKey,
    data: Bytes,
}

impl TransactionParticipant {
    /// Starts a participant named `name` for the transactions under `path`.
    ///
    /// `path` and `name` must match the values that the coordinator uses. No request is sent until
    /// the stream is first polled.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) or [`BadName`](ErrorKind::BadName) if the path or
    /// the name is malformed.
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
            items: Unfold::new(Some(source), next_task),
        })
    }
}

impl VoteRequest {
    /// Returns the transaction's id.
    pub fn id(&self) -> &str {
        &self.participation.key.id
    }

    /// Returns the data that the coordinator sent to this participant.
    pub fn data(&self) -> &Bytes {
        &self.participation.data
    }

    /// Votes to commit the transaction.
    ///
    /// A yes vote is a promise to commit the change if all other participants also vote yes. Store
    /// the prepared change durably before calling this method.
    ///
    /// If the transaction has already aborted, for example because it timed out, the vote is
    /// ignored. This is not an error, and the stream delivers the decision as usual.
    ///
    /// # Errors
    ///
    /// * [`ConflictingVote`](crate::TransactionError::ConflictingVote) if another process has
    ///   already voted yes on behalf of this participant. Only [`no`](Self::no) returns this error.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up.
    ///
    /// Keep the prepared change after an error, because the vote may have been recorded. Vote
    /// again, or wait for the stream to deliver the decision.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the vote may or may not have been recorded. It is safe to cast the
    /// same vote again.
    pub fn yes(&self) -> Operation<'_, ()> {
        self.vote(None)
    }

    /// Votes no, which aborts the transaction for all participants.
    ///
    /// `reason` is flattened to a single line and truncated to 500 bytes.
    ///
    /// # Errors
    ///
    /// See [`yes`](Self::yes).
    ///
    /// # Cancellation
    ///
    /// Same as [`yes`](Self::yes).
    pub fn no(&self, reason: &str) -> Operation<'_, ()> {
        self.vote(Some(reason.to_owned()))
    }

    fn vote(&self, abort_reason: Option<String>) -> Operation<'_, ()> {
        let Participation {
            store, name, key, ..
        } = &self.participation;
        Operation::write(&store.user_client, store.record_path(&key.id), async move {
            let vote = Event::Vote {
                participant: name,
                abort_reason: abort_reason.as_deref(),
            };
            store.apply_event(key, vote).await.map(drop)
        })
    }
}

impl DecidedTransaction {
    /// Returns the transaction's id.
    pub fn id(&self) -> &str {
        &self.participation.key.id
    }

    /// Returns the data that the coordinator sent to this participant.
    pub fn data(&self) -> &Bytes {
        &self.participation.data
    }

    /// Returns the decision, which is the same for all participants.
    pub fn decision(&self) -> &TransactionDecision {
        &self.decision
    }

    /// Records that this participant has applied the decision, so that it is not delivered again.
    ///
    /// # Errors
    ///
    /// Returns [`Closed`](ErrorKind::Closed) if the client is closed, or
    /// [`Request`](ErrorKind::Request) if a request fails or the [`Operation`] gives up.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the decision may be delivered again after a restart. It is safe to
    /// call this again.
    pub fn mark_applied(&self) -> Operation<'_, ()> {
        let Participation {
            store, name, key, ..
        } = &self.participation;
        let path = store.copy_path(name, key);
        Operation::write(&store.user_client, path.clone(), async move {
            store.delete(&path).await
        })
    }
}

/// The state of a participant's task stream.
#[derive(Debug)]
struct TaskSource {
    store: TransactionStore,
    name: String,
    listing: ChildrenCache,
    /// The undecided transactions, keyed by node name.
    undecided: BTreeMap<String, UndecidedTransaction>,
    ready: VecDeque<TransactionTask>,
}

#[derive(Debug)]
struct UndecidedTransaction {
    participation: Participation,
    /// The voting deadline, or `None` if the timeout has already been handled or the deadline would
    /// overflow `Instant`.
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

    /// Queues a task for each new or changed node in the participant's inbox that requires action.
    /// Older transactions are queued first.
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
                // This participant will not vote, so the transaction aborts on timeout.
                tracing::warn!(
                    path = %self.listing.path(),
                    node = %name,
                    "skipping a node in the participant's inbox: invalid or unsupported \
                     transaction record"
                );
                continue;
            };
            let participation = Participation {
                store: self.store.clone(),
                name: self.name.clone(),
                key,
                // Copy the data so that it does not keep the receive buffer alive.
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

    /// Aborts a transaction whose timeout has expired, unless it is already decided.
    async fn on_timeout(&mut self, node: &str) -> Result<(), Error> {
        let Some(transaction) = self.undecided.get_mut(node) else {
            return Ok(());
        };
        let key = &transaction.participation.key;
        let record = self.store.apply_event(key, Event::Timeout).await?;
        transaction.deadline = None;
        if record.is_some() {
            // The decision was also written to this participant's copy, so the watch will deliver
            // it.
            return Ok(());
        }
        // The record is gone. The coordinator deletes the record only after the decision has been
        // written to this participant's copy. If the copy is still undecided, the record must have
        // been deleted externally.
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
