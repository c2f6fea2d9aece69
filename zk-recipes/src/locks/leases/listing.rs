//! Reading a semaphore's nodes for a call.

use zk_client::Client;

use super::usage::Usage;
use super::{AcquireError, Semaphore};
use crate::contender::order::{Czxids, LEASE_NAME, MissingCzxids, known_contender, split_name};
use crate::error::Error;
use crate::znode::is_unreadable;
use crate::znode::owned_node::OwnedNode;

/// The nodes that determine whether a lease can be granted.
#[derive(Debug)]
pub(super) struct LeaseListing {
    pub(super) leases: Vec<String>,
    /// The contenders of other recipes that use the semaphore's path.
    pub(super) conflicts: Vec<String>,
    /// See [`Usage::waiters`].
    waiters: u32,
}

impl Semaphore {
    /// Reads how many leases are taken and wanted. This is no basis for granting one.
    pub(super) async fn read_usage(&self) -> Result<Usage, AcquireError> {
        let (listing, limit) =
            tokio::join!(biased; self.list(&self.leases.client), self.count.get());
        Ok(self.record_usage(&listing?, limit?))
    }

    /// Counts the nodes in `listing`, and keeps the result for the client's next call.
    pub(super) fn record_usage(&self, listing: &LeaseListing, limit: i64) -> Usage {
        let usage = Usage {
            taken: self.leases.count(&listing.leases),
            waiters: listing.waiters,
            limit,
        };
        self.calls.on_listing(usage);
        usage
    }

    /// Lists the leases, counts the waiters and looks for other recipes, in one request.
    pub(super) async fn list(&self, client: &Client) -> Result<LeaseListing, zk_client::Error> {
        let mut reads = client.multi_read();
        let leases = reads.get_children(self.leases.path());
        let siblings = reads.get_children(self.path());
        let locks = reads.get_data(self.locks.path());
        let results = reads.commit().await?;
        let siblings = match results.get(siblings) {
            // Curator does not need permission to read the semaphore's own node.
            Err(error) if error.is_no_node() || error.is_no_auth() => &[],
            siblings => siblings?.as_slice(),
        };
        let conflicts = siblings
            .iter()
            .filter(|name| known_contender(name).is_some());
        Ok(LeaseListing {
            leases: match results.get(leases) {
                Err(error) if error.is_no_node() => Vec::new(),
                leases => leases?.clone(),
            },
            conflicts: conflicts.cloned().collect(),
            waiters: match results.get(locks) {
                // The limit does not depend on this count. A call that queues reports the ACL.
                Err(error) if error.is_no_node() || is_unreadable(&error) => 0,
                locks => locks?.stat.num_children.cast_unsigned(),
            },
        })
    }

    /// Returns whether not every node fits, and the names do not show which are newer than `node`,
    /// because the sequence counter has overflowed.
    pub(super) async fn needs_czxids(
        &self,
        listing: &LeaseListing,
        node: &OwnedNode,
    ) -> Result<bool, Error> {
        let name = split_name(node.name(), LEASE_NAME);
        let is_ordered = name.is_some_and(|(_, sequence)| sequence.is_ordered());
        let taken = i64::from(self.leases.count(&listing.leases));
        Ok(!is_ordered && taken > self.count.get().await?)
    }

    /// Counts the other nodes in `listing` that are known to be newer than `node`, or to be gone.
    pub(super) async fn count_newer_by_czxid(
        &self,
        listing: &LeaseListing,
        node: &OwnedNode,
    ) -> Result<u32, zk_client::Error> {
        let names = listing.leases.iter().map(String::as_str);
        let others = names.filter(|name| *name != node.name());
        let leases = others.filter(|name| self.leases.rules.is_contender(name));
        let leases = MissingCzxids(leases.collect());
        let mut czxids = Czxids::default();
        match self.leases.fetch_czxids(&leases, &mut czxids).await {
            // A lease needs no permission to read the others.
            Err(error) if is_unreadable(&error) => return Ok(0),
            fetched => fetched?,
        };
        let own = node.stat().czxid;
        let czxids = leases.0.iter().map(|name| czxids.get(name));
        let newer = czxids.filter(|czxid| czxid.is_none_or(|czxid| czxid > own));
        Ok(u32::try_from(newer.count()).expect("a listing has fewer than 2^32 names"))
    }
}
