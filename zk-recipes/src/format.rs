//! Serialization formats for typed nodes.

use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A serialization format for the values of a [`TypedNode`](crate::config::TypedNode).
///
/// [`Json`] implements this trait for every type that supports serde.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::{num::ParseIntError, str};
/// use zk_recipes::config::TypedNode;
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
/// let workers = TypedNode::with_format(&client, "/app/workers", Decimal)?;
/// workers.set(&8).await?;
/// assert_eq!(client.get_data("/app/workers").await?.data, "8");
/// # Ok(()) }
/// ```
pub trait Format<T>: Clone + Send + Sync + 'static {
    /// The error returned when serialization or deserialization fails.
    type Error: fmt::Display;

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
#[derive(Clone, Copy, Debug, Default)]
#[doc(alias = "JacksonModelSerializer")]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Format<T> for Json {
    type Error = serde_json::Error;

    fn serialize(&self, value: &T) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(value)
    }

    fn deserialize(&self, data: &[u8]) -> Result<T, serde_json::Error> {
        serde_json::from_slice(data)
    }
}
