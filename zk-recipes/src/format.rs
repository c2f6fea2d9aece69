//! Serialization formats for queue items and typed nodes.

#[cfg(feature = "serde")]
#[doc(no_inline)]
pub use serde_json::Error as JsonError;

/// A serialization format for queue items, and for the values of a `TypedNode`.
///
/// With the `serde` feature, `Json` implements this trait for every type that supports serde.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::{num::ParseIntError, str};
/// use zk_recipes::DistributedQueue;
/// use zk_recipes::format::Format;
///
/// /// Stores a number as decimal text.
/// #[derive(Clone, Debug)]
/// struct Decimal;
///
/// impl Format<u32> for Decimal {
///     type Error = ParseIntError;
///
///     fn serialize(&self, value: &u32) -> Result<Vec<u8>, ParseIntError> {
///         Ok(value.to_string().into())
///     }
///
///     fn deserialize(&self, data: &[u8]) -> Result<u32, ParseIntError> {
///         str::from_utf8(data).unwrap_or_default().trim().parse()
///     }
/// }
///
/// let orders = DistributedQueue::new(&client, "/orders")?.with_format(Decimal);
/// orders.put(&17).await?;
/// assert_eq!(orders.peek().await?.ok_or("empty")?.data, "17");
/// # Ok(()) }
/// ```
#[doc(alias = "QueueSerializer")]
pub trait Format<T>: Clone + Send + Sync + 'static {
    /// The error returned when serialization or deserialization fails.
    type Error: Into<Box<dyn std::error::Error + Send + Sync>>;

    /// Serializes `value` into node data.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be represented in this format.
    fn serialize(&self, value: &T) -> Result<Vec<u8>, Self::Error>;

    /// Deserializes a value from node data.
    ///
    /// # Errors
    ///
    /// Returns an error if `data` is not a valid encoding of a `T`.
    fn deserialize(&self, data: &[u8]) -> Result<T, Self::Error>;
}

/// A [`Format`] that stores values as compact, single-line JSON.
#[cfg(feature = "serde")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[doc(alias = "JacksonModelSerializer")]
pub struct Json;

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Format<T> for Json {
    type Error = serde_json::Error;

    fn serialize(&self, value: &T) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(value)
    }

    fn deserialize(&self, data: &[u8]) -> Result<T, serde_json::Error> {
        serde_json::from_slice(data)
    }
}

/// The serde representation of a payload, in the same form as a `Vec<u8>`.
#[cfg(feature = "serde")]
pub(crate) mod payload {
    use bytes::Bytes;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(data: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(data)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
        Vec::<u8>::deserialize(input).map(Bytes::from)
    }
}
