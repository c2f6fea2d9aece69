//! The expected state of a claimed item node, and the writes that a flush or a release makes to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::Mutex;
use zk_client::__private::ErrorExt as _;
use zk_client::{Client, Multi, NodeData, Outcome};
use zk_proto::{OpCode, SessionId, ZPathBuf, Zxid};

use super::nodes::ClaimNodes;
use crate::error::{Error, LossReason};
use crate::queues::envelope;
use crate::queues::redelivery::{History, RedeliveryPolicy, wall_ms};
use crate::queues::store::{ItemStore, create_path};
use crate::session::AttemptError;
use crate::znode::commit_proof::{CommitProof, commit};

/// The hint attached to the error when a claim is lost. The default hint suggests acquiring the
/// lock again, which does not apply to queue items.
pub(crate) const REDELIVERY_HINT: &str = "the item will be redelivered if it is still in the queue";

/// Writes to an item node, fenced by the nodes that exclude other consumers from it.
#[derive(Debug)]
pub(super) struct ItemWriter {
    /// A view that is bound to `session`.
    pub(super) client: Client,
    pub(super) session: SessionId,
    pub(super) item_path: ZPathBuf,
    pub(super) nodes: ClaimNodes,
    /// The fencing token, which is the czxid of the claim node.
    pub(super) token: Zxid,
    pub(super) contents: Mutex<Contents>,
}

/// The expected state of a claimed item node.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) czxid: Zxid,
    pub(super) version: i32,
    /// The version of the claim's token node, which counts the writes to the item node.
    pub(super) token_version: i32,
    /// The unfinished items, by their original index in the node.
    pub(super) items: BTreeMap<usize, Bytes>,
    pub(super) has_unwritten_acks: bool,
    /// Whether the last write was canceled or failed, so that it may have changed the node.
    pub(super) is_in_doubt: bool,
    /// Whether the claim's nodes were deleted together with the item node.
    pub(super) is_released: bool,
}

impl Contents {
    /// Records that a write has stored `items`, and has touched the token node.
    pub(super) fn on_written(&mut self) {
        self.has_unwritten_acks = false;
        self.is_in_doubt = false;
        self.version = self.version.wrapping_add(1);
        self.token_version += 1;
    }
}

impl ItemWriter {
    /// Checks that the item node is unchanged. Names are reused if the queue is deleted and
    /// recreated, and a multi cannot check a czxid, so this needs a read.
    pub(super) async fn is_current(&self, node: &Contents) -> Result<bool, zk_client::Error> {
        let stat = self.client.exists(&self.item_path).send().await?;
        Ok(stat.is_some_and(|stat| (stat.czxid, stat.version) == (node.czxid, node.version)))
    }

    /// Returns the proof for the next write that rewrites the item node and keeps the claim.
    pub(super) fn touch_proof(&self, node: &Contents) -> CommitProof<'_> {
        CommitProof::Version {
            path: &self.nodes.token,
            version: node.token_version + 1,
            is_created: true,
        }
    }

    /// Writes the deferred acks, if any, and keeps the claim. Reports a failure to `store`.
    pub(super) async fn flush_acks(&self, store: &ItemStore) {
        let mut node = self.contents.lock().await;
        if std::mem::take(&mut node.has_unwritten_acks)
            && let Err(error) = self.write_acks(&mut node).await
        {
            store.report_failed_ack(error);
        }
    }

    async fn write_acks(&self, node: &mut Contents) -> Result<(), Error> {
        let is_current = self
            .is_current(node)
            .await
            .map_err(|error| self.to_error(error).with_outcome(Outcome::NotDone))?;
        if !is_current && node.is_in_doubt {
            // The canceled write that has changed the node included the acks.
            return Ok(());
        }
        if !is_current {
            let lost = Error::lost(&self.item_path, LossReason::NodeDeleted);
            return Err(lost.with_hint(REDELIVERY_HINT));
        }
        node.is_in_doubt = true;
        // Only a node without failed deliveries defers its acks.
        let data = envelope::encode(node.items.values(), History::default());
        let write = |multi: &mut Multi<'_>| {
            self.nodes.add_touch_ops(multi);
            multi.set_data(&self.item_path, &data).version(node.version);
        };
        if let Err(failed) = commit(&self.client, write, self.touch_proof(node)).await {
            let outcome = failed.error().outcome();
            return Err(self.to_error(failed.into()).with_outcome(outcome));
        }
        node.on_written();
        Ok(())
    }

    /// Creates the path of the queue that an item is being moved to.
    pub(super) async fn create_queue(&self, path: &ZPathBuf) -> Result<(), Error> {
        let Err(error) = create_path(&self.client, path).await else {
            return Ok(());
        };
        let error = match error.clone().into() {
            AttemptError::Request(error) => Error::from_client(path, error),
            // The claim ended with the session.
            _ => self.to_error(error),
        };
        Err(error.with_outcome(Outcome::NotDone))
    }

    /// Converts the error of a request on this claim into a recipe error.
    pub(super) fn to_error(&self, error: zk_client::Error) -> Error {
        let path = &self.item_path;
        if error.is_no_node() || error.is_bad_version() {
            let path = error.path().unwrap_or(path.as_str());
            return Error::lost(path, LossReason::NodeDeleted).with_hint(REDELIVERY_HINT);
        }
        let lost = match error.into() {
            AttemptError::Request(error) => return Error::from_client(path, error),
            cause => Error::from_holder(&self.client, path, cause),
        };
        lost.with_loss_detail(&self.client, self.session)
            .with_hint(REDELIVERY_HINT)
    }

    /// Deletes the claim, leaving a later claim on the same item intact. With a `policy`, counts a
    /// failed delivery. Returns the result, and the history after that failure.
    pub(super) async fn release(
        &self,
        store: &ItemStore,
        policy: Option<RedeliveryPolicy>,
    ) -> (Result<(), zk_client::Error>, History) {
        let mut contents = self.contents.lock().await;
        let has_acks = std::mem::take(&mut contents.has_unwritten_acks);
        let mut history = History::default();
        let mut is_released = contents.is_released;
        if !is_released && (policy.is_some() || has_acks) {
            match self.update_item(&contents, policy, &mut history).await {
                Ok(has_deleted_claim) => is_released = has_deleted_claim,
                // The items of a deleted node are not redelivered.
                Err(error) if error.is_no_node() && error.op() == OpCode::GET_DATA => {}
                Err(error) if has_acks => store.report_failed_ack(self.to_error(error)),
                Err(error) => log_uncounted(&error),
            }
        }
        if is_released {
            return (Ok(()), history);
        }
        (self.nodes.release(&self.client, self.token).await, history)
    }

    /// Writes the acks and the failure to the item node and deletes the claim, in one transaction.
    /// Returns `false` if the claim may still exist.
    async fn update_item(
        &self,
        contents: &Contents,
        policy: Option<RedeliveryPolicy>,
        history: &mut History,
    ) -> Result<bool, zk_client::Error> {
        // A canceled ack or move may have changed the node, so read it again.
        let NodeData { data, stat, .. } = self.client.get_data(&self.item_path).send().await?;
        let is_replaced = stat.czxid != contents.czxid;
        if is_replaced {
            return Ok(false);
        }
        let Ok(mut stored) = envelope::decode(data) else {
            return Ok(false);
        };
        if stat.version == contents.version {
            stored.items = contents.items.values().cloned().collect();
        }
        if let Some(policy) = policy {
            stored.history = policy.after_failure(stored.history, wall_ms(&self.client));
            *history = stored.history;
        }
        let data = envelope::encode(&stored.items, stored.history);
        let write = |multi: &mut Multi<'_>| {
            multi.set_data(&self.item_path, &data).version(stat.version);
            self.nodes.add_delete_ops(multi);
        };
        let proof = CommitProof::Deletes(&self.nodes.token, self.token);
        Ok(commit(&self.client, write, proof).await?.is_some())
    }
}

/// Logs a failed write to an item node, unless the node has changed, the error is transient, or the
/// session has ended.
pub(super) fn log_uncounted(error: &zk_client::Error) {
    let is_lost = error.is_no_node() || error.is_bad_version() || error.is_temporary();
    let is_request_error = matches!(error.clone().into(), AttemptError::Request(_));
    if !is_lost && is_request_error {
        tracing::warn!(%error, "failed to record a failed delivery or an ack in a queue item");
    }
}
