//! `TransactionCoordinator`: starts two-phase commit transactions and waits for their decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::Mutex;
use tokio::task::coop;
use tokio::time::Instant;
use zk_client::__private::protected::random_id;
use zk_client::{Client, IntoData, IntoPath, ZPath};

use super::record::{MAX_TIMEOUT, Record, TransactionDecision, Vote};
use super::rules::Event;
use super::store::{LostReplies, TransactionKey, TransactionStore};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, TransactionError};
use crate::operation::resumable::Resumable;
use crate::operation::{Operation, WriteFlag};
use crate::znode::read_readable_children;
use crate::znode::wait_until::NodeWatch;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A coordinator for two-phase commit transactions, which apply changes atomically across several
/// services.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # use zk_recipes::two_phase_commit::{TransactionParticipant, TransactionTask};
/// # for name in ["orders", "stock"] {
/// #     let mut participant = TransactionParticipant::start(&client, "/shop", name)?;
/// #     tokio::spawn(async move {
/// #         while let Some(Ok(task)) = participant.next().await {
/// #             match task {
/// #                 TransactionTask::Vote(vote) => vote.yes().await.unwrap(),
/// #                 TransactionTask::Apply(decided) => decided.mark_applied().await.unwrap(),
/// #             }
/// #         }
/// #     });
/// # }
/// use zk_recipes::two_phase_commit::TransactionCoordinator;
///
/// let coordinator = TransactionCoordinator::new(&client, "/shop")?;
/// let order = coordinator
///     .begin("order-17")
///     .participant("orders", "ada buys 3 apples")
///     .participant("stock", "3 apples")
///     .start()
///     .await?;
/// let decision = order.decision().await?;
/// println!("order 17 is {decision}"); // store the decision durably before finishing
/// order.finish().await?;
/// # assert!(decision.is_committed());
/// # Ok(()) }
/// ```
///
/// Participants receive the decision even if the coordinator crashes. See
/// [`TransactionParticipant`](crate::two_phase_commit::TransactionParticipant) for their
/// responsibilities. After a restart, [`unfinished`](Self::unfinished) returns every transaction
/// that was not [finished](Transaction::finish), whether or not it has been decided.
///
/// Only one coordinator may use a path at a time, so replicas should elect a leader or use separate
/// paths. When a new coordinator takes over a path, earlier coordinators can no longer start
/// transactions there. The transaction nodes are created with this client's ACL. That ACL must
/// grant all permissions to the participants.
///
/// The version of `<path>/transactions` is used to fence off old coordinators. Stop all
/// coordinators before deleting that node. Deleting it resets the version, which can allow an old
/// coordinator to start transactions again.
#[derive(Clone)]
#[doc(alias = "two-phase commit")]
pub struct TransactionCoordinator {
    store: TransactionStore,
    term: Term,
}

debug_fields!(TransactionCoordinator, |coordinator| { path: coordinator.path() });

/// The coordinator's term number.
///
/// A coordinator writes to `<path>/transactions` when it takes over, and uses the resulting node
/// version as its term. See [`TransactionStore::start_term`].
///
/// The term is `None` before the first request, and is reset to `None` if that node is deleted.
type Term = Arc<Mutex<Option<i32>>>;

/// A builder for a [`Transaction`], returned by [`TransactionCoordinator::begin`].
#[derive(Clone)]
#[must_use = "the transaction does not start until `start` is called"]
pub struct TransactionBuilder {
    store: TransactionStore,
    term: Term,
    id: String,
    timeout: Duration,
    participants: Vec<(String, Bytes)>,
}

debug_fields!(TransactionBuilder, |builder| {
    id: builder.id,
    timeout: builder.timeout
});

/// The coordinator's handle to a transaction.
///
/// Dropping the handle has no effect on the transaction.
#[derive(Clone)]
pub struct Transaction {
    store: TransactionStore,
    key: TransactionKey,
    participants: Vec<String>,
    /// The voting deadline, or `None` if it would overflow `Instant`.
    deadline: Option<Instant>,
    decision: Resumable<Result<TransactionDecision, Error>>,
    applied: Resumable<Result<(), Error>>,
}

debug_fields!(Transaction, |transaction| { id: transaction.id() });

impl TransactionCoordinator {
    /// Creates a coordinator for the transactions under `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            store: TransactionStore::new(client, &path.into_path())?,
            term: Term::default(),
        })
    }

    /// Returns the base path of this coordinator's transactions.
    pub fn path(&self) -> ZPath<'_> {
        self.store.path()
    }

    /// Returns a builder for a new transaction with the given id.
    ///
    /// Each transaction needs a unique id. Choose one that lets you find the transaction after a
    /// restart, such as an order number.
    pub fn begin(&self, id: &str) -> TransactionBuilder {
        TransactionBuilder {
            store: self.store.clone(),
            term: Arc::clone(&self.term),
            id: id.to_owned(),
            timeout: DEFAULT_TIMEOUT,
            participants: Vec::new(),
        }
    }

    /// Looks up an unfinished transaction by id.
    ///
    /// Returns `None` if the transaction was never started or is already finished. Once this method
    /// has returned `None`, a delayed request from an earlier coordinator can no longer start the
    /// transaction.
    ///
    /// # Errors
    ///
    /// * [`InvalidRecord`](crate::error::TransactionError::InvalidRecord) if the node does not hold
    ///   a valid transaction record.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn resume<'a>(&'a self, id: &'a str) -> Operation<'a, Option<Transaction>> {
        Operation::read(
            &self.store.user_client,
            self.store.record_path(id),
            async move {
                self.store.check_name(id)?;
                ensure_term(&self.store, &self.term).await?;
                let record = self.store.find(id).await?;
                Ok(record.map(|record| Transaction::new(&self.store, id, &record)))
            },
        )
    }

    /// Returns all unfinished transactions, ordered by id.
    ///
    /// Call this after a restart to find the transactions to resume. A record that is invalid, or
    /// that this client cannot read, is skipped with a logged warning, and the list [can be
    /// stale](crate#stale-reads). A transaction that is missing from it may therefore still exist;
    /// only [`resume`](Self::resume) proves that it does not.
    ///
    /// # Errors
    ///
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn unfinished(&self) -> Operation<'_, Vec<Transaction>> {
        let store = &self.store;
        Operation::read(&store.user_client, self.path().as_str(), async move {
            ensure_term(store, &self.term).await?;
            store.sync().await?;
            let path = store.records_path();
            let children = read_readable_children(&store.client, path.as_path()).await;
            let mut transactions = Vec::new();
            for (id, node) in children.map_err(|error| Error::from_client(&path, error))? {
                coop::consume_budget().await;
                match store.parse(&id, &node.data) {
                    Ok(record) => transactions.push(Transaction::new(store, &id, &record)),
                    Err(error) => tracing::warn!(%error, "skipping invalid transaction record"),
                }
            }
            Ok(transactions)
        })
    }
}

/// Returns the coordinator's current term, or starts a new term if there is none.
async fn ensure_term(store: &TransactionStore, term: &Term) -> Result<i32, Error> {
    let mut term = term.lock().await;
    if let Some(term) = *term {
        return Ok(term);
    }
    let new_term = store.start_term().await?;
    *term = Some(new_term);
    Ok(new_term)
}

impl TransactionBuilder {
    /// Adds a participant, along with data that is delivered only to that participant.
    pub fn participant(mut self, name: &str, data: impl IntoData) -> Self {
        self.participants.push((name.to_owned(), data.into_data()));
        self
    }

    /// Sets how long the participants have to vote. Defaults to 30 seconds.
    ///
    /// Each process measures the timeout from when it first sees the transaction.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Starts the transaction and requests a vote from each participant.
    ///
    /// # Errors
    ///
    /// * [`Exists`](crate::error::TransactionError::Exists) if an unfinished transaction has the
    ///   same id.
    /// * [`NotCoordinator`](crate::error::TransactionError::NotCoordinator) if a newer coordinator
    ///   has taken over the path.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if there are no participants, or one was
    ///   added twice.
    /// * [`BadName`](ErrorKind::BadName) or [`BadPath`](ErrorKind::BadPath) if the id or a
    ///   participant's name is not a valid node name.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the participants' combined data does not fit into one
    ///   request.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up.
    ///
    /// If the error's [outcome](Error::outcome) is unknown, the transaction may have started, and
    /// may still commit.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the transaction may or may not have started. Use
    /// [`resume`](TransactionCoordinator::resume) to find out.
    pub fn start(self) -> Operation<'static, Transaction> {
        let client = self.store.user_client.clone();
        let path = self.store.record_path(&self.id);
        Operation::staged_write(&client, path, |flag| async move {
            let mut lost = LostReplies::default();
            let started = self.create_nodes(&flag, &mut lost).await;
            started.map_err(|error| lost.annotate(error))
        })
    }

    async fn create_nodes(
        &self,
        flag: &WriteFlag,
        lost: &mut LostReplies,
    ) -> Result<Transaction, Error> {
        let path = self.store.record_path(&self.id);
        self.store.check_name(&self.id)?;
        let mut votes = BTreeMap::new();
        for (name, _) in &self.participants {
            self.store.check_name(name)?;
            if votes.insert(name.clone(), Vote::Pending).is_some() {
                let message =
                    "duplicate participant in the transaction; add each participant only once";
                return Err(Error::new(path, ErrorKind::InvalidArgument(message)));
            }
        }
        if votes.is_empty() {
            let message = "a transaction needs at least one participant";
            return Err(Error::new(path, ErrorKind::InvalidArgument(message)));
        }
        let record = Record {
            nonce: random_id(),
            timeout: self.timeout.min(MAX_TIMEOUT),
            votes,
            decision: None,
        };
        loop {
            let term = ensure_term(&self.store, &self.term).await?;
            flag.set();
            let created = self
                .store
                .begin(&self.id, &record, &self.participants, term, lost);
            let created = created.await;
            if matches!(created, Ok(true)) {
                break;
            }
            // A clone of this coordinator may have started a new term, which makes our term stale.
            // That is not a takeover by another coordinator, so retry.
            let mut current = self.term.lock().await;
            match created {
                Ok(_) if *current == Some(term) => *current = None,
                Ok(_) => {}
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::Transaction(TransactionError::NotCoordinator)
                    ) && *current != Some(term) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Transaction::new(&self.store, &self.id, &record))
    }
}

impl Transaction {
    fn new(store: &TransactionStore, id: &str, record: &Record) -> Self {
        Self {
            store: store.clone(),
            key: TransactionKey {
                id: id.to_owned(),
                nonce: record.nonce,
            },
            participants: record.votes.keys().cloned().collect(),
            deadline: Instant::now().checked_add(record.timeout),
            decision: Resumable::default(),
            applied: Resumable::default(),
        }
    }

    /// Returns the transaction's id.
    pub fn id(&self) -> &str {
        &self.key.id
    }

    /// Returns the names of the transaction's participants.
    pub fn participants(&self) -> &[String] {
        &self.participants
    }

    /// Waits for the transaction to commit or abort, and returns the decision.
    ///
    /// A connection loss does not interrupt the wait. If the transaction is still undecided when
    /// the timeout expires, this method aborts it.
    ///
    /// # Errors
    ///
    /// * [`NotFound`](crate::error::TransactionError::NotFound) if the transaction was already
    ///   finished or its node was deleted.
    /// * [`InvalidRecord`](crate::error::TransactionError::InvalidRecord) if the node does not hold
    ///   a valid transaction record.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Call it again to continue waiting.
    pub async fn decision(&self) -> Result<TransactionDecision, Error> {
        self.wait_for_decision().await
    }

    fn wait_for_decision(&self) -> BoxFuture<'_, Result<TransactionDecision, Error>> {
        Box::pin(async move {
            let start = || self.decision.start(self.clone().watch_decision());
            self.decision.resume().unwrap_or_else(start).await
        })
    }

    async fn watch_decision(self) -> Result<TransactionDecision, Error> {
        coop::consume_budget().await;
        let path = self.store.record_path(&self.key.id);
        let not_found = || Error::new(&path, ErrorKind::Transaction(TransactionError::NotFound));
        let record = zk_client::ZPathBuf::new(&*path)
            .expect("the path is valid because the record was read or created");
        let mut watch = NodeWatch::default();
        let decided = watch.wait(&self.store.client, record.as_path(), |node| {
            let Some(node) = node else {
                return Some(Err(not_found()));
            };
            match self.store.parse(&self.key.id, &node.data) {
                Ok(record) if record.nonce == self.key.nonce => record.to_decision().map(Ok),
                Ok(_) => Some(Err(not_found())),
                Err(error) => Some(Err(error)),
            }
        });
        let timed_out = OptionFuture::from(self.deadline.map(tokio::time::sleep_until));
        tokio::select! {
            biased;
            decided = decided => return decided.map_err(|error| Error::from_attempt(&self.store.client, &path, error))?,
            Some(()) = timed_out => {}
        }
        let flag = WriteFlag::default();
        let record = self
            .store
            .apply_event(&self.key, Event::Timeout, &flag)
            .await?;
        let decided = record.and_then(|record| record.to_decision());
        decided.ok_or_else(not_found)
    }

    /// Waits until all participants have applied the decision.
    ///
    /// This method has no timeout.
    ///
    /// # Errors
    ///
    /// Returns [`Closed`](ErrorKind::Closed) if the client is closed, or
    /// [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Call it again to continue waiting.
    pub async fn wait_applied(&self) -> Result<(), Error> {
        self.wait_until_applied().await
    }

    fn wait_until_applied(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let start = || self.applied.start(self.clone().watch_applied());
            self.applied.resume().unwrap_or_else(start).await
        })
    }

    async fn watch_applied(self) -> Result<(), Error> {
        for name in &self.participants {
            coop::consume_budget().await;
            let copy_path = self.store.copy_path(name, &self.key);
            let path = zk_client::ZPathBuf::new(&*copy_path)
                .expect("the path is valid because the participant's node was created");
            NodeWatch::default()
                .wait(&self.store.client, path.as_path(), |node| {
                    node.is_none().then_some(())
                })
                .await
                .map_err(|error| Error::from_attempt(&self.store.client, copy_path, error))?;
        }
        Ok(())
    }

    /// Waits until the transaction is decided, then deletes the transaction's record.
    ///
    /// Call this once the coordinator has stored the decision durably. Participants that have not
    /// applied the decision yet still receive it.
    ///
    /// # Errors
    ///
    /// Same as [`decision`](Self::decision), except that finishing an already finished transaction
    /// succeeds, and that the [`Operation`] gives up during an outage.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the transaction may or may not be finished. It is safe to call
    /// this again.
    pub fn finish(&self) -> Operation<'_, ()> {
        let path = self.store.record_path(&self.key.id);
        Operation::staged_write(&self.store.user_client, path, |flag| async move {
            if let Err(error) = self.decision().await {
                return match error.kind() {
                    ErrorKind::Transaction(TransactionError::NotFound) => Ok(()),
                    _ => Err(error),
                };
            }
            flag.set();
            self.store.delete_record(&self.key).await
        })
        .idempotent()
    }
}
