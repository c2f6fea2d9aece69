//! Transactions whose outcome can be determined even if the reply is lost.
//!
//! Some transactions write or delete a node that no other client modifies. For these, [`commit`]
//! reads that node to find out whether the transaction committed. For all other transactions,
//! [`CommitMarkers`] adds a write to a dedicated ephemeral node, the *commit marker*, and reads
//! that node instead.
//!
//! If the session ends before the node can be read, the returned error reports that the outcome is
//! unknown.
//!
//! A client never has more than [`MAX_MARKERS`] markers. Apache ZooKeeper logs all of a session's
//! ephemeral nodes in one record when the session ends, and cannot restart if that record exceeds
//! `jute.maxbuffer` (ZOOKEEPER-4306).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use uuid::Uuid;
use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, Error, ErrorCode, Multi, MultiError, Outcome};
use zk_proto::{SessionId, ZPath, ZPathBuf, Zxid};

use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::client_views::with_unlimited_retry;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;

/// The name prefix of commit marker nodes.
const MARKER_PREFIX: &str = "commit-";

/// Returns whether `name` is the name of a commit marker, regardless of which client created it.
pub(crate) fn is_commit_marker(name: &str) -> bool {
    let id = name.strip_prefix(MARKER_PREFIX).map(Uuid::parse_str);
    id.is_some_and(|id| id.is_ok())
}

/// The maximum number of markers per client, and therefore of concurrent transactions that use one.
const MAX_MARKERS: usize = 128;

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

/// Commits a transaction, retrying only while it is known not to have been applied.
///
/// # Errors
///
/// If the reply is lost, the error's [outcome](Error::outcome) is unknown.
pub(crate) async fn commit_unmarked(
    client: &Client,
    build: impl Fn(&mut Multi<'_>),
) -> Result<(), Error> {
    let mut connection = ConnectionMonitor::new(client);
    loop {
        let is_closed = connection.wait_connected().await == ConnectionState::Closed;
        let mut multi = client.multi();
        build(&mut multi);
        let Err(error) = multi.commit().await.map_err(Error::from) else {
            return Ok(());
        };
        let is_transient = error.is_transient() || error.code() == Some(ErrorCode::NOT_READ_ONLY);
        if is_closed || !is_transient || error.outcome() != Outcome::NotDone {
            return Err(error);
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

/// The markers of one client. Each occupies a slot until it is known to be deleted.
#[derive(Debug)]
struct Pool {
    /// One permit for each idle slot.
    permits: Semaphore,
    /// The idle slots, least recently used first.
    idle: Mutex<VecDeque<Option<Marker>>>,
}

impl Default for Pool {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(MAX_MARKERS),
            idle: Mutex::new((0..MAX_MARKERS).map(|_| None).collect()),
        }
    }
}

impl Pool {
    /// Waits for a slot. Prefers one with a reusable marker under `parent`, and then an empty one.
    async fn take(&self, parent: &ZPathBuf) -> Slot<'_> {
        let permit = self.permits.acquire().await;
        let mut idle = self.idle.lock();
        let is_reusable = |slot: &Option<Marker>| slot.as_ref().is_some_and(|it| it.serves(parent));
        let index = idle.iter().rposition(is_reusable);
        let index = index.or_else(|| idle.iter().position(Option::is_none));
        let marker = idle.remove(index.unwrap_or(0));
        Slot {
            pool: self,
            marker: marker.expect("each permit has a slot"),
            _permit: permit.expect("the semaphore is never closed"),
        }
    }
}

/// A slot that a transaction is using. It returns to the pool on drop.
struct Slot<'p> {
    pool: &'p Pool,
    marker: Option<Marker>,
    _permit: SemaphorePermit<'p>,
}

impl Slot<'_> {
    /// Deletes the slot's marker, unless it can be reused under `parent` in `session`.
    async fn prepare(
        &mut self,
        client: &Client,
        session: SessionId,
        parent: &ZPathBuf,
    ) -> Result<(), Error> {
        // The markers of earlier sessions end with those sessions.
        if let Some(marker) = self.marker.as_mut().filter(|it| it.session == session) {
            if marker.serves(parent) {
                return Ok(());
            }
            let client = with_unlimited_retry(&client.bare_view()).with_session(session);
            let is_abandoned = marker.state == MarkerState::Abandoned;
            if !is_abandoned || client.exists(&marker.path).send().await?.is_some() {
                if !is_abandoned {
                    marker.state = MarkerState::Unusable;
                }
                let delete = || {
                    let delete = client.delete(&marker.path).unique_name();
                    delete.idempotent().quietly().send()
                };
                let connection = ConnectionMonitor::new(&client);
                connection.retry_on_read_only(delete).await?;
            }
        }
        self.marker = None;
        Ok(())
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let marker = self.marker.take();
        let marker = marker.filter(|marker| marker.state != MarkerState::Absent);
        self.pool.idle.lock().push_back(marker);
    }
}

#[derive(Debug)]
struct Marker {
    /// The path on the server, because views with different namespaces share the pool.
    path: ZPathBuf,
    session: SessionId,
    state: MarkerState,
    /// The czxid of the marker's parent, once it has been read.
    parent_czxid: Option<Zxid>,
    /// The id of the [`CommitMarkers`] that last used the marker, and that deletes it on drop.
    user: Uuid,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkerState {
    Absent,
    /// The node exists and has this version.
    Version(i32),
    /// The node may exist, but its version is unknown or it cannot be written.
    Unusable,
    /// The node is being deleted in the background.
    Abandoned,
}

impl Marker {
    fn serves(&self, parent: &ZPathBuf) -> bool {
        matches!(self.state, MarkerState::Version(_))
            && self.path.parent() == Some(parent.as_path())
    }

    fn version(&self) -> Option<i32> {
        match self.state {
            MarkerState::Version(version) => Some(version),
            _ => None,
        }
    }
}

/// Commits transactions together with a write to an ephemeral marker node, so that their outcome
/// can be checked after a lost reply.
#[derive(Debug)]
pub(crate) struct CommitMarkers {
    id: Uuid,
    client: Client,
    /// The parent of the marker nodes, in the client's namespace and on the server.
    parent: ZPathBuf,
    server_parent: ZPathBuf,
    pool: Arc<Pool>,
}

impl CommitMarkers {
    /// `client` must be configured to retry requests indefinitely on connection loss.
    pub(crate) fn new(client: Client, parent: ZPathBuf) -> Self {
        Self {
            id: random_id(),
            server_parent: parent.as_path().prepend_chroot(client.root().as_path()),
            pool: client.extension(),
            client,
            parent,
        }
    }

    /// Returns the parent of the marker nodes.
    pub(crate) fn parent(&self) -> &ZPathBuf {
        &self.parent
    }

    /// Commits a transaction in the current session. Waits for a session and a marker first.
    ///
    /// `build` is called just before each attempt is sent. All required parent nodes must already
    /// exist or be created by the transaction. This includes the parent of the marker nodes.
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
        let mut slot = self.pool.take(&self.server_parent).await;
        let has_session_ended =
            |error: &Error| matches!(error.clone().into(), AttemptError::SessionEnded);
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
            match slot.prepare(&client, session, &self.server_parent).await {
                Err(error) if has_session_ended(&error) => continue,
                result => result?,
            }
            let marker = slot.marker.get_or_insert_with(|| self.new_marker(session));
            marker.user = self.id;
            let path = self.parent.join(marker.path.name().unwrap_or_default());
            let path = path.expect("the name comes from a valid path");
            if parent_czxid.is_some() && marker.parent_czxid != parent_czxid {
                match self.attach(&client, marker, &path).await {
                    Ok(()) if marker.parent_czxid == parent_czxid => {}
                    Ok(()) => return Ok(false),
                    Err(error) if error.is_no_node() => return Ok(false),
                    Err(error) if has_session_ended(&error) => continue,
                    Err(error) => return Err(error),
                }
            }
            let version = marker.version();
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
            // This state remains if the future is dropped.
            let before = std::mem::replace(&mut marker.state, MarkerState::Unusable);
            let proof = CommitProof::Version(&path, version);
            let Err(failed) = commit(&client, with_marker, proof).await else {
                marker.state = MarkerState::Version(version.map_or(0, |old| old.wrapping_add(1)));
                return Ok(true);
            };
            let error = failed.error();
            if error.outcome() != Outcome::NotDone {
                return Err(error.clone());
            }
            // The marker's operation is the last one. If it failed, the marker may still exist, for
            // example if its ACL denies writes.
            let is_last = |index| index + 1 == failed.codes().len();
            let is_unusable = version.is_some() && failed.failed_index().is_some_and(is_last);
            if version.is_none() || (is_unusable && error.is_no_node()) {
                slot.marker = None;
            } else if !is_unusable {
                marker.state = before;
            }
            // Retry with another marker if this one is unusable or the session ended.
            if !is_unusable && !error.is_transient() {
                return Err(error.clone());
            }
        }
    }

    fn new_marker(&self, session: SessionId) -> Marker {
        let name = format!("{MARKER_PREFIX}{}", random_id());
        let path = self.server_parent.join(&name);
        Marker {
            path: path.expect("a UUID is a valid node name"),
            session,
            state: MarkerState::Absent,
            parent_czxid: None,
            user: self.id,
        }
    }

    /// Creates the marker at `path` if necessary, then reads its parent's czxid.
    async fn attach(
        &self,
        client: &Client,
        marker: &mut Marker,
        path: &ZPathBuf,
    ) -> Result<(), Error> {
        if marker.state == MarkerState::Absent {
            let create = || {
                let create = client.create(path, Bytes::new());
                create.mode(CreateMode::Ephemeral).idempotent().send()
            };
            marker.state = MarkerState::Unusable;
            let connection = ConnectionMonitor::new(client);
            let created = connection.retry_on_read_only(create).await;
            marker.state = match &created {
                Ok(_) => MarkerState::Version(0),
                Err(error) if error.outcome() == Outcome::NotDone => MarkerState::Absent,
                Err(_) => MarkerState::Unusable,
            };
            created?;
        }
        let parent = client.exists(&self.parent).send().await?;
        marker.parent_czxid = parent.map(|stat| stat.czxid);
        Ok(())
    }
}

impl Drop for CommitMarkers {
    fn drop(&mut self) {
        let session = self.client.session_id();
        for marker in self.pool.idle.lock().iter_mut().flatten() {
            if marker.user == self.id && marker.session == session {
                marker.state = MarkerState::Abandoned;
                let client = self.client.bare_view();
                client.delete_unique_in_background(marker.path.as_path());
            }
        }
    }
}
