//! The token with which a resource rejects a former holder.

use std::fmt;

use zk_proto::Zxid;

/// A number that increases each time a lock is granted, returned by
/// [`Guard::fencing_token`](crate::Guard::fencing_token).
///
/// Send the token with every request to the protected resource, and have the resource reject any
/// token lower than the highest it has seen. This prevents a paused process from corrupting the
/// resource if it resumes after its session has expired.
///
/// The token is the creation zxid (`czxid`) of the holder's node. Tokens therefore restart when an
/// ensemble is wiped, and go backward when it is restored from a backup. When you restore a backup,
/// stop all lock holders and reset the highest token that the resource has recorded.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// let earlier = guard.fencing_token();
/// guard.release().await?;
///
/// let guard = mutex.acquire().await?;
/// assert!(guard.fencing_token() > earlier);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(Zxid);

impl FencingToken {
    pub(crate) fn new(czxid: Zxid) -> Self {
        Self(czxid)
    }

    /// Returns the token as an integer.
    pub fn get(self) -> u64 {
        // Zxids are never negative: the upper 32 bits are an epoch that starts at 0.
        self.0.0.cast_unsigned()
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.get()
    }
}

/// Serializes as the integer that [`get`](FencingToken::get) returns.
#[cfg(feature = "serde")]
impl serde::Serialize for FencingToken {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.get())
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for FencingToken {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let zxid = i64::try_from(u64::deserialize(deserializer)?);
        Ok(Self(Zxid(zxid.map_err(serde::de::Error::custom)?)))
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

/// Prints the token in decimal, as `Display` does.
impl fmt::Debug for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FencingToken").field(&self.get()).finish()
    }
}
