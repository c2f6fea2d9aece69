//! Removing an item without claiming it, for at-most-once delivery.
//!
//! A re-created queue reuses item names, and a delete can check only a version. After a
//! disconnection, the item's czxid is therefore checked before the delete is sent again.

use bytes::Bytes;
use zk_client::{Outcome, Stat};
use zk_proto::ZPathBuf;

use super::store::ItemStore;
use crate::error::{Error, ErrorKind, QueueError};
use crate::session::{AttemptError, ConnectionMonitor};

/// A version that no item has. A delete with it is refused, which aborts any lost attempt.
const NO_VERSION: i32 = -2;

/// The result of deleting an item without claiming it.
pub(super) enum TakeResult {
    Taken,
    Gone,
    /// The session ended before the reply arrived, so the outcome is unknown.
    InDoubt,
}

/// Removes the item that was read with `stat` from the queue, without claiming it first.
///
/// If several consumers try to remove the same item, only one of them succeeds.
pub(super) async fn take_item(
    store: &ItemStore,
    item_path: &ZPathBuf,
    stat: &Stat,
) -> Result<TakeResult, AttemptError> {
    let mut connection = ConnectionMonitor::new(&store.client);
    let mut session = store.client.session_id();
    loop {
        let is_checked = || connection.has_stayed_connected(session);
        let taken = store.commit_markers.commit_at_once(|multi| {
            let version = if is_checked() {
                stat.version
            } else {
                NO_VERSION
            };
            multi.delete(item_path).version(version);
        });
        match taken.await {
            Ok(()) => return Ok(TakeResult::Taken),
            Err(error) if error.is_bad_version() && is_checked() => return Ok(TakeResult::Gone),
            Err(error) if error.is_bad_version() => {}
            Err(error) if error.outcome() == Outcome::Unknown => return Ok(TakeResult::InDoubt),
            Err(error) if error.is_no_node() && error.path() == Some(item_path.as_str()) => {
                return Ok(TakeResult::Gone);
            }
            Err(error) => return Err(error.into()),
        }
        connection.mark_seen();
        session = store.client.session_id();
        let found = store.client.exists(item_path).send().await?;
        if found.is_none_or(|found| found.czxid != stat.czxid) {
            return Ok(TakeResult::Gone);
        }
    }
}

pub(super) fn in_doubt_error(item_path: &ZPathBuf, data: Bytes) -> Error {
    Error::new(
        item_path.as_str(),
        ErrorKind::Queue(QueueError::TakeOutcomeUnknown { data }),
    )
}
