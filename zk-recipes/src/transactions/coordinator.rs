//! `TransactionCoordinator`: begins transactions, and learns what was decided.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;
use zk_client::protected::random_id;
use zk_client::{Client, IntoData, IntoPath, ZPath};

use super::record::{MAX_TIMEOUT, Record, TransactionDecision, Vote};
use super::rules::Event;
use super::store::{TransactionKey, TransactionStore};
use crate::error::{Error, ErrorKind};
use crate::kit::children::read_children;
use crate::kit::wait_until;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Lets several services make their changes together, or not at all: two-phase commit.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # use zk_recipes::{TransactionParticipant, TransactionTask};
/// # for name in ["orders", "stock"] {
/// #     let mut participant = TransactionParticipant::start(&client, "/shop", name)?;
/// #     tokio::spawn(async move {
/// #         while let Some(Ok(task)) = participant.next().await {
/// #             match task {
/// #                 TransactionTask::Vote(vote) => vote.yes().await.unwrap(),
/// #                 TransactionTask::Apply(decided) => decided.wait_applied().await.unwrap(),
/// #             }
/// #         }
/// #     });
/// # }
/// use zk_recipes::TransactionCoordinator;
///
/// let coordinator = TransactionCoordinator::new(&client, "/shop")?;
/// let order = coordinator
///     .begin("order-17")
///     .participant("orders", "ada buys 3 apples")
///     .participant("stock", "3 apples")
///     .start()
///     .await?;
/// let decision = order.decision().await?;
/// println!("order 17 is {decision}"); // note it where it outlives this process
/// order.finish().await?;
/// # assert!(decision.is_committed());
/// # Ok(()) }
/// ```
///
/// The participants are told the decision, whatever becomes of the coordinator; see
/// [`TransactionParticipant`](crate::TransactionParticipant) for what they have to do. After a restart [`unfinished`](Self::unfinished) has all
/// transactions that were not [finished](Transaction::finish), decided or not.
///
/// A path is for one coordinating process at a time: let replicas elect a leader, or give each a path of its own. The latest one counts, and an
/// earlier one cannot begin anything any more. The participants need all permissions on the nodes, which get the access list of this client.
///
/// Coordinators are fenced by the version of `<path>/transactions`. Deleting that node restarts the
/// version and can let a replaced coordinator begin transactions again, so stop them all first.
#[derive(Clone, Debug)]
#[doc(alias = "two-phase commit")]
pub struct TransactionCoordinator {
    store: TransactionStore,
    term: Term,
}

/// See [`TransactionStore::start_term`]. `None` before the first question, and when somebody has deleted the list.
type Term = Arc<Mutex<Option<i32>>>;

/// A transaction being described. From [`TransactionCoordinator::begin`].
#[derive(Clone, Debug)]
#[must_use = "nothing begins before start()"]
pub struct TransactionBuilder {
    store: TransactionStore,
    term: Term,
    id: String,
    timeout: Duration,
    participants: Vec<(String, Bytes)>,
}

/// A transaction, as its coordinator has it. Dropping it changes nothing.
#[derive(Clone, Debug)]
pub struct Transaction {
    store: TransactionStore,
    key: TransactionKey,
    participants: Vec<String>,
    /// When the time limit is over; `None` beyond what a clock can show.
    deadline: Option<Instant>,
}

impl TransactionCoordinator {
    /// Transactions below this path. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            store: TransactionStore::new(client, &path.into_path())?,
            term: Term::default(),
        })
    }

    /// The path.
    pub fn path(&self) -> ZPath<'_> {
        self.store.path()
    }

    /// Describes a transaction. The id is the caller's, the number of an order for example, so that it can be found after a restart. Each
    /// transaction needs a new one.
    pub fn begin(&self, id: &str) -> TransactionBuilder {
        TransactionBuilder {
            store: self.store.clone(),
            term: Arc::clone(&self.term),
            id: id.to_owned(),
            timeout: DEFAULT_TIMEOUT,
            participants: Vec::new(),
        }
    }

    /// The transaction with this id; `None` if it was never begun, or is finished. Then nothing that an earlier process has sent can begin it
    /// later. Waits for as long as there is no connection.
    ///
    /// # Errors
    ///
    /// [`InvalidTransaction`](ErrorKind::InvalidTransaction): the node holds something else; [`Closed`](ErrorKind::Closed);
    /// [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn resume(&self, id: &str) -> Result<Option<Transaction>, Error> {
        self.store.check_name(id)?;
        term(&self.store, &self.term).await?;
        let read = self.store.read(id).await?;
        Ok(read.map(|(record, _)| Transaction::new(&self.store, id, &record)))
    }

    /// All transactions that are not finished, by id: after a restart those to go on with. Waits for as long as there is no connection.
    ///
    /// # Errors
    ///
    /// As [`resume`](Self::resume).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn unfinished(&self) -> Result<Vec<Transaction>, Error> {
        term(&self.store, &self.term).await?;
        let records_path = self.store.records_path();
        let children = read_children(&self.store.client, records_path.as_path()).await;
        let children = children.map_err(|error| Error::from_client(&records_path, error))?;
        let transactions = children.iter().map(|(id, node)| {
            let record = self.store.parse(id, &node.data)?;
            Ok(Transaction::new(&self.store, id, &record))
        });
        transactions.collect()
    }
}

/// The term of this coordinator, which begins with the first question.
async fn term(store: &TransactionStore, term: &Term) -> Result<i32, Error> {
    let mut term = term.lock().await;
    if let Some(term) = *term {
        return Ok(term);
    }
    let new_term = store.start_term().await?;
    *term = Some(new_term);
    Ok(new_term)
}

impl TransactionBuilder {
    /// Adds a participant, with data for it alone.
    pub fn participant(mut self, name: &str, data: impl IntoData) -> Self {
        self.participants.push((name.to_owned(), data.into_data()));
        self
    }

    /// How long the participants have to vote: 30 seconds if nothing is said. Each process counts it from when it first sees the
    /// transaction.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Asks the participants to vote. Waits for as long as there is no connection.
    ///
    /// # Errors
    ///
    /// * [`TransactionExists`](ErrorKind::TransactionExists): one with this id is not finished yet.
    /// * [`NotCoordinator`](ErrorKind::NotCoordinator): a later process coordinates at this path.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument): there is no participant, or one of them twice.
    /// * [`BadName`](ErrorKind::BadName), [`BadPath`](ErrorKind::BadPath): the id or a participant's name cannot be the name of a node.
    /// * [`TooLarge`](ErrorKind::TooLarge): the data of all together do not fit into one request.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may have begun. [`resume`](TransactionCoordinator::resume) says so.
    pub async fn start(self) -> Result<Transaction, Error> {
        let path = self.store.record_path(&self.id);
        self.store.check_name(&self.id)?;
        let mut votes = BTreeMap::new();
        for (name, _) in &self.participants {
            self.store.check_name(name)?;
            if votes.insert(name.clone(), Vote::Pending).is_some() {
                let message = "a participant has one vote, and was named twice";
                return Err(Error::new(path, ErrorKind::InvalidArgument(message)));
            }
        }
        if votes.is_empty() {
            let message = "a transaction needs a participant";
            return Err(Error::new(path, ErrorKind::InvalidArgument(message)));
        }
        let record = Record {
            nonce: random_id(),
            timeout: self.timeout.min(MAX_TIMEOUT),
            votes,
            decision: None,
        };
        loop {
            let term = term(&self.store, &self.term).await?;
            let created = self
                .store
                .begin(&self.id, &record, &self.participants, term);
            let created = created.await;
            if matches!(created, Ok(true)) {
                break;
            }
            // A clone may have started a new term meanwhile. That is no other coordinator.
            let mut current = self.term.lock().await;
            match created {
                Ok(_) if *current == Some(term) => *current = None,
                Ok(_) => {}
                Err(error)
                    if matches!(error.kind(), ErrorKind::NotCoordinator)
                        && *current != Some(term) => {}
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
        }
    }

    /// The id that it was begun with.
    pub fn id(&self) -> &str {
        &self.key.id
    }

    /// The names of its participants.
    pub fn participants(&self) -> &[String] {
        &self.participants
    }

    /// Waits for the decision, through lost connections. When the time limit is over this is what decides to abort, if nobody else has.
    ///
    /// # Errors
    ///
    /// [`TransactionNotFound`](ErrorKind::TransactionNotFound): it was finished, or somebody has deleted its node;
    /// [`InvalidTransaction`](ErrorKind::InvalidTransaction); [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: it can be asked again.
    pub async fn decision(&self) -> Result<TransactionDecision, Error> {
        let path = self.store.record_path(&self.key.id);
        let not_found = || Error::new(&path, ErrorKind::TransactionNotFound);
        let record = zk_client::ZPathBuf::new(&*path).expect("it was read or created");
        let decided = wait_until::node(&self.store.client, record.as_path(), |node| {
            let Some(node) = node else {
                return Some(Err(not_found()));
            };
            match self.store.parse(&self.key.id, &node.data) {
                Ok(record) if record.nonce == self.key.nonce => record.to_decision().map(Ok),
                Ok(_) => Some(Err(not_found())),
                Err(error) => Some(Err(error)),
            }
        });
        let timed_out = async {
            match self.deadline {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            decided = decided => return decided.map_err(|error| Error::from_attempt(&path, error))?,
            () = timed_out => {}
        }
        let record = self.store.apply_event(&self.key, Event::Timeout).await?;
        let decided = record.and_then(|record| record.to_decision());
        decided.ok_or_else(not_found)
    }

    /// Waits until all participants have applied the decision, for as long as that takes.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn wait_applied(&self) -> Result<(), Error> {
        for name in &self.participants {
            let copy_path = self.store.copy_path(name, &self.key);
            let path = zk_client::ZPathBuf::new(&*copy_path).expect("it was created");
            wait_until::node(&self.store.client, path.as_path(), |node| {
                node.is_none().then_some(())
            })
            .await
            .map_err(|error| Error::from_attempt(copy_path, error))?;
        }
        Ok(())
    }

    /// Says that the coordinator has noted the decision, and forgets the transaction; waits for the decision if there is none yet.
    /// Participants that have not applied it are told it all the same.
    ///
    /// # Errors
    ///
    /// As [`decision`](Self::decision), but none if it was finished before.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be finished. It can be finished again.
    pub async fn finish(&self) -> Result<(), Error> {
        match self.decision().await {
            Ok(_) => self.store.delete_record(&self.key).await,
            Err(error) if matches!(error.kind(), ErrorKind::TransactionNotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
