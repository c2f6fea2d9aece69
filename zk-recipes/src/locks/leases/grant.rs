//! Creating lease nodes, and waiting until they are granted.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, CreateMode, ErrorCode};

use super::listing::LeaseListing;
use super::usage::count_newer;
use super::{AcquireError, Semaphore};
use crate::contender::kind::conflict;
use crate::contender::order::LEASE_NAME;
use crate::contender::wait_queue::find_older;
use crate::guard::hold::Hold;
use crate::guard::hold_task::LastRead;
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};
use crate::znode::owned_node::OwnedNode;

/// How many lease nodes a call creates together. A shared limit does not bound what it requests.
const MAX_PIPELINED_CREATES: u32 = 64;

/// How long the first call keeps its place after the limit has fallen below its request.
const LOW_LIMIT_GRACE: Duration = Duration::from_secs(1);

impl Semaphore {
    /// Acquires `requested` leases. To wait, `client` must be bound to the session of the internal
    /// mutex.
    ///
    /// If the [wait](Self::wait_granted) fails, deletes the call's lease nodes and returns `None`.
    pub(super) async fn take_leases(
        &self,
        client: &Client,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<Option<Vec<Hold>>, AcquireError> {
        match self
            .take_in_groups(client, requested, MAX_PIPELINED_CREATES, timeout)
            .await
        {
            // A quota may leave room for the leases, but not for the nodes that wait beside them.
            Err(AcquireError::Attempt(AttemptError::Request(error)))
                if requested > 1 && error.code() == Some(ErrorCode::QUOTA_EXCEEDED) =>
            {
                self.leases.flush_deletes().await;
                Box::pin(self.take_in_groups(client, requested, 1, timeout)).await
            }
            result => result,
        }
    }

    /// Creates up to `group` nodes at a time, and waits until they fit before it creates more.
    async fn take_in_groups(
        &self,
        client: &Client,
        requested: u32,
        group: u32,
        timeout: &WaitTimeout,
    ) -> Result<Option<Vec<Hold>>, AcquireError> {
        let leases = &self.leases;
        let connection = ConnectionMonitor::new(client);
        let data = leases.data();
        let mut nodes = Vec::new();
        for taken in (0..requested).step_by(group as usize) {
            // These need no listing, because the next node waits until it fits together with them.
            let others = group.min(requested - taken) - 1;
            nodes.extend(self.create_together(client, others).await?);
            let list = || self.list(client);
            let (node, prefetched) =
                OwnedNode::create_and_list(client, leases.path(), LEASE_NAME, &data, list).await?;
            // If the create was retried, the list may predate the node.
            let prefetched = prefetched
                .ok()
                .filter(|listing| contains(&listing.leases, &node));
            let granted = self.wait_granted(&node, &nodes, prefetched, requested, timeout);
            let is_granted = granted.await?;
            nodes.push(node);
            if !is_granted {
                try_join_all(nodes.iter().map(|node| node.delete(&connection))).await?;
                return Ok(None);
            }
        }
        let start = |node| leases.start_hold(node, LastRead::default(), connection.clone());
        Ok(Some(nodes.into_iter().map(start).collect()))
    }

    /// Creates `count` lease nodes in one round trip.
    async fn create_together(
        &self,
        client: &Client,
        count: u32,
    ) -> Result<Vec<OwnedNode>, zk_client::Error> {
        if count == 0 {
            return Ok(Vec::new());
        }
        let leases = &self.leases;
        let mode = CreateMode::EphemeralSequential;
        let create = |_| OwnedNode::create(client, leases.path(), LEASE_NAME, mode, leases.data());
        // All the replies are awaited, because a canceled create has to search for its node.
        let create_all = || async { join_all((0..count).map(create)).await.into_iter().collect() };
        client
            .write_in_container(Some(leases.path()), create_all)
            .await
    }

    /// Waits until the lease for `node` is granted. Returns `false` on timeout, or if the call has
    /// to give way, because the limit allows only fewer than its `requested` leases.
    ///
    /// `earlier` are the call's other nodes, and `prefetched` is the listing that was sent with the
    /// create of `node`.
    async fn wait_granted(
        &self,
        node: &OwnedNode,
        earlier: &[OwnedNode],
        mut prefetched: Option<LeaseListing>,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<bool, AcquireError> {
        let client = &self.leases.client.with_session(node.session());
        let mut connection = ConnectionMonitor::new(client);
        // Calls that start above the limit get no grace, or a stream of them would stop the pool.
        let mut grace = WaitTimeout::new(Duration::ZERO);
        loop {
            let is_first = prefetched.is_some();
            let listing = match prefetched.take() {
                Some(listing) => listing,
                None => self.list(client).await?,
            };
            if !contains(&listing.leases, node) {
                node.mark_gone();
                return Err(AttemptError::NodeGone.into());
            }
            if !contains_all(&listing.leases, earlier) {
                return Err(AttemptError::NodeGone.into());
            }
            // A call that may wait outlasts the nodes that it raced with, so it saves the reads.
            let is_race = is_first && self.needs_czxids(&listing, node).await?;
            let ignored = if is_race && timeout.is_expired() {
                self.count_newer_by_czxid(&listing, node).await?
            } else {
                self.count_ignored(&listing.leases, node, is_first)
            };
            let (conflicts, czxid) = (listing.conflicts.clone(), node.stat().czxid);
            if let Some(other) = find_older(client, self.path(), conflicts, czxid).await? {
                return Err(conflict(other).into());
            }
            // Read the limit last, in case it was lowered before a lease was returned.
            let limit = self.count.get().await?;
            let usage = self.record_usage(&listing, limit);
            if usage.fits_without(ignored) {
                let confirmed = connection.confirm_session(node.session()).await;
                if confirmed.map_err(AttemptError::from)? {
                    return Ok(true);
                }
                continue;
            }
            let is_too_large = usage.allows_only_fewer_than(requested);
            if !is_too_large {
                grace = WaitTimeout::new(LOW_LIMIT_GRACE);
            }
            if timeout.is_expired() || (is_too_large && grace.is_expired()) {
                return Ok(false);
            }
            tokio::select! {
                biased;
                changed = self.wait_leases_changed(client, node, limit) => changed?,
                changed = self.count.changed(limit) => { changed?; }
                () = timeout.expired() => return Ok(false),
                () = grace.expired(), if is_too_large => return Ok(false),
            }
        }
    }

    /// Waits for a lease node to be created or deleted, unless `node` no longer has to wait.
    async fn wait_leases_changed(
        &self,
        client: &Client,
        node: &OwnedNode,
        limit: i64,
    ) -> Result<(), zk_client::Error> {
        let leases = &self.leases;
        let (children, changed) = match client.get_children(leases.path()).watch().send().await {
            Err(error) if error.is_no_node() => return Ok(()),
            listed => listed?,
        };
        let names = &children.names;
        let counted = leases.count(names) - self.count_ignored(names, node, false);
        if contains(names, node) && i64::from(counted) > limit {
            changed.await;
        }
        Ok(())
    }

    /// Counts the nodes that do not count against `node`, which are the newer ones.
    ///
    /// Otherwise calls that race would all fail, and clients with a higher fixed limit would shut
    /// this one out. But after a wait, they may hold the leases of a shared limit that has since
    /// been lowered.
    fn count_ignored(&self, names: &[String], node: &OwnedNode, is_first_listing: bool) -> u32 {
        if is_first_listing || self.count.fixed().is_some() {
            count_newer(names, node.name())
        } else {
            0
        }
    }
}

fn contains(names: &[String], node: &OwnedNode) -> bool {
    names.iter().any(|name| name == node.name())
}

fn contains_all(names: &[String], nodes: &[OwnedNode]) -> bool {
    let own: BTreeSet<_> = nodes.iter().map(OwnedNode::name).collect();
    let listed = names.iter().filter(|name| own.contains(name.as_str()));
    listed.count() == own.len()
}
