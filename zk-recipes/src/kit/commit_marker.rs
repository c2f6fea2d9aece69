//! Transactions of which it is known whether they were done, also where the answer was lost.
//!
//! A transaction that deletes or writes a node which only its sender changes can be looked up by that node: see [`commit`]. Where there is no
//! such node, [`CommitMarkers`] has one: an ephemeral node that each transaction writes along with the rest. Only the end of the session leaves
//! an outcome unknown, and the error says so.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use uuid::Uuid;
use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, Error, ErrorCode, Multi, MultiError, Outcome};
use zk_proto::{SessionId, ZPath, ZPathBuf, Zxid};

use super::attempt_error::AttemptError;
use super::children::child_path;
use super::connection::{ConnectionMonitor, ConnectionState};
use super::node::OwnedNode;

/// With what the names of receipts begin.
const MARKER_PREFIX: &str = "receipt-";

/// Whether a node of this name is a receipt of any client.
pub(crate) fn is_commit_marker(name: &str) -> bool {
    let id = name.strip_prefix(MARKER_PREFIX).map(Uuid::parse_str);
    id.is_some_and(|id| id.is_ok())
}

/// How many receipts are kept for later transactions.
const MAX_IDLE_MARKERS: usize = 16;

/// By which node, as it was before a transaction that only its sender can do, others can tell that it was done.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommitProof<'p> {
    /// The transaction deletes this node, which was created then.
    Deletes(&'p ZPathBuf, Zxid),
    /// It writes this node, which had this version; `None`: it creates it.
    Version(&'p ZPathBuf, Option<i32>),
}

impl CommitProof<'_> {
    /// Whether the transaction was done; `None` if that cannot be known any more.
    async fn is_committed(self, client: &Client) -> Result<Option<bool>, Error> {
        match self {
            Self::Deletes(path, czxid) => {
                Ok(Some(!node_exists(client, path.as_path(), czxid).await?))
            }
            Self::Version(path, before) => {
                ConnectionMonitor::new(client)
                    .sync(client, path.as_path())
                    .await?;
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
    build: impl Fn(&mut Multi<'_>),
    proof: CommitProof<'_>,
) -> Result<Option<Zxid>, MultiError> {
    loop {
        let mut multi = client.multi();
        build(&mut multi);
        let failed = match multi.commit().await {
            Ok(results) => return Ok(Some(results.zxid())),
            Err(failed) => failed,
        };
        let error = failed.error();
        if error.outcome() == Outcome::Unknown {
            match proof.is_committed(client).await {
                Ok(Some(true)) => return Ok(None),
                Ok(Some(false)) => {}
                Ok(None) | Err(_) => return Err(failed),
            }
        } else if error.code() != Some(ErrorCode::NOT_READ_ONLY)
            || ConnectionMonitor::new(client).wait_connected().await == ConnectionState::Closed
        {
            return Err(failed);
        }
    }
}

/// Whether the node that was created then is there, as of now. Neither a path nor an owner tells that: another task of this session may have
/// made the next node there.
async fn node_exists(client: &Client, path: ZPath<'_>, czxid: Zxid) -> Result<bool, Error> {
    // The lost request may have gone to another server.
    ConnectionMonitor::new(client).sync(client, path).await?;
    let found = client.exists(path).send().await?;
    Ok(found.is_some_and(|stat| stat.czxid == czxid))
}

/// For transactions that write nothing by which they could be recognised.
#[derive(Debug)]
pub(crate) struct CommitMarkers {
    client: Client,
    /// Below which path they are.
    parent: ZPathBuf,
    idle: Mutex<Vec<CommitMarker>>,
}

/// A node that one transaction at a time writes.
#[derive(Debug)]
struct CommitMarker {
    node: OwnedNode,
    /// How often it was written; `None` before it is there.
    version: Option<i32>,
    /// The czxid of its parent, once it has been read.
    parent_czxid: Option<Zxid>,
}

impl CommitMarkers {
    /// `client` must be one that waits for a connection.
    pub(crate) fn new(client: Client, parent: ZPathBuf) -> Self {
        Self {
            client,
            parent,
            idle: Mutex::default(),
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<CommitMarker>> {
        // Each change is one call.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One that no transaction is using, in this session.
    fn take_marker(&self, session: SessionId) -> CommitMarker {
        let mut idle = self.idle();
        while let Some(marker) = idle.pop() {
            if marker.node.session() == session {
                return marker;
            }
            // It went with its session.
            marker.node.mark_gone();
        }
        let path = child_path(
            self.parent.as_path(),
            &format!("{MARKER_PREFIX}{}", random_id()),
        );
        CommitMarker {
            node: OwnedNode::planned(&self.client, path, session),
            version: None,
            parent_czxid: None,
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
    pub(crate) async fn commit(&self, build: impl Fn(&mut Multi<'_>)) -> Result<(), Error> {
        self.commit_fenced(None, build).await.map(drop)
    }

    /// Like [`commit`](Self::commit), but returns false and does nothing if `parent` is given and
    /// is not the czxid of the receipts' parent.
    ///
    /// The check is atomic. The transaction writes a receipt that was seen below that very node,
    /// and the node cannot be deleted without deleting the receipt.
    pub(crate) async fn commit_fenced(
        &self,
        parent_czxid: Option<Zxid>,
        build: impl Fn(&mut Multi<'_>),
    ) -> Result<bool, Error> {
        let mut connection = ConnectionMonitor::new(&self.client);
        loop {
            let ConnectionState::Connected(session) = connection.wait_connected().await else {
                // The client says why it takes nothing any more.
                let mut multi = self.client.multi();
                build(&mut multi);
                multi.commit().await?;
                return Ok(true);
            };
            let client = self.client.with_session(session);
            let mut marker = self.take_marker(session);
            if parent_czxid.is_some() && marker.parent_czxid != parent_czxid {
                match self.attach(&client, &mut marker).await {
                    Ok(()) if marker.parent_czxid == parent_czxid => {}
                    Ok(()) => return Ok(false),
                    Err(error) if error.is_no_node() => return Ok(false),
                    Err(error) if matches!(error.clone().into(), AttemptError::SessionEnded) => {
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            let (path, version) = (marker.node.path().to_owned(), marker.version);
            let with_marker = |multi: &mut Multi<'_>| {
                // First, because it may create the parent of the receipts.
                build(multi);
                match version {
                    Some(version) => drop(multi.set_data(&path, Bytes::new()).version(version)),
                    None => drop(
                        multi
                            .create(&path, Bytes::new())
                            .mode(CreateMode::Ephemeral),
                    ),
                }
            };
            let proof = CommitProof::Version(&path, version);
            let Err(failed) = commit(&client, with_marker, proof).await else {
                marker.version = Some(version.map_or(0, |version| version.wrapping_add(1)));
                self.recycle(marker);
                return Ok(true);
            };
            let error = failed.error();
            if error.outcome() != Outcome::NotDone {
                return Err(error.clone());
            }
            // The last operation is that of the receipt.
            let is_last = |index| index + 1 == failed.codes().len();
            let is_gone = version.is_some() && failed.failed_index().is_some_and(is_last);
            if is_gone || version.is_none() {
                marker.node.mark_gone();
            } else {
                self.recycle(marker);
            }
            // In another session there is another receipt.
            if !is_gone && !error.is_transient() {
                return Err(error.clone());
            }
        }
    }

    /// Creates the receipt if necessary, and then reads which node is its parent.
    async fn attach(&self, client: &Client, marker: &mut CommitMarker) -> Result<(), Error> {
        if marker.version.is_none() {
            let create = || {
                let create = client.create(marker.node.path(), Bytes::new());
                create.mode(CreateMode::Ephemeral).idempotent().send()
            };
            ConnectionMonitor::new(client)
                .retry_on_read_only(create)
                .await?;
            marker.version = Some(0);
        }
        let parent = client.exists(&self.parent).send().await?;
        marker.parent_czxid = parent.map(|stat| stat.czxid);
        Ok(())
    }

    fn recycle(&self, marker: CommitMarker) {
        let mut idle = self.idle();
        if marker.version.is_some() && idle.len() < MAX_IDLE_MARKERS {
            idle.push(marker);
        }
    }
}
