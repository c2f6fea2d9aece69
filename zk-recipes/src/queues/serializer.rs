//! Conversions between the application's items and the bytes stored in a queue.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use zk_client::IntoData;

#[cfg(feature = "serde")]
use crate::format::{Format, Json};

/// The item type of a queue handle: either [`RawBytes`] or, with the `serde` feature, `Typed`.
///
/// To use your own encoding, implement `Format` and pass it to the queue's `with_format` method.
pub trait QueueSerializer: Clone + Send + Sync + 'static {
    /// The type of the items that consumers receive.
    type Item: Send + 'static;

    /// Deserializes an item.
    ///
    /// # Errors
    ///
    /// Returns the reason why `data` is not a valid item.
    fn deserialize(&self, data: &Bytes) -> Result<Self::Item, String>;
}

/// A value that can be put in a queue with the serializer `S`.
///
/// A queue of bytes accepts any [`IntoData`] value. A queue of `T` accepts `&T`.
pub trait IntoItem<S> {
    /// Serializes the value.
    ///
    /// # Errors
    ///
    /// Returns the reason why the value cannot be serialized.
    fn into_item(self, serializer: &S) -> Result<Bytes, String>;
}

/// The default [`QueueSerializer`], which passes bytes through unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RawBytes;

impl QueueSerializer for RawBytes {
    type Item = Bytes;

    fn deserialize(&self, data: &Bytes) -> Result<Bytes, String> {
        Ok(data.clone())
    }
}

impl<D: IntoData> IntoItem<RawBytes> for D {
    fn into_item(self, _: &RawBytes) -> Result<Bytes, String> {
        Ok(self.into_data())
    }
}

/// A [`QueueSerializer`] that stores items of type `T` in the [`Format`] `F`.
///
/// Call `json` or `with_format` on a queue to get a typed handle:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::queues::Typed;
/// use zk_recipes::DistributedQueue;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Resize {
///     width: u32,
/// }
///
/// let jobs: DistributedQueue<Typed<Resize>> = DistributedQueue::new(&client, "/jobs")?.json();
/// jobs.put(&Resize { width: 640 }).await?;
///
/// let job = jobs.consume().next().await.ok_or("the client is closed")??;
/// assert_eq!(job.item().width, 640);
/// job.ack().await?;
/// # Ok(()) }
/// ```
///
/// If deserializing an item fails or panics, the consumer dead-letters it, yields
/// [`InvalidItem`](crate::error::QueueError::InvalidItem), and continues with the next item. When the
/// format changes, upgrade the consumers before the producers.
#[cfg(feature = "serde")]
pub struct Typed<T, F = Json> {
    format: F,
    item: std::marker::PhantomData<fn(T) -> T>,
}

#[cfg(feature = "serde")]
impl<T, F> Typed<T, F> {
    pub(super) fn new(format: F) -> Self {
        let item = std::marker::PhantomData;
        Self { format, item }
    }
}

#[cfg(feature = "serde")]
impl<T, F: Clone> Clone for Typed<T, F> {
    fn clone(&self) -> Self {
        Self::new(self.format.clone())
    }
}

#[cfg(feature = "serde")]
impl<T, F> std::fmt::Debug for Typed<T, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(std::any::type_name::<Self>())
    }
}

#[cfg(feature = "serde")]
impl<T: Send + 'static, F: Format<T>> QueueSerializer for Typed<T, F> {
    type Item = T;

    fn deserialize(&self, data: &Bytes) -> Result<T, String> {
        let item = self.format.deserialize(data);
        item.map_err(|error| error.to_string())
    }
}

#[cfg(feature = "serde")]
impl<T, F: Format<T>> IntoItem<Typed<T, F>> for &T {
    fn into_item(self, serializer: &Typed<T, F>) -> Result<Bytes, String> {
        let data = serializer.format.serialize(self);
        data.map(Bytes::from).map_err(|error| error.to_string())
    }
}

/// A type-erased [`QueueSerializer::deserialize`] that turns a panic into an error.
pub(super) type Deserializer<T> = Arc<dyn Fn(&Bytes) -> Result<T, String> + Send + Sync>;

pub(super) fn deserializer<S: QueueSerializer>(serializer: &S) -> Deserializer<S::Item> {
    let serializer = serializer.clone();
    Arc::new(move |data| {
        catch_unwind(AssertUnwindSafe(|| serializer.deserialize(data))).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(format!(
                "the deserializer panicked: {}",
                text.unwrap_or("no message")
            ))
        })
    })
}

/// Implements the methods that turn a handle for bytes into a typed handle.
macro_rules! typed_handles {
    ($queue:ident) => {
        #[cfg(feature = "serde")]
        impl $queue {
            /// Converts this handle into one whose items are `T`s, stored as JSON.
            ///
            /// See [`Typed`](crate::queues::Typed) for an example.
            #[must_use]
            pub fn json<T>(self) -> $queue<$crate::queues::Typed<T>>
            where
                $crate::format::Json: $crate::format::Format<T>,
            {
                self.with_format($crate::format::Json)
            }

            /// Converts this handle into one whose items are `T`s, stored in `format`.
            #[must_use]
            #[doc(alias = "QueueSerializer")]
            pub fn with_format<T, F: $crate::format::Format<T>>(
                self,
                format: F,
            ) -> $queue<$crate::queues::Typed<T, F>> {
                $queue {
                    shared: self.shared,
                    failures: self.failures,
                    serializer: $crate::queues::Typed::new(format),
                }
            }
        }
    };
}
pub(super) use typed_handles;
