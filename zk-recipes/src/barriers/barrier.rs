//! [`DistributedBarrier`], which blocks clients for as long as its node exists.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::task::coop;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, IntoPath, Outcome, ZPath, ZPathBuf};

use super::wait_deleted;
use crate::error::{Error, ErrorKind};
use crate::operation::Operation;
use crate::operation::resumable::Resumable;
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout, with_unlimited_retry};
use crate::znode::commit_marker::CommitMarkers;
use crate::znode::keeper::may_be_used_container;
use crate::znode::{is_unreadable, validate_path};

const CONTAINER_HINT: &str = "it is empty and has had children, so the server may delete it; \
    choose a path that is not above other nodes";
const UNKNOWN_SET_HINT: &str = "no commit marker shows whether the barrier was set; set it again \
    only if no other client can have removed it";

/// A barrier that blocks clients for as long as its node exists.
///
/// It uses the same node as Curator's `DistributedBarrier`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::time::Duration;
/// use zk_recipes::DistributedBarrier;
///
/// let migration = DistributedBarrier::new(&client, "/app/migration")?;
/// migration.set().await?;
/// let blocked = migration.wait_timeout(Duration::ZERO).await.unwrap_err();
/// assert!(blocked.is_timed_out());
/// migration.remove().await?;
/// migration.wait().await?;
/// # Ok(()) }
/// ```
///
/// The barrier stays set after the client that set it exits. Clones refer to the same barrier.
#[derive(Clone, Debug)]
#[doc(alias = "Barrier")]
pub struct DistributedBarrier {
    client: Client,
    path: ZPathBuf,
    /// The [`wait_absent`] futures that canceled calls have left for the next call to resume, each
    /// with whether it has committed its no-op.
    absent: Resumable<Result<(), AttemptError>, watch::Receiver<bool>>,
}

impl DistributedBarrier {
    /// Creates a handle to the barrier at `path`, without contacting the server.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            path: validate_path(&path.into_path())?,
            absent: Resumable::default(),
        })
    }

    /// Returns the path of the barrier node.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Sets the barrier, so that calls to [`wait`](Self::wait) block. Succeeds if it is already
    /// set.
    ///
    /// The call creates the barrier at most once, so it does not undo a removal of its own barrier.
    /// To resolve a lost reply, it writes an ephemeral *commit marker* in the container
    /// `<path>-commits`. If an ACL denies that, it does without.
    ///
    /// # Errors
    ///
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict) if the path is an empty node that has
    ///   had children, such as the parent of a lock. The server might delete that container, which
    ///   would open the barrier.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails. The [outcome](Error::outcome) is
    ///   unknown if a reply is lost, no marker shows what happened, as after a session expiry, and
    ///   the barrier does not exist.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the barrier may or may not have been set.
    #[doc(alias = "setBarrier")]
    pub fn set(&self) -> Operation<'_, ()> {
        Operation::write(&self.client, self.path.as_str(), self.set_once())
    }

    async fn set_once(&self) -> Result<(), Error> {
        let client = with_unlimited_retry(&self.client);
        // A marker under the barrier would make Curator's `removeBarrier` fail.
        let container = validate_path(&format!("{}-commits", self.path))?;
        let markers = CommitMarkers::in_container(client.clone(), container);
        let not_set = |error| Error::from_client(self.path(), error).with_outcome(Outcome::NotDone);
        loop {
            let created = if self.path().is_root() {
                // The root of a namespace has no sibling that could hold a marker.
                let create = client.create(self.path(), client.default_data());
                create.with_container_parents().send().await.map(drop)
            } else {
                let create = markers.commit(|multi| {
                    multi.create(self.path(), client.default_data());
                });
                create.await
            };
            let Err(error) = created else {
                return Ok(());
            };
            if error.outcome() == Outcome::Unknown {
                let connection = ConnectionMonitor::new(&client);
                let is_current = connection.commit_noop(&client, self.path()).await.is_ok();
                if is_current && matches!(self.is_set(&client).await, Ok(true)) {
                    return Ok(());
                }
                return Err(Error::from_write(self.path(), error).with_hint(UNKNOWN_SET_HINT));
            } else if error.is_no_node() && !self.path().is_root() {
                // The container and the barrier have the same parent.
                markers.create_container(&client).await.map_err(not_set)?;
            } else if !error.is_node_exists() {
                return Err(not_set(error));
            } else if self.is_set(&client).await? {
                return Ok(());
            }
        }
    }

    /// Returns whether the barrier's node exists. Fails if the server might delete it.
    async fn is_set(&self, client: &Client) -> Result<bool, Error> {
        match client.get_data(self.path()).send().await {
            Ok(node) if may_be_used_container(&node) => {
                let kind = ErrorKind::NodeKindConflict { ephemeral: false };
                Err(Error::new(self.path.as_str(), kind).with_hint(CONTAINER_HINT))
            }
            Err(error) if error.is_no_node() => Ok(false),
            Err(error) if !is_unreadable(&error) => Err(Error::from_client(self.path(), error)),
            _ => Ok(true),
        }
    }

    /// Removes the barrier and releases all waiters. Does nothing if the barrier is not set.
    ///
    /// If the reply is lost, the request is retried. The retry first
    /// [checks](zk_client::Delete::czxid) whether another client has set the barrier again, and if
    /// so leaves it in place. However, if the barrier is set again between this check and the
    /// delete, the retry removes it.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed) if the client is closed, or [`Request`](ErrorKind::Request) if
    /// a request fails.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the barrier may or may not have been removed.
    #[doc(alias = "removeBarrier")]
    pub fn remove(&self) -> Operation<'_, ()> {
        Operation::write(&self.client, self.path.as_str(), async {
            let client = with_unlimited_retry(&self.client);
            let removed = client.delete(self.path()).idempotent().send().await;
            removed.map_err(|error| Error::from_write(self.path(), error))
        })
    }

    /// Waits until the barrier is removed, or returns if it is not set.
    ///
    /// The call starts by committing a no-op, so it sees every [`set`](Self::set) that has
    /// returned, on any client. See [Stale reads](crate#stale-reads).
    ///
    /// The wait ends even if the barrier is set again right away. It continues across connection
    /// loss and session expiry.
    ///
    /// # Errors
    ///
    /// Same as [`remove`](Self::remove). If the client's chroot does not exist, the wait fails with
    /// `NoNode` instead of passing.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Repeated calls on one handle make progress however briefly each is polled, for
    /// which the handle may keep a watch. They miss a removal that is undone between two calls.
    /// A call that resumes a canceled call counts as starting when the canceled call did, so it can
    /// miss a `set` that returned in between. For a fresh check, wait on a clone.
    #[doc(alias = "waitOnBarrier")]
    pub async fn wait(&self) -> Result<(), Error> {
        self.wait_with(&WaitTimeout::default()).await
    }

    /// Waits up to `timeout` for the barrier to be removed. See [`wait`](Self::wait).
    ///
    /// Every member logs a transaction for each call, so prefer one long wait to polling.
    ///
    /// # Errors
    ///
    /// [`TimedOut`](ErrorKind::TimedOut) if the barrier is still set when the timeout expires, or
    /// an [unreachable](Error::is_unreachable) error if no server responds by then. See
    /// [`wait`](Self::wait) for the other errors.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn wait_timeout(&self, timeout: Duration) -> Result<(), Error> {
        self.wait_with(&WaitTimeout::new(timeout)).await
    }

    fn wait_with<'a>(&'a self, deadline: &'a WaitTimeout) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            coop::consume_budget().await;
            let client = with_unlimited_retry(&self.client);
            // Apply the timeout only after the first reply, so that even a zero timeout checks the
            // barrier once.
            let is_set = Notify::new();
            // A caller that keeps canceling would never get past the commit in `removed`, so
            // `absent` carries its progress from one call to the next. It watches the node even if
            // that is missing, which costs a request, so only a call that follows a canceled one
            // polls it.
            let resumed = self.absent.resume();
            let is_resumed = resumed.is_some();
            let mut absent = resumed.unwrap_or_else(|| {
                let (committed_tx, committed_rx) = watch::channel(false);
                let absent = wait_absent(client.clone(), self.path.clone(), committed_tx);
                self.absent.start(absent, committed_rx)
            });
            let mut committed_rx = absent.progress.clone();
            let removed = async {
                // Catch up even if the node exists. A lagging server can show a barrier that has
                // since been removed and set again, and would then report that old removal.
                let connection = ConnectionMonitor::new(&client);
                if is_resumed {
                    // Rely on the commit of `absent`, or a `select!` loop would log a transaction
                    // in each iteration. If that commit fails, `absent` returns the error first.
                    let committed = committed_rx.wait_for(|has_committed| *has_committed).await;
                    committed.map(drop).map_err(|_| AttemptError::Closed)?;
                    connection.sync(&client, self.path()).await?;
                } else {
                    connection.commit_noop(&client, self.path()).await?;
                }
                wait_deleted(&client, self.path(), || is_set.notify_one()).await?;
                // Under a missing chroot, every barrier looks open.
                client.check_chroot().await.map_err(AttemptError::from)
            };
            let timed_out = async {
                is_set.notified().await;
                deadline.expired().await;
            };
            let wait = async {
                let removed = tokio::select! {
                    biased;
                    removed = &mut absent, if is_resumed => removed,
                    removed = removed => removed,
                    () = timed_out => return Ok(None),
                };
                removed
                    .map(Some)
                    .map_err(|error| Error::from_attempt(&client, self.path(), error))
            };
            let result = deadline.wait(&self.client, self.path.as_str(), wait).await;
            absent.discard();
            result.map_err(|error| {
                if error.is_timed_out() {
                    error.with_hint("the barrier to be removed")
                } else {
                    error
                }
            })
        })
    }
}

/// Waits until there is no node at `path`. The result reflects every write that finished before the
/// first poll, and every event received so far.
async fn wait_absent(
    client: Client,
    path: ZPathBuf,
    committed_tx: watch::Sender<bool>,
) -> Result<(), AttemptError> {
    ConnectionMonitor::new(&client)
        .commit_noop(&client, path.as_path())
        .await?;
    committed_tx.send_replace(true);
    loop {
        let mut connection = ConnectionMonitor::new(&client);
        let session = connection.wait_connected().await.session();
        let session = session.ok_or(AttemptError::Closed)?;
        let (stat, changed) = client.exists(&path).watch().send().await?;
        if stat.is_some() {
            changed.await;
            continue;
        }
        client.check_chroot().await?;
        // This future may have gone unpolled since the reply arrived. The reply is still current
        // only if the watch has not fired, and no event can have been missed.
        let has_changed = coop::unconstrained(changed).now_or_never().is_some();
        if !has_changed && connection.has_stayed_connected(session) {
            return Ok(());
        }
    }
}
