//! Reads many nodes with multi-reads that stay within the servers' limits.

use futures_util::future::{join_all, try_join_all};
use zk_client::{
    Client, Error, ErrorCode, ErrorKind, Handle, MultiRead, MultiReadOutcome, NodeData,
};

/// The most reads that ZooKeeper 3.8.8, 3.9.7 and 3.10 accept in one multi-read by default.
const MAX_READS: usize = 1_000;

/// Returns `true` if a multi-read or its reply exceeded a limit of the client or the server.
pub(crate) fn is_batch_too_large(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReplyTooLarge { .. }
            | ErrorKind::Server(ErrorCode::BAD_ARGUMENTS | ErrorCode::MARSHALLING_ERROR)
    )
}

/// What a multi-read can return: a node's data, or the names of its children.
pub(crate) trait Read: MultiReadOutcome + Clone + Send {
    fn add(batch: &mut MultiRead<'_>, path: &str) -> Handle<Self>;

    fn alone(client: &Client, path: &str) -> impl Future<Output = Result<Self, Error>> + Send;
}

impl Read for NodeData {
    fn add(batch: &mut MultiRead<'_>, path: &str) -> Handle<Self> {
        batch.get_data(path)
    }

    async fn alone(client: &Client, path: &str) -> Result<Self, Error> {
        client.get_data(path).send().await
    }
}

impl Read for Vec<String> {
    fn add(batch: &mut MultiRead<'_>, path: &str) -> Handle<Self> {
        batch.get_children(path)
    }

    async fn alone(client: &Client, path: &str) -> Result<Self, Error> {
        Ok(client.get_children(path).send().await?.names)
    }
}

/// Reads `paths` in their order, and returns the result of each read.
///
/// All requests are pipelined. If a multi-read is too large, all nodes are read again singly.
///
/// # Cancellation
///
/// Cancel safe.
pub(crate) async fn read_all<T: Read>(
    client: &Client,
    paths: &[String],
) -> Result<Vec<Result<T, Error>>, Error> {
    let batches = paths.chunks(MAX_READS);
    match try_join_all(batches.map(|paths| read_batch(client, paths))).await {
        Err(error) if is_batch_too_large(&error) => {
            Ok(join_all(paths.iter().map(|path| T::alone(client, path))).await)
        }
        batches => Ok(batches?.into_iter().flatten().collect()),
    }
}

async fn read_batch<T: Read>(
    client: &Client,
    paths: &[String],
) -> Result<Vec<Result<T, Error>>, Error> {
    let mut batch = client.multi_read();
    let reads: Vec<_> = paths.iter().map(|path| T::add(&mut batch, path)).collect();
    let results = batch.commit().await?;
    let results = reads.into_iter().map(|read| results.get(read).cloned());
    Ok(results.collect())
}
