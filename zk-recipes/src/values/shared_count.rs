//! `SharedCount`: a number in a node.
//!
//! The bytes are Curator's: four of them, the most significant first, with a sign.

use zk_client::{Client, IntoPath, NodeData};
use zk_proto::{ZPath, Zxid};

use super::shared_value::{SharedValue, VersionedValue};
use crate::error::{Error, ErrorKind};
use crate::kit::stream::{Unfold, stream};

/// A number that many clients read and set. It uses the same node as Curator's `SharedCount`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::SharedCount;
///
/// let workers = SharedCount::new(&client, "/app/workers", 4)?;
/// let mut changes = workers.changes();
/// assert_eq!(changes.next().await.transpose()?, Some(4)); // the node is there now, with the number it was given
///
/// let seen = workers.get().await?;
/// assert!(workers.try_set(seen, seen.value + 1).await?.is_some());
/// assert!(workers.try_set(seen, 7).await?.is_none()); // somebody has set it since
/// assert_eq!(changes.next().await.transpose()?, Some(5));
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Nothing is kept here: each question asks the server. Where it asks, a missing node is created.
#[derive(Clone, Debug)]
#[doc(alias = "SharedCountReader")]
pub struct SharedCount {
    value: SharedValue,
}

/// A number as it was at one moment. From [`SharedCount::get`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VersionedCount {
    /// The number.
    pub value: i32,
    /// How often it was set; wraps.
    pub version: i32,
    /// When it was set. Of two counts the one with the greater number is the later one, also where the version has wrapped.
    pub zxid: Zxid,
}

impl SharedCount {
    /// A count in the node `path`, which is created with `seed` when it is missing. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>, seed: i32) -> Result<Self, Error> {
        let value = SharedValue::new(client, path, encode(seed))?;
        Ok(Self { value })
    }

    /// The node.
    pub fn path(&self) -> ZPath<'_> {
        self.value.path()
    }

    /// The number now.
    ///
    /// # Errors
    ///
    /// [`InvalidCounter`](ErrorKind::InvalidCounter): the node holds something else; [`Closed`](ErrorKind::Closed);
    /// [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe; the node may have been created.
    #[doc(alias = "getCount")]
    pub async fn get(&self) -> Result<VersionedCount, Error> {
        self.decode_versioned(&self.value.get().await?)
    }

    /// The same, through lost connections.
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
            let (bytes, needed) = (data.len(), size_of::<i32>());
            let kind = ErrorKind::InvalidCounter { bytes, needed };
            Error::new(self.path().as_str(), kind)
        })
    }

    /// Sets the number, whatever it was.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request), whose [`outcome`](zk_client::Error::outcome) says whether the
    /// number may have been set.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the number may be set.
    #[doc(alias = "setCount")]
    pub async fn set(&self, value: i32) -> Result<(), Error> {
        self.value.set(encode(value)).await
    }

    /// Sets the number if nobody has set it since `seen` was read. `None` if somebody has; then read it again.
    /// A re-created node is handled as in [`SharedValue::try_set`].
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set); [`VersionWrapped`](ErrorKind::VersionWrapped) once in 2^32 times.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the number may be set.
    #[doc(alias = "trySetCount")]
    pub async fn try_set(
        &self,
        previous: VersionedCount,
        value: i32,
    ) -> Result<Option<VersionedCount>, Error> {
        let set = self
            .value
            .try_set_version(previous.version, previous.zxid, encode(value).into());
        let set = set.await?;
        Ok(set.map(|set| VersionedCount {
            value,
            version: set.version,
            zxid: set.zxid,
        }))
    }

    /// Follows the number: a stream that yields the present one first, and then each other one that it is changed to. Changes that
    /// follow each other quickly are told as one.
    #[doc(alias = "SharedCountListener")]
    #[doc(alias = "addListener")]
    pub fn changes(&self) -> CountChanges {
        CountChanges {
            items: Unfold::new((self.clone(), LastYielded::Nothing), |source| {
                Box::pin(next_change(source))
            }),
        }
    }

    /// Waits until the number is another one than `last`, through lost connections and sessions.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_changed(&self, last: i32) -> Result<i32, Error> {
        let if_changed = |node: &NodeData| match self.decode(&node.data) {
            Ok(value) if value == last => None,
            decoded => Some(decoded),
        };
        self.value.wait_for(if_changed).await?
    }
}

fn encode(value: i32) -> Vec<u8> {
    value.to_be_bytes().to_vec()
}

/// The values of a [`SharedCount`], one after the other. From [`SharedCount::changes`]. An error is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct CountChanges {
    items: Unfold<(SharedCount, LastYielded), Result<i32, Error>>,
}

stream! {
    /// The next value, or why there are no more; `None` after that.
    CountChanges, Result<i32, Error>
}

/// What was yielded last.
#[derive(Clone, Copy, Debug)]
enum LastYielded {
    Nothing,
    Value(i32),
    Error,
}

async fn next_change(
    (count, last): (SharedCount, LastYielded),
) -> Option<(Result<i32, Error>, (SharedCount, LastYielded))> {
    let next = match last {
        LastYielded::Nothing => count.get_retrying_forever().await.map(|count| count.value),
        LastYielded::Value(last) => count.wait_changed(last).await,
        LastYielded::Error => return None,
    };
    let last = next
        .as_ref()
        .map_or(LastYielded::Error, |value| LastYielded::Value(*value));
    Some((next, (count, last)))
}
