//! Reading a semaphore's nodes for a call.

use zk_client::Client;

use super::usage::Usage;
use super::{AcquireError, Semaphore};
use crate::contender::order::known_contender;
use crate::znode::is_unreadable;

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
}
