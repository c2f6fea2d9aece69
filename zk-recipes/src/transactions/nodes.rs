//! Where the nodes of transactions are, and how they are changed through lost connections and sessions.
//!
//! Every change of a transaction is one transaction of ZooKeeper, which fails if the record was written since it was read. Whatever becomes of
//! it, also if nobody knows, the record is read again and says what is left to do.

use bytes::Bytes;
use uuid::Uuid;
use zk_client::{Client, CreateMode, Error as ClientError};
use zk_proto::{ZPath, ZPathBuf};

use super::record::{MAX_REASON, Record};
use super::rules::{Step, Wish};
use crate::error::{Error, ErrorKind};
use crate::kit::connection::Connection;
use crate::kit::listing::child;
use crate::kit::node::MAX_DATA;
use crate::kit::views::patient;

/// What a node takes in such a request beside its path and its data: an access list, mostly.
const EACH: usize = 200;
/// How often the lists are made that servers delete when they are empty.
const ATTEMPTS: usize = 10;

/// All transactions of a path.
#[derive(Clone, Debug)]
pub(super) struct Nodes {
    pub(super) client: Client,
    connection: Connection,
    path: ZPathBuf,
}

/// One of them.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) id: String,
    /// Of its [`Record`].
    pub(super) mark: Uuid,
}

impl Nodes {
    pub(super) fn new(client: &Client, path: &str) -> Result<Self, Error> {
        let checked = ZPathBuf::new(path);
        Ok(Self {
            client: patient(client),
            connection: Connection::new(client),
            path: checked.map_err(|error| Error::new(path, ErrorKind::BadPath(error)))?,
        })
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Refuses what cannot be the name of a node: an id, or a participant.
    pub(super) fn check_name(&self, name: &str) -> Result<(), Error> {
        if name.is_empty() || name.contains('/') {
            let kind = ErrorKind::BadName(name.to_owned());
            return Err(Error::new(self.path().as_str(), kind));
        }
        Ok(())
    }

    /// Where the records are.
    pub(super) fn records(&self) -> ZPathBuf {
        let path = child(self.path(), "transactions");
        ZPathBuf::new(path).expect("a name below a path")
    }

    pub(super) fn record(&self, id: &str) -> String {
        child(self.records().as_path(), id)
    }

    /// Returns the path of the record's only child. Unlike the record's, this name is never reused.
    fn fence(&self, key: &Key) -> String {
        format!("{}/{}", self.record(&key.id), key.mark)
    }

    /// What a participant has to do.
    pub(super) fn list(&self, participant: &str) -> String {
        child(self.path(), &format!("participants/{participant}"))
    }

    pub(super) fn copy(&self, participant: &str, key: &Key) -> String {
        format!("{}/{}.{}", self.list(participant), key.id, key.mark)
    }

    /// The key in the name of a participant's node; `None` if somebody else has made it.
    pub(super) fn key(name: &str) -> Option<Key> {
        let (id, mark) = name.rsplit_once('.')?;
        Some(Key {
            id: id.to_owned(),
            mark: mark.parse().ok()?,
        })
    }

    /// Begins a term of a coordinator: what an earlier one has sent, and no server has done yet, begins nothing any more. The term is the
    /// version of the list of records. So that list stays, unlike the others.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: earlier terms may be over.
    pub(super) async fn take_over(&self) -> Result<i32, Error> {
        let list = self.records();
        loop {
            let set = || self.client.set_data(&list, "").idempotent().send();
            match self.connection.writing(set).await {
                Ok(stat) => return Ok(stat.version),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(Error::failed(&list, error)),
            }
            let create = || {
                let create = self.client.create(&list, "").with_container_parents();
                create.idempotent().send()
            };
            match self.connection.writing(create).await {
                Err(error) if !error.is_node_exists() => return Err(Error::failed(&list, error)),
                _ => {}
            }
        }
    }

    /// Creates all nodes of a transaction, if this is the term of its coordinator still. False if somebody has deleted the list of
    /// records: there has to be a new term.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: all of them may be there, or none.
    pub(super) async fn begin(
        &self,
        id: &str,
        record: &Record,
        participants: &[(String, Bytes)],
        term: i32,
    ) -> Result<bool, Error> {
        let key = Key {
            id: id.to_owned(),
            mark: record.mark,
        };
        let at = self.record(id);
        let mut nodes = vec![
            (at.clone(), record.with_data(b"")),
            (self.fence(&key), Bytes::new()),
        ];
        for (name, data) in participants {
            nodes.push((self.copy(name, &key), record.with_data(data)));
        }
        for (path, _) in &nodes {
            let checked = ZPathBuf::new(path.as_str());
            checked.map_err(|error| Error::new(path, ErrorKind::BadPath(error)))?;
        }
        let size = |(path, data): &(String, Bytes)| path.len() + data.len() + MAX_REASON + EACH;
        let bytes = nodes.iter().map(size).sum();
        if bytes > MAX_DATA {
            let limit = MAX_DATA;
            return Err(Error::new(at, ErrorKind::TooLarge { bytes, limit }));
        }
        for attempt in 1.. {
            let begin = || async {
                let mut multi = self.client.multi();
                let _ = multi.check(self.records()).version(term);
                for (path, data) in &nodes {
                    multi.create(path, data.clone());
                }
                multi.commit().await.map_err(ClientError::from)
            };
            let Err(error) = self.connection.writing(begin).await else {
                break;
            };
            let (is_missing, is_over) = (error.is_no_node(), error.is_bad_version());
            if !is_missing && !is_over && !error.is_node_exists() && !error.is_transient() {
                return Err(Error::failed(at, error));
            }
            match self.read(id).await? {
                Some((found, _)) if found.mark == record.mark => break,
                Some(_) => return Err(Error::new(at, ErrorKind::TransactionExists)),
                None if is_over => {
                    let path = self.path().as_str();
                    return Err(Error::new(path, ErrorKind::NotCoordinating));
                }
                None if is_missing && attempt == ATTEMPTS => return Err(Error::failed(at, error)),
                None if is_missing => {
                    let list = self.client.exists(self.records()).send().await;
                    if list
                        .map_err(|error| Error::failed(at.as_str(), error))?
                        .is_none()
                    {
                        return Ok(false);
                    }
                    self.make_lists(participants).await?;
                }
                None => {}
            }
        }
        Ok(true)
    }

    async fn make_lists(&self, participants: &[(String, Bytes)]) -> Result<(), Error> {
        let lists = participants.iter().map(|(name, _)| self.list(name));
        for list in lists {
            let create = || {
                let create = self.client.create(&list, self.client.default_data());
                let create = create.mode(CreateMode::Container).with_container_parents();
                create.idempotent().send()
            };
            match self.connection.writing(create).await {
                Err(error) if !error.is_node_exists() => return Err(Error::failed(list, error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// The record in the node with this id.
    pub(super) fn parse(&self, id: &str, data: &Bytes) -> Result<Record, Error> {
        let record = Record::parse(data).map(|(record, _)| record);
        record.ok_or_else(|| Error::new(self.record(id), ErrorKind::NotATransaction))
    }

    /// The record with this id, and the version of its node.
    pub(super) async fn read(&self, id: &str) -> Result<Option<(Record, i32)>, Error> {
        let path = self.record(id);
        match self.client.get_data(&path).send().await {
            Ok(node) => Ok(Some((self.parse(id, &node.data)?, node.stat.version))),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::failed(path, error)),
        }
    }

    /// Does what follows from a wish; returns the record as it is then. `None` if there is none any more.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be done, whole or not at all. It can be done again.
    pub(super) async fn change(&self, key: &Key, wish: Wish<'_>) -> Result<Option<Record>, Error> {
        loop {
            let read = self.read(&key.id).await?;
            let Some((record, version)) = read.filter(|(record, _)| record.mark == key.mark) else {
                return Ok(None);
            };
            let next = match record.after(wish) {
                Step::Write(next) => next,
                Step::Nothing => return Ok(Some(record)),
                Step::Refuse => {
                    let path = self.record(&key.id);
                    return Err(Error::new(path, ErrorKind::VotedOtherwise));
                }
            };
            match self.write(key, &next, version, wish).await {
                Ok(()) => return Ok(Some(next)),
                Err(error) if error.is_no_node() && error.path() == Some(&self.fence(key)) => {
                    return Ok(None);
                }
                // Somebody else was faster, or the answer was lost: the record says it.
                Err(error)
                    if error.is_bad_version() || error.is_no_node() || error.is_transient() => {}
                Err(error) => return Err(Error::failed(self.record(&key.id), error)),
            }
        }
    }

    /// Writes a record where `version` is, and tells the participants.
    async fn write(
        &self,
        key: &Key,
        next: &Record,
        version: i32,
        wish: Wish<'_>,
    ) -> Result<(), ClientError> {
        let told = next.told(wish).into_iter();
        let copies: Vec<_> = told.map(|name| self.copy(name, key)).collect();
        let mut reads = self.client.multi_read();
        let read: Vec<_> = copies.iter().map(|copy| reads.get_data(copy)).collect();
        let results = reads.commit().await?;
        let mut nodes = Vec::new();
        for (copy, read) in copies.iter().zip(read) {
            match results.get(read) {
                Ok(node) => {
                    // Where somebody else has written, the data are lost, but the decision is told.
                    let data = Record::parse(&node.data).map(|(_, data)| data);
                    nodes.push((copy, next.with_data(&data.unwrap_or_default())));
                }
                // An operator has given this participant up.
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(error),
            }
        }
        let write = || async {
            let mut multi = self.client.multi();
            multi.check(self.fence(key));
            let record = multi.set_data(self.record(&key.id), next.with_data(b""));
            let _ = record.version(version);
            for (copy, data) in &nodes {
                multi.set_data(*copy, data.clone());
            }
            multi.commit().await.map_err(ClientError::from)
        };
        self.connection.writing(write).await.map(drop)
    }

    /// Forgets a transaction that is decided, and no other that has its id by now.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be there still.
    pub(super) async fn forget(&self, key: &Key) -> Result<(), Error> {
        let path = self.record(&key.id);
        loop {
            let delete = || async {
                let mut multi = self.client.multi();
                multi.delete(self.fence(key));
                multi.delete(&path);
                multi.commit().await.map_err(ClientError::from)
            };
            match self.connection.writing(delete).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_no_node() => return Ok(()),
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(Error::failed(path, error)),
            }
        }
    }

    /// Deletes a node with a unique name, unless it is gone.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be there still.
    pub(super) async fn delete(&self, path: &str) -> Result<(), Error> {
        let delete = || self.client.delete(path).unique_name().idempotent().send();
        match self.connection.writing(delete).await {
            Err(error) if !error.is_no_node() => Err(Error::failed(path, error)),
            _ => Ok(()),
        }
    }
}
