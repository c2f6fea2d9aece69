//! Claiming, acknowledging, moving and releasing queue items.
//!
//! A node can hold several items, which are delivered individually under one claim. An item is
//! *finished* when it is acknowledged or moved, which removes it from the node. Finishing the last
//! item deletes the node. See the [parent module](super) for the invariants.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use tokio::sync::{Mutex, mpsc, watch};

use zk_client::{
    CreateMode, ErrorCode, Multi, OneshotWatch, Outcome, QuorumHeartbeat, SessionGuard, Stat,
};
use zk_proto::{SessionId, ZPathBuf, Zxid};

use super::backlog::Candidate;
use super::claim_nodes::{ClaimNodes, CreateError, StaleOwner};
use super::delivery::Delivery;
use super::envelope::{self, Envelope};
use super::names::ItemKey;
use super::prefetch_buffer::PrefetchBuffer;
use super::redelivery::{Backoff, History, wall_ms};
use super::store::{ItemStore, create_path, is_no_auth};
use crate::error::{Error, ErrorKind, QueueError};
use crate::guard::GuardWatcher;
use crate::kit::cache::children::{child_path, is_unreadable};
use crate::kit::commit_marker::{CommitProof, commit};
use crate::kit::hold::HoldWatcher;
use crate::kit::hold::state::{HoldState, LossReason};
use crate::kit::node::ANY_VERSION;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::backoff;
use crate::kit::session::connection::ConnectionMonitor;
use crate::operation::WriteFlag;
use crate::telemetry;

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
    /// Has one receiver for each release that has not completed.
    pub(super) pending_releases: watch::Sender<()>,
}

/// A request to release a claim.
#[derive(Debug)]
pub(super) struct ClaimRelease {
    pub(super) key: ItemKey,
    nodes: ClaimNodes,
    session: SessionId,
    token: Zxid,
    /// The czxid of the item's node, if the application received an item and did not finish it.
    failed_item: Option<Zxid>,
    _pending: watch::Receiver<()>,
}

/// The result of trying to claim an item, or to remove it for at-most-once delivery.
#[derive(Debug)]
pub(super) enum ClaimResult {
    /// The attempt succeeded. Contains one delivery per item in the node.
    Claimed(Vec<Delivery>),
    /// Another consumer claimed the item first.
    Contended,
    /// Another consumer holds the claim. The watch fires when the claim is gone.
    Held(OneshotWatch),
    /// The item cannot be claimed yet, and an ACL prevents watching for that to change.
    Blocked,
    /// The item's redelivery backoff has not ended.
    BackingOff(Backoff),
    /// The item was left in the queue because the application is not currently waiting for an item.
    NoWaiter,
    /// The item no longer exists.
    Gone,
    /// The node's items cannot be delivered. Contains the errors to return to the application.
    Invalid(Vec<Error>),
}

impl Claimer {
    /// Claims an item using the given session, and then reads the item's data.
    pub(super) async fn claim(
        self,
        candidate: &Candidate,
        session: SessionId,
    ) -> Result<ClaimResult, AttemptError> {
        let client = self.store.client.with_session(session);
        let item_path = self.store.item_path(&candidate.key);
        let nodes = ClaimNodes::new(self.store.lock_path.as_path(), &candidate.key.name);
        if !candidate.is_contended {
            return self.create_claim(candidate, nodes, session).await;
        }
        // The claim is likely to fail, so check with reads, which cost the ensemble less. The watch
        // is kept until the claim fires it, which saves the request to remove it.
        let watch = match client.exists(&nodes.claim).watch().send().await {
            Ok((Some(_), watch)) => return Ok(ClaimResult::Held(watch)),
            Ok((None, watch)) => Some(watch),
            Err(error) if is_no_auth(&error) => None,
            Err(error) => return Err(error.into()),
        };
        let node = match client.get_data(&item_path).send().await {
            Ok(node) => node,
            Err(error) => return on_read_error(&item_path, error),
        };
        if let Some(backoff) = self.remaining_backoff(candidate, &node.data) {
            return Ok(ClaimResult::BackingOff(backoff));
        }
        match self.create_claim(candidate, nodes, session).await? {
            ClaimResult::Contended if watch.is_none() => Ok(ClaimResult::Blocked),
            result => Ok(result),
        }
    }

    /// Returns how long this consumer must still wait for the item whose node contains `data`.
    fn remaining_backoff(&self, candidate: &Candidate, data: &Bytes) -> Option<Backoff> {
        let history = self.store.decode(data.clone()).ok()?.history;
        let backoff = history.remaining_backoff(wall_ms())?;
        (candidate.elapsed_backoff != Some(backoff.failures)).then_some(backoff)
    }

    async fn create_claim(
        self,
        candidate: &Candidate,
        nodes: ClaimNodes,
        session: SessionId,
    ) -> Result<ClaimResult, AttemptError> {
        let client = self.store.client.with_session(session);
        let item_path = self.store.item_path(&candidate.key);
        let mut connection = self.connection.clone();
        let mut stale: Option<StaleOwner> = None;
        let (token, mut read) = loop {
            connection.mark_seen();
            // Pipeline the create and the read, in that order, so that together they take a single
            // round trip.
            let create = nodes.create(&client, stale.as_ref().map(|stale| &stale.tokens[..]));
            let (created, read) = tokio::join!(biased; create, client.get_data(&item_path).send());
            match created {
                Ok(Some(token)) => break (token, read),
                Ok(None) if read.is_err_and(|error| error.is_no_node()) => {
                    return Ok(ClaimResult::Gone);
                }
                Ok(None) => return Ok(ClaimResult::Contended),
                Err(CreateError::NoLockPath) => create_path(&client, &self.store.lock_path).await?,
                Err(CreateError::ProtectedOwner) => return Ok(ClaimResult::Blocked),
                Err(CreateError::StaleOwner)
                    if stale.as_ref().is_some_and(|stale| stale.czxid.is_none()) =>
                {
                    return Ok(ClaimResult::Blocked);
                }
                Err(CreateError::StaleOwner) => stale = nodes.stale_owner(&client).await?,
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
        let mut claim = Claim {
            _session_guards: Some((heartbeat, client.session_guard())),
            nodes,
            claimer: self,
            key: candidate.key.clone(),
            session,
            token,
            state: watch::Sender::new(HoldState::Held),
            unfinished: AtomicUsize::new(0),
            history: History::default(),
            node: Mutex::default(),
        };
        // If the connection was lost, the create may have been retried after the read. The previous
        // consumer may have acknowledged or moved the item in between, so read it again.
        if !connection.has_stayed_connected(session) {
            read = client.get_data(&item_path).send().await;
        }
        let node = match read {
            Ok(node) => node,
            Err(error) => return on_read_error(&item_path, error),
        };
        // Copy the data so that it does not keep the whole receive buffer alive.
        let data = Bytes::copy_from_slice(&node.data);
        // Item names can be reused, so ignore an owner that is older than the item.
        let has_crashed =
            stale.is_some_and(|stale| stale.czxid.is_none_or(|czxid| czxid > node.stat.czxid));
        if !has_crashed && let Some(backoff) = claim.claimer.remaining_backoff(candidate, &data) {
            return Ok(ClaimResult::BackingOff(backoff));
        }
        let decoded = claim.load(data, &node.stat);
        if has_crashed && decoded.is_ok() {
            claim.record_crash().await?;
        }
        claim.into_deliveries(decoded).await
    }

    /// Deletes an item from the queue and returns it for delivery. Used by at-most-once consumers.
    ///
    /// The item is lost if this process exits before processing it.
    pub(super) async fn take<T>(
        self,
        candidate: &Candidate,
        buffer: &PrefetchBuffer<T>,
    ) -> Result<ClaimResult, AttemptError> {
        let item_path = self.store.item_path(&candidate.key);
        let read = self.store.client.get_data(&item_path).send();
        let node = match buffer.unless_closed(read).await? {
            Ok(node) => node,
            Err(error) => return on_read_error(&item_path, error),
        };
        if let Some(backoff) = self.remaining_backoff(candidate, &node.data) {
            return Ok(ClaimResult::BackingOff(backoff));
        }
        if !buffer.has_waiting_caller().await {
            return Ok(ClaimResult::NoWaiter);
        }
        let data = Bytes::copy_from_slice(&node.data);
        match take_item(&self.store, &item_path, node.stat.version, &data).await? {
            TakeResult::Taken => {}
            TakeResult::Gone => return Ok(ClaimResult::Gone),
            TakeResult::InDoubt(error) => {
                let errors = match self.store.decode(data) {
                    Ok(Envelope { items, .. }) => items.into_iter().map(|data| {
                        let kind = ErrorKind::Queue(QueueError::TakeOutcomeUnknown { data });
                        Error::new(item_path.as_str(), kind)
                    }),
                    // The data is malformed, so there are no individual items to report.
                    Err(_) => return Ok(ClaimResult::Invalid(vec![error])),
                };
                return Ok(ClaimResult::Invalid(errors.collect()));
            }
        }
        let mut claim = Claim {
            _session_guards: None,
            nodes: ClaimNodes::new(self.store.lock_path.as_path(), &candidate.key.name),
            claimer: self,
            key: candidate.key.clone(),
            session: SessionId(0),
            token: node.stat.czxid,
            state: watch::Sender::new(HoldState::Released),
            unfinished: AtomicUsize::new(0),
            history: History::default(),
            node: Mutex::default(),
        };
        let decoded = claim.load(data, &node.stat);
        claim.into_deliveries(decoded).await
    }

    /// Deletes a claim's nodes, and returns the item's backoff if its delivery failed. If the item
    /// has since been claimed again, the new claim is left intact.
    pub(super) async fn release(&self, release: &ClaimRelease) -> Option<Backoff> {
        let mut history = None;
        match self.release_failed(release, &mut history).await {
            Ok(true) => {}
            Ok(false) => self.delete_claim(release).await,
            Err(error) => {
                log_uncounted(&error);
                self.delete_claim(release).await;
            }
        }
        history?.remaining_backoff(wall_ms())
    }

    /// Counts a failed delivery and deletes the claim, in one transaction. Stores the item's new
    /// history in `history`. Returns `false` if the claim may still exist.
    async fn release_failed(
        &self,
        release: &ClaimRelease,
        history: &mut Option<History>,
    ) -> Result<bool, zk_client::Error> {
        let Some(czxid) = release.failed_item else {
            return Ok(false);
        };
        let client = self.store.client.with_session(release.session);
        let item_path = self.store.item_path(&release.key);
        // A canceled ack may have changed the node, so read it again.
        let node = client.get_data(&item_path).send().await?;
        let stored = envelope::decode(node.data.clone()).ok();
        let Some(stored) = stored.filter(|_| node.stat.czxid == czxid) else {
            return Ok(false);
        };
        let next = self
            .store
            .options
            .redelivery
            .after_failure(stored.history, wall_ms());
        let data = envelope::encode(&stored.items, *history.insert(next));
        let write = |multi: &mut Multi<'_>| {
            multi.set_data(&item_path, &data).version(node.stat.version);
            release.nodes.add_delete_ops(multi);
        };
        let proof = CommitProof::Deletes(&release.nodes.token, release.token);
        Ok(commit(&client, write, proof).await?.is_some())
    }

    /// Deletes the claim. If the server refuses, a background task keeps retrying for as long as
    /// the queue has a handle or a consumer.
    async fn delete_claim(&self, release: &ClaimRelease) {
        let (nodes, session, token) = (release.nodes.clone(), release.session, release.token);
        if try_delete_claim(&self.store, &nodes, session, token).await {
            return;
        }
        let (store, mut backoff) = (Arc::downgrade(&self.store), backoff::Backoff::new());
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(backoff.next_delay()).await;
                let Some(store) = store.upgrade() else { return };
                if try_delete_claim(&store, &nodes, session, token).await {
                    return;
                }
            }
        });
    }
}

/// Deletes a claim's nodes. Reports the error and returns `false` if the server refuses.
async fn try_delete_claim(
    store: &ItemStore,
    nodes: &ClaimNodes,
    session: SessionId,
    token: Zxid,
) -> bool {
    let released = nodes
        .release(&store.client.with_session(session), token)
        .await;
    // Otherwise the session has ended, and the claim with it.
    let Err(cause @ AttemptError::Request(_)) = released.map_err(AttemptError::from) else {
        return true;
    };
    let context = "failed to release a queue claim, which blocks its item; retrying";
    let error = Error::from_attempt(&nodes.claim, cause);
    store.client.report_background_error(context, error);
    false
}

/// Logs that an item's history could not be written, unless the claim or the item is simply gone.
fn log_uncounted(error: &zk_client::Error) {
    let is_lost = error.is_no_node() || error.is_bad_version();
    if !is_lost && matches!(error.clone().into(), AttemptError::Request(_)) && !error.is_transient()
    {
        tracing::warn!(
            %error,
            "failed to count a failed delivery; it does not count toward the item's delivery limit"
        );
    }
}

/// Handles a failure to read an item.
///
/// An unreadable item does not stop the consumer. Other consumers may still be able to read it.
fn on_read_error(item_path: &str, error: zk_client::Error) -> Result<ClaimResult, AttemptError> {
    if error.is_no_node() {
        Ok(ClaimResult::Gone)
    } else if is_unreadable(&error) {
        Ok(ClaimResult::Invalid(vec![Error::from_client(
            item_path, error,
        )]))
    } else {
        Err(error.into())
    }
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
    let taken = store.commit(|multi| {
        multi.delete(item_path).version(version);
    });
    match taken.await {
        Ok(()) => Ok(TakeResult::Taken),
        Err(error) if error.is_bad_version() => Ok(TakeResult::Gone),
        Err(error) if error.outcome() == Outcome::Unknown => {
            let kind = QueueError::TakeOutcomeUnknown { data: data.clone() };
            Ok(TakeResult::InDoubt(Error::new(
                item_path,
                ErrorKind::Queue(kind),
            )))
        }
        Err(error) if error.is_no_node() && error.path() == Some(item_path) => Ok(TakeResult::Gone),
        Err(error) => Err(error.into()),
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
    /// The number of items that the application has received and not finished.
    pub(super) unfinished: AtomicUsize,
    /// The failed deliveries before this claim.
    pub(super) history: History,
    node: Mutex<ItemNode>,
    /// Keeps the session open and its heartbeat running. `None` in at-most-once mode.
    _session_guards: Option<(QuorumHeartbeat, SessionGuard)>,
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
    /// Records the state of the item node. Returns the reason if the node is malformed, in which
    /// case its data is treated as a single item.
    fn load(&mut self, data: Bytes, stat: &Stat) -> Result<(), &'static str> {
        let (items, result) = match self.claimer.store.decode(data.clone()) {
            Ok(Envelope { items, history }) => {
                self.history = history;
                (items, Ok(()))
            }
            Err(reason) => (vec![data], Err(reason)),
        };
        *self.node.get_mut() = ItemNode {
            czxid: stat.czxid,
            version: stat.version,
            token_version: 0,
            items: items.into_iter().enumerate().collect(),
        };
        result
    }

    /// Counts the previous consumer's crash as a failed delivery. The count is written at once,
    /// because this consumer may crash too.
    async fn record_crash(&mut self) -> Result<(), AttemptError> {
        self.history = self.history.after_crash();
        let (store, node) = (&self.claimer.store, self.node.get_mut());
        let (item_path, version) = (store.item_path(&self.key), node.version);
        let data = envelope::encode(node.items.iter().map(|(_, data)| data), self.history);
        let write = |multi: &mut Multi<'_>| {
            self.nodes.add_touch_ops(multi);
            multi.set_data(&item_path, &data).version(version);
        };
        let proof = CommitProof::Version(&self.nodes.token, Some(node.token_version));
        match commit(&store.client.with_session(self.session), write, proof).await {
            Ok(_) => {
                node.version = version.wrapping_add(1);
                node.token_version += 1;
            }
            Err(failed) => {
                let error = zk_client::Error::from(failed);
                // The claim may be lost, so start over, as after the end of a session.
                if error.is_no_node()
                    || error.is_bad_version()
                    || error.is_transient()
                    || error.outcome() != Outcome::NotDone
                {
                    return Err(AttemptError::SessionEnded);
                }
                log_uncounted(&error);
            }
        }
        Ok(())
    }

    /// Returns one delivery per item. Dead-letters the node instead if it is malformed or has
    /// reached the delivery limit.
    async fn into_deliveries(
        mut self,
        decoded: Result<(), &'static str>,
    ) -> Result<ClaimResult, AttemptError> {
        let items = self.node.get_mut().items.clone();
        let store = &self.claimer.store;
        if let Err(reason) = decoded {
            let error = self
                .reject(0, items[0].1.clone(), reason.to_owned())
                .await?;
            return Ok(ClaimResult::Invalid(vec![error]));
        }
        if store.options.redelivery.is_exhausted(self.history) {
            for (index, item) in items {
                let data = store.encode(&item, History::default());
                match self.dead_letter(index, data).await {
                    Ok(()) => self.log_exhausted(),
                    Err(error) if error.is_lost() => return Err(AttemptError::SessionEnded),
                    Err(error) => return Ok(ClaimResult::Invalid(vec![error])),
                }
            }
            return Ok(ClaimResult::Invalid(Vec::new()));
        }
        let claim = Arc::new(self);
        let deliveries = items
            .into_iter()
            .map(|(index, data)| Delivery::new(&claim, index, data));
        Ok(ClaimResult::Claimed(deliveries.collect()))
    }

    pub(super) fn log_exhausted(&self) {
        let path = self.claimer.store.item_path(&self.key);
        tracing::warn!(
            path,
            "dead-lettered a queue item that reached its delivery limit"
        );
    }

    async fn dead_letter(&self, index: usize, data: Bytes) -> Result<(), Error> {
        let target = (self.claimer.store.dead_letter_path.clone(), data);
        self.finish(index, Some(target), &WriteFlag::default())
            .await?;
        telemetry::count_dead_letter(self.claimer.store.path());
        Ok(())
    }

    /// Dead-letters an invalid item as a node that contains `data`. Returns the error to yield to
    /// the application.
    pub(super) async fn reject(
        &self,
        index: usize,
        data: Bytes,
        reason: String,
    ) -> Result<Error, AttemptError> {
        let (path, node) = (self.claimer.store.path.as_str(), self.key.name.to_string());
        let error = match self.dead_letter(index, data).await {
            Ok(()) => Error::new(
                path,
                ErrorKind::Queue(QueueError::InvalidItem { node, reason }),
            ),
            // The claim was lost. The node is either still in the queue or was moved by another
            // consumer.
            Err(error) if error.is_lost() => return Err(AttemptError::SessionEnded),
            Err(error) => error,
        };
        tracing::warn!(path, %error, "skipping invalid queue item");
        Ok(error)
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
        written: &WriteFlag,
    ) -> Result<(), Error> {
        let store = &self.claimer.store;
        if !self.is_at_least_once() {
            return match move_to {
                // The item was already admitted once, so skip the capacity check.
                Some((path, data)) => {
                    let node = (self.key.name_prefix().into(), data);
                    store.create_nodes(&path, &[node], written).await
                }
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
            Err(error) => return Err(self.to_error(error).with_outcome(Outcome::NotDone)),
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
                let data = envelope::encode(remaining.iter().map(|(_, data)| data), self.history);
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
        written.set();
        let mut result = commit(&client, write, proof).await;
        if let (Err(failed), Some((path, _))) = (&result, &move_to)
            && failed.failed_index() == Some(0)
            && failed.code() == Some(ErrorCode::NO_NODE)
        {
            let created = create_path(&client, path).await;
            let to_error = |error: zk_client::Error| match error.clone().into() {
                AttemptError::Request(error) => Error::from_client(path, error),
                // The claim ended with the session.
                _ => self.to_error(error),
            };
            created.map_err(|error| to_error(error).with_outcome(Outcome::NotDone))?;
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
            Err(failed) => {
                let error = failed.error();
                Err(self.to_error(error.clone()).with_outcome(error.outcome()))
            }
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
                failed_item: (*self.unfinished.get_mut() > 0).then(|| self.node.get_mut().czxid),
                _pending: self.claimer.pending_releases.subscribe(),
            });
        }
    }
}
