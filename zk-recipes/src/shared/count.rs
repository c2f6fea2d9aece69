//! `SharedCount`: an integer stored in a node.
//!
//! The encoding matches Curator's: a 32-bit signed integer in big-endian byte order.

use zk_client::{Client, IntoPath, NodeData};
use zk_proto::{ZPath, Zxid};

use super::value::{SharedValue, VersionedValue};
use crate::error::{Error, ErrorKind, ValueError};
use crate::operation::Operation;
use crate::stream::Changes;
use crate::znode::keeper::Encoding;
use crate::znode::wait_until::NodeWatch;

/// An integer that multiple clients can read, set and watch.
///
/// Uses the same node format as Curator's `SharedCount`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::shared::SharedCount;
///
/// let workers = SharedCount::new(&client, "/app/workers", 4)?;
/// let mut changes = workers.changes();
/// assert_eq!(changes.next().await.transpose()?, Some(4)); // creates the node with the seed
///
/// let previous = workers.get().await?;
/// assert!(workers.try_set(previous, previous.value + 1).await?.is_some());
/// assert!(workers.try_set(previous, 7).await?.is_none()); // `previous` is now stale
/// assert_eq!(changes.next().await.transpose()?, Some(5));
/// # Ok(()) }
/// ```
///
/// Clones share the same state. The count is not cached, so every read goes to the server. If the
/// node does not exist, a read creates it with the seed value. A read also stores the seed in an
/// empty node that has never been written, such as the parent of a lock.
#[derive(Clone, Debug)]
#[doc(alias = "SharedCountReader")]
pub struct SharedCount {
    value: SharedValue,
}

/// A count together with its version, returned by [`SharedCount::get`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct VersionedCount {
    /// The value of the count.
    pub value: i32,
    /// The node's version, which increases with each write and can wrap around.
    pub version: i32,
    /// The zxid of the write that set this count. A higher zxid means a more recent write, even if
    /// the version has wrapped around.
    pub zxid: Zxid,
}

impl SharedCount {
    /// Creates a handle to the count at `path` without contacting the server.
    ///
    /// If a later read finds no count there, it stores `seed`.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>, seed: i32) -> Result<Self, Error> {
        let value = SharedValue::at(
            client,
            &path.into_path(),
            encode(seed).into(),
            Encoding::NeverEmpty,
        )?;
        Ok(Self { value })
    }

    /// Returns the path of the count's node.
    pub fn path(&self) -> ZPath<'_> {
        self.value.path()
    }

    /// Reads the current count and its version.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// * [`InvalidCounter`](crate::error::ValueError::InvalidCounter) if the node holds fewer than
    ///   four bytes.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the seed may still have been stored.
    #[doc(alias = "getCount")]
    pub fn get(&self) -> Operation<'_, VersionedCount> {
        self.value
            .get()
            .and_then(|value| self.decode_versioned(&value))
    }

    /// Reads the count like `get`, but retries indefinitely on connection loss.
    pub(crate) async fn get_retrying_forever(&self) -> Result<VersionedCount, Error> {
        self.decode_versioned(&self.value.get_retrying_forever().await?)
    }

    fn decode_versioned(&self, versioned: &VersionedValue) -> Result<VersionedCount, Error> {
        Ok(VersionedCount {
            value: self.decode(&versioned.data)?,
            version: versioned.version,
            zxid: versioned.zxid,
        })
    }

    fn decode(&self, data: &[u8]) -> Result<i32, Error> {
        let number = data.first_chunk().copied().map(i32::from_be_bytes);
        number.ok_or_else(|| {
            let bytes = data.len();
            let needed = size_of::<i32>();
            let kind = ErrorKind::Value(ValueError::InvalidCounter { bytes, needed });
            Error::new(self.path().as_str(), kind)
        })
    }

    /// Sets the count unconditionally.
    ///
    /// # Errors
    ///
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails. The error's
    ///   [`outcome`](Error::outcome) indicates whether the count may have been set.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the count may or may not have been set.
    #[doc(alias = "setCount")]
    pub fn set(&self, value: i32) -> Operation<'_, ()> {
        self.value.set(encode(value))
    }

    /// Sets the count if it has not been written since `previous` was read.
    ///
    /// Returns the new count and version, or `None` if `previous` is stale. In that case, read the
    /// count again before retrying. See [`SharedValue::try_set`] for what happens if the node is
    /// deleted and re-created.
    ///
    /// # Errors
    ///
    /// Same as [`set`](Self::set). Also returns
    /// [`VersionWrapped`](crate::error::ValueError::VersionWrapped) if the version has wrapped to
    /// -1, which happens once every 2^32 writes.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the count may or may not have been set.
    #[doc(alias = "trySetCount")]
    pub fn try_set(
        &self,
        previous: VersionedCount,
        value: i32,
    ) -> Operation<'_, Option<VersionedCount>> {
        self.value
            .try_set_version(previous.version, previous.zxid, encode(value).into())
            .and_then(|set| set.map(|set| self.decode_versioned(&set)).transpose())
    }

    /// Returns a stream that yields the current count and then each change.
    ///
    /// See [`SharedValue::changes`] for how rapid changes are reported.
    ///
    /// If the node does not hold a count, the stream yields an error and continues.
    #[doc(alias = "SharedCountListener")]
    #[doc(alias = "addListener")]
    pub fn changes(&self) -> Changes<Result<i32, Error>> {
        let count = self.clone();
        self.value.changes().map(move |data| count.decode(&data?))
    }

    /// Waits until the count differs from `last`, and returns the new count.
    ///
    /// Connection loss and session expiry do not interrupt the wait.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_changed(&self, last: i32) -> Result<i32, Error> {
        let if_changed = |node: &NodeData| match self.decode(&node.data) {
            Ok(value) if value == last => None,
            decoded => Some(decoded),
        };
        self.value
            .wait_for(&mut NodeWatch::default(), if_changed)
            .await?
    }
}

fn encode(value: i32) -> Vec<u8> {
    value.to_be_bytes().to_vec()
}
