//! Removing an item without claiming it, for at-most-once delivery.

use bytes::Bytes;
use zk_client::Stat;
use zk_proto::ZPathBuf;

use crate::error::{Error, ErrorKind, QueueError};
use crate::queues::store::ItemStore;
use crate::session::AttemptError;
use crate::znode::commit_marker::Deleted;

/// Removes the item that was read with `stat` from the queue, without claiming it first.
///
/// If several consumers try to remove the same item, only one of them succeeds.
pub(crate) async fn take_item(
    store: &ItemStore,
    item_path: &ZPathBuf,
    stat: &Stat,
) -> Result<Deleted, AttemptError> {
    let markers = &store.commit_markers;
    let deleted = markers.delete(item_path.as_path(), stat.version, Some(stat.czxid), || ());
    Ok(deleted.await?)
}

pub(crate) fn in_doubt_error(item_path: &ZPathBuf, data: Bytes) -> Error {
    Error::new(
        item_path.as_str(),
        ErrorKind::Queue(QueueError::TakeOutcomeUnknown { data }),
    )
}
