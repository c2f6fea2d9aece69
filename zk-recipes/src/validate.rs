//! Checks of paths, names and data, which recipes run before they send a request.

use bytes::Bytes;
use zk_proto::{ZPath, ZPathBuf};

use crate::error::{Error, ErrorKind};
use crate::znode::MAX_DATA_BYTES;

pub(crate) fn validate_path(path: &str) -> Result<ZPathBuf, Error> {
    ZPathBuf::new(path).map_err(|error| Error::new(path, ErrorKind::BadPath(error)))
}

/// Returns an error if `data` exceeds the node size limit.
///
/// Sending oversized data would cause the server to drop the connection on every retry.
pub(crate) fn check_size(path: ZPath<'_>, data: Bytes) -> Result<Bytes, Error> {
    check_limit(path.as_str(), data.len(), MAX_DATA_BYTES)?;
    Ok(data)
}

/// Returns an error for `path` if `bytes` exceeds `limit`.
pub(crate) fn check_limit(path: &str, bytes: usize, limit: usize) -> Result<(), Error> {
    if bytes > limit {
        return Err(Error::new(path, ErrorKind::TooLarge { bytes, limit }));
    }
    Ok(())
}

/// Returns the path of the child `name` under `parent`. Returns an error if `name` is not a single
/// valid path segment.
#[cfg(feature = "group")]
pub(crate) fn validate_child_path(parent: ZPath<'_>, name: &str) -> Result<ZPathBuf, Error> {
    if name.contains('/') {
        let kind = ErrorKind::BadName(name.to_owned());
        return Err(Error::new(parent.as_str(), kind));
    }
    validate_path(&crate::watch::children::child_path(parent, name))
}
