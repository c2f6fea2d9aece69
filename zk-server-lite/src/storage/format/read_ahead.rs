//! Overlaps reading a file with decoding it.

use std::path::Path;
use std::sync::mpsc::sync_channel;

use super::error::StorageError;

const MAX_QUEUED_ITEMS: usize = 4;

/// Passes the items that `source` reads from `path` to `consume`. A helper thread reads ahead,
/// unless there is only one item.
pub(super) fn read_ahead<T: Send, R>(
    path: &Path,
    source: impl Iterator<Item = T> + Send,
    consume: impl FnOnce(&mut dyn Iterator<Item = T>) -> Result<R, StorageError>,
) -> Result<R, StorageError> {
    let mut source = source.fuse();
    let head: Vec<_> = source.by_ref().take(2).collect();
    if head.len() < 2 {
        return consume(&mut head.into_iter());
    }
    std::thread::scope(|scope| {
        let (sender, rest) = sync_channel(MAX_QUEUED_ITEMS);
        // Dropping the receiver stops the thread.
        let send_all = move || source.all(|item| sender.send(item).is_ok());
        let thread = std::thread::Builder::new().name("zk-read-ahead".to_owned());
        (thread.spawn_scoped(scope, send_all))
            .map_err(StorageError::io("spawn a reader thread for", path))?;
        consume(&mut head.into_iter().chain(rest))
    })
}
