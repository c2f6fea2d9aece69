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
//! On Apache ZooKeeper, a lost transaction can still commit after that read. Its retries therefore
//! make the same write to the same marker, so that only one attempt can succeed.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use uuid::Uuid;
use zk_client::__private::ClientExt as _;
use zk_client::__private::protected::random_id;
use zk_client::{Client, CreateMode, Error, ErrorCode, Multi, MultiError, Outcome};
use zk_proto::{SessionId, ZPathBuf, Zxid};

use crate::session::{ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;

/// The name prefix of commit marker nodes.
const MARKER_PREFIX: &str = "commit-";

/// Returns whether `name` is the name of a commit marker, regardless of which client created it.
pub(crate) fn is_commit_marker(name: &str) -> bool {
    let id = name.strip_prefix(MARKER_PREFIX).map(Uuid::parse_str);
    id.is_some_and(|id| id.is_ok())
}

/// The number of markers that a client keeps for reuse.
const MAX_POOLED_MARKERS: usize = 128;
/// The number of markers under one parent beyond which concurrent transactions share them.
const MAX_MARKERS_PER_PARENT: usize = 32;
/// The number of concurrent transactions beyond which further ones wait. More would overflow the
/// client's request queue, whose waiters can overtake each other and so break a shared marker.
const MAX_TRANSACTIONS: usize = 1_000;
/// How often a lost transaction is retried while an earlier one on its marker has not committed.
///
/// Each round lets at least one of those commit, and this is how many can share a marker. The limit
/// is needed because an earlier one may have failed, or may not be polled.
const MAX_REORDERED_RETRIES: usize = MAX_TRANSACTIONS.div_ceil(MAX_MARKERS_PER_PARENT);
/// How long no transaction must start before the waiting ones exceed [`MAX_TRANSACTIONS`].
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The version at which a marker is replaced, long before it could overflow.
const MAX_MARKER_VERSION: i32 = 1 << 30;

/// Describes how to check whether a transaction committed after its reply was lost.
///
/// Each variant identifies a change that only this transaction makes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommitProof<'p> {
    /// The transaction deletes the node with this czxid.
    Deletes(&'p ZPathBuf, Zxid),
    /// The transaction gives the node this version, which is 0 if it creates the node.
    Version {
        path: &'p ZPathBuf,
        version: i32,
        /// Whether the node is known to have been created.
        is_created: bool,
    },
}

impl CommitProof<'_> {
    /// Returns whether the transaction committed, if that can still be determined.
    async fn outcome(self, client: &Client) -> Result<Outcome, Error> {
        let (Self::Deletes(path, _) | Self::Version { path, .. }) = self;
        // The lost request may have gone through another server, so this one may not have it.
        let connection = ConnectionMonitor::new(client);
        connection.commit_noop(client, path.as_path()).await?;
        let done_if = |is_done| {
            if is_done {
                Outcome::Done
            } else {
                Outcome::NotDone
            }
        };
        Ok(match (self, client.exists(path).send().await?) {
            // Another task in this session may have re-created the node.
            (Self::Deletes(_, czxid), found) => {
                done_if(found.is_none_or(|stat| stat.czxid != czxid))
            }
            (Self::Version { version, .. }, Some(stat)) => done_if(stat.version >= version),
            // If another client deleted the node, the outcome cannot be determined.
            (Self::Version { is_created, .. }, None) if is_created => Outcome::Unknown,
            (Self::Version { .. }, None) => Outcome::NotDone,
        })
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
            match proof.outcome(client).await {
                Ok(Outcome::Done) => return Ok(None),
                Ok(Outcome::NotDone) => {}
                Ok(Outcome::Unknown) | Err(_) => return Err(failed),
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

/// Like [`Error::is_transient`], for a request that was pinned to a marker's session. An expiry is
/// permanent for that request, but the transaction can use a new marker in the next session.
fn may_succeed_later(error: &Error) -> bool {
    error.is_transient() || matches!(error.kind(), zk_client::ErrorKind::SessionExpired)
}

/// The markers of one client.
#[derive(Debug)]
struct Pool {
    transactions: Semaphore,
    last_admission: Mutex<Instant>,
    /// The reusable markers, least recently used first.
    markers: Mutex<VecDeque<PooledMarker>>,
}

#[derive(Debug)]
struct PooledMarker {
    marker: Arc<Marker>,
    /// The id of the [`CommitMarkers`] that used the marker last. That handle removes it on drop.
    last_user: Uuid,
}

impl Default for Pool {
    fn default() -> Self {
        Self {
            transactions: Semaphore::new(MAX_TRANSACTIONS),
            last_admission: Mutex::new(Instant::now()),
            markers: Mutex::default(),
        }
    }
}

impl Pool {
    /// Waits until another transaction may start.
    ///
    /// Returns without a permit after a stall, because the permits may belong to futures that are
    /// not being polled, as in a `buffer_unordered` whose loop body is the caller.
    async fn admit(&self) -> Option<SemaphorePermit<'_>> {
        let mut permit = self.transactions.try_acquire().ok();
        let mut acquire = pin!(self.transactions.acquire());
        while permit.is_none() {
            let remaining = STALL_TIMEOUT.checked_sub(self.last_admission.lock().elapsed());
            let remaining = remaining.filter(|remaining| !remaining.is_zero())?;
            let acquired = tokio::time::timeout(remaining, acquire.as_mut()).await;
            permit = acquired.ok().and_then(Result::ok);
        }
        *self.last_admission.lock() = Instant::now();
        permit
    }
}

/// An ephemeral node whose version counts the transactions that have committed with it.
///
/// Transaction 0 creates the node, and transaction `n` requires version `n - 1`. No two of them get
/// the same number, so `n` has committed if and only if the version has reached `n`. Concurrent
/// transactions can therefore share a marker. If one of them fails or is canceled, those after it
/// fail too, and are retried with another marker.
#[derive(Debug)]
struct Marker {
    /// A view without a namespace, because views with different namespaces share the pool.
    client: Client,
    path: ZPathBuf,
    session: SessionId,
    state: Mutex<MarkerState>,
}

#[derive(Debug, Default)]
struct MarkerState {
    next_number: i32,
    /// Whether no further transaction should use the marker.
    is_retired: bool,
    /// Whether a transaction was canceled. Those after it may then never be able to commit.
    ///
    /// `is_retired` does not imply that: a failed transaction can keep its number for a retry.
    has_canceled_transaction: bool,
    /// Whether the node is known to have been created.
    is_created: bool,
    /// Whether the transaction that creates the node was sent again. The first attempt may then
    /// commit late, and only the node's existence prevents that.
    was_create_resent: bool,
    /// The czxid of the node's parent, once it has been read.
    parent_czxid: Option<Zxid>,
}

/// The marker and number of a transaction whose lost attempt may still commit late.
///
/// A caller that retries the transaction after an error, for example once it has created a parent,
/// must pass the same value again. It must not pass it to another transaction, which would take the
/// late commit for its own.
#[derive(Debug, Default)]
pub(crate) struct MarkerReservation(Option<(Arc<Marker>, i32)>);

impl MarkerReservation {
    /// Returns the reserved marker. Drops the reservation if it belongs to an earlier session.
    fn marker(&mut self, session: SessionId) -> Option<Arc<Marker>> {
        self.0.take_if(|(marker, _)| marker.session != session);
        self.0.as_ref().map(|(marker, _)| Arc::clone(marker))
    }
}

/// Determines whether a transaction may use a marker after a canceled one.
///
/// A canceled transaction may leave a gap in the numbers, so that the next one has to move to
/// another marker. If both of them then commit late, the second is applied twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionKind {
    /// Writes the marker's parent, and checks its version. One such write invalidates the other, so
    /// they cannot both commit late, and the marker is kept for them.
    ///
    /// A new marker costs two round trips, so after one timeout, every later call could time out.
    CompareAndSet,
    /// Any other transaction, even one that checks the versions of some nodes.
    Other,
}

/// Records that a transaction was canceled, and retires its marker unless its kind allows reuse.
struct CancelGuard<'m> {
    marker: Option<&'m Marker>,
    kind: TransactionKind,
}

impl CancelGuard<'_> {
    fn disarm(mut self) {
        self.marker = None;
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(marker) = self.marker {
            let mut state = marker.state.lock();
            state.is_retired |= self.kind != TransactionKind::CompareAndSet;
            state.has_canceled_transaction = true;
        }
    }
}

impl Marker {
    fn take_number(&self) -> i32 {
        let mut state = self.state.lock();
        state.next_number += 1;
        state.is_retired |= state.next_number >= MAX_MARKER_VERSION;
        state.next_number - 1
    }

    /// Commits a transaction together with a write to the marker, which is at `path` for `client`.
    /// Returns `false` if nothing was committed, and the caller should try again.
    ///
    /// `reservation` must be empty, or for this marker.
    async fn commit(
        self: &Arc<Self>,
        client: &Client,
        path: &ZPathBuf,
        kind: TransactionKind,
        reservation: &mut MarkerReservation,
        build: impl Fn(&mut Multi<'_>),
    ) -> Result<bool, Error> {
        let reserved = reservation.0.take().map(|(_, number)| number);
        let number = reserved.unwrap_or_else(|| self.take_number());
        let attempts = AtomicU32::new(reserved.is_some().into());
        let was_resent = || attempts.load(Ordering::Relaxed) > 1;
        let with_marker = |multi: &mut Multi<'_>| {
            attempts.fetch_add(1, Ordering::Relaxed);
            // The caller's operations go first, because they may create the marker's parent.
            build(multi);
            match number {
                0 => {
                    multi.create(path, "").mode(CreateMode::Ephemeral);
                    // Record this now, because the caller may cancel the retry.
                    self.state.lock().was_create_resent |= was_resent();
                }
                _ => {
                    multi.set_data(path, "").version(number - 1);
                }
            }
        };
        let proof = CommitProof::Version {
            path,
            version: number,
            is_created: self.state.lock().is_created,
        };
        let is_unusable = |failed: &MultiError| {
            // The marker's operation is the last one.
            let is_last = |index| index + 1 == failed.codes().len();
            number > 0 && failed.failed_index().is_some_and(is_last)
        };

        // If an earlier transaction was canceled, waiting for it would only use up the retries.
        let may_retry = |retries| {
            retries < MAX_REORDERED_RETRIES && !self.state.lock().has_canceled_transaction
        };

        let cancel_guard = CancelGuard {
            marker: Some(self),
            kind,
        };
        let mut retries = 0;
        let result = loop {
            let failed = match commit(client, &with_marker, proof).await {
                Err(failed) if was_resent() && failed.error().outcome() == Outcome::NotDone => {
                    failed
                }
                result => break result,
            };
            match proof.outcome(client).await {
                // The lost attempt has committed since the last check.
                Ok(Outcome::Done) => break Ok(None),
                // The retry has overtaken an earlier transaction. With another marker, it would not
                // stop the lost attempt.
                Ok(Outcome::NotDone) if is_unusable(&failed) && may_retry(retries) => {
                    retries += 1;
                }
                _ => break Err(failed),
            }
        };
        cancel_guard.disarm();

        let mut state = self.state.lock();
        let Err(failed) = result else {
            state.is_created = true;
            return Ok(true);
        };
        let error = failed.error();
        let is_not_done = error.outcome() == Outcome::NotDone;
        let is_unusable = is_unusable(&failed);
        let can_reuse_number = is_not_done && !is_unusable;
        if can_reuse_number && was_resent() {
            // The lost attempt may still commit, so only this transaction can use the number.
            state.is_retired = true;
            reservation.0 = Some((Arc::clone(self), number));
        } else if can_reuse_number && state.next_number == number + 1 {
            // Nothing depends on this number, so it can be used again.
            state.next_number = number;
        } else {
            state.is_retired = true;
        }
        if is_not_done && (is_unusable || may_succeed_later(error)) {
            Ok(false)
        } else {
            Err(error.clone())
        }
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        // The marker of an earlier session ends with that session.
        if self.session != self.client.session_id() {
            return;
        }
        let state = self.state.lock();
        let path = self.path.as_path();
        if state.was_create_resent {
            self.client.delete_unique_after_late_writes(path);
        } else if state.next_number > 0 {
            self.client.delete_unique_in_background(path);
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

    /// Commits a transaction in the current session. Waits for a session first.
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
    pub(crate) async fn commit(
        &self,
        reservation: &mut MarkerReservation,
        build: impl Fn(&mut Multi<'_>),
    ) -> Result<(), Error> {
        let commit = self.commit_fenced(None, TransactionKind::Other, reservation, build);
        commit.await.map(drop)
    }

    /// Like [`commit`](Self::commit), but first checks that the parent of the marker nodes has not
    /// been deleted or re-created.
    ///
    /// Returns `false` without committing if `parent_czxid` is `Some` and differs from the parent's
    /// czxid.
    ///
    /// The check is atomic with the commit, because the transaction writes to a marker under that
    /// parent. If the parent has been deleted, the marker has been deleted too, so the write fails.
    ///
    /// All calls with one `reservation` must have the same `parent_czxid`.
    pub(crate) async fn commit_fenced(
        &self,
        parent_czxid: Option<Zxid>,
        kind: TransactionKind,
        reservation: &mut MarkerReservation,
        build: impl Fn(&mut Multi<'_>),
    ) -> Result<bool, Error> {
        let _permit = self.pool.admit().await;
        let mut connection = ConnectionMonitor::new(&self.client);
        loop {
            let Some(session) = connection.wait_connected().await.session() else {
                // The client is closed, so this fails with an error that explains why.
                commit_unmarked(&self.client, |multi| {
                    multi.check(&self.parent);
                })
                .await?;
                continue;
            };
            let reserved = reservation.marker(session);
            let marker = reserved.unwrap_or_else(|| self.take_marker(session, kind));
            let client = self.client.with_session(marker.session);
            let path = self.parent.join(marker.path.name().unwrap_or_default());
            let path = path.expect("the name comes from a valid path");
            if parent_czxid.is_some() && marker.state.lock().parent_czxid != parent_czxid {
                match self.attach(&client, &marker, &path).await {
                    Ok(true) if marker.state.lock().parent_czxid == parent_czxid => {}
                    Ok(true) => return Ok(false),
                    Ok(false) => continue,
                    Err(error) if error.is_no_node() => return Ok(false),
                    Err(error) if may_succeed_later(&error) => continue,
                    Err(error) => return Err(error),
                }
            }
            let commit = marker.commit(&client, &path, kind, reservation, &build);
            if commit.await? {
                return Ok(true);
            }
        }
    }

    /// Picks a marker from the pool, or adds one.
    fn take_marker(&self, session: SessionId, kind: TransactionKind) -> Arc<Marker> {
        let has_our_parent =
            |marker: &Marker| marker.path.parent() == Some(self.server_parent.as_path());
        let mut markers = self.pool.markers.lock();
        markers.retain(|PooledMarker { marker, .. }| {
            let state = marker.state.lock();
            let is_unsafe = state.has_canceled_transaction
                && kind != TransactionKind::CompareAndSet
                && has_our_parent(marker);
            marker.session == session && !state.is_retired && !is_unsafe
        });
        let is_ours = |&index: &usize| has_our_parent(&markers[index].marker);
        let ours: Vec<_> = (0..markers.len()).filter(is_ours).collect();
        let is_idle = |&&index: &&usize| Arc::strong_count(&markers[index].marker) == 1;
        // Sharing the least recently used marker keeps its transactions far apart, so that threads
        // rarely send them out of order.
        let shared = ours
            .first()
            .filter(|_| ours.len() >= MAX_MARKERS_PER_PARENT);
        let reused = ours.iter().rfind(is_idle).or(shared);
        let reused = reused.and_then(|&index| markers.remove(index));
        let marker = reused.map_or_else(|| self.new_marker(session), |pooled| pooled.marker);
        markers.push_back(PooledMarker {
            marker: Arc::clone(&marker),
            last_user: self.id,
        });
        if markers.len() > MAX_POOLED_MARKERS {
            markers.pop_front();
        }
        marker
    }

    fn new_marker(&self, session: SessionId) -> Arc<Marker> {
        let name = format!("{MARKER_PREFIX}{}", random_id());
        let path = self.server_parent.join(&name);
        Arc::new(Marker {
            client: self.client.bare_view(),
            path: path.expect("a UUID is a valid node name"),
            session,
            state: Mutex::default(),
        })
    }

    /// Creates the marker at `path` if necessary, then reads its parent's czxid. Returns `false` if
    /// the caller should try again.
    async fn attach(
        &self,
        client: &Client,
        marker: &Arc<Marker>,
        path: &ZPathBuf,
    ) -> Result<bool, Error> {
        let is_created = marker.state.lock().is_created;
        // This transaction writes only the marker, so it does no harm if it commits late.
        let reservation = &mut MarkerReservation::default();
        if !is_created {
            let create = marker.commit(client, path, TransactionKind::Other, reservation, |_| {});
            if !create.await? {
                return Ok(false);
            }
        }
        let parent = client.exists(&self.parent).send().await?;
        marker.state.lock().parent_czxid = parent.map(|stat| stat.czxid);
        Ok(true)
    }
}

impl Drop for CommitMarkers {
    fn drop(&mut self) {
        self.pool
            .markers
            .lock()
            .retain(|pooled| pooled.last_user != self.id);
    }
}
