//! `DistributedAtomicValue`: bytes of which each follows from those before, and that no lost reply changes twice.
//!
//! A change is a transaction that writes the value, if it has the version that was read, and a receipt: an ephemeral node below the value, which
//! only this client writes. Where the answer is lost, the receipt shows whether the change was made.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use zk_client::{Client, CreateMode, ErrorCode, IntoData, IntoPath, NodeData, Outcome};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use super::{ANY_VERSION, check_size, parse_path};
use crate::error::{Error, ErrorKind};
use crate::kit::children::child_path;
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::commit_marker::{CommitMarkers, is_commit_marker};
use crate::kit::connection::ConnectionMonitor;
use crate::locks::InterProcessMutex;

/// How often somebody else may be faster before the lock is taken.
const CONFLICTS_BEFORE_LOCK: u32 = 3;
/// How long to wait for the lock before another attempt without it: whoever holds it for other work keeps nobody from a change.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes that many clients change at the same time, each from what it was. It uses the same node as Curator's `DistributedAtomicValue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedAtomicValue;
///
/// let names = DistributedAtomicValue::new(&client, "/app/names")?;
/// assert_eq!(names.get().await?, None);
/// assert!(names.initialize("ada").await?);
/// // Called again with the newer value if somebody else was faster.
/// let joined = names.try_update(|names| {
///     let names = String::from_utf8_lossy(names.unwrap_or_default());
///     (!names.contains("ben")).then(|| format!("{names},ben"))
/// });
/// assert_eq!(joined.await?.as_deref(), Some(&b"ada,ben"[..]));
/// assert!(!names.compare_and_set("ada", "eve").await?);
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Its changes are made one after the other, so the tasks of a process do not get into each other's way.
///
/// # Lost replies
///
/// A change whose answer is lost is looked up, and made if it was not. So it is made once, and its outcome is known. Only if the session ends, or
/// the client is closed, before it could be looked up, the outcome may stay unknown. Then the error is of the kind
/// [`Request`](ErrorKind::Request), and the [`outcome`](zk_client::Error::outcome) of its [`client_error`](Error::client_error) is
/// [`Unknown`](Outcome::Unknown). After any other error nothing was changed.
///
/// For this a client keeps an ephemeral node below the value while it has the instance, `receipt-<uuid>`. It needs the permission to create it, and
/// who wants to delete the value has to delete what is below it, too, as [`delete`](Self::delete) does. The value's node must not be a container: servers delete those when nothing
/// is below them any more.
#[derive(Clone, Debug)]
pub struct DistributedAtomicValue {
    inner: Arc<Inner>,
    lock: Option<InterProcessMutex>,
}

#[derive(Debug)]
struct Inner {
    client: Client,
    /// For questions that fail without a server.
    query_client: Client,
    path: ZPathBuf,
    commit_markers: CommitMarkers,
    /// Whoever has it changes the value. Others of this process would only make it try again.
    update_mutex: Mutex<()>,
}

/// What has to be there for a change to be made.
#[derive(Clone, Copy, Debug)]
enum Precondition {
    Absent,
    /// This version of the node with this czxid.
    Version(i32, Zxid),
    /// Any value.
    Exists,
}

impl DistributedAtomicValue {
    /// A value in the node `path`. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let (path, client, query_client) = (
            parse_path(path)?,
            with_unlimited_retry(client),
            with_bounded_retry(client),
        );
        let commit_markers = CommitMarkers::new(client.clone(), path.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                client,
                query_client,
                path,
                commit_markers,
                update_mutex: Mutex::default(),
            }),
            lock: None,
        })
    }

    /// Has changes take this lock when others were faster for several times, so that those who do so have their turn one after the other. They go
    /// on without it if it is not to be had for ten seconds. Java programs take the same lock if its path is that of their `PromotedToLock`.
    ///
    /// Do not change the value while you hold the lock yourself.
    #[doc(alias = "PromotedToLock")]
    #[must_use]
    pub fn promote_to(self, lock: &InterProcessMutex) -> Self {
        Self {
            lock: Some(lock.clone()),
            ..self
        }
    }

    /// The node.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }

    /// The value now; `None` if there is no node.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn get(&self) -> Result<Option<Bytes>, Error> {
        match self.inner.query_client.get_data(self.path()).send().await {
            Ok(node) => Ok(Some(node.data)),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::from_client(self.path(), error)),
        }
    }

    /// Changes the value to what `change` makes of it, which is called again with the newer one if somebody else was faster. Returns what the value
    /// is then, or `None` if `change` did: nothing is changed then.
    ///
    /// Without a server it waits until there is one.
    ///
    /// # Errors
    ///
    /// [`TooLarge`](ErrorKind::TooLarge); [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request), with an
    /// [outcome](Self#lost-replies); [`VersionWrapped`](ErrorKind::VersionWrapped) once in 2^32 times.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be changed.
    #[doc(alias = "trySet")]
    pub async fn try_update<D: IntoData>(
        &self,
        mut change: impl FnMut(Option<&[u8]>) -> Option<D>,
    ) -> Result<Option<Bytes>, Error> {
        self.update(|current| Ok(change(current).map(IntoData::into_data)))
            .await
    }

    /// The same, with a change that may fail.
    pub(crate) async fn update(
        &self,
        mut change: impl FnMut(Option<&[u8]>) -> Result<Option<Bytes>, Error>,
    ) -> Result<Option<Bytes>, Error> {
        let _guard = self.inner.update_mutex.lock().await;
        let (mut conflicts, mut lock_guard) = (0, None);
        loop {
            let current = self.read().await?;
            let Some(new) = change(current.as_ref().map(|node| &node.data[..]))? else {
                return Ok(None);
            };
            let precondition = current.map_or(Precondition::Absent, |node| {
                Precondition::Version(node.stat.version, node.stat.czxid)
            });
            if let Precondition::Version(ANY_VERSION, _) = precondition {
                return Err(Error::new(self.path().as_str(), ErrorKind::VersionWrapped));
            }
            if self.write(precondition, &new).await? {
                return Ok(Some(new));
            }
            conflicts += 1;
            if let Some(lock) = &self.lock
                && conflicts >= CONFLICTS_BEFORE_LOCK
                && lock_guard.is_none()
            {
                lock_guard = lock.acquire_timeout(LOCK_TIMEOUT).await?;
            }
        }
    }

    /// What there is, with everything that was done before.
    async fn read(&self) -> Result<Option<NodeData>, Error> {
        let client = &self.inner.client;
        // One after the other on the wire, in one round trip.
        let read = async || {
            let (synced, read) = tokio::join!(async { client.sync(self.path()).await }, async {
                client.get_data(self.path()).send().await
            });
            synced.and(read)
        };
        // A server that is cut off from the others refuses the first.
        match ConnectionMonitor::new(client)
            .retry_on_read_only(read)
            .await
        {
            Ok(node) => Ok(Some(node)),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::from_client(self.path(), error)),
        }
    }

    /// Writes the value if what has to be there is; whether it was.
    async fn write(&self, precondition: Precondition, new: &Bytes) -> Result<bool, Error> {
        let path = self.path();
        let new = check_size(path, new.clone())?;
        let czxid = match precondition {
            Precondition::Version(_, czxid) => Some(czxid),
            Precondition::Absent | Precondition::Exists => None,
        };
        let mut unknown_outcome = None;
        loop {
            let written = self.inner.commit_markers.commit_fenced(czxid, |multi| {
                let new = new.clone();
                match precondition {
                    Precondition::Absent => {
                        multi.create(path, new);
                    }
                    Precondition::Version(version, _) => {
                        multi.set_data(path, new).version(version);
                    }
                    Precondition::Exists => {
                        multi.set_data(path, new);
                    }
                }
            });
            let error = match (written.await, &unknown_outcome) {
                (Ok(false), Some(unknown_outcome)) => {
                    return Err(Error::from_write(path, Clone::clone(unknown_outcome)));
                }
                (Ok(written), _) => return Ok(written),
                (Err(error), _) => error,
            };
            let is_conflict = match precondition {
                Precondition::Absent => error.is_node_exists(),
                Precondition::Version(..) => error.is_bad_version() || error.is_no_node(),
                Precondition::Exists => error.is_no_node(),
            };
            match precondition {
                // The session has ended. What needs a certain version, or nothing, cannot be done twice: where it can be done now, it was not.
                Precondition::Absent | Precondition::Version(..)
                    if error.outcome() == Outcome::Unknown =>
                {
                    unknown_outcome.get_or_insert(error);
                }
                Precondition::Absent if error.is_no_node() => {
                    if let Err(error) = self.create_parent().await {
                        return Err(Error::from_write(path, unknown_outcome.unwrap_or(error)));
                    }
                }
                _ if is_conflict && unknown_outcome.is_none() => return Ok(false),
                _ => return Err(Error::from_write(path, unknown_outcome.unwrap_or(error))),
            }
        }
    }

    async fn create_parent(&self) -> Result<(), zk_client::Error> {
        let Some(parent) = self.path().parent() else {
            return Ok(());
        };
        let create = self.inner.client.create(parent, "");
        let create = create.mode(CreateMode::Container).with_container_parents();
        match create.idempotent().send().await {
            Err(error) if !error.is_node_exists() => Err(error),
            _ => Ok(()),
        }
    }

    /// Sets the value if it is `expected`; whether it was. A node that is missing has no value: for that there is
    /// [`initialize`](Self::initialize).
    ///
    /// # Errors
    ///
    /// As [`try_update`](Self::try_update).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be set.
    pub async fn compare_and_set(
        &self,
        expected: impl IntoData,
        new: impl IntoData,
    ) -> Result<bool, Error> {
        let (expected, new) = (expected.into_data(), new.into_data());
        let set = self.try_update(|current| (current == Some(&expected[..])).then(|| new.clone()));
        Ok(set.await?.is_some())
    }

    /// Creates the node with this value; false if there is one.
    ///
    /// # Errors
    ///
    /// As [`try_update`](Self::try_update).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the node may be created.
    pub async fn initialize(&self, value: impl IntoData) -> Result<bool, Error> {
        let _guard = self.inner.update_mutex.lock().await;
        self.write(Precondition::Absent, &value.into_data()).await
    }

    /// Sets the value, whatever it was.
    ///
    /// # Errors
    ///
    /// As [`try_update`](Self::try_update). The outcome is unknown whenever the session ends at that moment.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be set.
    #[doc(alias = "forceSet")]
    pub async fn set(&self, value: impl IntoData) -> Result<(), Error> {
        let value = value.into_data();
        let _guard = self.inner.update_mutex.lock().await;
        while !self.write(Precondition::Exists, &value).await?
            && !self.write(Precondition::Absent, &value).await?
        {}
        Ok(())
    }

    /// Deletes the node, with the receipts of all who change it, and says whether there was one. A node that somebody makes in its place
    /// afterwards stays, also if the answer is lost and the request is repeated. The exception is
    /// a node that replaces it between the read and the delete of one attempt.
    ///
    /// # Errors
    ///
    /// [`Request`](ErrorKind::Request): there are other nodes below it, for example; [`Closed`](ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the node may be deleted.
    pub async fn delete(&self) -> Result<bool, Error> {
        let _guard = self.inner.update_mutex.lock().await;
        let (client, path) = (&self.inner.client, self.path());
        let mut first_czxid = None;
        loop {
            let Some(node) = self.read().await? else {
                return Ok(first_czxid.is_some());
            };
            let czxid = node.stat.czxid;
            if *first_czxid.get_or_insert(czxid) != czxid {
                return Ok(true);
            }
            let child_names = match client.get_children(path).send().await {
                Ok(children) => children.names,
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(Error::from_client(path, error)),
            };
            let mut multi = client.multi();
            for name in child_names.iter().filter(|name| is_commit_marker(name)) {
                multi.delete(child_path(path, name));
            }
            multi.delete(path);
            let Err(failed) = multi.commit().await else {
                return Ok(true);
            };
            let error = failed.error();
            let has_other_children = child_names.iter().any(|name| !is_commit_marker(name));
            let is_new_marker = error.code() == Some(ErrorCode::NOT_EMPTY) && !has_other_children;
            if error.outcome() != Outcome::Unknown && !error.is_no_node() && !is_new_marker {
                return Err(Error::from_write(path, error.clone()));
            }
        }
    }
}
