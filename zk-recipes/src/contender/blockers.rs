//! The closest nodes ahead of a waiter, and its watches on them.

use futures_util::future::OptionFuture;
use zk_client::{Client, OneshotWatch};
use zk_proto::{Stat, ZPathBuf};

/// The nodes whose deletion a waiter reacts to.
#[derive(Debug)]
pub(super) struct Blockers {
    /// The closest node that blocks the waiter.
    pub(super) predecessor: ZPathBuf,
    /// The node before the predecessor, if the queue [looks
    /// ahead](super::wait_queue::WaitQueue::looks_ahead).
    pub(super) second: Option<ZPathBuf>,
}

/// A node ahead of the waiter, with a watch that has not been consumed yet.
#[derive(Debug)]
pub(super) struct WatchedNode {
    pub(super) stat: Stat,
    pub(super) watch: OneshotWatch,
}

/// The watches of one wait. They outlast a listing, so that no node is read twice.
#[derive(Debug, Default)]
pub(super) struct BlockerWatches {
    pub(super) predecessor: Option<WatchedNode>,
    pub(super) second: Option<WatchedNode>,
}

/// The result of watching a waiter's [`Blockers`].
#[derive(Debug)]
pub(super) enum Watched {
    /// The waiter can wait for an event.
    All,
    /// The children must be listed again.
    Changed,
    /// The predecessor has been deleted, and the waiter's node has not.
    PredecessorGone,
}

/// The errors of the reads that were to set [`BlockerWatches`].
#[derive(Debug, Default)]
pub(super) struct ReadErrors {
    pub(super) predecessor: Option<zk_client::Error>,
    pub(super) second: Option<zk_client::Error>,
}

impl BlockerWatches {
    /// Watches exactly the nodes of `blockers`, with pipelined reads.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. All watches are removed.
    pub(super) async fn update(&mut self, client: &Client, blockers: &Blockers) -> ReadErrors {
        let predecessor = self.watch(client, &blockers.predecessor);
        let second = blockers.second.as_ref();
        let second = OptionFuture::from(second.map(|path| self.watch(client, path)));
        *self = Self::default();
        let (predecessor, second) = tokio::join!(biased; predecessor, second);
        let mut errors = ReadErrors::default();
        match predecessor {
            Ok(node) => self.predecessor = Some(node),
            Err(error) => errors.predecessor = Some(error),
        }
        match second.transpose() {
            Ok(node) => self.second = node,
            Err(error) => errors.second = Some(error),
        }
        errors
    }

    /// Takes the watch on `path`, or returns a read that sets one.
    fn watch<'a>(
        &mut self,
        client: &'a Client,
        path: &'a ZPathBuf,
    ) -> impl Future<Output = Result<WatchedNode, zk_client::Error>> + use<'a> {
        let is_on_path = |node: &mut WatchedNode| node.watch.path() == path.as_path();
        let kept = self.predecessor.take_if(is_on_path);
        let kept = kept.or_else(|| self.second.take_if(is_on_path));
        async move {
            if let Some(node) = kept {
                return Ok(node);
            }
            let (node, watch) = client.get_data(path).watch().send().await?;
            Ok(WatchedNode {
                stat: node.stat,
                watch,
            })
        }
    }
}
