//! What operations take as the data of a node.

use bytes::{Bytes, BytesMut};

/// Anything that can be the data of a node: text or bytes. What is borrowed is copied; a [`Bytes`] is not.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// let name = String::from("ada");
/// client.create("/owner", &name).await?;
/// client.set_data("/owner", format!("{name} and ben")).await?;
/// client.set_data("/owner", [1, 2, 3]).await?;
/// # Ok(()) }
/// ```
pub trait IntoData {
    /// The bytes.
    fn into_data(self) -> Bytes;
}

macro_rules! owned {
    ($($type:ty),*) => {
        $(impl IntoData for $type {
            fn into_data(self) -> Bytes {
                self.into()
            }
        })*
    };
}
owned!(Bytes, BytesMut, Vec<u8>, Box<[u8]>, String);

macro_rules! borrowed {
    ($($type:ty),*) => {
        $(impl IntoData for &$type {
            fn into_data(self) -> Bytes {
                Bytes::copy_from_slice(self.as_ref())
            }
        })*
    };
}
borrowed!(str, String, [u8], Vec<u8>);

impl IntoData for &Bytes {
    fn into_data(self) -> Bytes {
        self.clone()
    }
}

impl<const N: usize> IntoData for [u8; N] {
    fn into_data(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<const N: usize> IntoData for &[u8; N] {
    fn into_data(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}
