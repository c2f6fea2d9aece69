//! The scan that finds the recipes to show.

use std::mem;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use zk_client::{Client, Error};

use super::MAX_PATH_BYTES;
use crate::inspect::coverage::{Coverage, Denied};
use crate::inspect::layout::{self, Layout, Recipes};
use crate::inspect::scan::{Listing, Scan};
use crate::inspect::{Usage, occupancy, status};
use crate::ui::load::Cost;

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of nodes whose data is read concurrently.
const MAX_CONCURRENT_READS: usize = 4;
/// The maximum number of recipes that a scan keeps. As many again may be locks with waiters.
const MAX_RECIPES: usize = 500;
/// The length of a name above which even a lock with few children is large.
const LONG_NAME_BYTES: usize = 1 << 10;

/// A scan for recipes that starts over whenever it has finished.
pub(super) struct Discovery {
    scan: Scan,
    pub(super) started_at: Instant,
    found: Recipes,
    /// What the previous scan found, which is shown until this one has finished.
    previous: Recipes,
    previous_denied: Denied,
    pub(super) previous_nodes: Option<usize>,
    /// Whether any scan has seen a long name.
    pub(super) has_long_names: bool,
}

impl Discovery {
    pub(super) fn new() -> Self {
        Self {
            scan: Scan::new("/"),
            started_at: Instant::now(),
            found: Recipes::new(),
            previous: Recipes::new(),
            previous_denied: Denied::default(),
            previous_nodes: None,
            has_long_names: false,
        }
    }

    pub(super) fn recipes(&self) -> Recipes {
        if self.scan.coverage.is_finished {
            layout::consolidate(&self.found)
        } else {
            layout::consolidate(&(&self.found | &self.previous))
        }
    }

    /// Like its recipes, the paths that the previous scan skipped stay until this one has finished.
    pub(super) fn coverage(&self) -> Coverage {
        let mut coverage = self.scan.coverage.clone();
        if !coverage.is_finished && coverage.denied.count() < self.previous_denied.count() {
            coverage.denied = self.previous_denied.clone();
        }
        coverage
    }

    /// Scans until the load that is allowed in `budget` is used up.
    pub(super) async fn advance(
        &mut self,
        client: &Client,
        budget: Duration,
        cost: &mut Cost,
    ) -> Result<(), Error> {
        if self.scan.coverage.is_finished && self.started_at.elapsed() >= MIN_SCAN_INTERVAL {
            *self = Self {
                previous: mem::take(&mut self.found),
                previous_denied: mem::take(&mut self.scan.coverage.denied),
                previous_nodes: Some(self.scan.coverage.nodes),
                has_long_names: self.has_long_names,
                ..Self::new()
            };
        }
        // The first scan waits for the first tab.
        if self.scan.coverage.nodes == 0 {
            self.started_at = Instant::now();
        }
        while !self.scan.coverage.is_finished && cost.pause() < budget {
            let listings = self.scan.next_batch(client).await?;
            cost.add_batch(&listings);
            if let Err(error) = self.recognize(client, &listings, cost).await {
                // The scan has moved past these nodes, so it could never be complete.
                self.previous = self.recipes();
                (self.scan, self.found) = (Scan::new("/"), Recipes::new());
                return Err(error);
            }
        }
        Ok(())
    }

    async fn recognize(
        &mut self,
        client: &Client,
        listings: &[Listing],
        cost: &mut Cost,
    ) -> Result<(), Error> {
        let is_internal =
            |path| layout::possible_owner(path).is_some_and(|owner| self.found.contains(&owner));
        let listings: Vec<_> = listings
            .iter()
            .filter(|listing| !is_internal(&listing.path))
            .collect();
        let samples = stream::iter(&listings).map(|listing| sample(client, listing));
        let samples: Vec<_> = samples.buffered(MAX_CONCURRENT_READS).try_collect().await?;
        for (Listing { path, names }, (layout, usage)) in listings.iter().zip(samples) {
            cost.add_usage(usage);
            self.has_long_names |= names.iter().any(|name| name.len() > LONG_NAME_BYTES);
            if let Some(lock) = layout::find_lock(path, names) {
                let is_contended = layout::may_have_waiters(path, names);
                self.insert(lock, MAX_RECIPES * (1 + usize::from(is_contended)));
            }
            if let Some(layout) = layout {
                self.insert((path.clone(), layout), MAX_RECIPES);
            }
            // An idle recipe has no children to be recognized by. It must not crowd out others.
            if names.count() == 0 && self.found.len() < MAX_RECIPES / 2 {
                let known = self.previous.range((path.clone(), Layout::Contenders)..);
                (self.found).extend(known.take_while(|known| known.0 == *path).cloned());
            }
        }
        Ok(())
    }

    fn insert(&mut self, recipe: (String, Layout), limit: usize) {
        if self.found.len() < limit && recipe.0.len() <= MAX_PATH_BYTES {
            self.found.insert(recipe);
        } else {
            self.scan.coverage.too_large += 1;
        }
    }
}

/// Recognizes a recipe other than a lock from one of the children in `listing`.
async fn sample(client: &Client, listing: &Listing) -> Result<(Option<Layout>, Usage), Error> {
    let Listing { path, names } = listing;
    let mut usage = Usage::default();
    if status::LAYOUT_CHILDREN
        .iter()
        .any(|name| names.contains(name))
    {
        usage.requests += 4;
        if let Some(layout) = status::recognize(client, path).await? {
            return Ok((Some(layout), usage));
        }
    }
    let layout = occupancy::recognize(client, path, names, &mut usage).await?;
    Ok((layout, usage))
}
