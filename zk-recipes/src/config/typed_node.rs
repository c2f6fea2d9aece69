//! `TypedNode`: a typed value stored in a single node.

use std::any::TypeId;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use zk_client::{Client, IntoPath};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use crate::atomic::DistributedAtomicValue;
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::format::{Format, Json};
use crate::job::describe;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::stream::Changes;
use crate::sync::Mutex;
use crate::znode::keeper::{Children, Encoding};
use crate::znode::wait_until::NodeWatch;

/// A node that holds a value of type `T`, encoded as JSON or in another [`Format`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use serde::{Deserialize, Serialize};
/// use zk_recipes::config::TypedNode;
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize)]
/// struct Limits {
///     uploads: u32,
///     is_open: bool,
/// }
///
/// let limits = TypedNode::<Limits>::new(&client, "/app/limits")?;
/// assert_eq!(limits.get().await?, None);
/// limits.set(&Limits { uploads: 5, is_open: true }).await?;
/// // On a conflict, the closure is called again with the newer value.
/// let updated = limits.update(|limits| limits.uploads += 1).await?;
/// assert_eq!(updated, Some(Limits { uploads: 6, is_open: true }));
/// # Ok(()) }
/// ```
///
/// Clones share the same state. The value is not cached, so every read goes to the server. For a
/// value that spans several nodes, use a [`Configuration`](super::Configuration).
///
/// # Lost replies
///
/// A write is never applied twice. If its reply is lost, a conditional write is sent again while
/// the node's version shows that it was not applied. Otherwise, and if the write was to create the
/// node, the call fails with an unknown [outcome](Error::outcome). You can then read the node to
/// decide what to do.
///
/// A [`DistributedAtomicValue`] can also resolve that case, but needs a child node to do so. A
/// `TypedNode` creates no such child, so the node can be ephemeral and any client can delete it. As
/// in Curator, an update checks only the version, which a re-created node may share with the old
/// one.
///
/// # Empty nodes
///
/// An empty node that has never been written, such as the parent of a lock, has no JSON value, so
/// it counts as missing. Any other format is given the empty data. The server might delete such a
/// node, so the first write adds a persistent child, as a
/// [`SharedValue`](crate::shared::SharedValue) does.
#[doc(alias("ModeledFramework", "VersionedModeledFramework", "ModelSpec", "ZNode"))]
pub struct TypedNode<T, F = Json> {
    value: DistributedAtomicValue,
    client: Client,
    format: F,
    value_type: PhantomData<fn() -> T>,
}

debug_fields!(TypedNode<T, F>, |node| { path: node.value.path() });

impl<T, F: Clone> Clone for TypedNode<T, F> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            client: self.client.clone(),
            format: self.format.clone(),
            value_type: PhantomData,
        }
    }
}

impl<T> TypedNode<T>
where
    Json: Format<T>,
{
    /// Creates a handle to the JSON value at `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::with_format(client, path, Json)
    }
}

impl<T, F: Format<T>> TypedNode<T, F> {
    /// Creates a handle to the value at `path` that uses the given serialization format.
    ///
    /// This does not contact the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn with_format<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        format: F,
    ) -> Result<Self, Error> {
        let path = path.into_path();
        Ok(Self {
            value: DistributedAtomicValue::at(client, &path, Children::None, Self::encoding())?,
            client: client.clone(),
            format,
            value_type: PhantomData,
        })
    }

    fn encoding() -> Encoding {
        if TypeId::of::<F>() == TypeId::of::<Json>() {
            Encoding::NeverEmpty
        } else {
            Encoding::Bytes
        }
    }

    /// Returns the path of the node.
    pub fn path(&self) -> ZPath<'_> {
        self.value.path()
    }

    /// Reads the current value, or returns `None` if the node does not exist. For JSON, that
    /// includes an empty node that has never been written.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// * [`Deserialize`](ErrorKind::Deserialize) if the node does not hold a valid `T`.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the request fails, or the [`Operation`] gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn get(&self) -> Operation<'_, Option<T>>
    where
        T: Send,
    {
        self.value.get().and_then(|data| {
            data.map(|data| deserialize(&self.format, self.path(), &data))
                .transpose()
        })
    }

    /// Sets the value unconditionally, creating the node if it does not exist.
    ///
    /// # Errors
    ///
    /// Same as [`try_update`](Self::try_update), except that the outcome is always unknown if the
    /// reply is lost.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the value may or may not have been set.
    pub fn set(&self, value: &T) -> Operation<'_, ()> {
        self.write(value, |data| self.value.set(data))
    }

    /// Stores `value`, unless the node [has one](Self#empty-nodes). Returns whether it did.
    ///
    /// # Errors
    ///
    /// Same as [`try_update`](Self::try_update).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the value may or may not have been stored.
    pub fn initialize(&self, value: &T) -> Operation<'_, bool> {
        self.write(value, |data| self.value.initialize(data))
    }

    /// Atomically modifies the value and returns the new value, or `None` if the node does not
    /// exist.
    ///
    /// If another client writes first, `change` is called again with the newer value. If `change`
    /// does not modify the value, nothing is written.
    ///
    /// # Errors
    ///
    /// Same as [`try_update`](Self::try_update).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the update may or may not have been applied.
    pub fn update<'a>(
        &'a self,
        mut change: impl FnMut(&mut T) + Send + 'a,
    ) -> Operation<'a, Option<T>>
    where
        T: Send,
    {
        let changed = move |value: Option<T>| {
            value.map(|mut value| {
                change(&mut value);
                value
            })
        };
        self.try_update(changed)
    }

    /// Atomically replaces the value with the result of `change`, and returns that result.
    ///
    /// Works like [`update`](Self::update), except that `change` receives `None` if the node does
    /// not exist, and can return `None` to skip the write.
    ///
    /// # Errors
    ///
    /// * [`Deserialize`](ErrorKind::Deserialize) if the node does not hold a valid `T`. Use
    ///   [`set`](Self::set) to overwrite it.
    /// * [`Serialize`](ErrorKind::Serialize) if the new value cannot be serialized, or if the
    ///   serialized data cannot be deserialized back into a `T`.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the new value exceeds the node size limit.
    /// * [`VersionWrapped`](crate::error::ValueError::VersionWrapped) if the node's version has
    ///   wrapped to -1, which happens once every 2^32 writes.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up. The
    ///   error's [outcome](Self#lost-replies) indicates whether the update may
    ///   have been applied.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the update may or may not have been applied.
    pub fn try_update<'a>(
        &'a self,
        mut change: impl FnMut(Option<T>) -> Option<T> + Send + 'a,
    ) -> Operation<'a, Option<T>>
    where
        T: Send,
    {
        let last_result = Arc::new(Mutex::new(None));
        let result = Arc::clone(&last_result);
        let updated = self.value.update(move |current| {
            let value = current.map(|current| deserialize(&self.format, self.path(), current));
            let new = change(value.transpose()?);
            let data = new.as_ref().map(|new| self.serialize(new)).transpose()?;
            *result.lock() = new;
            Ok(data.filter(|data| current != Some(&data[..])))
        });
        updated.and_then(move |_| Ok(last_result.lock().take()))
    }

    /// Deletes the node and returns whether it existed.
    ///
    /// See [`DistributedAtomicValue::delete`] for details.
    ///
    /// # Errors
    ///
    /// Same as [`DistributedAtomicValue::delete`].
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the node may or may not have been deleted.
    pub fn delete(&self) -> Operation<'_, bool> {
        self.value.delete()
    }

    /// Returns a stream that yields the current value and then each change.
    ///
    /// The value is `None` while the node does not exist. If the node holds invalid data, the
    /// stream yields a [`Deserialize`](ErrorKind::Deserialize) error and continues.
    ///
    /// Writes within one round trip are coalesced, but a node that was re-created always yields
    /// `None` first. Unread items are [buffered](Changes#buffering).
    ///
    /// The first item [may be stale](crate#stale-reads).
    #[doc(alias = "CachedModeledFramework")]
    pub fn changes(&self) -> Changes<Result<Option<T>, Error>>
    where
        T: 'static,
    {
        let source = Source {
            client: with_unlimited_retry(&self.client),
            path: self.path().to_owned(),
            encoding: Self::encoding(),
            watch: NodeWatch::default(),
            last: None,
        };
        let path = self.path().to_owned();
        let format = self.format.clone();
        Changes::retrying(&self.client, self.path(), source, next_data).map(move |data| {
            let value = data?.map(|data| deserialize(&format, path.as_path(), &data));
            value.transpose()
        })
    }

    /// Passes the serialized value to `write`, or returns an operation that reports why it cannot
    /// be serialized.
    fn write<'a, R: Send + 'a>(
        &'a self,
        value: &T,
        write: impl FnOnce(Bytes) -> Operation<'a, R>,
    ) -> Operation<'a, R> {
        match self.serialize(value) {
            Ok(data) => write(data),
            Err(error) => Operation::read(&self.client, self.path().as_str(), async { Err(error) }),
        }
    }

    fn serialize(&self, value: &T) -> Result<Bytes, Error> {
        let serialize_error =
            |reason: String| Error::new(self.path().as_str(), ErrorKind::Serialize(reason.into()));
        let data = self.format.serialize(value);
        let data = data.map_err(|error| serialize_error(describe(error)))?;
        // Check that the value round-trips. An infinite float, for example, becomes `null` in JSON.
        match self.format.deserialize(&data) {
            Ok(_) => Ok(data.into()),
            Err(error) => Err(serialize_error(format!(
                "the serialized data could not be deserialized: {}",
                describe(error)
            ))),
        }
    }
}

fn deserialize<T>(format: &impl Format<T>, path: ZPath<'_>, data: &[u8]) -> Result<T, Error> {
    format.deserialize(data).map_err(|error| {
        let kind = ErrorKind::Deserialize(
            format!("{}; overwrite the node with set()", describe(error)).into(),
        );
        Error::new(path.as_str(), kind)
    })
}

struct Source {
    client: Client,
    path: ZPathBuf,
    encoding: Encoding,
    watch: NodeWatch,
    /// The revision that was last yielded.
    last: Option<Revision>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Revision {
    Missing,
    Present { czxid: Zxid, mzxid: Zxid },
}

impl Revision {
    /// Returns whether the node was deleted and created again since `old`.
    fn is_recreated_since(self, old: Self) -> bool {
        match (old, self) {
            (Self::Present { czxid: old, .. }, Self::Present { czxid: new, .. }) => old != new,
            _ => false,
        }
    }
}

async fn next_data(mut source: Source) -> (Result<Option<Bytes>, Error>, Source) {
    let last = source.last;
    let changed = source
        .watch
        .wait(&source.client, source.path.as_path(), |node| {
            let node = node.filter(|node| source.encoding.has_value(node));
            let revision = node.map_or(Revision::Missing, |node| Revision::Present {
                czxid: node.stat.czxid,
                mzxid: node.stat.mzxid,
            });
            (last != Some(revision)).then(|| (revision, node.map(|node| node.data.clone())))
        });
    let (item, last) = match changed.await {
        Ok((new, _)) if last.is_some_and(|old| new.is_recreated_since(old)) => {
            // Report the deletion now, and read the new node again for the next item.
            source.watch = NodeWatch::default();
            (Ok(None), Some(Revision::Missing))
        }
        Ok((revision, data)) => (Ok(data), Some(revision)),
        Err(error) => (
            Err(Error::from_attempt(&source.client, &source.path, error)),
            None,
        ),
    };
    source.last = last;
    (item, source)
}
