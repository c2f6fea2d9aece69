//! Conversion of strings and bytes into node data.

use bytes::{Bytes, BytesMut};

/// A string or byte sequence that can be stored as a node's data.
///
/// Borrowed data is copied. The exception is a borrowed [`Bytes`], which is cloned by incrementing
/// its reference count.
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
    /// Converts the value into bytes.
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
