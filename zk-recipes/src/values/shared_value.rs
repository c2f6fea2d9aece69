//! `SharedValue`: bytes in a node.

use std::sync::Arc;

use bytes::Bytes;
use zk_client::{Client, IntoData, IntoPath, NodeData};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use super::{ANY_VERSION, check_size, parse_path};
use crate::error::{Error, ErrorKind};
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::stream::{Unfold, stream};
use crate::kit::wait_until;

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
    query_client: Client,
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
        let path = parse_path(path)?;
        Ok(Self {
            inner: Arc::new(Inner {
                client: with_unlimited_retry(client),
                query_client: with_bounded_retry(client),
                seed: check_size(path.as_path(), seed.into_data())?,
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
        self.get_with(&self.inner.query_client).await
    }

    /// The same, through lost connections.
    pub(super) async fn get_retrying_forever(&self) -> Result<VersionedValue, Error> {
        self.get_with(&self.inner.client).await
    }

    async fn get_with(&self, client: &Client) -> Result<VersionedValue, Error> {
        loop {
            match client.get_data(self.path()).send().await {
                Ok(node) => return Ok(node.into()),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(Error::from_client(self.path(), error)),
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
            Err(error) => Err(Error::from_write(self.path(), error)),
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
        let (client, data) = (
            &self.inner.query_client,
            check_size(self.path(), data.into_data())?,
        );
        loop {
            match client.set_data(self.path(), data.clone()).send().await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(Error::from_write(self.path(), error)),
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
        previous: &VersionedValue,
        data: impl IntoData,
    ) -> Result<Option<VersionedValue>, Error> {
        self.try_set_version(previous.version, previous.zxid, data.into_data())
            .await
    }

    pub(super) async fn try_set_version(
        &self,
        version: i32,
        mzxid: Zxid,
        data: Bytes,
    ) -> Result<Option<VersionedValue>, Error> {
        if version == ANY_VERSION {
            return Err(Error::new(self.path().as_str(), ErrorKind::VersionWrapped));
        }
        let data = check_size(self.path(), data)?;
        // Versions restart when the node is created again; zxids do not.
        let client = &self.inner.query_client;
        let (synced, found) =
            tokio::join!(biased; client.sync(self.path()), client.exists(self.path()).send());
        let found = synced
            .and(found)
            .map_err(|error| Error::from_client(self.path(), error))?;
        if found.is_none_or(|stat| stat.mzxid != mzxid) {
            return Ok(None);
        }
        let set = client.set_data(self.path(), data.clone());
        match set.version(version).send().await {
            Ok(stat) => Ok(Some(VersionedValue {
                data,
                version: stat.version,
                zxid: stat.mzxid,
            })),
            Err(error) if error.is_bad_version() || error.is_no_node() => Ok(None),
            Err(error) => Err(Error::from_write(self.path(), error)),
        }
    }

    /// Follows the value: a stream that yields the present one first, and then each other one that it is changed to. Changes that follow each
    /// other quickly are told as one.
    #[doc(alias = "SharedValueListener")]
    #[doc(alias = "addListener")]
    pub fn changes(&self) -> ValueChanges {
        ValueChanges {
            items: Unfold::new((self.clone(), LastYielded::Nothing), |source| {
                Box::pin(next_change(source))
            }),
        }
    }

    /// Waits until `condition` finds something in the value, through lost connections and sessions.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(super) async fn wait_for<T>(
        &self,
        mut condition: impl FnMut(&NodeData) -> Option<T>,
    ) -> Result<T, Error> {
        loop {
            let result = wait_until::node(&self.inner.client, self.path(), |node| match node {
                Some(node) => condition(node).map(Some),
                None => Some(None),
            });
            match result.await {
                Ok(Some(found)) => return Ok(found),
                // Deleted: created again, it may have another value.
                Ok(None) => {
                    let seed = self.inner.seed.clone();
                    self.create(&self.inner.client, seed).await?;
                }
                Err(error) => return Err(Error::from_attempt(self.path(), error)),
            }
        }
    }
}

/// The bytes of a [`SharedValue`], one after the other. From [`SharedValue::changes`]. An error is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct ValueChanges {
    items: Unfold<(SharedValue, LastYielded), Result<Bytes, Error>>,
}

stream! {
    /// The next value, or why there are no more; `None` after that.
    ValueChanges, Result<Bytes, Error>
}

/// What was yielded last.
#[derive(Clone, Debug)]
enum LastYielded {
    Nothing,
    Value(Bytes),
    Error,
}

async fn next_change(
    (value, last): (SharedValue, LastYielded),
) -> Option<(Result<Bytes, Error>, (SharedValue, LastYielded))> {
    let next = match last {
        LastYielded::Nothing => value.get_retrying_forever().await.map(|value| value.data),
        LastYielded::Value(last) => {
            let if_changed = |node: &NodeData| (node.data != last).then(|| node.data.clone());
            value.wait_for(if_changed).await
        }
        LastYielded::Error => return None,
    };
    let last = next.as_ref().map_or(LastYielded::Error, |value| {
        LastYielded::Value(value.clone())
    });
    Some((next, (value, last)))
}
