//! Transactions of which it is known whether they were done, also where the answer was lost.
//!
//! A transaction that deletes or writes a node which only its sender changes can be looked up by that node: see [`commit`]. Where there is no
//! such node, [`Receipts`] has one: an ephemeral node that each transaction writes along with the rest. Only the end of the session leaves
//! an outcome unknown, and the error says so.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use uuid::Uuid;
use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, Error, ErrorCode, Multi, MultiError, Outcome};
use zk_proto::{SessionId, ZPath, ZPathBuf, Zxid};

use super::connection::{Connection, ConnectionState};
use super::listing::child;
use super::node::OwnNode;
use super::setback::Setback;

/// With what the names of receipts begin.
const PREFIX: &str = "receipt-";

/// Whether a node of this name is a receipt of any client.
pub(crate) fn is_receipt(name: &str) -> bool {
    let id = name.strip_prefix(PREFIX).map(Uuid::parse_str);
    id.is_some_and(|id| id.is_ok())
}

/// How many receipts are kept for later transactions.
const MAX_KEPT: usize = 16;

/// By which node, as it was before a transaction that only its sender can do, others can tell that it was done.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Proof<'p> {
    /// The transaction deletes this node, which was created then.
    Deletes(&'p ZPathBuf, Zxid),
    /// It writes this node, which had this version; `None`: it creates it.
    Version(&'p ZPathBuf, Option<i32>),
}

impl Proof<'_> {
    /// Whether the transaction was done; `None` if that cannot be known any more.
    async fn shows(self, client: &Client) -> Result<Option<bool>, Error> {
        match self {
            Self::Deletes(path, created) => {
                Ok(Some(!is_there(client, path.as_path(), created).await?))
            }
            Self::Version(path, before) => {
                Connection::new(client).sync(client, path.as_path()).await?;
                let found = client.exists(path).send().await?.map(|stat| stat.version);
                // One that somebody has deleted tells nothing.
                Ok((found.is_some() || before.is_none()).then_some(found != before))
            }
        }
    }
}

/// Runs a transaction until it is known whether it was done. `client` must be a view of one session.
/// Returns its zxid, or `None` if the reply was lost and the proof showed the outcome.
///
/// # Errors
///
/// Those of the transaction. With an unknown [outcome](Error::outcome) only if it could not be looked up, because the session ended first.
///
/// # Cancellation
///
/// Unknown outcome.
pub(crate) async fn commit(
    client: &Client,
    write: impl Fn(&mut Multi<'_>),
    proof: Proof<'_>,
) -> Result<Option<Zxid>, MultiError> {
    loop {
        let mut multi = client.multi();
        write(&mut multi);
        let failed = match multi.commit().await {
            Ok(results) => return Ok(Some(results.zxid())),
            Err(failed) => failed,
        };
        let error = failed.error();
        if error.outcome() == Outcome::Unknown {
            match proof.shows(client).await {
                Ok(Some(true)) => return Ok(None),
                Ok(Some(false)) => {}
                Ok(None) | Err(_) => return Err(failed),
            }
        } else if error.code() != Some(ErrorCode::NOT_READ_ONLY)
            || Connection::new(client).usable().await == ConnectionState::Closed
        {
            return Err(failed);
        }
    }
}

/// Whether the node that was created then is there, as of now. Neither a path nor an owner tells that: another task of this session may have
/// made the next node there.
async fn is_there(client: &Client, path: ZPath<'_>, created: Zxid) -> Result<bool, Error> {
    // The lost request may have gone to another server.
    Connection::new(client).sync(client, path).await?;
    let found = client.exists(path).send().await?;
    Ok(found.is_some_and(|stat| stat.czxid == created))
}

/// For transactions that write nothing by which they could be recognised.
#[derive(Debug)]
pub(crate) struct Receipts {
    client: Client,
    /// Below which path they are.
    parent: ZPathBuf,
    kept: Mutex<Vec<Receipt>>,
}

/// A node that one transaction at a time writes.
#[derive(Debug)]
struct Receipt {
    node: OwnNode,
    /// How often it was written; `None` before it is there.
    version: Option<i32>,
    /// The czxid of its parent, once it has been read.
    parent: Option<Zxid>,
}

impl Receipts {
    /// `client` must be one that waits for a connection.
    pub(crate) fn new(client: Client, parent: ZPathBuf) -> Self {
        Self {
            client,
            parent,
            kept: Mutex::default(),
        }
    }

    fn kept(&self) -> MutexGuard<'_, Vec<Receipt>> {
        // Each change is one call.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One that no transaction is using, in this session.
    fn receipt(&self, session: SessionId) -> Receipt {
        let mut kept = self.kept();
        while let Some(receipt) = kept.pop() {
            if receipt.node.session() == session {
                return receipt;
            }
            // It went with its session.
            receipt.node.forget();
        }
        let path = child(self.parent.as_path(), &format!("{PREFIX}{}", random_id()));
        Receipt {
            node: OwnNode::planned(&self.client, path, session),
            version: None,
            parent: None,
        }
    }

    /// Runs a transaction in whatever session there is. Its own paths and that of the receipts must be there, unless it creates them.
    ///
    /// # Errors
    ///
    /// As [`commit`].
    ///
    /// # Cancellation
    ///
    /// Unknown outcome.
    pub(crate) async fn commit(&self, write: impl Fn(&mut Multi<'_>)) -> Result<(), Error> {
        self.commit_fenced(None, write).await.map(drop)
    }

    /// Like [`commit`](Self::commit), but returns false and does nothing if `parent` is given and
    /// is not the czxid of the receipts' parent.
    ///
    /// The check is atomic. The transaction writes a receipt that was seen below that very node,
    /// and the node cannot be deleted without deleting the receipt.
    pub(crate) async fn commit_fenced(
        &self,
        parent: Option<Zxid>,
        write: impl Fn(&mut Multi<'_>),
    ) -> Result<bool, Error> {
        let mut connection = Connection::new(&self.client);
        loop {
            let ConnectionState::Connected(session) = connection.usable().await else {
                // The client says why it takes nothing any more.
                let mut multi = self.client.multi();
                write(&mut multi);
                multi.commit().await?;
                return Ok(true);
            };
            let client = self.client.with_session(session);
            let mut receipt = self.receipt(session);
            if parent.is_some() && receipt.parent != parent {
                match self.attach(&client, &mut receipt).await {
                    Ok(()) if receipt.parent == parent => {}
                    Ok(()) => return Ok(false),
                    Err(error) if error.is_no_node() => return Ok(false),
                    Err(error) if matches!(error.clone().into(), Setback::SessionEnded) => continue,
                    Err(error) => return Err(error),
                }
            }
            let (path, version) = (receipt.node.path().to_owned(), receipt.version);
            let with_receipt = |multi: &mut Multi<'_>| {
                // First, because it may create the parent of the receipts.
                write(multi);
                match version {
                    Some(version) => drop(multi.set_data(&path, Bytes::new()).version(version)),
                    None => drop(
                        multi
                            .create(&path, Bytes::new())
                            .mode(CreateMode::Ephemeral),
                    ),
                }
            };
            let proof = Proof::Version(&path, version);
            let Err(failed) = commit(&client, with_receipt, proof).await else {
                receipt.version = Some(version.map_or(0, |version| version.wrapping_add(1)));
                self.keep(receipt);
                return Ok(true);
            };
            let error = failed.error();
            if error.outcome() != Outcome::NotDone {
                return Err(error.clone());
            }
            // The last operation is that of the receipt.
            let is_last = |index| index + 1 == failed.codes().len();
            let is_gone = version.is_some() && failed.failed().is_some_and(is_last);
            if is_gone || version.is_none() {
                receipt.node.forget();
            } else {
                self.keep(receipt);
            }
            // In another session there is another receipt.
            if !is_gone && !error.is_transient() {
                return Err(error.clone());
            }
        }
    }

    /// Creates the receipt if necessary, and then reads which node is its parent.
    async fn attach(&self, client: &Client, receipt: &mut Receipt) -> Result<(), Error> {
        if receipt.version.is_none() {
            let create = || {
                let create = client.create(receipt.node.path(), Bytes::new());
                create.mode(CreateMode::Ephemeral).idempotent().send()
            };
            Connection::new(client).writing(create).await?;
            receipt.version = Some(0);
        }
        let parent = client.exists(&self.parent).send().await?;
        receipt.parent = parent.map(|stat| stat.czxid);
        Ok(())
    }

    fn keep(&self, receipt: Receipt) {
        let mut kept = self.kept();
        if receipt.version.is_some() && kept.len() < MAX_KEPT {
            kept.push(receipt);
        }
    }
}
