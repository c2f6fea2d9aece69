//! `TransactionParticipant`: votes on transactions and applies their decisions.
//!
//! Each participant caches its own inbox node, whose children describe its pending transactions.
//! All tasks are derived from those children, so a restarted process resumes where the previous one
//! stopped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use tokio::task::coop;
use tokio::time::Instant;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, IntoPath, ZPathBuf};

use super::record::{AbortReason, Record, TransactionDecision};
use super::rules::{Event, ParticipantAction};
use super::store::{TransactionKey, TransactionStore};
use crate::cache::tree_cache::diff::TreeDiff;
use crate::cache::tree_cache::node::CachedNode;
use crate::cache::tree_cache::tree::Tree;
use crate::cache::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};
use crate::debug::debug_fields;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::operation::{Operation, WriteFlag};
use crate::stream::Changes;
use crate::znode::validate_path;

/// The delay before retrying the abort of a transaction whose record is invalid or inaccessible.
const ABORT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A participant in two-phase commit transactions.
///
/// This type is a stream that yields vote requests and decisions.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let coordinator = zk_recipes::two_phase_commit::TransactionCoordinator::new(&client, "/shop")?;
/// # let order = coordinator.begin("order-17").participant("stock", "3 apples").start().await?;
/// # fn reserve(id: &str, data: &[u8]) -> Result<(), String> { Ok(()) }
/// # fn sell(id: &str) {}
/// # fn release(id: &str) {}
/// use zk_recipes::two_phase_commit::{TransactionParticipant, TransactionTask};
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
/// is being polled. A transaction whose nodes are invalid or unreadable does not affect the others.
///
/// If the client may not read `<path>/participants/<name>`, the stream yields the error and retries
/// with backoff. It ends after reporting that the client is closed.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct TransactionParticipant {
    items: Changes<Result<TransactionTask, Error>>,
}

impl TransactionParticipant {
    /// Waits for the next task. Returns `None` once the stream has ended.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No item is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<TransactionTask, Error>> {
        futures_util::StreamExt::next(self).await
    }
}

impl Stream for TransactionParticipant {
    type Item = Result<TransactionTask, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.items).poll_next(cx)
    }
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
#[derive(Clone)]
#[must_use = "the transaction is blocked until this participant votes or the timeout expires"]
pub struct VoteRequest {
    participation: Participation,
}

debug_fields!(VoteRequest, |request| { id: request.id() });

/// A transaction that has been committed or aborted. The participant must now apply that decision.
///
/// The decision is delivered again after a restart unless it was [marked as
/// applied](Self::mark_applied).
#[derive(Clone)]
#[must_use = "the decision stays pending until `mark_applied` is called"]
pub struct DecidedTransaction {
    participation: Participation,
    decision: TransactionDecision,
}

debug_fields!(DecidedTransaction, |transaction| {
    id: transaction.id(),
    decision: transaction.decision
});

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
        let inbox = validate_path(&store.inbox_path(name))?;
        let source = Source::Unstarted {
            store,
            name: name.to_owned(),
            inbox: inbox.clone(),
        };
        Ok(Self {
            items: Changes::retrying(client, inbox.as_path(), source, next_task),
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
    /// * [`ConflictingVote`](crate::error::TransactionError::ConflictingVote) if another process
    ///   has already voted yes on behalf of this participant. Only [`no`](Self::no) returns this
    ///   error.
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
        let path = store.record_path(&key.id);
        Operation::staged_write(&store.user_client, path, |flag| async move {
            let vote = Event::Vote {
                participant: name,
                abort_reason: abort_reason.as_deref(),
            };
            store.apply_event(key, vote, &flag).await.map(drop)
        })
        .idempotent()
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
        .idempotent()
    }
}

/// The state of a participant's task stream.
enum Source {
    Unstarted {
        store: TransactionStore,
        name: String,
        inbox: ZPathBuf,
    },
    Running(Box<Inbox>),
}

async fn next_task(source: Source) -> (Result<TransactionTask, Error>, Source) {
    let mut inbox = match source {
        Source::Unstarted { store, name, inbox } => Box::new(Inbox::start(store, name, inbox)),
        Source::Running(inbox) => inbox,
    };
    (inbox.next().await, Source::Running(inbox))
}

/// A participant's cached inbox, and the voting deadlines of the transactions in it.
struct Inbox {
    store: TransactionStore,
    name: String,
    _cache: TreeCache,
    watcher: TreeCacheWatcher,
    /// The last snapshot of the cache.
    seen: Tree,
    /// When that snapshot was taken.
    seen_at: Instant,
    /// The new and changed nodes in that snapshot that have not been handled yet, oldest first.
    unhandled: VecDeque<CachedNode>,
    /// The undecided transactions, keyed by node name.
    undecided: BTreeMap<String, UndecidedTransaction>,
    /// The deadline and node name of each undecided transaction that has a deadline.
    deadlines: BTreeSet<(Instant, String)>,
}

struct UndecidedTransaction {
    participation: Participation,
    /// The voting deadline, or `None` if the timeout has already been handled or the deadline would
    /// overflow `Instant`.
    deadline: Option<Instant>,
}

impl Inbox {
    fn start(store: TransactionStore, name: String, path: ZPathBuf) -> Self {
        let seen = Tree::new(path.as_path());
        let seen_at = Instant::now();
        let scope = CacheScope {
            path,
            max_depth: 1,
            cache_data: true,
            keep_replaced: false,
            poll_missing_root: false,
            mark_unreadable: false,
        };
        let cache = TreeCache::start(&store.user_client, scope);
        Self {
            store,
            name,
            watcher: cache.watcher().clone(),
            _cache: cache,
            seen,
            seen_at,
            unhandled: VecDeque::new(),
            undecided: BTreeMap::new(),
            deadlines: BTreeSet::new(),
        }
    }

    async fn next(&mut self) -> Result<TransactionTask, Error> {
        loop {
            coop::consume_budget().await;
            if self.unhandled.is_empty() {
                self.refresh();
            }
            let task = match self.unhandled.pop_front() {
                Some(node) => self.on_node_changed(&node),
                None => self.wait().await?,
            };
            if let Some(task) = task {
                return Ok(task);
            }
        }
    }

    /// Queues the nodes that have changed since the last snapshot.
    fn refresh(&mut self) {
        let snapshot = self.watcher.snapshot();
        // The cache loads nodes in name order, so a partial load would reorder the transactions.
        if !snapshot.is_live {
            return;
        }
        let mut nodes = Vec::new();
        for change in TreeDiff::between(&self.seen, &snapshot.tree) {
            match change {
                (Some(old), None) => {
                    self.forget(old.name());
                }
                (_, new) => nodes.extend(new.filter(|node| node.path() != *self.watcher.path())),
            }
        }
        self.seen_at = Instant::now();
        self.seen = snapshot.tree;
        nodes.sort_by_cached_key(|node| node.stat().czxid);
        self.unhandled = nodes.into();
    }

    /// Waits until the cache changes or a deadline passes. Returns the task that a timeout caused,
    /// if any.
    async fn wait(&mut self) -> Result<Option<TransactionTask>, Error> {
        if let CacheState::Refused(error) = self.watcher.state() {
            return Err(error);
        }
        let timed_out = async {
            let Some((deadline, node)) = self.deadlines.first() else {
                return std::future::pending().await;
            };
            tokio::time::sleep_until(*deadline).await;
            node.clone()
        };
        let node = tokio::select! {
            biased;
            node = timed_out => node,
            is_running = self.watcher.changed() => {
                return if is_running { Ok(None) } else { Err(self.watcher.closed_error()) };
            }
        };
        self.set_deadline(&node, None);
        match self.on_timeout(&node).await {
            Err(error) if !error.is_final() => {
                let context = "failed to abort a transaction after its timeout; retrying";
                self.store.client.report_background_error(context, error);
                self.set_deadline(&node, Some(Instant::now() + ABORT_RETRY_DELAY));
                Ok(None)
            }
            result => result,
        }
    }

    fn set_deadline(&mut self, node: &str, deadline: Option<Instant>) {
        let Some(transaction) = self.undecided.get_mut(node) else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut transaction.deadline, deadline) {
            self.deadlines.remove(&(old, node.to_owned()));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, node.to_owned()));
        }
    }

    /// Stops tracking a transaction, and returns it if it was undecided.
    fn forget(&mut self, node: &str) -> Option<Participation> {
        self.set_deadline(node, None);
        Some(self.undecided.remove(node)?.participation)
    }

    /// Returns the task that a new or changed node requires, if any.
    fn on_node_changed(&mut self, node: &CachedNode) -> Option<TransactionTask> {
        let name = node.name();
        let record = Record::parse(&Bytes::copy_from_slice(node.data()));
        let Some((key, (record, data))) = TransactionStore::parse_key(name).zip(record) else {
            // This participant will not vote, so the transaction aborts on timeout.
            tracing::warn!(
                path = %node.path(),
                "skipping a node in the participant's inbox: invalid or unsupported transaction \
                 record"
            );
            return None;
        };
        let participation = Participation {
            store: self.store.clone(),
            name: self.name.clone(),
            key,
            data,
        };
        if let Some(decision) = record.to_decision() {
            self.forget(name);
            return Some(TransactionTask::Apply(DecidedTransaction {
                participation,
                decision,
            }));
        }
        if self.undecided.contains_key(name) {
            return None;
        }
        let transaction = UndecidedTransaction {
            participation: participation.clone(),
            deadline: None,
        };
        self.undecided.insert(name.to_owned(), transaction);
        self.set_deadline(name, self.seen_at.checked_add(record.timeout));
        let must_vote = record.next_action(&self.name) == ParticipantAction::Vote;
        must_vote.then_some(TransactionTask::Vote(VoteRequest { participation }))
    }

    /// Aborts a transaction whose timeout has expired, unless it is already decided.
    async fn on_timeout(&mut self, node: &str) -> Result<Option<TransactionTask>, Error> {
        let Some(transaction) = self.undecided.get(node) else {
            return Ok(None);
        };
        let key = &transaction.participation.key;
        let flag = WriteFlag::default();
        let record = self.store.apply_event(key, Event::Timeout, &flag).await?;
        if record.is_some() {
            // The decision was also written to this participant's copy, so the watch will deliver
            // it.
            return Ok(None);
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
        if !is_undecided {
            return Ok(None);
        }
        Ok(self.forget(node).map(|participation| {
            let decision = TransactionDecision::Aborted(AbortReason::NodeDeleted);
            TransactionTask::Apply(DecidedTransaction {
                participation,
                decision,
            })
        }))
    }
}
