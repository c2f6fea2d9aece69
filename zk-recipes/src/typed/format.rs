//! How a value is written into a node: as JSON, or as a program says.

use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// How values of the type `T` become the bytes of a [`Node`](super::Node), and bytes become values. [`Json`] does it for every type that serde
/// knows.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::{num::ParseIntError, str};
/// use zk_recipes::{Format, Node};
///
/// /// Numbers as people write them.
/// #[derive(Clone, Debug)]
/// struct Decimal;
///
/// impl Format<u32> for Decimal {
///     type Error = ParseIntError;
///
///     fn write(&self, value: &u32) -> Result<Vec<u8>, ParseIntError> {
///         Ok(value.to_string().into())
///     }
///
///     fn read(&self, data: &[u8]) -> Result<u32, ParseIntError> {
///         str::from_utf8(data).unwrap_or_default().trim().parse()
///     }
/// }
///
/// let workers = Node::with_format(&client, "/app/workers", Decimal)?;
/// workers.set(&8).await?;
/// assert_eq!(client.get_data("/app/workers").await?.data, "8");
/// # Ok(()) }
/// ```
pub trait Format<T>: Clone + Send + Sync + 'static {
    /// Why a value cannot be written or read, for people.
    type Error: fmt::Display;

    /// The bytes of a value.
    ///
    /// # Errors
    ///
    /// It cannot be written.
    fn serialize(&self, value: &T) -> Result<Vec<u8>, Self::Error>;

    /// The value of these bytes.
    ///
    /// # Errors
    ///
    /// They are not those of such a value.
    fn deserialize(&self, data: &[u8]) -> Result<T, Self::Error>;
}

/// Values as JSON, in one line.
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
