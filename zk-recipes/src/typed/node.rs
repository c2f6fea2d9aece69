//! `Node`: one value of a program's own type in one node.
//!
//! The node is that of a [`DistributedAtomicValue`], which knows whether a change was made whose answer was lost.

use std::fmt;
use std::marker::PhantomData;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use zk_client::{Client, IntoPath};
use zk_proto::{ZPath, ZPathBuf};

use super::format::{Format, Json};
use crate::error::{Error, ErrorKind};
use crate::kit::client_views::with_unlimited_retry;
use crate::kit::stream::{Unfold, stream};
use crate::kit::wait_until;
use crate::values::DistributedAtomicValue;

/// A node that holds a value of the type `T`: as JSON, or in another [`Format`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use serde::{Deserialize, Serialize};
/// use zk_recipes::Node;
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize)]
/// struct Limits {
///     uploads: u32,
///     is_open: bool,
/// }
///
/// let limits = Node::<Limits>::new(&client, "/app/limits")?;
/// assert_eq!(limits.get().await?, None);
/// limits.set(&Limits { uploads: 5, is_open: true }).await?;
/// // Called again with the newer value if somebody else was faster.
/// let now = limits.update(|limits| limits.uploads += 1).await?;
/// assert_eq!(now, Some(Limits { uploads: 6, is_open: true }));
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Nothing is kept here: each question asks the server. Many nodes that belong together are a
/// [`Configuration`](super::Configuration).
///
/// A change whose answer is lost is made once all the same, as the page of
/// [`DistributedAtomicValue`](DistributedAtomicValue#lost-replies) says. For this there are ephemeral nodes `receipt-<uuid>` below the node.
#[derive(Clone, Debug)]
#[doc(alias("ModeledFramework", "VersionedModeledFramework", "ModelSpec", "ZNode"))]
pub struct Node<T, F = Json> {
    value: DistributedAtomicValue,
    /// It waits for a connection.
    client: Client,
    format: F,
    value_type: PhantomData<fn() -> T>,
}

impl<T> Node<T>
where
    Json: Format<T>,
{
    /// A value in the node `path`, as JSON. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::with_format(client, path, Json)
    }
}

impl<T, F: Format<T>> Node<T, F> {
    /// A value in the node `path`, in this format. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn with_format<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        format: F,
    ) -> Result<Self, Error> {
        Ok(Self {
            value: DistributedAtomicValue::new(client, path)?,
            client: with_unlimited_retry(client),
            format,
            value_type: PhantomData,
        })
    }

    /// The node.
    pub fn path(&self) -> ZPath<'_> {
        self.value.path()
    }

    /// The value now; `None` if there is no node.
    ///
    /// # Errors
    ///
    /// [`Deserialize`](ErrorKind::Deserialize): the node holds something else; [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn get(&self) -> Result<Option<T>, Error> {
        let data = self.value.get().await?;
        data.map(|data| deserialize(&self.format, self.path(), &data))
            .transpose()
    }

    /// Sets the value, whatever the node holds. A missing node is created.
    ///
    /// # Errors
    ///
    /// As [`try_update`](Self::try_update), and the outcome is unknown whenever the session ends at that moment.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be set.
    pub async fn set(&self, value: &T) -> Result<(), Error> {
        self.value.set(self.serialize(value)?).await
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
    pub async fn initialize(&self, value: &T) -> Result<bool, Error> {
        self.value.initialize(self.serialize(value)?).await
    }

    /// Changes the value, and returns it as it is then; `None` if there is no node. `change` is called again with the newer value if somebody else
    /// was faster. If it changes nothing, nothing is written.
    ///
    /// Without a server it waits until there is one.
    ///
    /// # Errors
    ///
    /// As [`try_update`](Self::try_update).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be changed.
    pub async fn update(&self, mut change: impl FnMut(&mut T)) -> Result<Option<T>, Error> {
        let changed = |value: Option<T>| {
            value.map(|mut value| {
                change(&mut value);
                value
            })
        };
        self.try_update(changed).await
    }

    /// The same, where `change` decides: it is given `None` if there is no node, and returns `None` if nothing is to be written.
    ///
    /// # Errors
    ///
    /// [`Deserialize`](ErrorKind::Deserialize): the node holds something else, which [`set`](Self::set) replaces;
    /// [`Serialize`](ErrorKind::Serialize); [`TooLarge`](ErrorKind::TooLarge); [`Closed`](ErrorKind::Closed);
    /// [`Request`](ErrorKind::Request), with an [outcome](DistributedAtomicValue#lost-replies);
    /// [`VersionWrapped`](ErrorKind::VersionWrapped) once in 2^32 times.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the value may be changed.
    pub async fn try_update(
        &self,
        mut change: impl FnMut(Option<T>) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let mut new = None;
        let updated = self.value.update(|current| {
            let value = current.map(|current| deserialize(&self.format, self.path(), current));
            new = change(value.transpose()?);
            let data = new.as_ref().map(|new| self.serialize(new)).transpose()?;
            Ok(data.filter(|data| current != Some(&data[..])))
        });
        updated.await?;
        Ok(new)
    }

    /// Deletes the node, and says whether there was one. See [`DistributedAtomicValue::delete`].
    ///
    /// # Errors
    ///
    /// As there.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the node may be deleted.
    pub async fn delete(&self) -> Result<bool, Error> {
        self.value.delete().await
    }

    /// Follows the value: a stream that yields the present one first, and then each other one that it is changed to; `None` while there is no
    /// node. Changes that follow each other quickly are told as one.
    ///
    /// What is no such value is told as an error of the kind [`Deserialize`](ErrorKind::Deserialize), and the stream goes on.
    #[doc(alias = "CachedModeledFramework")]
    pub fn changes(&self) -> NodeChanges<T, F> {
        let source = (
            self.client.clone(),
            self.path().to_owned(),
            LastYielded::Nothing,
        );
        NodeChanges {
            items: Items {
                data: Unfold::new(source, |source| Box::pin(next_data(source))),
                path: self.path().to_owned(),
                format: self.format.clone(),
                value_type: PhantomData,
            },
        }
    }

    fn serialize(&self, value: &T) -> Result<Bytes, Error> {
        let serialize_error =
            |reason: String| Error::new(self.path().as_str(), ErrorKind::Serialize(reason.into()));
        let data = self.format.serialize(value);
        let data = data.map_err(|error| serialize_error(error.to_string()))?;
        // A number that is infinite, for example, is null in JSON.
        match self.format.deserialize(&data) {
            Ok(_) => Ok(data.into()),
            Err(error) => Err(serialize_error(format!("nobody could read it: {error}"))),
        }
    }
}

fn deserialize<T>(format: &impl Format<T>, path: ZPath<'_>, data: &[u8]) -> Result<T, Error> {
    format.deserialize(data).map_err(|error| {
        let kind = ErrorKind::Deserialize(format!("{error}; set it anew").into());
        Error::new(path.as_str(), kind)
    })
}

/// The values of a [`Node`], one after the other. From [`Node::changes`]. An error of any kind but [`Deserialize`](ErrorKind::Deserialize) is the last
/// item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct NodeChanges<T, F = Json> {
    items: Items<T, F>,
}

stream! {
    /// The next value, or why there is none; `None` after the end.
    for[T, F: Format<T> + Unpin] NodeChanges<T, F>, Result<Option<T>, Error>
}

struct Items<T, F> {
    data: Unfold<Source, Result<Option<Bytes>, Error>>,
    path: ZPathBuf,
    format: F,
    value_type: PhantomData<fn() -> T>,
}

impl<T, F> fmt::Debug for Items<T, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Items").field(&self.path).finish()
    }
}

impl<T, F: Format<T>> Items<T, F> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Option<T>, Error>>> {
        let data = ready!(self.data.poll_next(cx));
        Poll::Ready(data.map(|data| {
            let value = data?.map(|data| deserialize(&self.format, self.path.as_path(), &data));
            value.transpose()
        }))
    }
}

type Source = (Client, ZPathBuf, LastYielded);

/// What was yielded last.
enum LastYielded {
    Nothing,
    /// `None`: there was no node.
    Data(Option<Bytes>),
    Error,
}

async fn next_data((client, path, last): Source) -> Option<(Result<Option<Bytes>, Error>, Source)> {
    let previous = match last {
        LastYielded::Nothing => None,
        LastYielded::Data(data) => Some(data),
        LastYielded::Error => return None,
    };
    let changed = wait_until::node(&client, path.as_path(), |node| {
        let data = node.map(|node| node.data.clone());
        (previous.as_ref() != Some(&data)).then_some(data)
    });
    let (item, last) = match changed.await {
        Ok(data) => (Ok(data.clone()), LastYielded::Data(data)),
        Err(error) => (Err(Error::from_attempt(&path, error)), LastYielded::Error),
    };
    Some((item, (client, path, last)))
}
