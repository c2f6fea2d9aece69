//! Conversions between the application's items and the bytes stored in a queue.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use zk_client::IntoData;

use crate::format::Format;
use crate::guard::task::AnyValue;
use crate::job::{describe, panic_message};

/// A value that can be put in a queue of `T`.
///
/// Every queue accepts `&T`. A queue of [`Bytes`] also accepts strings and byte sequences.
pub trait IntoItem<T> {
    /// Calls `serialize` with the item.
    fn with_item<R>(self, serialize: impl FnOnce(&T) -> R) -> R;
}

impl<T> IntoItem<T> for &T {
    fn with_item<R>(self, serialize: impl FnOnce(&T) -> R) -> R {
        serialize(self)
    }
}

// A blanket implementation for `IntoData` would overlap with the one above.
macro_rules! byte_items {
    ($($([$($generics:tt)*])? for $type:ty),*) => {
        $(impl$(<$($generics)*>)? IntoItem<Bytes> for $type {
            fn with_item<R>(self, serialize: impl FnOnce(&Bytes) -> R) -> R {
                serialize(&self.into_data())
            }
        })*
    };
}
byte_items!(
    for Bytes, for String, for &String, for &str, for Vec<u8>, for &Vec<u8>, for &[u8],
    [const N: usize] for [u8; N], [const N: usize] for &[u8; N]
);

type Convert<A, B> = Arc<dyn Fn(&A) -> Result<B, String> + Send + Sync>;

/// A type-erased [`Format`].
pub(crate) struct Serializer<T> {
    serialize: Convert<T, Bytes>,
    deserialize: Convert<Bytes, T>,
}

impl Serializer<Bytes> {
    /// Returns a serializer that passes bytes through without copying them.
    pub(super) fn raw() -> Self {
        let identity: Convert<Bytes, Bytes> = Arc::new(|data| Ok(data.clone()));
        Self {
            serialize: Arc::clone(&identity),
            deserialize: identity,
        }
    }
}

impl<T> Serializer<T> {
    pub(super) fn new(format: impl Format<T>) -> Self {
        let writer = format.clone();
        Self {
            serialize: Arc::new(move |item| {
                let data = writer.serialize(item);
                data.map(Bytes::from).map_err(describe)
            }),
            deserialize: Arc::new(move |data| format.deserialize(data).map_err(describe)),
        }
    }

    pub(super) fn serialize(&self, item: impl IntoItem<T>) -> Result<Bytes, String> {
        item.with_item(&*self.serialize)
    }

    pub(super) fn deserializer(&self) -> Deserializer
    where
        T: Send + 'static,
    {
        let deserialize = Arc::clone(&self.deserialize);
        Deserializer(Arc::new(move |data| Ok(Box::new(deserialize(data)?))))
    }
}

/// A deserializer that hides its item type, so that the consumer is compiled only once.
#[derive(Clone)]
pub(super) struct Deserializer(Convert<Bytes, AnyValue>);

impl Deserializer {
    /// Deserializes an item, and turns a panic into an error.
    pub(super) fn deserialize(&self, data: &Bytes) -> Result<AnyValue, String> {
        catch_unwind(AssertUnwindSafe(|| self.0(data))).unwrap_or_else(|panic| {
            Err(format!(
                "the deserializer panicked: {}",
                panic_message(&*panic)
            ))
        })
    }
}

impl<T> Clone for Serializer<T> {
    fn clone(&self) -> Self {
        Self {
            serialize: Arc::clone(&self.serialize),
            deserialize: Arc::clone(&self.deserialize),
        }
    }
}

impl<T> fmt::Debug for Serializer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::any::type_name::<T>())
    }
}
