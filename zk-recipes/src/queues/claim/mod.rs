//! Claiming, acknowledging, moving and releasing queue items.
//!
//! A node can hold several items, which are delivered individually under one claim. An item is
//! *finished* when it is acknowledged or moved. Finishing the last item deletes the node. Because
//! each write replaces the whole node, an ack can be left for the next write, the release or a
//! `flush`. See the [parent module](super) for the invariants.
//!
//! A [`Claimer`] creates one [`Claim`] for each item node. Unless the consumer is at-most-once, a
//! claim has two parts: an [`ItemWriter`], which writes to the nodes, and a [`Monitor`], which
//! detects that the claim is lost.
//!
//! | Module | Responsibility | I/O |
//! |---|---|---|
//! | `claimer` | Creates claims, and takes over those of a crashed consumer | yes |
//! | `deferred_acks` | Lets `flush` write the acks within a node that has several items | yes |
//! | `writer` | Tracks a claimed item node, and writes its deferred acks and failures | yes |
//! | `nodes` | Keeps a stale claim from affecting a later claim on the same item | yes |
//! | `attempt` | Describes an attempt to claim items | no |

pub(super) mod attempt;
pub(super) mod claimer;
pub(super) mod deferred_acks;
pub(super) mod nodes;
pub(super) mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{Mutex, Notify, oneshot};
use tokio::task::AbortHandle;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, CreateMode, ErrorCode, Multi, Outcome, QuorumHeartbeat};
use zk_proto::ZPathBuf;

use self::attempt::ItemNode;
use self::claimer::Claimer;
use self::nodes::ClaimNodes;
use self::writer::{Contents, ItemWriter, REDELIVERY_HINT};
use super::envelope;
use super::names::ItemKey;
use super::redelivery::{History, wall_ms};
use crate::error::{Error, ErrorKind, LossReason};
use crate::guard::hold::Hold;
use crate::guard::{GuardWatcher, LockState};
use crate::operation::WriteFlag;
use crate::session::{AttemptError, backoff};
use crate::telemetry;
use crate::znode::commit_proof::{CommitProof, commit};
use crate::znode::{ANY_VERSION, child_path};

/// A claim and the items in its node.
pub(super) type Claimed = (Arc<Claim>, Vec<Bytes>);

/// The node that replaces an item when the item is moved.
pub(super) struct MoveTarget {
    /// The path of the queue that receives the item.
    pub(super) parent: ZPathBuf,
    pub(super) data: Bytes,
}

/// A queue node that this consumer has claimed, or has already deleted in at-most-once mode.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) claimer: Arc<Claimer>,
    pub(super) key: ItemKey,
    /// The number of items that the application has received and not finished.
    pub(super) unfinished: AtomicUsize,
    /// Each delivery holds a clone until it is finished or dropped.
    pub(super) deliveries: Arc<()>,
    /// The failed deliveries before this claim.
    pub(super) history: History,
    /// Why the node could not be decoded. Its data is then treated as a single item.
    pub(super) defect: Option<&'static str>,
    /// `None` in at-most-once mode.
    held: Option<(Arc<ItemWriter>, Monitor)>,
    /// Whether [`end`](Self::end) has been called.
    has_ended: AtomicBool,
}

/// The result of the first attempt to release a claim.
pub(super) type ReleaseResult = oneshot::Receiver<Result<(), Error>>;

/// The ownership of a claim's node.
#[derive(Debug)]
pub(super) struct Monitor {
    hold: Hold,
    /// Starts the watch before its delay has passed.
    start: Arc<Notify>,
    task: AbortHandle,
    /// Keeps the quorum heartbeat running for as long as the claim exists, because spawned work
    /// can continue after its ack has ended the hold.
    _heartbeat: QuorumHeartbeat,
}

impl Claim {
    /// Returns the claim and its items. Without `nodes`, the item node must have been deleted.
    pub(super) fn new(
        claimer: &Arc<Claimer>,
        item: ItemNode,
        nodes: Option<(ClaimNodes, Monitor)>,
    ) -> Claimed {
        let store = &claimer.store;
        let (items, defect) = match store.decode(item.data.clone()) {
            Ok(envelope) => (envelope.items, None),
            Err(reason) => (vec![item.data], Some(reason)),
        };
        let held = nodes.map(|(nodes, monitor)| {
            let session = monitor.hold.watcher().session;
            let token = monitor.hold.token();
            let writer = ItemWriter {
                client: store.client.with_session(session),
                session,
                item_path: store.item_path(&item.key),
                nodes,
                token,
                contents: Mutex::new(Contents {
                    czxid: item.stat.czxid,
                    version: item.stat.version,
                    items: items.iter().cloned().enumerate().collect(),
                    ..Contents::default()
                }),
            };
            (Arc::new(writer), monitor)
        });
        let claim = Self {
            claimer: Arc::clone(claimer),
            key: item.key,
            unfinished: AtomicUsize::new(0),
            deliveries: Arc::default(),
            history: item.history,
            defect,
            held,
            has_ended: AtomicBool::new(false),
        };
        (Arc::new(claim), items)
    }

    /// Records that the application has received one of the items.
    pub(super) fn on_delivered(&self) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        if let Some((writer, monitor)) = &self.held {
            monitor
                .hold
                .log_as("the queue claim", writer.item_path.as_path(), None);
        }
    }

    /// Logs the loss that a failed write reveals, if any. The claim may not be watched yet.
    pub(super) fn log_loss(&self, error: &Error) {
        if let (Some((_, monitor)), ErrorKind::Lost(loss)) = (&self.held, error.kind()) {
            monitor.hold.watcher().log.on_lost(*loss);
        }
    }

    pub(super) fn log_exhausted(&self) {
        let path = self.claimer.store.item_path(&self.key);
        tracing::warn!(
            %path,
            "dead-lettered a queue item that reached its delivery limit"
        );
    }

    /// Moves the item at `index` to the dead-letter queue, as a node that contains `data`.
    pub(super) async fn dead_letter(&self, index: usize, data: Bytes) -> Result<(), Error> {
        let target = MoveTarget {
            parent: self.claimer.store.dead_letter_path.clone(),
            data,
        };
        self.finish(index, Some(target), &WriteFlag::default())
            .await?;
        telemetry::count_dead_letter(self.claimer.store.path());
        Ok(())
    }

    /// Returns `true` if the items stay in the queue until they are acknowledged.
    pub(super) fn is_at_least_once(&self) -> bool {
        self.held.is_some()
    }

    /// Returns `true` if another consumer may have claimed the node by now.
    pub(super) fn is_lost(&self) -> bool {
        let state = self
            .held
            .as_ref()
            .map(|(_, monitor)| monitor.hold.watcher().state());
        matches!(state, Some(LockState::Lost(_)))
    }

    /// Returns `true` if any item of this node has a delivery that is not finished or dropped.
    fn has_deliveries(&self) -> bool {
        // The claim itself holds one reference.
        Arc::strong_count(&self.deliveries) > 1
    }

    /// Removes the item with the given index in this node from the queue.
    ///
    /// With `move_to`, the same transaction creates that node. Removing the last item deletes the
    /// item node and the claim. Otherwise, the node is rewritten with the remaining items.
    pub(super) async fn finish(
        &self,
        index: usize,
        move_to: Option<MoveTarget>,
        written: &WriteFlag,
    ) -> Result<(), Error> {
        let store = &self.claimer.store;
        let Some((writer, monitor)) = &self.held else {
            // In at-most-once mode, the item node has already been deleted.
            return match move_to {
                // The item was already admitted once, so skip the capacity check.
                Some(MoveTarget { parent, data }) => {
                    let node = (self.key.name_prefix().into(), data);
                    store.create_nodes(&parent, &[node], written).await
                }
                None => Ok(()),
            };
        };
        let mut node = writer.contents.lock().await;
        let is_last = node.items.len() == 1;
        // While other items of the node are in progress, leave an ack for a later write. After a
        // failure, every ack is written, so that further crashes affect only their item.
        let may_defer = !is_last && move_to.is_none() && self.history.failures == 0;
        if may_defer && self.has_deliveries() && !node.is_in_doubt && !self.is_lost() {
            node.items.remove(&index);
            node.has_unwritten_acks = true;
            self.claimer.deferred_acks.add(writer);
            return Ok(());
        }
        let client = &writer.client;
        let item_path = &writer.item_path;
        let version = node.version;
        let is_current = writer
            .is_current(&node)
            .await
            .map_err(|error| writer.to_error(error).with_outcome(Outcome::NotDone))?;
        if !is_current {
            return Err(Error::lost(item_path, LossReason::NodeDeleted).with_hint(REDELIVERY_HINT));
        }
        // The failures that reached the limit are charged to the item that is being dead-lettered,
        // so the remaining items start over.
        let history = if store.options.redelivery.is_exhausted(self.history) {
            History::default()
        } else {
            self.history
        };
        node.is_in_doubt = true;
        let write = |multi: &mut Multi<'_>| {
            if let Some(MoveTarget { parent, data }) = &move_to {
                let name = child_path(parent.as_path(), self.key.name_prefix());
                multi
                    .create(name, data)
                    .mode(CreateMode::PersistentSequential);
            }
            if is_last {
                multi.delete(item_path).version(version);
                writer.nodes.add_delete_ops(multi);
            } else {
                let rest = node.items.iter().filter(|(other, _)| **other != index);
                let data = envelope::encode(rest.map(|(_, data)| data), history);
                writer.nodes.add_touch_ops(multi);
                multi.set_data(item_path, data).version(version);
            }
        };
        // If the reply is lost, a missing claim does not prove that the multi committed. Another
        // client may have deleted only the claim, in which case the item is redelivered.
        let proof = if is_last {
            CommitProof::Deletes(item_path, node.czxid)
        } else {
            writer.touch_proof(&node)
        };
        if is_last {
            // As for a lock, the delete must not be mistaken for a loss.
            monitor.hold.mark_released();
        }
        written.set();
        let mut result = commit(client, write, proof).await;
        // The first operation of a move fails if the target queue does not exist yet.
        if let Err(failed) = &result
            && let Some(target) = &move_to
            && failed.failed_index() == Some(0)
            && failed.code() == Some(ErrorCode::NO_NODE)
        {
            writer.create_queue(&target.parent).await?;
            result = commit(client, write, proof).await;
        }
        let zxid = result.map_err(|failed| {
            writer
                .to_error(failed.error().clone())
                .with_outcome(failed.error().outcome())
        })?;
        // If the reply was lost, another client may have deleted the item and left our claim.
        node.is_released = is_last && zxid.is_some();
        node.items.remove(&index);
        node.on_written();
        Ok(())
    }

    /// Returns `None` in at-most-once mode.
    pub(super) fn watcher(&self) -> Option<GuardWatcher> {
        let (writer, monitor) = self.held.as_ref()?;
        monitor.start.notify_one();
        let hold = monitor.hold.watcher();
        let mut checks = writer.nodes.fence_checks();
        checks.push((writer.item_path.clone(), ANY_VERSION));
        let path = hold.path.as_str();
        Some(GuardWatcher::new(path, vec![hold.clone()], checks))
    }

    /// Ends a delivery without counting a failure. The caller must have dropped its clone of
    /// [`deliveries`](Self::deliveries).
    ///
    /// If that was the node's last delivery, starts to release the claim and returns the result.
    /// Dropping the claim would do that too, but a task that runs the work keeps it alive.
    ///
    /// # Errors
    ///
    /// Fails if the claim was already lost, which the next consumer counts as a failure.
    pub(super) fn give_back(&self) -> Result<Option<ReleaseResult>, Error> {
        let was_last_unfinished = self.unfinished.fetch_sub(1, Ordering::Relaxed) == 1;
        if let Some((writer, monitor)) = &self.held
            && let LockState::Lost(loss) = monitor.hold.watcher().state()
        {
            return Err(Error::lost(&writer.item_path, loss).with_hint(REDELIVERY_HINT));
        }
        if was_last_unfinished && !self.has_deliveries() {
            return Ok(self.end());
        }
        Ok(None)
    }

    /// Releases the claim in the background, and counts a failure if an item is unfinished.
    ///
    /// Returns `None` if there is no claim to release.
    fn end(&self) -> Option<ReleaseResult> {
        let (writer, monitor) = self.held.as_ref()?;
        if self.has_ended.swap(true, Ordering::Relaxed) {
            return None;
        }
        // The end of a lost claim must not be sent to the consumer. It already knows, and may hold
        // a new claim on the same item.
        let is_lost = monitor.hold.mark_released() != LockState::Released
            || self.claimer.connection.state().session() != Some(writer.session);
        monitor.task.abort();
        let claimer = Arc::clone(&self.claimer);
        let writer = Arc::clone(writer);
        let key = self.key.clone();
        let has_failed = self.unfinished.load(Ordering::Relaxed) > 0;
        // The consumer's `close` waits for the receiver in `pending`. The release may have acks to
        // write, so it also takes a permit, if one is free, for which `flush` waits.
        let permit = Arc::clone(&claimer.store.acks).try_acquire_owned();
        let pending = (claimer.pending_releases.subscribe(), permit);
        let (result_tx, result_rx) = oneshot::channel();
        // If the runtime has shut down, the session ends soon, and the claim with it.
        self.claimer.runtime.spawn(async move {
            let policy = has_failed.then_some(claimer.store.options.redelivery);
            let (released, history) = writer.release(&claimer.store, policy).await;
            if !is_lost {
                let backoff = history.remaining_backoff(wall_ms(&writer.client));
                let _ = claimer.released_tx.send((key, backoff));
            }
            let is_refused = report_refusal(&writer.client, &writer.nodes, &released);
            let _ = result_tx.send(released.map_err(|error| writer.to_error(error)));
            if !is_refused {
                return;
            }
            // Keep retrying, but let the session close with the application's last handle.
            let upgrade_client = writer.client.downgrade();
            let mut backoff = backoff::Backoff::new();
            let nodes = writer.nodes.clone();
            let token = writer.token;
            drop((claimer, writer, pending));
            loop {
                tokio::time::sleep(backoff.next_delay()).await;
                let Some(client) = upgrade_client() else {
                    return;
                };
                let released = nodes.release(&client, token).await;
                if !report_refusal(&client, &nodes, &released) {
                    return;
                }
            }
        });
        Some(result_rx)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.end();
    }
}

/// Reports the error and returns `true` if the server has refused to delete a claim's nodes.
fn report_refusal(
    client: &Client,
    nodes: &ClaimNodes,
    released: &Result<(), zk_client::Error>,
) -> bool {
    // After any other error, the session has ended, and the claim with it.
    let Err(AttemptError::Request(error)) = released.clone().map_err(Into::into) else {
        return false;
    };
    let context = "failed to release a queue claim, which blocks its item; retrying";
    client.report_background_error(context, Error::from_client(&nodes.claim, error));
    true
}
