//! `SharedValue`: bytes in a node.

use std::sync::Arc;

use bytes::Bytes;
use zk_client::{Client, IntoData, IntoPath, NodeData};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use super::{ANY_VERSION, checked, fits};
use crate::error::{Error, ErrorKind};
use crate::kit::series::{Series, stream};
use crate::kit::until;
use crate::kit::views::{asking, patient};

/// Bytes that many clients read and set. It uses the same node as Curator's `SharedValue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::SharedValue;
///
/// let colour = SharedValue::new(&client, "/app/colour", "blue")?;
/// let mut changes = colour.changes();
/// assert_eq!(changes.next().await.transpose()?.as_deref(), Some(&b"blue"[..]));
///
/// let seen = colour.get().await?;
/// assert!(colour.try_set(&seen, "green").await?.is_some());
/// assert!(colour.try_set(&seen, "red").await?.is_none()); // somebody has set it since
/// assert_eq!(changes.next().await.transpose()?.as_deref(), Some(&b"green"[..]));
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Nothing is kept here: each question asks the server. Where it asks, a missing node is created. For a value
/// that is read far more often than it changes, there is [`CuratorCache`](crate::CuratorCache); for one that follows from the one before,
/// [`DistributedAtomicValue`](crate::DistributedAtomicValue).
#[derive(Clone, Debug)]
#[doc(alias = "SharedValueReader")]
pub struct SharedValue {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    client: Client,
    /// For questions that fail without a server.
    asking: Client,
    path: ZPathBuf,
    seed: Bytes,
}

/// Bytes as they were at one moment. From [`SharedValue::get`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VersionedValue {
    /// The bytes.
    pub data: Bytes,
    /// How often they were set; wraps.
    pub version: i32,
    /// When they were set. Of two values the one with the greater number is the later one, also where the version has wrapped.
    pub zxid: Zxid,
}

impl From<NodeData> for VersionedValue {
    fn from(node: NodeData) -> Self {
        Self {
            data: node.data,
            version: node.stat.version,
            zxid: node.stat.mzxid,
        }
    }
}

impl SharedValue {
    /// A value in the node `path`, which is created with `seed` when it is missing. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`TooLarge`](ErrorKind::TooLarge).
    pub fn new<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        seed: impl IntoData,
    ) -> Result<Self, Error> {
        let path = checked(path)?;
        Ok(Self {
            inner: Arc::new(Inner {
                client: patient(client),
                asking: asking(client),
                seed: fits(path.as_path(), seed.into_data())?,
                path,
            }),
        })
    }

    /// The node.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }

    /// The value now.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe; the node may have been created.
    #[doc(alias = "getValue")]
    #[doc(alias = "getVersionedValue")]
    pub async fn get(&self) -> Result<VersionedValue, Error> {
        self.get_with(&self.inner.asking).await
    }

    /// The same, through lost connections.
    pub(super) async fn get_patiently(&self) -> Result<VersionedValue, Error> {
        self.get_with(&self.inner.client).await
    }

    async fn get_with(&self, client: &Client) -> Result<VersionedValue, Error> {
        loop {
            match client.get_data(self.path()).send().await {
                Ok(node) => return Ok(node.into()),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(Error::failed(self.path(), error)),
            }
            self.create(client, self.inner.seed.clone()).await?;
        }
    }

    /// Creates the node; it may be there already.
    async fn create(&self, client: &Client, data: Bytes) -> Result<bool, Error> {
        let create = client.create(self.path(), data).with_container_parents();
        match create.idempotent().send().await {
            Ok(_) => Ok(true),
            Err(error) if error.is_node_exists() => Ok(false),
            Err(error) => Err(Error::of_write(self.path(), error)),
        }
    }

    /// Sets the value, whatever it was.
    ///
    /// # Errors
    ///
    /// [`TooLarge`](ErrorKind::TooLarge); [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request), whose
    /// [`outcome`](zk_client::Error::outcome) says whether the value may have been set.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be set.
    #[doc(alias = "setValue")]
    pub async fn set(&self, data: impl IntoData) -> Result<(), Error> {
        let (client, data) = (&self.inner.asking, fits(self.path(), data.into_data())?);
        loop {
            match client.set_data(self.path(), data.clone()).send().await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(Error::of_write(self.path(), error)),
            }
            if self.create(client, data.clone()).await? {
                return Ok(());
            }
        }
    }

    /// Sets the value if nobody has set it since `seen` was read. `None` if somebody has; then read it again.
    ///
    /// A node that was deleted and created again counts as changed. That check is a separate read,
    /// because Curator's layout offers only the version for an atomic one: it misses a replacement
    /// with the same version between the read and the write. A
    /// [`DistributedAtomicValue`](crate::DistributedAtomicValue) does not have this race.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set); [`VersionWrapped`](ErrorKind::VersionWrapped) once in 2^32 times.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be set.
    #[doc(alias = "trySetValue")]
    pub async fn try_set(
        &self,
        seen: &VersionedValue,
        data: impl IntoData,
    ) -> Result<Option<VersionedValue>, Error> {
        self.try_set_version(seen.version, seen.zxid, data.into_data())
            .await
    }

    pub(super) async fn try_set_version(
        &self,
        seen: i32,
        mzxid: Zxid,
        data: Bytes,
    ) -> Result<Option<VersionedValue>, Error> {
        if seen == ANY_VERSION {
            return Err(Error::new(self.path().as_str(), ErrorKind::VersionWrapped));
        }
        let data = fits(self.path(), data)?;
        // Versions restart when the node is created again; zxids do not.
        let client = &self.inner.asking;
        let (synced, found) =
            tokio::join!(biased; client.sync(self.path()), client.exists(self.path()).send());
        let found = synced
            .and(found)
            .map_err(|error| Error::failed(self.path(), error))?;
        if found.is_none_or(|stat| stat.mzxid != mzxid) {
            return Ok(None);
        }
        let set = client.set_data(self.path(), data.clone());
        match set.version(seen).send().await {
            Ok(stat) => Ok(Some(VersionedValue {
                data,
                version: stat.version,
                zxid: stat.mzxid,
            })),
            Err(error) if error.is_bad_version() || error.is_no_node() => Ok(None),
            Err(error) => Err(Error::of_write(self.path(), error)),
        }
    }

    /// Follows the value: a stream that yields the present one first, and then each other one that it is changed to. Changes that follow each
    /// other quickly are told as one.
    #[doc(alias = "SharedValueListener")]
    #[doc(alias = "addListener")]
    pub fn changes(&self) -> ValueChanges {
        ValueChanges {
            items: Series::new((self.clone(), Last::Nothing), |source| {
                Box::pin(next_change(source))
            }),
        }
    }

    /// Waits until `wanted` finds something in the value, through lost connections and sessions.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(super) async fn until<T>(
        &self,
        mut wanted: impl FnMut(&NodeData) -> Option<T>,
    ) -> Result<T, Error> {
        loop {
            let seen = until::node(&self.inner.client, self.path(), |node| match node {
                Some(node) => wanted(node).map(Some),
                None => Some(None),
            });
            match seen.await {
                Ok(Some(found)) => return Ok(found),
                // Deleted: created again, it may have another value.
                Ok(None) => {
                    let seed = self.inner.seed.clone();
                    self.create(&self.inner.client, seed).await?;
                }
                Err(setback) => return Err(Error::setback(self.path(), setback)),
            }
        }
    }
}

/// The bytes of a [`SharedValue`], one after the other. From [`SharedValue::changes`]. An error is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct ValueChanges {
    items: Series<(SharedValue, Last), Result<Bytes, Error>>,
}

stream! {
    /// The next value, or why there are no more; `None` after that.
    ValueChanges, Result<Bytes, Error>
}

/// What was yielded last.
#[derive(Clone, Debug)]
enum Last {
    Nothing,
    Value(Bytes),
    Error,
}

async fn next_change(
    (value, last): (SharedValue, Last),
) -> Option<(Result<Bytes, Error>, (SharedValue, Last))> {
    let next = match last {
        Last::Nothing => value.get_patiently().await.map(|value| value.data),
        Last::Value(last) => {
            let other = |node: &NodeData| (node.data != last).then(|| node.data.clone());
            value.until(other).await
        }
        Last::Error => return None,
    };
    let last = next
        .as_ref()
        .map_or(Last::Error, |value| Last::Value(value.clone()));
    Some((next, (value, last)))
}
