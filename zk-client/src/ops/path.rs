//! Conversion of strings and validated paths into operation arguments.
//!
//! Strings are not validated until the operation is sent, so that errors can include both the
//! operation and the path. This also allows a sequential create to accept a path that would
//! otherwise be invalid. For example, `/queue/` becomes `/queue/0000000000`.

use std::borrow::Cow;

use zk_proto::{ZPath, ZPathBuf};

/// A value that can be passed as the path of an operation.
///
/// This trait is implemented for validated paths and for strings. Strings are validated when the
/// operation is sent.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # client.create("/app/config", "on").with_parents().await?;
/// use zk_client::{ZPath, zpath};
/// const CONFIG_PATH: ZPath<'static> = zpath!("/app/config"); // validated at compile time
///
/// client.get_data(CONFIG_PATH).await?;
/// client.get_data("/app/config").await?;
/// client.get_data(format!("/app/{}", "config")).await?;
/// # Ok(()) }
/// ```
pub trait IntoPath<'a> {
    /// Converts the path into a string, without adding the chroot or namespace.
    fn into_path(self) -> Cow<'a, str>;
}

impl<'a> IntoPath<'a> for &'a str {
    fn into_path(self) -> Cow<'a, str> {
        Cow::Borrowed(self)
    }
}

impl<'a> IntoPath<'a> for String {
    fn into_path(self) -> Cow<'a, str> {
        Cow::Owned(self)
    }
}

impl<'a> IntoPath<'a> for &'a String {
    fn into_path(self) -> Cow<'a, str> {
        Cow::Borrowed(self)
    }
}

impl<'a> IntoPath<'a> for Cow<'a, str> {
    fn into_path(self) -> Self {
        self
    }
}

impl<'a> IntoPath<'a> for ZPath<'a> {
    fn into_path(self) -> Cow<'a, str> {
        Cow::Borrowed(self.as_str())
    }
}

impl<'a> IntoPath<'a> for ZPathBuf {
    fn into_path(self) -> Cow<'a, str> {
        self.into()
    }
}

impl<'a> IntoPath<'a> for &'a ZPathBuf {
    fn into_path(self) -> Cow<'a, str> {
        Cow::Borrowed(self.as_str())
    }
}
