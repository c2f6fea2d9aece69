//! Transactions whose outcome can be determined even if the reply is lost.
//!
//! Some transactions write or delete a node that no other client modifies. For these, [`commit`]
//! reads that node to find out whether the transaction committed. For all other transactions,
//! [`CommitMarkers`] adds a write to a dedicated ephemeral node, the *commit marker*, and reads
//! that node instead.
//!
//! If the session ends before the node can be read, the returned error reports that the outcome is
//! unknown.

use bytes::Bytes;
use uuid::Uuid;
use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, Error, ErrorCode, Multi, MultiError, Outcome};
use zk_proto::{SessionId, ZPath, ZPathBuf, Zxid};

use crate::kit::cache::children::child_path;
use crate::kit::node::OwnedNode;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;

/// The name prefix of commit marker nodes.
const MARKER_PREFIX: &str = "receipt-";

/// Returns whether `name` is the name of a commit marker, regardless of which client created it.
pub(crate) fn is_commit_marker(name: &str) -> bool {
    let id = name.strip_prefix(MARKER_PREFIX).map(Uuid::parse_str);
    id.is_some_and(|id| id.is_ok())
}

/// The maximum number of markers kept for reuse.
const MAX_IDLE_MARKERS: usize = 16;

/// Describes how to check whether a transaction committed after its reply was lost.
///
/// Each variant identifies a node that only this transaction changes, and records the node's state
/// before the transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommitProof<'p> {
    /// The transaction deletes the node with this czxid.
    Deletes(&'p ZPathBuf, Zxid),
    /// The transaction writes to the node. Contains the node's version before the transaction, or
    /// `None` if the transaction creates the node.
    Version(&'p ZPathBuf, Option<i32>),
}

impl CommitProof<'_> {
    /// Returns whether the transaction committed, or `None` if that can no longer be determined.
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
                // If another client deleted the node, the outcome cannot be determined.
                Ok((found.is_some() || before.is_none()).then_some(found != before))
            }
        }
    }
}

/// Commits a transaction, using `proof` to decide whether to retry after a lost reply.
///
/// `client` must be bound to a single session. Returns the transaction's zxid, or `None` if the
/// transaction committed but its reply was lost.
///
/// # Errors
///
/// Returns an error if the transaction fails. The error's [outcome](Error::outcome) is unknown only
/// if `proof` could not be checked, for example because the session ended.
///
/// # Cancellation
///
/// If the future is dropped, the transaction may or may not commit.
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

/// Returns whether the node at `path` exists and has the given `czxid`.
///
/// Comparing the path and owner is not enough, because another task in this session may have
/// re-created the node.
async fn node_exists(client: &Client, path: ZPath<'_>, czxid: Zxid) -> Result<bool, Error> {
    // Sync first, because the lost request may have gone through another server.
    ConnectionMonitor::new(client).sync(client, path).await?;
    let found = client.exists(path).send().await?;
    Ok(found.is_some_and(|stat| stat.czxid == czxid))
}

/// A pool of ephemeral marker nodes. A transaction writes to a marker so that its outcome can be
/// checked after a lost reply.
#[derive(Debug)]
pub(crate) struct CommitMarkers {
    client: Client,
    /// The parent of the marker nodes.
    parent: ZPathBuf,
    idle: Mutex<Vec<CommitMarker>>,
}

/// A marker node, used by one transaction at a time.
#[derive(Debug)]
struct CommitMarker {
    node: OwnedNode,
    /// The node's data version, or `None` if the node has not been created yet.
    version: Option<i32>,
    /// The czxid of the marker's parent, once it has been read.
    parent_czxid: Option<Zxid>,
}

impl CommitMarkers {
    /// Creates an empty pool.
    ///
    /// `client` must be configured to retry requests indefinitely on connection loss.
    pub(crate) fn new(client: Client, parent: ZPathBuf) -> Self {
        Self {
            client,
            parent,
            idle: Mutex::default(),
        }
    }

    /// Takes an idle marker that belongs to `session`. If there is none, returns a new marker whose
    /// node does not exist yet.
    fn take_marker(&self, session: SessionId) -> CommitMarker {
        let mut idle = self.idle.lock();
        while let Some(marker) = idle.pop() {
            if marker.node.session() == session {
                return marker;
            }
            // The marker was deleted along with its session.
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

    /// Commits a transaction in the current session. If there is no session, waits for one first.
    ///
    /// All required parent nodes must already exist or be created by the transaction. This includes
    /// the parent of the marker nodes.
    ///
    /// # Errors
    ///
    /// Same as [`commit`].
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the transaction may or may not commit.
    pub(crate) async fn commit(&self, build: impl Fn(&mut Multi<'_>)) -> Result<(), Error> {
        self.commit_fenced(None, build).await.map(drop)
    }

    /// Like [`commit`](Self::commit), but first checks that the parent of the marker nodes has not
    /// been deleted or re-created.
    ///
    /// Returns `false` without committing if `parent_czxid` is `Some` and differs from the parent's
    /// czxid.
    ///
    /// The check is atomic with the commit, because the transaction writes to a marker under that
    /// parent. If the parent has been deleted, the marker has been deleted too, so the write fails.
    pub(crate) async fn commit_fenced(
        &self,
        parent_czxid: Option<Zxid>,
        build: impl Fn(&mut Multi<'_>),
    ) -> Result<bool, Error> {
        let mut connection = ConnectionMonitor::new(&self.client);
        loop {
            let ConnectionState::Connected(session) = connection.wait_connected().await else {
                // The client is closed. Submit the transaction anyway, because the resulting error
                // explains why the client closed.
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
                // The caller's operations go first, because they may create the marker's parent.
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
            // The marker's operation is the last one.
            let is_last = |index| index + 1 == failed.codes().len();
            let is_unusable = version.is_some() && failed.failed_index().is_some_and(is_last);
            // An unusable marker may still exist, for example if its ACL denies writes. Dropping it
            // deletes its node.
            if version.is_none() || (is_unusable && error.is_no_node()) {
                marker.node.mark_gone();
            } else if !is_unusable {
                self.recycle(marker);
            }
            // Retry with another marker if this one is unusable or the session ended.
            if !is_unusable && !error.is_transient() {
                return Err(error.clone());
            }
        }
    }

    /// Creates the marker if necessary, then reads its parent's czxid.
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
        let mut idle = self.idle.lock();
        if marker.version.is_some() && idle.len() < MAX_IDLE_MARKERS {
            idle.push(marker);
        }
    }
}
