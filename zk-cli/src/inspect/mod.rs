//! Discovery of recipes and deadlocks in the data tree, for `zk explain` and `zk ui`.
//!
//! [`layout`] and [`deadlock`] hold the rules and perform no I/O. [`scan`] walks the tree within
//! fixed limits, and this module applies the rules to what it finds. Nothing here sets a watch.

pub(crate) mod deadlock;
pub(crate) mod layout;
pub(crate) mod scan;

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use zk_client::{Client, Error, ErrorCode};
use zk_recipes::Contenders;

use crate::failure::Failure;
use deadlock::{Deadlock, WaitGraph};
use layout::{Layout, Recipes, Sample};
use scan::{Coverage, Listing, Scan};

/// The maximum number of recipes that are read concurrently.
pub(crate) const MAX_CONCURRENT_READS: usize = 8;
/// The maximum number of contenders of a lock that is read. Each contender costs one request.
const MAX_CONTENDERS: usize = 1_000;
/// The maximum number of recipes that a scan returns.
const MAX_RECIPES: usize = 500;
/// The size above which a node's data is not fetched to recognize a recipe.
const MAX_SAMPLE_BYTES: i32 = 64 << 10;

/// The recipes that a scan found.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    pub(crate) recipes: Recipes,
    pub(crate) coverage: Coverage,
}

/// Scans the tree for recipes.
///
/// An idle recipe has no children to be recognized by. It is returned only if it is in `known`.
pub(crate) async fn discover(client: &Client, known: &Recipes) -> Result<Discovery, Error> {
    let mut scan = Scan::new(client, "/");
    let mut recipes = Recipes::new();
    let (mut samples, mut is_truncated) = (0, false);
    while let Some(listings) = scan.next_batch().await? {
        let layouts = listings.iter().map(|one| recognize(client, one, known));
        let layouts = try_join_all(layouts).await?;
        for (listing, layout) in listings.into_iter().zip(layouts) {
            samples += usize::from(!listing.names.is_empty());
            match layout {
                // Other recipes can be nested below these.
                None | Some(Layout::Contenders | Layout::Crowded | Layout::Queue) => {
                    scan.descend(&listing, layout::may_contain_recipes);
                }
                Some(_) => {}
            }
            if recipes.len() < MAX_RECIPES {
                recipes.extend(layout.map(|layout| (listing.path, layout)));
            } else {
                is_truncated |= layout.is_some();
            }
        }
    }
    let mut coverage = scan.coverage();
    // A sample takes at most two requests.
    coverage.requests += 2 * samples;
    coverage.is_truncated |= is_truncated;
    let recipes = layout::consolidate(recipes);
    Ok(Discovery { recipes, coverage })
}

async fn recognize(
    client: &Client,
    listing: &Listing,
    known: &Recipes,
) -> Result<Option<Layout>, Error> {
    let Listing { path, names } = listing;
    if names.is_empty() {
        return Ok(known.get(path).copied());
    }
    Ok(match layout::from_names(path, names) {
        None | Some(Layout::Queue) => {
            layout::from_sample(names, read_sample(client, listing).await?.as_ref())
        }
        Some(Layout::Contenders) if names.len() > MAX_CONTENDERS => Some(Layout::Crowded),
        layout => layout,
    })
}

async fn read_sample(client: &Client, listing: &Listing) -> Result<Option<Sample>, Error> {
    let Some(name) = layout::sample_name(&listing.names) else {
        return Ok(None);
    };
    let path = child_path(&listing.path, name);
    let Some(stat) = if_readable(client.exists(&path).await)?.flatten() else {
        return Ok(None);
    };
    // Only the data tells a service instance from a barrier's member, however large it is.
    let node = match stat.data_length {
        0 => None,
        length if length > MAX_SAMPLE_BYTES && !layout::is_uuid(name) => None,
        _ => if_readable(client.get_data(&path).await)?,
    };
    Ok(Some(Sample {
        is_ephemeral: stat.ephemeral_owner.0 != 0,
        data: node.map(|node| node.data).unwrap_or_default(),
    }))
}

/// Reads the contenders at each of `paths`, skipping those that the client may not read.
async fn read_locks<'a>(
    client: &Client,
    paths: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<Contenders>, zk_recipes::Error> {
    let reads = stream::iter(paths).map(async |path| match Contenders::read(client, path).await {
        Err(error) if error.client_error().is_some_and(is_no_auth) => Ok(None),
        result => result.map(Some),
    });
    let locks: Vec<_> = reads.buffered(MAX_CONCURRENT_READS).try_collect().await?;
    Ok(locks.into_iter().flatten().collect())
}

/// Returns the possible deadlocks among `locks`.
///
/// The locks were read at different times, so a cycle may never have existed as a whole. The locks
/// of a cycle are therefore read again, and only waits that appear in both reads count.
pub(crate) async fn find_deadlocks(
    client: &Client,
    locks: &[Contenders],
) -> Result<Vec<Deadlock>, zk_recipes::Error> {
    let first = WaitGraph::new(locks);
    let suspects = first.deadlocks();
    let waits = suspects.iter().flat_map(|deadlock| &deadlock.waits);
    let paths: BTreeSet<_> = waits.map(|wait| wait.lock.as_str()).collect();
    let second = WaitGraph::new(&read_locks(client, paths).await?);
    Ok(second.intersect(&first).deadlocks())
}

/// The result of checking whether a lock's holders are deadlocked.
#[derive(Debug)]
pub(crate) struct DeadlockCheck {
    pub(crate) deadlocks: Vec<Deadlock>,
    /// Whether every lock was checked, despite the limits of the scan and the ACLs.
    pub(crate) is_complete: bool,
}

/// Scans the tree for the possible deadlocks that involve a holder of `lock`.
pub(crate) async fn check_holders(
    client: &Client,
    lock: &Contenders,
) -> Result<DeadlockCheck, Failure> {
    let Discovery { recipes, coverage } = discover(client, &Recipes::new()).await?;
    let others = recipes.iter().filter_map(|(path, layout)| {
        (*layout == Layout::Contenders && path != lock.path.as_str()).then_some(path.as_str())
    });
    let mut locks = read_locks(client, others).await?;
    locks.push(lock.clone());
    let mut deadlocks = find_deadlocks(client, &locks).await?;
    deadlocks.retain(|deadlock| {
        let mut participants = lock.by_recipe.iter().flat_map(|(_, queue)| queue);
        participants.any(|one| one.is_holder() && deadlock.involves(one.session))
    });
    let is_crowded = recipes.values().any(|layout| *layout == Layout::Crowded);
    Ok(DeadlockCheck {
        deadlocks,
        is_complete: !coverage.is_truncated && coverage.denied == 0 && !is_crowded,
    })
}

/// Converts `NoNode` and `NoAuth` to `None`.
pub(crate) fn if_readable<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_no_node() || is_no_auth(&error) => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn is_no_auth(error: &Error) -> bool {
    error.code() == Some(ErrorCode::NO_AUTH)
}

pub(crate) fn child_path(parent: &str, name: &str) -> String {
    format!("{}/{name}", parent.trim_end_matches('/'))
}
