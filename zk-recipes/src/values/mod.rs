//! Values and counters that are shared between clients.
//!
//! They support both plain writes and atomic read-modify-write updates.

mod atomic_number;
mod atomic_value;
mod cached_atomic;
mod shared_count;
mod shared_value;

use bytes::Bytes;
use zk_client::IntoPath;
use zk_proto::{ZPath, ZPathBuf};

use crate::error::{Error, ErrorKind};
use crate::kit::node::MAX_DATA_BYTES;

pub use atomic_number::{DistributedAtomicInteger, DistributedAtomicLong};
pub use atomic_value::DistributedAtomicValue;
pub use cached_atomic::{CachedAtomicInteger, CachedAtomicLong};
pub use shared_count::{CountChanges, SharedCount, VersionedCount};
pub use shared_value::{SharedValue, ValueChanges, VersionedValue};

/// The wildcard version, which matches any node version.
const ANY_VERSION: i32 = -1;

fn parse_path<'p>(path: impl IntoPath<'p>) -> Result<ZPathBuf, Error> {
    let path = path.into_path();
    ZPathBuf::new(&*path).map_err(|error| Error::new(&*path, ErrorKind::BadPath(error)))
}

/// Returns an error if `data` exceeds the node size limit.
///
/// Sending oversized data would cause the server to drop the connection on every retry.
fn check_size(path: ZPath<'_>, data: Bytes) -> Result<Bytes, Error> {
    let (bytes, limit) = (data.len(), MAX_DATA_BYTES);
    if bytes > limit {
        return Err(Error::new(
            path.as_str(),
            ErrorKind::TooLarge { bytes, limit },
        ));
    }
    Ok(data)
}
