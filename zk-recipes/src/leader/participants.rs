//! Finding the leader without reading every participant's node.

use zk_proto::ZPathBuf;

use crate::contender::participant::Participant;
use crate::contender::wait_queue::WaitQueue;
use crate::error::Error;
use crate::operation::Operation;

/// Returns the current leader, or `None` if the queue is empty.
pub(super) fn leader(queue: &WaitQueue) -> Operation<'_, Option<Participant>> {
    Operation::query(&queue.user_client, queue.path.as_str(), async {
        let result = read_leader(queue).await;
        result.map_err(|error| Error::from_client(queue.path(), error))
    })
}

/// Lists the queue, and reads its nodes from the front until one still exists.
async fn read_leader(queue: &WaitQueue) -> Result<Option<Participant>, zk_client::Error> {
    let name_of = |path: &ZPathBuf| path.name().unwrap_or_default().to_owned();
    // If every listed participant is gone, list again. Others may have joined in the meantime, so
    // the queue may never have been empty.
    loop {
        let paths = queue.ordered().await?;
        if paths.is_empty() {
            return Ok(None);
        }
        let mut unread = paths.as_slice();
        let mut batch_size = 1;
        while !unread.is_empty() {
            let (batch, rest) = unread.split_at(unread.len().min(batch_size));
            let names: Vec<_> = batch.iter().map(name_of).collect();
            let mut nodes = queue.read_contenders(&names).await?;
            for (path, name) in batch.iter().zip(&names) {
                if let Some(node) = nodes.remove(name) {
                    let leader = Participant::new(
                        &queue.client,
                        path.clone(),
                        0,
                        None,
                        node.data,
                        &node.stat,
                    );
                    return Ok(Some(leader));
                }
            }
            unread = rest;
            // Doubling catches up with a queue that advances faster than one node per round trip.
            batch_size *= 2;
        }
    }
}
