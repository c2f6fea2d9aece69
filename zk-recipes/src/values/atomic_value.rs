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

use super::{ANY_VERSION, checked, fits};
use crate::error::{Error, ErrorKind};
use crate::kit::connection::Connection;
use crate::kit::listing::child;
use crate::kit::receipt::{Receipts, is_receipt};
use crate::kit::views::{asking, patient};
use crate::locks::InterProcessMutex;

/// How often somebody else may be faster before the lock is taken.
const CONFLICTS: u32 = 3;
/// How long to wait for the lock before another attempt without it: whoever holds it for other work keeps nobody from a change.
const LOCK_WAIT: Duration = Duration::from_secs(10);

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
    asking: Client,
    path: ZPathBuf,
    receipts: Receipts,
    /// Whoever has it changes the value. Others of this process would only make it try again.
    turn: Mutex<()>,
}

/// What has to be there for a change to be made.
#[derive(Clone, Copy, Debug)]
enum Before {
    Nothing,
    /// This version of the node with this czxid.
    Version(i32, Zxid),
    /// Any value.
    Something,
}

impl DistributedAtomicValue {
    /// A value in the node `path`. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let (path, client, asking) = (checked(path)?, patient(client), asking(client));
        let receipts = Receipts::new(client.clone(), path.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                client,
                asking,
                path,
                receipts,
                turn: Mutex::default(),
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
        match self.inner.asking.get_data(self.path()).send().await {
            Ok(node) => Ok(Some(node.data)),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::failed(self.path(), error)),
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
        self.update(|now| Ok(change(now).map(IntoData::into_data)))
            .await
    }

    /// The same, with a change that may fail.
    pub(crate) async fn update(
        &self,
        mut change: impl FnMut(Option<&[u8]>) -> Result<Option<Bytes>, Error>,
    ) -> Result<Option<Bytes>, Error> {
        let _turn = self.inner.turn.lock().await;
        let (mut conflicts, mut promoted) = (0, None);
        loop {
            let now = self.read().await?;
            let Some(new) = change(now.as_ref().map(|node| &node.data[..]))? else {
                return Ok(None);
            };
            let before = now.map_or(Before::Nothing, |node| {
                Before::Version(node.stat.version, node.stat.czxid)
            });
            if let Before::Version(ANY_VERSION, _) = before {
                return Err(Error::new(self.path().as_str(), ErrorKind::VersionWrapped));
            }
            if self.write(before, &new).await? {
                return Ok(Some(new));
            }
            conflicts += 1;
            if let Some(lock) = &self.lock
                && conflicts >= CONFLICTS
                && promoted.is_none()
            {
                promoted = lock.acquire_timeout(LOCK_WAIT).await?;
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
        match Connection::new(client).writing(read).await {
            Ok(node) => Ok(Some(node)),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::failed(self.path(), error)),
        }
    }

    /// Writes the value if what has to be there is; whether it was.
    async fn write(&self, before: Before, new: &Bytes) -> Result<bool, Error> {
        let path = self.path();
        let new = fits(path, new.clone())?;
        let czxid = match before {
            Before::Version(_, czxid) => Some(czxid),
            Before::Nothing | Before::Something => None,
        };
        let mut doubt = None;
        loop {
            let written = self.inner.receipts.commit_fenced(czxid, |multi| {
                let new = new.clone();
                match before {
                    Before::Nothing => {
                        multi.create(path, new);
                    }
                    Before::Version(version, _) => {
                        multi.set_data(path, new).version(version);
                    }
                    Before::Something => {
                        multi.set_data(path, new);
                    }
                }
            });
            let error = match (written.await, &doubt) {
                (Ok(false), Some(doubt)) => return Err(Error::of_write(path, Clone::clone(doubt))),
                (Ok(written), _) => return Ok(written),
                (Err(error), _) => error,
            };
            let is_conflict = match before {
                Before::Nothing => error.is_node_exists(),
                Before::Version(..) => error.is_bad_version() || error.is_no_node(),
                Before::Something => error.is_no_node(),
            };
            match before {
                // The session has ended. What needs a certain version, or nothing, cannot be done twice: where it can be done now, it was not.
                Before::Nothing | Before::Version(..) if error.outcome() == Outcome::Unknown => {
                    doubt.get_or_insert(error);
                }
                Before::Nothing if error.is_no_node() => {
                    if let Err(error) = self.make_parent().await {
                        return Err(Error::of_write(path, doubt.unwrap_or(error)));
                    }
                }
                _ if is_conflict && doubt.is_none() => return Ok(false),
                _ => return Err(Error::of_write(path, doubt.unwrap_or(error))),
            }
        }
    }

    async fn make_parent(&self) -> Result<(), zk_client::Error> {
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
        let set = self.try_update(|now| (now == Some(&expected[..])).then(|| new.clone()));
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
        let _turn = self.inner.turn.lock().await;
        self.write(Before::Nothing, &value.into_data()).await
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
        let _turn = self.inner.turn.lock().await;
        while !self.write(Before::Something, &value).await?
            && !self.write(Before::Nothing, &value).await?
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
        let _turn = self.inner.turn.lock().await;
        let (client, path) = (&self.inner.client, self.path());
        let mut first = None;
        loop {
            let Some(node) = self.read().await? else {
                return Ok(first.is_some());
            };
            let created = node.stat.czxid;
            if *first.get_or_insert(created) != created {
                return Ok(true);
            }
            let below = match client.get_children(path).send().await {
                Ok(children) => children.names,
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(Error::failed(path, error)),
            };
            let mut multi = client.multi();
            for name in below.iter().filter(|name| is_receipt(name)) {
                multi.delete(child(path, name));
            }
            multi.delete(path);
            let Err(failed) = multi.commit().await else {
                return Ok(true);
            };
            let error = failed.error();
            let is_mixed = below.iter().any(|name| !is_receipt(name));
            let is_other = error.code() == Some(ErrorCode::NOT_EMPTY) && !is_mixed;
            if error.outcome() != Outcome::Unknown && !error.is_no_node() && !is_other {
                return Err(Error::of_write(path, error.clone()));
            }
        }
    }
}
