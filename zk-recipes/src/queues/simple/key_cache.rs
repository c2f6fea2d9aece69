//! The items that a simple queue knows of, and the listing that all its takers share.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use zk_client::Zxid;

use crate::error::Error;
use crate::queues::names::ItemKey;
use crate::queues::store::{ItemStore, Listing};
use crate::sync::Mutex;

/// What a queue remembers between takes.
#[derive(Debug, Default)]
pub(super) struct KeyCache {
    /// The items from the most recent listing that this queue has not tried to remove yet. Items
    /// that were added later sort after all of them.
    pub(super) keys: BTreeSet<ItemKey>,
    /// The [`pzxid`](Listing::pzxid) of that listing.
    pub(super) listed_at: Zxid,
    /// The items that could not be read. Each is reported once and then skipped.
    pub(super) unreadable: BTreeSet<ItemKey>,
    /// Set if the most recent listing had only items of another type of queue.
    wrong_kind: Option<Error>,
    has_reported_wrong_kind: bool,
    /// Whether the last attempt to remove an item succeeded.
    pub(super) has_won: bool,
}

impl KeyCache {
    /// Caches the items of `listing`. Returns `false` if there are none.
    fn update(&mut self, mut listing: Listing) -> bool {
        // An unreadable item that still exists stays skipped, so it is taken out of the listing.
        self.unreadable.retain(|key| listing.keys.remove(key));
        if listing.keys.is_empty() {
            self.wrong_kind = listing.wrong_kind;
            return false;
        }
        self.wrong_kind = None;
        self.keys = listing.keys;
        self.listed_at = listing.pzxid;
        true
    }

    /// Fails once if all items belong to another type of queue.
    pub(super) fn check_kind(&mut self) -> Result<(), Error> {
        match self.wrong_kind.take() {
            Some(error) if !self.has_reported_wrong_kind => {
                self.has_reported_wrong_kind = true;
                Err(error)
            }
            _ => Ok(()),
        }
    }
}

/// A listing that has updated the cache when it completes. Any of its callers can drive it.
type SharedListing = Shared<BoxFuture<'static, Result<bool, zk_client::Error>>>;

/// The latest listing. It outlives a canceled call, so a `select!` loop makes progress.
#[derive(Debug, Default)]
pub(super) struct Refill(Mutex<Option<SharedListing>>);

impl Refill {
    /// Lists the queue, unless another call has refilled `cache`. Returns `false` if it is empty.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The next call continues the listing.
    pub(super) async fn run(
        &self,
        store: &Arc<ItemStore>,
        cache: &Arc<Mutex<KeyCache>>,
    ) -> Result<bool, zk_client::Error> {
        if !cache.lock().keys.is_empty() {
            return Ok(true);
        }
        // A listing that started before this call is too old to show that the queue is empty.
        let earlier = self.0.lock().clone().filter(is_pending);
        if let Some(earlier) = earlier
            && earlier.await?
        {
            return Ok(true);
        }
        let start = || {
            let store = Arc::clone(store);
            let cache = Arc::clone(cache);
            let refill = async move {
                let listing = store.list().await?;
                Ok(cache.lock().update(listing))
            };
            refill.boxed().shared()
        };
        let listing = {
            let mut latest = self.0.lock();
            let pending = latest.take().filter(is_pending);
            latest.insert(pending.unwrap_or_else(start)).clone()
        };
        listing.await
    }
}

fn is_pending(listing: &SharedListing) -> bool {
    listing.peek().is_none()
}
