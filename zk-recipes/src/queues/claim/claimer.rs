//! The transaction that creates claims, and takes over those of a crashed consumer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use zk_client::{Client, ErrorCode, Multi, Outcome, Stat};
use zk_proto::{SessionId, Zxid};

use super::attempt::{Attempt, ItemNode};
use super::deferred_acks::DeferredAcks;
use super::nodes::{CLAIM_NODE_OPS, ClaimNodes, StaleOwner};
use super::writer::log_uncounted;
use super::{Claim, Claimed, Monitor};
use crate::error::LossReason;
use crate::guard::LockState;
use crate::guard::hold::Hold;
use crate::guard::hold_task::LastRead;
use crate::queues::envelope;
use crate::queues::names::ItemKey;
use crate::queues::redelivery::Backoff;
use crate::queues::store::{ItemStore, create_path};
use crate::session::{AttemptError, ConnectionMonitor};
use crate::znode::commit_proof::{CommitProof, Sent, commit_once};
use crate::znode::owned_node::OwnedNode;

/// How long a claim goes unwatched unless the application asks about it. This saves a request for
/// items that are finished sooner.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// Tells the consumer, if it is still running, that a claim has ended and how long its item must be
/// withheld.
type ReleasedSender = mpsc::UnboundedSender<(ItemKey, Option<Backoff>)>;

/// The state shared by all claims of one consumer.
#[derive(Debug)]
pub(crate) struct Claimer {
    pub(crate) store: Arc<ItemStore>,
    pub(crate) connection: ConnectionMonitor,
    pub(crate) deferred_acks: Arc<DeferredAcks>,
    /// Runs the releases, because a claim can be dropped on any thread.
    pub(crate) runtime: Handle,
    pub(crate) released_tx: ReleasedSender,
    /// Has one receiver for each release that has not completed.
    pub(crate) pending_releases: watch::Sender<()>,
}

/// Why an attempt to claim items has failed.
pub(crate) enum ClaimError {
    /// Another client has claimed, changed or abandoned an item.
    Lost(Attempt),
    /// An ACL protects the previous consumer's token, which exists until its session ends.
    Blocked,
    Failed(AttemptError),
}

impl<E: Into<AttemptError>> From<E> for ClaimError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// The result of the transaction that creates claims.
struct Committed {
    /// The transaction's zxid, or `None` if its reply was lost.
    zxid: Option<Zxid>,
    /// The item node's new data, if the transaction counted the previous consumer's crash.
    counted: Option<Bytes>,
}

impl Claimer {
    /// Claims `items` in one transaction, provided that they have not changed since they were read.
    ///
    /// With `may_recover`, there must be one item. It is claimed even if its previous consumer has
    /// crashed. The transaction then counts that failure, because this consumer may crash too.
    pub(crate) async fn claim(
        self: &Arc<Self>,
        mut items: Vec<ItemNode>,
        may_recover: bool,
        session: SessionId,
    ) -> Result<Vec<Claimed>, ClaimError> {
        let store = &self.store;
        let mut connection = self.connection.clone();
        let client = store.client.with_session(session);
        let nodes = |item: &ItemNode| ClaimNodes::new(store.lock_path.as_path(), &item.key.name);
        let mut nodes: Vec<_> = items.iter().map(nodes).collect();
        connection.mark_seen();
        let Committed { zxid, counted } = self
            .commit_claims(
                &client,
                &connection,
                session,
                &items,
                &mut nodes,
                may_recover,
            )
            .await?;
        if let Some(data) = counted {
            let item = &mut items[0];
            item.data = data;
            item.history = item.history.after_crash();
            item.stat.version = item.stat.version.wrapping_add(1);
        }
        // The fencing token is the transaction's zxid. If the reply was lost, read it from a node.
        let token = match zxid {
            Some(zxid) => zxid,
            None => match client.exists(&nodes[0].token).send().await? {
                Some(stat) => stat.czxid,
                None => return Err(AttemptError::NodeGone.into()),
            },
        };
        let stat = Stat {
            czxid: token,
            ephemeral_owner: session,
            ..Stat::default()
        };
        let claims: Vec<_> = items
            .into_iter()
            .zip(nodes)
            .map(|(item, nodes)| {
                let node = OwnedNode::unmanaged(&store.client, nodes.claim.clone(), stat);
                let monitor = self.monitor(item.key.clone(), node, connection.clone());
                Claim::new(self, item, Some((nodes, monitor)))
            })
            .collect();
        if !client.wait_until_safe(session).await {
            return Err(connection.state().into());
        }
        // The queue may have been replaced while the transaction waited for a connection.
        if !connection.has_stayed_connected(session) {
            for (claim, _) in &claims {
                if let Some((writer, _)) = &claim.held
                    && !writer.is_current(&*writer.contents.lock().await).await?
                {
                    return Err(ClaimError::Lost(Attempt::Changed(claim.key.clone())));
                }
            }
        }
        Ok(claims)
    }

    /// Creates the claims' `nodes` in one transaction. `client` must be bound to `session`.
    ///
    /// The first try assumes that the lock path exists and that no consumer has crashed. If it
    /// fails, the operation that failed shows whether to give up, or what to change for the next.
    async fn commit_claims(
        &self,
        client: &Client,
        connection: &ConnectionMonitor,
        session: SessionId,
        items: &[ItemNode],
        nodes: &mut [ClaimNodes],
        may_recover: bool,
    ) -> Result<Committed, ClaimError> {
        let store = &self.store;
        // The nodes that a crashed consumer has left behind, and the item's data with that crash
        // counted. Both are set only with `may_recover`, so there is then only one item.
        let mut stale: Option<StaleOwner> = None;
        let mut counted: Option<Bytes> = None;
        loop {
            let write = |multi: &mut Multi<'_>| {
                for (item, nodes) in items.iter().zip(&*nodes) {
                    let path = store.item_path(&item.key);
                    let version = item.stat.version;
                    nodes.add_create_ops(multi, &client.default_data(), stale.as_ref());
                    match &counted {
                        Some(data) => {
                            multi.set_data(path, data).version(version);
                        }
                        None => {
                            multi.check(path).version(version);
                        }
                    }
                }
            };
            let proof = CommitProof::Version {
                path: &nodes[0].token,
                version: 0,
                is_created: false,
            };
            let sent = commit_once(client, write, proof).await;
            let is_unanswered = match &sent {
                Ok(sent) => matches!(sent, Sent::Lost(_)),
                Err(failed) => failed.error().outcome() != Outcome::NotDone,
            };
            if is_unanswered {
                for nodes in &mut *nodes {
                    nodes.replace_token(client);
                }
            }
            let failed = match sent {
                Ok(Sent::Committed(zxid)) => return Ok(Committed { zxid, counted }),
                Ok(Sent::Lost(_)) => continue,
                // If the claims were created, the server deletes them along with the session.
                Err(_) if connection.state().session() != Some(session) => {
                    return Err(connection.state().into());
                }
                Err(failed) => failed,
            };
            if failed.code() == Some(ErrorCode::SESSION_EXPIRED) {
                nodes[0].check_session(client).await?;
            }
            let (Some(op), Some(code)) = (failed.failed_index(), failed.code()) else {
                // Counting the crash can make the request too large, so try again without that.
                if counted.is_some() && failed.error().outcome() == Outcome::NotDone {
                    counted = None;
                    log_uncounted(failed.error());
                    continue;
                }
                return Err(zk_client::Error::from(failed).into());
            };
            // Each item's operations are on its claim node first, then on its owner and token
            // nodes, and last on the item node.
            let ops_per_item = failed.codes().len() / items.len();
            let item = &items[op / ops_per_item];
            let op = op % ops_per_item;
            let key = item.key.clone();
            let is_claim_create = op == 0;
            let is_item_op = op == ops_per_item - 1;
            let is_conflict = matches!(
                code,
                ErrorCode::NODE_EXISTS | ErrorCode::NO_NODE | ErrorCode::NOT_EMPTY
            );
            let is_owner_unreadable = stale.as_ref().is_some_and(|owner| owner.czxid.is_none());
            match code {
                ErrorCode::NODE_EXISTS if is_claim_create => {
                    return Err(ClaimError::Lost(Attempt::Held(key)));
                }
                ErrorCode::NO_NODE if is_claim_create => {
                    create_path(client, &store.lock_path).await?
                }
                // This client may not write to the item, so claim it without counting the crash.
                ErrorCode::NO_AUTH if is_item_op && counted.is_some() => {
                    counted = None;
                    log_uncounted(failed.error());
                }
                ErrorCode::NO_NODE | ErrorCode::BAD_VERSION | ErrorCode::NO_AUTH if is_item_op => {
                    return Err(ClaimError::Lost(Attempt::Changed(key)));
                }
                // Unlike an ACL on a stale token, a quota does not end with its session.
                ErrorCode::QUOTA_EXCEEDED => return Err(zk_client::Error::from(failed).into()),
                // Any other conflict is with the nodes of a previous consumer.
                _ if is_conflict && !may_recover => {
                    return Err(ClaimError::Lost(Attempt::Abandoned(key)));
                }
                _ if is_conflict && !is_owner_unreadable => {
                    stale = nodes[0].stale_owner(client).await?;
                    counted = stale.as_ref().and_then(|owner| count_crash(item, owner));
                }
                _ if stale.is_some() && op >= CLAIM_NODE_OPS => return Err(ClaimError::Blocked),
                _ => return Err(zk_client::Error::from(failed).into()),
            }
        }
    }

    /// Monitors a claim's node, and notifies the consumer if another client deletes it.
    fn monitor(&self, key: ItemKey, node: OwnedNode, connection: ConnectionMonitor) -> Monitor {
        let client = &self.store.client;
        let released_tx = self.released_tx.clone();
        let (hold, task) = Hold::new(client, node, LastRead::default(), connection);
        let start = Arc::new(Notify::new());
        let state = hold.watcher().state.clone();
        let started = Arc::clone(&start);
        let task = tokio::spawn(async move {
            let _ = tokio::time::timeout(WATCH_DELAY, started.notified()).await;
            if !state.borrow().is_final() {
                task.run().await;
            }
            if *state.borrow() == LockState::Lost(LossReason::NodeDeleted) {
                let _ = released_tx.send((key, None));
            }
        });
        Monitor {
            hold,
            start,
            task: task.abort_handle(),
            _heartbeat: client.quorum_heartbeat(),
        }
    }
}

/// Returns the data of `item` with the crash of `owner` counted as a failed delivery. Returns
/// `None` if the owner held another item, or if the data cannot be decoded.
fn count_crash(item: &ItemNode, owner: &StaleOwner) -> Option<Bytes> {
    // Item names can be reused, so ignore an owner that is older than the item.
    if owner.czxid.is_some_and(|czxid| czxid <= item.stat.czxid) {
        return None;
    }
    let stored = envelope::decode(item.data.clone()).ok()?;
    Some(envelope::encode(
        &stored.items,
        stored.history.after_crash(),
    ))
}
