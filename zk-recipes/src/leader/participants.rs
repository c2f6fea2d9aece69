//! Queries that read only the front of an election queue.
//!
//! Reading a participant costs one request, so these queries stop at the one they are looking for.

use zk_proto::ZPathBuf;

use crate::error::Error;
use crate::operation::Operation;
use crate::wait_queue::participant::Participant;
use crate::wait_queue::queue::WaitQueue;

/// Returns the current leader, or `None` if the queue is empty.
pub(super) fn leader(queue: &WaitQueue) -> Operation<'_, Option<Participant>> {
    Operation::read(&queue.user_client, queue.path.as_str(), async {
        Ok(read_until(queue, |_| true).await?.pop())
    })
}

/// Reads the participants in queue order, up to and including the first that satisfies `is_last`.
pub(super) async fn read_until(
    queue: &WaitQueue,
    is_last: impl Fn(&Participant) -> bool,
) -> Result<Vec<Participant>, Error> {
    let to_error = |error| Error::from_client(queue.path(), error);
    let name = |path: &ZPathBuf| path.name().unwrap_or_default().to_owned();
    loop {
        let paths = queue.ordered().await.map_err(to_error)?;
        let mut participants = Vec::<Participant>::new();
        let (mut unread, mut batch_size) = (paths.as_slice(), 1);
        while !unread.is_empty() {
            let (batch, rest) = unread.split_at(unread.len().min(batch_size));
            let names: Vec<_> = batch.iter().map(name).collect();
            let mut nodes = queue.read_contenders(&names).await.map_err(to_error)?;
            for (path, name) in batch.iter().zip(&names) {
                // The participant may have left since the listing.
                let Some(node) = nodes.remove(name) else {
                    continue;
                };
                let position = participants.len();
                let waits_for = participants.last().map(|ahead| ahead.path.clone());
                let next =
                    Participant::new(path.clone(), position, waits_for, node.data, &node.stat);
                let is_last = is_last(&next);
                participants.push(next);
                if is_last {
                    return Ok(participants);
                }
            }
            // Doubling keeps the round trips logarithmic, and at most half of the reads unneeded.
            (unread, batch_size) = (rest, batch_size * 2);
        }
        // If every listed participant is gone, list again. Others may have joined in the meantime,
        // so the queue may never have been empty.
        if paths.is_empty() || !participants.is_empty() {
            return Ok(participants);
        }
    }
}
