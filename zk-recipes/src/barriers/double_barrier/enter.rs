//! Entering a double barrier: arriving, and opening or joining a round.
//!
//! A member enters in these steps:
//!
//! 1. It watches `ready`, and then creates its own node in the same session.
//! 2. If `ready` exists or there are enough members, the *responsible* member joins or opens the
//!    round. That is the last member to have arrived. Any other member becomes responsible at its
//!    [takeover time](takeover_time), or when its timeout expires.
//! 3. Until it is admitted, it waits for `ready` to be created. After the takeover time, it also
//!    watches its own node.
//! 4. If its timeout expires, it withdraws by deleting its node, unless it has been counted.
//!
//! # kazoo members
//!
//! kazoo deletes `ready` as soon as it starts to leave, so a multi that is in flight can open the
//! round a second time. A kazoo member that sorts first would then wait forever: it takes `ready`
//! for a member, and a write to the last member's node consumes its watch.
//!
//! If a kazoo member sorts first, the multi therefore only checks the last member's node, and a
//! second `ready` is deleted again. The last member then has no record of its admission, as in a
//! round that kazoo or Curator opens.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::coop;
use tokio::time::sleep_until;
use zk_client::{EventKind, MultiError, NodeData, OneshotWatch, Outcome, WatchedEvent};
use zk_proto::{Stat, Zxid};

use super::{
    DistributedDoubleBarrier, DoubleBarrierGuard, Listing, READY_NODE, find_entered_member,
};
use crate::barriers::{check_committed, read_readable, takeover_time};
use crate::error::Error;
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};
use crate::znode::owned_node::OwnedNode;
use crate::znode::{MAX_BATCH_NODES, is_unreadable};

/// How many nodes may refuse the multi that opens a round. If more do, the multi is sent without
/// any member's node.
const MAX_DENIED_MEMBERS: usize = 8;

/// The advice for a member that may have been counted. If it entered again, it could wait for a
/// round that has ended, or take part in the next one.
const ENTER_HINT: &str = "the other members may have counted this one and continued without it; \
    restart all members on a new path";

impl DistributedDoubleBarrier {
    pub(super) fn enter_with<'a>(
        &'a self,
        deadline: &'a WaitTimeout,
    ) -> BoxFuture<'a, Result<DoubleBarrierGuard, Error>> {
        Box::pin(async move {
            coop::consume_budget().await;
            let mut may_be_counted = false;
            let entering = async {
                // Boxed to keep this large future off the caller's stack.
                let entered = Box::pin(self.try_enter(deadline, &mut may_be_counted)).await;
                entered.map_err(|error| Error::from_attempt(&self.client, self.path(), error))
            };
            let entered = deadline
                .wait(&self.client, self.path.as_str(), entering)
                .await;
            entered.map_err(|error| {
                if may_be_counted {
                    error.with_outcome(Outcome::Unknown).with_hint(ENTER_HINT)
                } else if error.is_timed_out() {
                    error.with_hint("the other members to arrive")
                } else {
                    error.with_outcome(Outcome::NotDone)
                }
            })
        })
    }

    /// Creates a member node and waits to be admitted. Returns `None` if `deadline` expires first.
    ///
    /// A lost node is never replaced. It may have been counted, and a second node would then count
    /// toward the next round. If the call fails or is dropped, `may_be_counted` shows whether the
    /// other members may have counted the node.
    async fn try_enter(
        &self,
        deadline: &WaitTimeout,
        may_be_counted: &mut bool,
    ) -> Result<Option<DoubleBarrierGuard>, AttemptError> {
        let mut connection = ConnectionMonitor::new(&self.client);
        // Watch first, so that `ready` cannot be created and deleted unnoticed once this member is
        // visible to the others.
        let (in_session, ready) = self.watch_ready_in_session(&mut connection).await?;

        *may_be_counted = true;
        let created = OwnedNode::create_unique(&in_session.client, self.path()).await;
        let node = match created {
            Ok(node) => node,
            Err(error) => {
                let error = AttemptError::from(error);
                *may_be_counted = !is_refused_create(&error);
                return Err(error);
            }
        };
        // If the call is canceled just after the round has opened, this may be its last member.
        let mut guard = DoubleBarrierGuard {
            barrier: self.clone(),
            node,
            connection,
            needs_cleanup: true,
        };
        let is_admitted = in_session
            .wait_admitted(&guard.node, ready, &guard.connection, deadline)
            .await?;
        if !is_admitted {
            *may_be_counted = false;
            guard.needs_cleanup = false;
            return Ok(None);
        }
        Ok(Some(guard))
    }

    /// Watches `ready`, and returns a handle that is pinned to the session of that watch.
    async fn watch_ready_in_session(
        &self,
        connection: &mut ConnectionMonitor,
    ) -> Result<(Self, ReadyWatch), AttemptError> {
        loop {
            let session = connection.wait_connected().await.session();
            let session = session.ok_or(AttemptError::Closed)?;
            let in_session = Self {
                client: self.client.with_session(session),
                ..self.clone()
            };
            match in_session.watch_ready().await {
                Ok(ready) => return Ok((in_session, ready)),
                // This member has no node yet, so it can arrive in the next session.
                Err(AttemptError::SessionEnded) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until the member that owns `node` may enter. If `deadline` expires first, deletes the
    /// node and returns `false`.
    async fn wait_admitted(
        &self,
        node: &OwnedNode,
        mut ready: ReadyWatch,
        connection: &ConnectionMonitor,
        deadline: &WaitTimeout,
    ) -> Result<bool, AttemptError> {
        let czxid = node.stat().czxid;
        // If the reply to the create was lost, a round may already have counted the node.
        if node.stat().version != 0 {
            return Ok(true);
        }
        // Events are missed while the watch is being set again.
        let mut may_have_missed = false;
        if let Some(event) = ready.try_next(connection)? {
            // If `ready` was created before this member's node, the event admits only earlier
            // members. Servers before 3.9 send no zxid, so the order may be unknown.
            let was_created = event.kind == EventKind::Created;
            if was_created && event.zxid.is_some_and(|zxid| zxid > czxid) {
                return Ok(true);
            }
            ready = self.watch_ready().await?;
            may_have_missed = true;
            // Without a zxid, a `ready` that has come and gone admits this member, unless the
            // client has reconnected. No server sends a zxid for a change that it reports after a
            // reconnect, and an earlier round may then have ended before the create was retried.
            let has_come_and_gone = was_created && event.zxid.is_none() && ready.stat.is_none();
            if has_come_and_gone && connection.has_stayed_connected(node.session()) {
                return Ok(true);
            }
        }
        let takeover = takeover_time(self.members);
        // Whether this member opens or joins the round itself, instead of relying on a later one.
        let mut is_responsible = false;
        let mut first_listing = None;
        while !ready.was_written_after(czxid) {
            let parent = self.client.exists(self.path()).await?;
            let parent = parent.ok_or(AttemptError::NodeGone)?;
            let is_last_arrival = parent.pzxid == czxid;
            is_responsible |= is_last_arrival;
            let has_enough_children = parent.num_children.cast_unsigned() as usize >= self.members;
            let can_proceed = ready.stat.is_some() || has_enough_children;
            let is_deferring = can_proceed && !is_responsible;
            if can_proceed && is_responsible && !ready.has_fired() {
                let progress = match ready.stat {
                    Some(_) => self.try_enter_open_round(node).await?,
                    None => {
                        self.try_open_round(node, &mut ready, &mut first_listing)
                            .await?
                    }
                };
                match progress {
                    Attempt::Entered => break,
                    Attempt::Retry => continue,
                    Attempt::TooFewMembers => first_listing = None,
                }
            }
            // Most waits end before the takeover time, and do not need to watch the member's node.
            let counted = async {
                sleep_until(takeover).await;
                self.wait_counted(node, connection, may_have_missed).await
            };
            tokio::select! {
                biased;
                event = ready.next(connection) => {
                    if event?.kind == EventKind::Created {
                        break;
                    }
                    ready = self.watch_ready().await?;
                    may_have_missed = true;
                }
                () = sleep_until(takeover), if is_deferring => is_responsible = true,
                counted = counted => return counted.map(|()| true),
                () = deadline.expired() => {
                    // Try to open or join the round before giving up.
                    if is_deferring {
                        is_responsible = true;
                        continue;
                    }
                    let has_withdrawn = node.delete_if_unmodified(connection).await?;
                    if !has_withdrawn {
                        // The multi that opened the round has written to the node.
                        break;
                    }
                    // Curator opens a round without writing to the member nodes, so the delete may
                    // have succeeded even though this member was counted.
                    let event = ready.try_next(connection)?;
                    if event.is_some_and(|event| event.kind == EventKind::Created) {
                        return Err(AttemptError::NodeGone);
                    }
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    async fn watch_ready(&self) -> Result<ReadyWatch, AttemptError> {
        let exists = self.client.exists(self.child_path(READY_NODE));
        let (stat, watch) = exists.watch().send().await?;
        Ok(ReadyWatch {
            stat,
            watch,
            event: None,
        })
    }

    /// Waits until the version of `node` shows that a round opened while the watch on `ready` was
    /// interrupted. Fails if the node is deleted, because the others would wait for it forever.
    async fn wait_counted(
        &self,
        node: &OwnedNode,
        connection: &ConnectionMonitor,
        may_have_missed: bool,
    ) -> Result<(), AttemptError> {
        loop {
            let (read, changed) = match self.client.get_data(node.path()).watch().send().await {
                Ok(read) => read,
                Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
                Err(error) => return Err(error.into()),
            };
            let is_counted = read.stat.version != 0;
            if is_counted && (may_have_missed || !connection.has_stayed_connected(node.session())) {
                return Ok(());
            }
            changed.await;
        }
    }

    /// Attempts to enter the barrier when the `ready` node already exists. If `ready` is stale,
    /// deletes it instead.
    async fn try_enter_open_round(&self, node: &OwnedNode) -> Result<Attempt, AttemptError> {
        let ready = match self.client.get_data(self.child_path(READY_NODE)).await {
            Ok(ready) => ready,
            Err(error) if error.is_no_node() => return Ok(Attempt::Retry),
            Err(error) => return Err(error.into()),
        };
        if node.stat().czxid < ready.stat.mzxid {
            return Ok(Attempt::Entered);
        }
        let listing = self.list().await?;
        if !listing.contains(node.name()) {
            return Err(AttemptError::NodeGone);
        }
        // The round is still open if any member has entered it. Otherwise, `ready` is stale.
        let mut own_version = node.stat().version;
        let mut unread: Vec<&String> = Vec::new();
        for names in listing.members.chunks(MAX_BATCH_NODES) {
            let members = read_readable(&self.client, self.path(), names).await?;
            if let Some(entered_member) = find_entered_member(&members, &ready.stat) {
                return self.join_round(node, Some(entered_member), ready).await;
            }
            if let Some(own) = members.get(node.name()) {
                own_version = own.stat.version;
            }
            unread.extend(names.iter().filter(|name| !members.contains_key(*name)));
        }
        // These nodes were deleted or are unreadable. `exists` may still show when one was created.
        unread.retain(|name| name.as_str() != node.name());
        for name in unread {
            let may_have_entered = match self.client.exists(self.child_path(name)).await {
                Ok(stat) => stat.is_some_and(|stat| stat.czxid < ready.stat.mzxid),
                // Nothing shows that `ready` is stale, so trust it, as Curator does.
                Err(error) if is_unreadable(&error) => true,
                Err(error) => return Err(error.into()),
            };
            if may_have_entered {
                // A multi cannot check a node without permission to read it.
                return self.join_round(node, None, ready).await;
            }
        }
        self.delete_stale_ready(node, own_version, &ready.stat)
            .await?;
        Ok(Attempt::Retry)
    }

    /// Deletes `ready`, unless it has changed since `stale` was read or `node` is no longer at
    /// `own_version`.
    async fn delete_stale_ready(
        &self,
        node: &OwnedNode,
        own_version: i32,
        stale: &Stat,
    ) -> Result<(), AttemptError> {
        // A new round may have opened since `ready` was read.
        let current = self.client.exists(self.child_path(READY_NODE)).await?;
        if current.is_none_or(|current| current.mzxid != stale.mzxid) {
            return Ok(());
        }
        tracing::info!(
            path = %self.path,
            "deleting stale `ready` node left behind by failed double barrier members"
        );
        let mut multi = self.client.multi();
        // Opening a new round changes the version of this member's node, so this check prevents
        // deleting the new round's `ready` node.
        multi.check(node.path()).version(own_version);
        let _ = multi
            .delete(self.child_path(READY_NODE))
            .version(stale.version);
        check_committed(multi.commit().await)?;
        Ok(())
    }

    /// Joins the open round by writing to `ready`, provided that `entered_member` still exists.
    async fn join_round(
        &self,
        node: &OwnedNode,
        entered_member: Option<&str>,
        ready: NodeData,
    ) -> Result<Attempt, AttemptError> {
        let mut multi = self.client.multi();
        multi.check(node.path());
        if let Some(entered_member) = entered_member {
            multi.check(self.child_path(entered_member));
        }
        multi.set_data(self.child_path(READY_NODE), ready.data);
        let committed = check_committed(multi.commit().await)?;
        Ok(Attempt::entered_if(committed))
    }

    /// Attempts to open the barrier by creating the `ready` node.
    ///
    /// `first_listing` is kept across retries, because a multi whose reply was lost may have
    /// opened the round.
    async fn try_open_round(
        &self,
        node: &OwnedNode,
        ready: &mut ReadyWatch,
        first_listing: &mut Option<Listing>,
    ) -> Result<Attempt, AttemptError> {
        let listing = self.list().await?;
        if !listing.contains(node.name()) {
            return Err(AttemptError::NodeGone);
        }
        if listing.has_ready {
            // Another member has opened the round since this one arrived.
            return Ok(Attempt::Entered);
        }
        if listing.members.len() < self.members {
            return Ok(Attempt::TooFewMembers);
        }
        let (members, parent) = tokio::join!(
            biased;
            read_readable(&self.client, self.path(), &listing.members),
            self.client.get_data(self.path()).send(),
        );
        let parent = match parent {
            Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
            parent => parent?,
        };
        let members = members?;
        let mut fences: Vec<_> = listing
            .members
            .iter()
            .map(|name| Fence {
                path: self.child_path(name),
                rewrite: members.get(name),
            })
            .collect();
        if ready.has_fired() {
            return Ok(Attempt::Retry);
        }
        // The module's documentation explains why a kazoo member needs special treatment.
        let is_kazoo_first = is_kazoo_member(&listing.members[0]);
        if is_kazoo_first && let Some(last_member) = fences.last_mut() {
            last_member.rewrite = None;
        }
        fences.push(Fence {
            path: self.path.to_string(),
            rewrite: Some(&parent),
        });
        let attempt = self.commit_open_round(&fences).await?;
        if is_kazoo_first {
            let before = first_listing.get_or_insert(listing);
            self.delete_ready_if_reopened(before).await?;
        }
        Ok(attempt)
    }

    /// Deletes `ready` if it has been deleted and created again since `before` was listed.
    ///
    /// The sign of that is that more children were deleted than members of `before` have left.
    /// Otherwise, `ready` was created only once, and a slow kazoo member may need it to enter.
    async fn delete_ready_if_reopened(&self, before: &Listing) -> Result<(), AttemptError> {
        let now = self.list().await?;
        let departed = before.members.iter().filter(|name| !now.contains(name));
        let was_reopened = now.has_ready && now.deletes_since(before) > departed.count();
        if !was_reopened {
            return Ok(());
        }
        let ready = self.child_path(READY_NODE);
        self.client.delete(&ready).idempotent().send().await?;
        Ok(())
    }

    /// Creates `ready` in a multi that also rewrites or checks each node in `fences`. The last of
    /// these nodes is the parent.
    ///
    /// Curator writes to none of these nodes, so an ACL or schema may forbid it. The multi is then
    /// retried without that node. Such a member still counts, as it does in Curator.
    async fn commit_open_round(&self, fences: &[Fence<'_>]) -> Result<Attempt, AttemptError> {
        let mut allowed: Vec<_> = fences.iter().collect();
        loop {
            let mut multi = self.client.multi();
            multi.create(self.child_path(READY_NODE), self.client.default_data());
            for Fence { path, rewrite } in &allowed {
                match rewrite {
                    Some(node) => {
                        multi.set_data(path, &node.data).version(node.stat.version);
                    }
                    None => {
                        multi.check(path);
                    }
                }
            }
            let committed = multi.commit().await;
            let denied = committed.as_ref().err().and_then(denied_fence);
            let Some(denied) = denied else {
                let committed = check_committed(committed)?;
                return Ok(Attempt::entered_if(committed));
            };
            allowed.remove(denied);
            if fences.len() - allowed.len() > MAX_DENIED_MEMBERS {
                allowed.retain(|fence| fence.path == self.path.as_str());
            }
        }
    }
}

/// A node that must exist for a round to open.
struct Fence<'n> {
    path: String,
    /// The node as it was read. The multi writes the same data back to increment the version. If
    /// this is `None`, the multi only checks that the node exists.
    rewrite: Option<&'n NodeData>,
}

/// Returns the index of the fence that refused the multi that opens a round. Returns `None` if the
/// multi failed for another reason, such as a concurrent change.
fn denied_fence(failed: &MultiError) -> Option<usize> {
    let is_conflict = failed.error().is_bad_version() || failed.error().is_no_node();
    if is_conflict {
        return None;
    }
    // The first operation creates `ready`, and the fences follow it.
    failed.failed_index()?.checked_sub(1)
}

/// The result of an attempt to open or join a round.
enum Attempt {
    Entered,
    /// The nodes have changed or a reply was lost, so they must be read again.
    Retry,
    TooFewMembers,
}

impl Attempt {
    fn entered_if(committed: bool) -> Self {
        if committed {
            Self::Entered
        } else {
            Self::Retry
        }
    }
}

/// Returns `true` if the create that failed with `error` never made a node.
fn is_refused_create(error: &AttemptError) -> bool {
    let AttemptError::Request(error) = error else {
        return false;
    };
    error.outcome() == Outcome::NotDone && !error.is_node_exists()
}

/// Returns `true` if kazoo created the member `name`. Only its UUIDs have no hyphens.
fn is_kazoo_member(name: &str) -> bool {
    !name.contains('-')
}

/// The state of the `ready` node, and a watch for its next change.
struct ReadyWatch {
    /// The node's `Stat`, which is current until the watch fires.
    stat: Option<Stat>,
    watch: OneshotWatch,
    /// The event, if the watch has yielded it and it has not been handled yet.
    event: Option<WatchedEvent>,
}

impl ReadyWatch {
    /// Returns `true` if `ready` exists and was last written after `zxid`. That admits the member
    /// whose node was created at `zxid`.
    fn was_written_after(&self, zxid: Zxid) -> bool {
        self.stat.is_some_and(|ready| ready.mzxid > zxid)
    }

    /// Returns `true` if the watch has fired, and keeps its event for the methods below.
    fn has_fired(&mut self) -> bool {
        if self.event.is_none() {
            // An exhausted cooperative budget must not hide the event.
            self.event = coop::unconstrained(&mut self.watch).now_or_never();
        }
        self.event.is_some()
    }

    /// Returns the event if the watch has fired. Fails if the watch's session has ended.
    fn try_next(
        &mut self,
        connection: &ConnectionMonitor,
    ) -> Result<Option<WatchedEvent>, AttemptError> {
        self.has_fired();
        let event = self.event.take();
        event.map(|event| connection.check_event(event)).transpose()
    }

    /// Waits for the event. Fails if the watch's session ends.
    async fn next(&mut self, connection: &ConnectionMonitor) -> Result<WatchedEvent, AttemptError> {
        let event = match self.event.take() {
            Some(event) => event,
            None => (&mut self.watch).await,
        };
        connection.check_event(event)
    }
}
