//! Claiming, acknowledging, moving and releasing queue items.
//!
//! A node can hold several items, which are delivered individually under one claim. An item is
//! *finished* when it is acknowledged or moved, which removes it from the node. Finishing the last
//! item deletes the node. See the [parent module](super) for the invariants.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use tokio::sync::{Mutex, mpsc, watch};

use zk_client::{CreateMode, ErrorCode, Multi, Outcome, QuorumHeartbeat, Stat};
use zk_proto::{SessionId, ZPathBuf, Zxid};

use super::claim_nodes::{ClaimNodes, CreateError};
use super::delivery::Delivery;
use super::envelope;
use super::names::ItemKey;
use super::prefetch_buffer::PrefetchBuffer;
use super::store::{ItemStore, NewItem, create_path};
use crate::error::{Error, ErrorKind, QueueError};
use crate::guard::GuardWatcher;
use crate::kit::cache::children::child_path;
use crate::kit::commit_marker::{CommitProof, commit};
use crate::kit::hold::HoldWatcher;
use crate::kit::hold::state::{HoldState, LossReason};
use crate::kit::node::ANY_VERSION;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::ConnectionMonitor;

/// The hint attached to the error when a claim is lost. The default hint suggests acquiring the
/// lock again, which does not apply to queue items.
pub(super) const REDELIVERY_HINT: &str = "the item will be redelivered if it is still in the queue";

/// The state shared by all claims of one consumer.
#[derive(Clone, Debug)]
pub(super) struct Claimer {
    pub(super) store: Arc<ItemStore>,
    pub(super) connection: ConnectionMonitor,
    /// A channel that asks the consumer task to release a claim when the claim is dropped.
    pub(super) release_tx: mpsc::UnboundedSender<ClaimRelease>,
}

/// A request to release a claim.
#[derive(Debug)]
pub(super) struct ClaimRelease {
    pub(super) key: ItemKey,
    nodes: ClaimNodes,
    session: SessionId,
    token: Zxid,
    /// Whether the item was delivered to the application.
    pub(super) was_delivered: bool,
}

/// The result of trying to claim an item, or to remove it for at-most-once delivery.
#[derive(Debug)]
pub(super) enum ClaimResult {
    /// The attempt succeeded. Contains one delivery per item in the node.
    Claimed(Vec<Delivery>),
    /// Another consumer has claimed the item.
    Contended(ItemKey),
    /// The item was left in the queue because the application is not currently waiting for an item.
    NoWaiter(ItemKey),
    /// The item no longer exists.
    Gone(ItemKey),
    /// The node's items cannot be delivered. Contains the errors to return to the application.
    Invalid(ItemKey, Vec<Error>),
}

impl Claimer {
    /// Claims an item using the given session, and then reads the item's data.
    pub(super) async fn claim(
        self,
        key: ItemKey,
        session: SessionId,
    ) -> Result<ClaimResult, AttemptError> {
        let client = self.store.client.with_session(session);
        let item_path = self.store.item_path(&key);
        let nodes = ClaimNodes::new(self.store.lock_path.as_path(), &key.name);
        let mut connection = self.connection.clone();
        let mut stale_tokens = None;
        let (token, mut read) = loop {
            connection.mark_seen();
            // Pipeline the create and the read, in that order, so that together they take a single
            // round trip.
            let create = nodes.create(&client, stale_tokens.as_deref());
            let (created, read) = tokio::join!(biased; create, client.get_data(&item_path).send());
            match created {
                Ok(Some(token)) => break (token, read),
                Ok(None) if read.is_err_and(|error| error.is_no_node()) => {
                    return Ok(ClaimResult::Gone(key));
                }
                Ok(None) => return Ok(ClaimResult::Contended(key)),
                Err(CreateError::NoLockPath) => create_path(&client, &self.store.lock_path).await?,
                Err(CreateError::StaleOwner) => match nodes.stale_tokens(&client).await {
                    Ok(tokens) => stale_tokens = tokens,
                    Err(error) if error.code() == Some(ErrorCode::NO_AUTH) => {
                        return Ok(ClaimResult::Contended(key));
                    }
                    Err(error) => return Err(error.into()),
                },
                // The session ended before the reply arrived. If the claim was created, the server
                // deletes it along with the session.
                Err(CreateError::Failed(_)) if connection.state().session() != Some(session) => {
                    return Err(connection.state().into());
                }
                Err(CreateError::Failed(error)) => return Err(error.into()),
            }
        };
        let heartbeat = client.quorum_heartbeat();
        if !client.wait_until_safe(session).await {
            return Err(connection.state().into());
        }
        let claim = Claim {
            _heartbeat: Some(heartbeat),
            nodes,
            claimer: self,
            key,
            session,
            token,
            state: watch::Sender::new(HoldState::Held),
            was_delivered: AtomicBool::new(false),
            node: Mutex::default(),
        };
        // If the connection was lost, the create may have been retried after the read. The previous
        // consumer may have acknowledged or moved the item in between, so read it again.
        if !connection.has_stayed_connected(session) {
            read = client.get_data(&item_path).send().await;
        }
        let node = match read {
            Ok(node) => node,
            Err(error) if error.is_no_node() => return Ok(ClaimResult::Gone(claim.key.clone())),
            Err(error) => return on_read_error(claim.key.clone(), &item_path, error),
        };
        // Copy the data so that it does not keep the whole receive buffer alive.
        claim
            .into_deliveries(Bytes::copy_from_slice(&node.data), &node.stat)
            .await
    }

    /// Deletes an item from the queue and returns it for delivery. Used by at-most-once consumers.
    ///
    /// The item is lost if this process exits before processing it.
    pub(super) async fn take(
        self,
        key: ItemKey,
        buffer: &PrefetchBuffer,
    ) -> Result<ClaimResult, AttemptError> {
        let item_path = self.store.item_path(&key);
        let read = self.store.client.get_data(&item_path).send();
        let node = match buffer.unless_closed(read).await? {
            Ok(node) => node,
            Err(error) if error.is_no_node() => return Ok(ClaimResult::Gone(key)),
            Err(error) => return on_read_error(key, &item_path, error),
        };
        if !buffer.has_waiting_caller().await {
            return Ok(ClaimResult::NoWaiter(key));
        }
        let data = Bytes::copy_from_slice(&node.data);
        match take_item(&self.store, &item_path, node.stat.version, &data).await? {
            TakeResult::Taken => {}
            TakeResult::Gone => return Ok(ClaimResult::Gone(key)),
            TakeResult::InDoubt(error) => {
                let errors = match self.store.decode(data) {
                    Ok(items) => items.into_iter().map(|data| {
                        let kind = ErrorKind::Queue(QueueError::TakeOutcomeUnknown { data });
                        Error::new(item_path.as_str(), kind)
                    }),
                    // The data is malformed, so there are no individual items to report.
                    Err(_) => return Ok(ClaimResult::Invalid(key, vec![error])),
                };
                return Ok(ClaimResult::Invalid(key, errors.collect()));
            }
        }
        let claim = Claim {
            _heartbeat: None,
            nodes: ClaimNodes::new(self.store.lock_path.as_path(), &key.name),
            claimer: self,
            key,
            session: SessionId(0),
            token: node.stat.czxid,
            state: watch::Sender::new(HoldState::Released),
            was_delivered: AtomicBool::new(false),
            node: Mutex::default(),
        };
        claim.into_deliveries(data, &node.stat).await
    }

    /// Deletes a claim's nodes. If the item has since been claimed again, the new claim is left
    /// intact.
    pub(super) async fn release(&self, release: &ClaimRelease) {
        let client = self.store.client.with_session(release.session);
        let Err(failed) = release.nodes.release(&client, release.token).await else {
            return;
        };
        match failed.into() {
            // The claim is ephemeral, so it disappears with the session.
            AttemptError::SessionEnded | AttemptError::Closed => {}
            cause => {
                let context =
                    "failed to release a queue claim; its item is blocked until the session ends";
                let error = Error::from_attempt(&release.nodes.claim, cause);
                self.store.client.report_background_error(context, error);
            }
        }
    }
}

/// Handles a failure to read an item.
///
/// `NoAuth` does not stop the consumer, because it affects only this item. The item's ACL may still
/// allow other consumers to read it.
fn on_read_error(
    key: ItemKey,
    item_path: &str,
    error: zk_client::Error,
) -> Result<ClaimResult, AttemptError> {
    if error.code() == Some(ErrorCode::NO_AUTH) {
        return Ok(ClaimResult::Invalid(
            key,
            vec![Error::from_client(item_path, error)],
        ));
    }
    Err(error.into())
}

/// The result of deleting an item without claiming it.
pub(super) enum TakeResult {
    Taken,
    Gone,
    /// The session ended before the reply arrived, so the outcome is unknown.
    InDoubt(Error),
}

/// Removes an item from the queue without claiming it first.
///
/// If several consumers try to remove the same item, only one of them succeeds.
pub(super) async fn take_item(
    store: &ItemStore,
    item_path: &str,
    version: i32,
    data: &Bytes,
) -> Result<TakeResult, AttemptError> {
    loop {
        let taken = store.commit_markers.commit(|multi| {
            multi.delete(item_path).version(version);
        });
        let Err(error) = taken.await else {
            return Ok(TakeResult::Taken);
        };
        if error.is_bad_version() {
            return Ok(TakeResult::Gone);
        }
        if error.outcome() == Outcome::Unknown {
            let data = data.clone();
            return Ok(TakeResult::InDoubt(Error::new(
                item_path,
                ErrorKind::Queue(QueueError::TakeOutcomeUnknown { data }),
            )));
        }
        if !error.is_no_node() {
            return Err(error.into());
        }
        // `NoNode` means that either the item or the parent node of the commit markers is missing.
        if store.client.exists(item_path).send().await?.is_none() {
            return Ok(TakeResult::Gone);
        }
        store.create_paths().await?;
    }
}

/// A queue node that this consumer has claimed, or has already deleted in at-most-once mode.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) claimer: Claimer,
    pub(super) key: ItemKey,
    /// The paths of the nodes that make up the claim. These nodes are created only in
    /// [at-least-once](Self::is_at_least_once) mode.
    nodes: ClaimNodes,
    /// The session that owns the claim. Zero in at-most-once mode, where the item node is deleted
    /// before delivery.
    session: SessionId,
    /// The fencing token. This is the czxid of the claim node, or the czxid of the item node in
    /// at-most-once mode.
    token: Zxid,
    /// The state of the claim. It remains `Held` until the item node is deleted or the claim is
    /// released.
    state: watch::Sender<HoldState>,
    /// Whether any item in the node was delivered to the application.
    pub(super) was_delivered: AtomicBool,
    node: Mutex<ItemNode>,
    /// Keeps the quorum heartbeat running while the claim exists. `None` in at-most-once mode.
    _heartbeat: Option<QuorumHeartbeat>,
}

/// The expected state of a claimed item node.
#[derive(Debug, Default)]
struct ItemNode {
    czxid: Zxid,
    version: i32,
    /// The version of the claim's token node. It is incremented each time an item is acknowledged
    /// or moved.
    token_version: i32,
    /// The items that have not been acknowledged or moved yet, paired with their original indices
    /// in the node.
    items: Vec<(usize, Bytes)>,
}

impl Claim {
    /// Decodes the node's data into deliveries, or dead-letters the node if it is malformed.
    async fn into_deliveries(self, data: Bytes, stat: &Stat) -> Result<ClaimResult, AttemptError> {
        let items: Vec<_> = match self.claimer.store.decode(data.clone()) {
            Ok(items) => items.into_iter().enumerate().collect(),
            Err(reason) => {
                *self.node.lock().await = ItemNode {
                    czxid: stat.czxid,
                    version: stat.version,
                    token_version: 0,
                    items: vec![(0, data.clone())],
                };
                let dead_letter = (self.claimer.store.dead_letter_path.clone(), data);
                let moved = self.finish(0, Some(dead_letter)).await;
                let node = self.key.name.to_string();
                let path = self.claimer.store.path.as_str();
                let error = match moved {
                    Ok(()) => Error::new(
                        path,
                        ErrorKind::Queue(QueueError::InvalidItem { node, reason }),
                    ),
                    // The claim was lost. The node is either still in the queue or was moved by
                    // another consumer.
                    Err(error) if error.is_lost() => return Err(AttemptError::SessionEnded),
                    Err(error) => error,
                };
                tracing::warn!(path, %error, reason, "skipping malformed queue item");
                return Ok(ClaimResult::Invalid(self.key.clone(), vec![error]));
            }
        };
        *self.node.lock().await = ItemNode {
            czxid: stat.czxid,
            version: stat.version,
            token_version: 0,
            items: items.clone(),
        };
        let claim = Arc::new(self);
        let deliveries = items.into_iter().map(|(index, data)| Delivery {
            claim: Arc::clone(&claim),
            index,
            data,
        });
        Ok(ClaimResult::Claimed(deliveries.collect()))
    }

    /// Returns `true` if the items stay in the queue until they are acknowledged.
    pub(super) fn is_at_least_once(&self) -> bool {
        self.session != SessionId(0)
    }

    pub(super) fn has_session_ended(&self) -> bool {
        self.claimer.connection.state().session() != Some(self.session)
    }

    /// Permanently removes the item at `index` from the queue.
    ///
    /// If `move_to` is `Some((path, data))`, the same transaction creates a node containing `data`
    /// under `path`.
    pub(super) async fn finish(
        &self,
        index: usize,
        move_to: Option<(ZPathBuf, Bytes)>,
    ) -> Result<(), Error> {
        let store = &self.claimer.store;
        if !self.is_at_least_once() {
            return match move_to {
                Some((path, data)) => self.put_removed(&path, data).await,
                None => Ok(()),
            };
        }
        let mut node = self.node.lock().await;
        let remaining = node.items.iter().filter(|(other, _)| *other != index);
        let remaining: Vec<_> = remaining.cloned().collect();
        let item_path = ZPathBuf::new(store.item_path(&self.key))
            .expect("the path is valid because the item was read from it");
        let version = node.version;
        let client = store.client.with_session(self.session);
        // Item names are reused if the queue is deleted and recreated, so compare the czxid to
        // verify that this is the same node. A multi cannot check a czxid, so this needs a separate
        // read.
        match client.exists(&item_path).send().await {
            Ok(Some(stat)) if (stat.czxid, stat.version) == (node.czxid, version) => {}
            Ok(_) => {
                return Err(
                    Error::lost(&item_path, LossReason::NodeDeleted).with_hint(REDELIVERY_HINT)
                );
            }
            Err(error) => return Err(self.to_error(error)),
        }
        let write = |multi: &mut Multi<'_>| {
            if let Some((path, data)) = &move_to {
                let name = child_path(path.as_path(), self.key.name_prefix());
                let _ = multi
                    .create(name, data)
                    .mode(CreateMode::PersistentSequential);
            }
            if remaining.is_empty() {
                multi.delete(&item_path).version(version);
                self.nodes.add_delete_ops(multi);
            } else {
                let data = envelope::encode(remaining.iter().map(|(_, data)| data));
                self.nodes.add_touch_ops(multi);
                multi.set_data(&item_path, data).version(version);
            }
        };
        // If the reply is lost, a missing claim does not prove that the multi committed. Another
        // client may have deleted only the claim, in which case the item is redelivered.
        let proof = if remaining.is_empty() {
            CommitProof::Deletes(&item_path, node.czxid)
        } else {
            CommitProof::Version(&self.nodes.token, Some(node.token_version))
        };
        let mut result = commit(&client, write, proof).await;
        if let (Err(failed), Some((path, _))) = (&result, &move_to)
            && failed.failed_index() == Some(0)
            && failed.code() == Some(ErrorCode::NO_NODE)
        {
            let created = create_path(&client, path).await;
            created.map_err(|error| Error::from_client(path, error))?;
            result = commit(&client, write, proof).await;
        }
        match result {
            Ok(zxid) => {
                // If the reply was lost (`zxid` is `None`), the item may have been deleted by
                // another client rather than by our multi. Our claim would then still exist, so let
                // `Drop` release it.
                if remaining.is_empty() && zxid.is_some() {
                    self.state.send_replace(HoldState::Released);
                }
                node.version = version.wrapping_add(1);
                node.token_version += 1;
                node.items = remaining;
                Ok(())
            }
            Err(failed) => Err(self.to_error(failed.error().clone())),
        }
    }

    /// Converts a request error from [`finish`](Self::finish) into a recipe error.
    fn to_error(&self, error: zk_client::Error) -> Error {
        let path = self.claimer.store.item_path(&self.key);
        if error.is_no_node() || error.is_bad_version() {
            return Error::lost(path, LossReason::NodeDeleted).with_hint(REDELIVERY_HINT);
        }
        match error.into() {
            AttemptError::Closed => Error::lost(path, LossReason::ClientClosed),
            cause => Error::from_attempt(path, cause),
        }
        .with_loss_detail(&self.claimer.store.client, self.session)
        .with_hint(REDELIVERY_HINT)
    }

    /// Adds an item that was already deleted from its original queue to the queue at `path`.
    async fn put_removed(&self, path: &ZPathBuf, data: Bytes) -> Result<(), Error> {
        let store = &self.claimer.store;
        if *path == store.path {
            let name = self.key.name_prefix().into();
            let item = store
                .decode(data)
                .expect("the data was encoded by this queue");
            let data = item.into_iter().next().unwrap_or_default();
            // The item was already admitted to the queue once, so skip the capacity check.
            return store.put_ignoring_capacity(&[NewItem { name, data }]).await;
        }
        let failed = |error| Error::from_client(path, error);
        loop {
            let name = child_path(path.as_path(), self.key.name_prefix());
            let put = store.commit_markers.commit(|multi| {
                let mode = CreateMode::PersistentSequential;
                let _ = multi.create(name.as_str(), &data).mode(mode);
            });
            match put.await {
                Err(error) if error.is_no_node() => {
                    create_path(&store.client, path).await.map_err(failed)?;
                    store.create_paths().await.map_err(failed)?;
                }
                result => return result.map_err(failed),
            }
        }
    }

    pub(super) fn watcher(&self) -> GuardWatcher {
        let store = &self.claimer.store;
        let hold = HoldWatcher {
            client: store.client.clone(),
            path: self.nodes.claim.clone(),
            session: self.session,
            token: self.token,
            state: self.state.subscribe(),
            data: watch::channel((ANY_VERSION, Bytes::new())).1,
            connection: self.claimer.connection.clone(),
        };
        GuardWatcher::from_hold(hold, self.nodes.fence_checks())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.state.send_replace(HoldState::Released) == HoldState::Held {
            // Sending fails only if the runtime has shut down. In that case, the session will end
            // soon and the server will delete the claim.
            let _ = self.claimer.release_tx.send(ClaimRelease {
                key: self.key.clone(),
                nodes: self.nodes.clone(),
                session: self.session,
                token: self.token,
                was_delivered: *self.was_delivered.get_mut(),
            });
        }
    }
}
