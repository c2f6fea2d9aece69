//! Storage for transactions, with writes that tolerate connection loss and session expiry.
//!
//! Each update is a single multi that is conditional on the record's version. After a conflict or
//! an unknown outcome, the store rereads the record to determine what is left to do.

use bytes::Bytes;
use uuid::Uuid;
use zk_client::__private::ErrorExt as _;
use zk_client::__private::{CleanupGuard, ClientExt as _};
use zk_client::{Client, CreateMode, Error as ClientError, NodeData, Outcome};
use zk_proto::{ZPath, ZPathBuf};

use super::record::{MAX_REASON_BYTES, Record};
use super::rules::{Event, Transition};
use crate::error::{Error, ErrorKind, TransactionError};
use crate::operation::WriteFlag;
use crate::session::backoff::ConflictBackoff;
use crate::session::with_unlimited_retry;
use crate::znode::batch::read_all;
use crate::znode::{MAX_DATA_BYTES, check_limit, child_path, create_if_absent, validate_path};

/// The estimated size that each node adds to a multi request, excluding the node's path and data.
/// The ACL accounts for most of this size.
const OP_OVERHEAD_BYTES: usize = 200;
/// The maximum number of attempts to start a transaction when a participant's inbox node is
/// missing.
///
/// Several attempts may be needed because inboxes are container nodes. The server can delete an
/// empty inbox right after it is re-created.
const MAX_BEGIN_ATTEMPTS: usize = 10;

/// The storage for all transactions under one path.
#[derive(Clone, Debug)]
pub(super) struct TransactionStore {
    /// A client that retries requests indefinitely while disconnected.
    pub(super) client: Client,
    /// The user's client, whose retry policy bounds one-shot operations.
    pub(super) user_client: Client,
    path: ZPathBuf,
}

/// A key that uniquely identifies a transaction.
#[derive(Clone, Debug)]
pub(super) struct TransactionKey {
    pub(super) id: String,
    /// The nonce from the transaction's [`Record`].
    pub(super) nonce: Uuid,
}

/// Remembers whether any write of an operation lost its reply, so that a later failure is not
/// reported as "not done".
#[derive(Debug, Default)]
pub(super) struct LostReplies(bool);

impl LostReplies {
    fn record(&mut self, failed_write: &ClientError) {
        self.0 |= failed_write.outcome() != Outcome::NotDone;
    }

    /// Gives `error` the outcome of the whole operation.
    pub(super) fn annotate(&self, error: Error) -> Error {
        error.with_outcome(if self.0 {
            Outcome::Unknown
        } else {
            Outcome::NotDone
        })
    }
}

impl TransactionError {
    fn at(self, path: impl Into<String>) -> Error {
        Error::new(path, ErrorKind::Transaction(self))
    }
}

impl TransactionStore {
    pub(super) fn new(client: &Client, path: &str) -> Result<Self, Error> {
        Ok(Self {
            client: with_unlimited_retry(client),
            user_client: client.clone(),
            path: validate_path(path)?,
        })
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Validates a transaction id or participant name. Returns an error if `name` is empty or
    /// contains a slash.
    pub(super) fn check_name(&self, name: &str) -> Result<(), Error> {
        if name.is_empty() || name.contains('/') {
            let kind = ErrorKind::BadName(name.to_owned());
            return Err(Error::new(self.path().as_str(), kind));
        }
        Ok(())
    }

    /// Returns the parent path of all records.
    pub(super) fn records_path(&self) -> ZPathBuf {
        let path = child_path(self.path(), "transactions");
        ZPathBuf::new(path).expect("`transactions` is a valid node name")
    }

    pub(super) fn record_path(&self, id: &str) -> String {
        child_path(self.records_path().as_path(), id)
    }

    /// Returns the path of the fence node, which protects the record from stale requests.
    ///
    /// The fence node is the record's only child. Its path contains the transaction's nonce, so a
    /// later transaction with the same id has a different fence node.
    fn fence_path(&self, key: &TransactionKey) -> String {
        format!("{}/{}", self.record_path(&key.id), key.nonce)
    }

    /// Returns the path of a participant's inbox. The inbox holds the participant's copy of each
    /// transaction record.
    pub(super) fn inbox_path(&self, participant: &str) -> String {
        child_path(self.path(), &format!("participants/{participant}"))
    }

    pub(super) fn copy_path(&self, participant: &str, key: &TransactionKey) -> String {
        format!("{}/{}.{}", self.inbox_path(participant), key.id, key.nonce)
    }

    /// Parses the name of a node in a participant's inbox. Returns `None` unless the name has the
    /// form `<id>.<nonce>`.
    pub(super) fn parse_key(name: &str) -> Option<TransactionKey> {
        let (id, nonce) = name.rsplit_once('.')?;
        Some(TransactionKey {
            id: id.to_owned(),
            nonce: nonce.parse().ok()?,
        })
    }

    /// Starts a new coordinator term, so that in-flight requests from earlier coordinators can no
    /// longer start a transaction.
    ///
    /// The term is the version of `<path>/transactions`. Unlike the inboxes, that node must not be
    /// a container, because deleting it would reset the version.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, earlier coordinators may or may not have been fenced off.
    pub(super) async fn start_term(&self) -> Result<i32, Error> {
        let path = self.records_path();
        loop {
            match self.client.set_data(&path, "").idempotent().send().await {
                Ok(stat) => return Ok(stat.version),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(Error::from_client(&path, error)),
            }
            let created = create_if_absent(self.client.create(&path, "")).await;
            created.map_err(|error| Error::from_client(&path, error))?;
        }
    }

    /// Atomically creates all nodes of a transaction, provided that `term` is still current.
    ///
    /// Returns `false` if `<path>/transactions` was deleted, in which case the caller must start a
    /// new term.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, either all of the nodes are created or none.
    pub(super) async fn begin(
        &self,
        id: &str,
        record: &Record,
        participants: &[(String, Bytes)],
        term: i32,
        lost: &mut LostReplies,
    ) -> Result<bool, Error> {
        let key = TransactionKey {
            id: id.to_owned(),
            nonce: record.nonce,
        };
        let record_path = self.record_path(id);
        let encode = record.encoder();
        let mut nodes = vec![
            (record_path.clone(), encode(b"")),
            (self.fence_path(&key), Bytes::new()),
        ];
        for (name, data) in participants {
            nodes.push((self.copy_path(name, &key), encode(data)));
        }
        for (path, _) in &nodes {
            validate_path(path)?;
        }
        let size = |(path, data): &(String, Bytes)| {
            path.len() + data.len() + MAX_REASON_BYTES + OP_OVERHEAD_BYTES
        };
        check_limit(&record_path, nodes.iter().map(size).sum(), MAX_DATA_BYTES)?;
        let mut empty_inboxes = Vec::new();
        for attempt in 1.. {
            let mut multi = self.client.multi();
            let _ = multi.check(self.records_path()).version(term);
            for (path, data) in &nodes {
                multi.create(path, data.clone());
            }
            let Err(error) = multi.commit().await.map_err(ClientError::from) else {
                break;
            };
            lost.record(&error);
            let is_missing = error.is_no_node();
            let is_stale_term = error.is_bad_version();
            if !is_missing && !is_stale_term && !error.is_node_exists() && !error.is_temporary() {
                return Err(Error::from_client(record_path, error));
            }
            match self.read(id).await? {
                Some((existing, _)) if existing.nonce == record.nonce => break,
                Some(_) => return Err(TransactionError::Exists.at(record_path)),
                None if is_stale_term => {
                    let path = self.path().as_str();
                    return Err(TransactionError::NotCoordinator.at(path));
                }
                None if is_missing && attempt == MAX_BEGIN_ATTEMPTS => {
                    return Err(Error::from_client(record_path, error));
                }
                None if is_missing => {
                    let stat = self.client.exists(self.records_path()).send().await;
                    if stat
                        .map_err(|error| Error::from_client(record_path.as_str(), error))?
                        .is_none()
                    {
                        return Ok(false);
                    }
                    self.create_inboxes(participants, &mut empty_inboxes)
                        .await?;
                }
                None => {}
            }
        }
        empty_inboxes.into_iter().for_each(CleanupGuard::disarm);
        Ok(true)
    }

    /// Adds a guard to `guards` for each inbox, in case the transaction never begins.
    async fn create_inboxes(
        &self,
        participants: &[(String, Bytes)],
        guards: &mut Vec<CleanupGuard>,
    ) -> Result<(), Error> {
        let inboxes = participants.iter().map(|(name, _)| self.inbox_path(name));
        for inbox in inboxes {
            let path = validate_path(&inbox)?;
            guards.push(self.client.container_guard(path.as_path()));
            let create = self.client.create(&inbox, self.client.default_data());
            let created = create_if_absent(create.mode(CreateMode::Container)).await;
            created.map_err(|error| Error::from_client(&inbox, error))?;
        }
        Ok(())
    }

    /// Lets the connected server catch up. On Apache ZooKeeper, later reads can still be stale.
    pub(super) async fn sync(&self) -> Result<(), Error> {
        let synced = self.client.sync(self.path()).await;
        synced.map_err(|error| Error::from_client(self.path(), error))
    }

    /// Reads the record for transaction `id`. `None` is never the result of a stale read.
    pub(super) async fn find(&self, id: &str) -> Result<Option<Record>, Error> {
        self.sync().await?;
        if let Some((record, _)) = self.read(id).await? {
            return Ok(Some(record));
        }
        let committed = self.client.commit_noop(self.path()).await;
        committed.map_err(|error| Error::from_client(self.path(), error))?;
        Ok(self.read(id).await?.map(|(record, _)| record))
    }

    /// Parses the data of the record node for transaction `id`.
    pub(super) fn parse(&self, id: &str, data: &Bytes) -> Result<Record, Error> {
        let record = Record::parse(data).map(|(record, _)| record);
        record.ok_or_else(|| TransactionError::InvalidRecord.at(self.record_path(id)))
    }

    /// Reads the record for transaction `id`, along with its node version.
    pub(super) async fn read(&self, id: &str) -> Result<Option<(Record, i32)>, Error> {
        let path = self.record_path(id);
        match self.client.get_data(&path).send().await {
            Ok(node) => Ok(Some((self.parse(id, &node.data)?, node.stat.version))),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::from_client(path, error)),
        }
    }

    /// Applies `event` and returns the resulting record, or `None` if the record no longer exists.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the event is applied either completely or not at all. It is safe
    /// to retry.
    pub(super) async fn apply_event(
        &self,
        key: &TransactionKey,
        event: Event<'_>,
        flag: &WriteFlag,
    ) -> Result<Option<Record>, Error> {
        let mut lost = LostReplies::default();
        let applied = self.apply_until_written(key, event, flag, &mut lost).await;
        applied.map_err(|error| lost.annotate(error))
    }

    async fn apply_until_written(
        &self,
        key: &TransactionKey,
        event: Event<'_>,
        flag: &WriteFlag,
        lost: &mut LostReplies,
    ) -> Result<Option<Record>, Error> {
        let mut backoff = ConflictBackoff::new();
        loop {
            let read = self.read(&key.id).await?;
            let Some((record, version)) = read.filter(|(record, _)| record.nonce == key.nonce)
            else {
                return Ok(None);
            };
            let next = match record.transition(event) {
                Transition::Write(next) => next,
                Transition::Unchanged => return Ok(Some(record)),
                Transition::Reject => {
                    let path = self.record_path(&key.id);
                    return Err(TransactionError::ConflictingVote.at(path));
                }
            };
            let written = self.write(key, &next, version, event, flag).await;
            match written.inspect_err(|error| lost.record(error)) {
                Ok(()) => return Ok(Some(next)),
                Err(error) if error.is_no_node() && error.path() == Some(&self.fence_path(key)) => {
                    return Ok(None);
                }
                // Another client wrote first.
                Err(error) if error.is_bad_version() => backoff.wait().await,
                // A node was deleted or the reply was lost. Reread the record to find out which.
                Err(error) if error.is_no_node() || error.is_temporary() => {}
                Err(error) => return Err(Error::from_client(self.record_path(&key.id), error)),
            }
        }
    }

    /// Writes the record if its node version matches `version`. The same multi updates the affected
    /// participants' copies of the record.
    async fn write(
        &self,
        key: &TransactionKey,
        next: &Record,
        version: i32,
        event: Event<'_>,
        flag: &WriteFlag,
    ) -> Result<(), ClientError> {
        let copies: Vec<_> = next
            .participants_to_notify(event)
            .into_iter()
            .map(|name| self.copy_path(name, key))
            .collect();
        let reads = read_all::<NodeData>(&self.client, &copies).await?;
        let mut nodes = Vec::new();
        let encode = next.encoder();
        for (copy, read) in copies.iter().zip(reads) {
            match read {
                Ok(node) => {
                    let (_, data) = Record::split(&node.data);
                    nodes.push((copy, encode(&data)));
                }
                // The participant was shut down permanently, and an operator deleted its copy.
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(error),
            }
        }
        let mut multi = self.client.multi();
        multi.check(self.fence_path(key));
        let record = multi.set_data(self.record_path(&key.id), encode(b""));
        let _ = record.version(version);
        for (copy, data) in &nodes {
            multi.set_data(*copy, data.clone());
        }
        flag.set();
        multi.commit().await.map(drop).map_err(ClientError::from)
    }

    /// Deletes the record of a decided transaction.
    ///
    /// If a newer transaction has reused the same id, its record is not deleted.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the record may or may not have been deleted.
    pub(super) async fn delete_record(&self, key: &TransactionKey) -> Result<(), Error> {
        let path = self.record_path(&key.id);
        let mut lost = LostReplies::default();
        loop {
            let mut multi = self.client.multi();
            multi.delete(self.fence_path(key));
            multi.delete(&path);
            let deleted = multi.commit().await.map_err(ClientError::from);
            match deleted.inspect_err(|error| lost.record(error)) {
                Ok(_) => return Ok(()),
                Err(error) if error.is_no_node() => return Ok(()),
                Err(error) if error.is_temporary() => {}
                Err(error) => return Err(lost.annotate(Error::from_client(path, error))),
            }
        }
    }

    /// Deletes the node at `path`. Succeeds if the node does not exist.
    ///
    /// The node must have a unique name that is never reused.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the node may or may not have been deleted.
    pub(super) async fn delete(&self, path: &str) -> Result<(), Error> {
        let delete = self.client.delete(path).unique_name().idempotent();
        match delete.send().await {
            Err(error) if !error.is_no_node() => Err(Error::from_write(path, error)),
            _ => Ok(()),
        }
    }
}
