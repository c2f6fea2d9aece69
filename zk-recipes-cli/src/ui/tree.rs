//! The data behind the tree view: nodes, pages of children and search.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;
use zk_client::{Acl, Client, Stat, Zxid};

use super::error::ApiError;
use super::load::{Cost, PacedCache, REFRESH_INTERVAL, Reply, millis};
use super::recipes::coverage_json;
use super::write::read_contender;
use crate::inspect::scan::{Names, Scan};
use crate::inspect::{child_path, if_readable};
use crate::output::view::{acl_json, stat_json};
use crate::redact::HIDDEN;

const PAGE_CHILDREN: usize = 50;
const MAX_SEARCH_RESULTS: usize = 200;
const MAX_SEARCH_BYTES: usize = 256 << 10;
/// The number of unfinished searches that can be resumed, and for how long.
const MAX_OPEN_SEARCHES: usize = 2;
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(60);
const MAX_CACHED_LISTINGS: usize = 2;
/// The inverse of the share of the browsing budget that refreshing one large listing may use.
const RELIST_SLOWDOWN: u32 = 4;

/// The parameters of a read.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Selection {
    path: String,
    /// A case-insensitive substring that names must contain.
    #[serde(default)]
    filter: String,
    /// The default is the page on which the name `reveal` is or would be.
    page: Option<usize>,
    #[serde(default)]
    reveal: String,
    /// Whether to read the node even if there is a recent reply.
    #[serde(default)]
    fresh: bool,
}

#[derive(PartialEq)]
enum Key {
    Node(String),
    Contender(String),
    Children(Selection),
}

/// The sorted children of a node. ZooKeeper has no paging, so pages are cut from this copy.
struct Listing {
    path: String,
    pzxid: Zxid,
    read_at: Instant,
    /// The time until which the listing is used even if the children have changed.
    keep_until: Instant,
    names: Names,
}

/// A search that advances with each request for its results.
struct Search {
    selection: Selection,
    scan: Scan,
    paths: Vec<String>,
    has_more: bool,
    paused_at: Instant,
}

#[derive(Default)]
pub(super) struct Tree {
    reads: PacedCache<Key>,
    /// Separate, so that a search does not delay browsing.
    searches: PacedCache<Selection>,
    open_searches: Mutex<VecDeque<Search>>,
    listings: Mutex<VecDeque<Arc<Listing>>>,
    are_listings_invalid: AtomicBool,
}

impl Tree {
    pub(super) async fn node(&self, client: &Client, selection: Selection) -> Reply {
        let read = async {
            let mut cost = Cost::default();
            (read_node(client, &selection.path, &mut cost).await, cost)
        };
        if selection.fresh {
            self.reads.invalidate();
        }
        let key = Key::Node(selection.path.clone());
        self.reads.get(key, read).await
    }

    pub(super) async fn contender(&self, client: &Client, selection: Selection) -> Reply {
        let read = async {
            let mut cost = Cost::default();
            let contender = read_contender(client, &selection.path, &mut cost).await;
            (contender, cost)
        };
        let key = Key::Contender(selection.path.clone());
        self.reads.get(key, read).await
    }

    pub(super) async fn children(&self, client: &Client, selection: Selection) -> Reply {
        let read = async {
            let mut cost = Cost::default();
            (self.read_page(client, &selection, &mut cost).await, cost)
        };
        self.reads.get(Key::Children(selection.clone()), read).await
    }

    pub(super) async fn search(&self, client: &Client, selection: Selection) -> Reply {
        let read = async {
            let mut open = self.open_searches.lock().await;
            open.retain(|search| search.paused_at.elapsed() < MAX_SEARCH_PAUSE);
            let index = open.iter().position(|search| search.selection == selection);
            let search = index.and_then(|index| open.remove(index));
            let mut search = search.unwrap_or_else(|| Search::new(selection.clone()));
            open.truncate(MAX_OPEN_SEARCHES - 1);
            let mut cost = Cost::default();
            let reply = search.advance(client, &mut cost).await;
            if !search.is_over() {
                open.push_front(search);
            }
            (reply, cost)
        };
        self.searches.get(selection.clone(), read).await
    }

    /// Forgets the cached nodes and listings. A read that is stuck does not delay this.
    pub(super) fn invalidate(&self) {
        self.are_listings_invalid.store(true, Ordering::Relaxed);
        self.reads.invalidate();
    }

    async fn read_page(
        &self,
        client: &Client,
        selection: &Selection,
        cost: &mut Cost,
    ) -> Result<Value, ApiError> {
        let (listing, age) = self.list(client, &selection.path, cost).await?;
        let filter = selection.filter.to_lowercase();
        let matching = listing.names.iter().filter(|name| contains(name, &filter));
        let matches = matching.clone().count();
        let pages = matches.div_ceil(PAGE_CHILDREN).max(1);
        let page = selection.page.unwrap_or_else(|| {
            let earlier = matching
                .clone()
                .take_while(|name| **name < *selection.reveal);
            earlier.count() / PAGE_CHILDREN
        });
        let page = page.min(pages - 1);
        let names: Vec<_> = matching
            .skip(page * PAGE_CHILDREN)
            .take(PAGE_CHILDREN)
            .collect();
        cost.add_requests(names.len());
        let mut requests = Vec::new();
        for name in &names {
            requests.push(client.exists(child_path(&selection.path, name)).send());
        }
        let mut children = Vec::new();
        for (name, stat) in names.iter().zip(join_all(requests).await) {
            // Since 3.9.2, `exists` needs the READ permission.
            let stat = if_readable(stat)?;
            children.push(json!({
                "name": name,
                "is_denied": stat.is_none(),
                "children": stat.flatten().map(|stat| stat.num_children),
                "is_ephemeral": stat.flatten().is_some_and(|stat| stat.ephemeral_owner.0 != 0),
            }));
        }
        Ok(json!({
            "children": children,
            "total": listing.names.count(),
            "matches": matches,
            "page": page,
            "pages": pages,
            "age_ms": millis(age),
        }))
    }

    /// Returns the children of `path`, listing them only if they have changed.
    ///
    /// Also returns the age of a listing that is outdated, but too large to be read again yet.
    async fn list(
        &self,
        client: &Client,
        path: &str,
        cost: &mut Cost,
    ) -> Result<(Arc<Listing>, Duration), ApiError> {
        cost.add_requests(2);
        let stat = client.exists(path).await?;
        let mut listings = self.listings.lock().await;
        if self.are_listings_invalid.swap(false, Ordering::Relaxed) {
            listings.clear();
        }
        let index = listings.iter().position(|listing| listing.path == path);
        let cached = index.and_then(|index| listings.remove(index));
        let is_usable = |listing: &Listing, stat: Stat| {
            listing.pzxid == stat.pzxid || Instant::now() < listing.keep_until
        };
        let listing = match (cached, stat) {
            (Some(listing), Some(stat)) if is_usable(&listing, stat) => listing,
            _ => {
                let names = Names::read(client, path).await?;
                cost.add_names(&names);
                Arc::new(Listing {
                    path: path.to_owned(),
                    pzxid: stat.unwrap_or_default().pzxid,
                    read_at: Instant::now(),
                    keep_until: Instant::now() + cost.pause() * RELIST_SLOWDOWN,
                    names,
                })
            }
        };
        listings.truncate(MAX_CACHED_LISTINGS - 1);
        listings.push_front(Arc::clone(&listing));
        let age = match stat {
            Some(stat) if stat.pzxid != listing.pzxid => listing.read_at.elapsed(),
            _ => Duration::ZERO,
        };
        Ok((listing, age))
    }
}

/// Reads a node. The parts that the client may not read are `null`.
async fn read_node(client: &Client, path: &str, cost: &mut Cost) -> Result<Value, ApiError> {
    cost.add_requests(3);
    let (data, stat) = match client.get_data(path).await {
        Err(error) if error.is_no_node() => return Err(error.into()),
        result => match if_readable(result)? {
            Some(node) => (Some(node.data), Some(node.stat)),
            None => (None, if_readable(client.exists(path).await)?.flatten()),
        },
    };
    let acl = if_readable(client.get_acl(path).await)?;
    Ok(json!({
        "data": data.map(|data| STANDARD.encode(data)),
        "stat": stat.as_ref().map(stat_json),
        "acl": acl.map(|list| acl_json(&hide_digests(list.acl))),
    }))
}

/// Removes the password hashes, which are unsalted and easy to crack.
fn hide_digests(mut acl: Vec<Acl>) -> Vec<Acl> {
    for entry in acl.iter_mut().filter(|entry| entry.id.scheme == "digest") {
        let user = entry.id.id.split(':').next().unwrap_or_default();
        entry.id = zk_client::Id::new("digest", format!("{user}:{HIDDEN}"));
    }
    acl
}

impl Search {
    fn new(selection: Selection) -> Self {
        Self {
            scan: Scan::new(&selection.path),
            selection,
            paths: Vec::new(),
            has_more: false,
            paused_at: Instant::now(),
        }
    }

    fn is_over(&self) -> bool {
        self.has_more || self.scan.coverage.is_finished
    }

    /// Scans for one refresh's worth of load, and returns the results so far.
    async fn advance(&mut self, client: &Client, cost: &mut Cost) -> Result<Value, ApiError> {
        let text = self.selection.filter.to_lowercase();
        let mut bytes: usize = self.paths.iter().map(String::len).sum();
        while !self.is_over() && cost.pause() < REFRESH_INTERVAL {
            let listings = self.scan.next_batch(client).await?;
            cost.add_batch(&listings);
            for listing in &listings {
                for name in listing.names.iter().filter(|name| contains(name, &text)) {
                    if self.paths.len() == MAX_SEARCH_RESULTS || bytes > MAX_SEARCH_BYTES {
                        self.has_more = true;
                        break;
                    }
                    bytes += listing.path.len() + name.len();
                    self.paths.push(child_path(&listing.path, name));
                }
            }
        }
        self.paths.sort_unstable();
        self.paused_at = Instant::now();
        let scan = coverage_json(&self.scan.coverage);
        Ok(json!({ "paths": self.paths, "has_more": self.has_more, "scan": scan }))
    }
}

fn contains(name: &str, lowercase: &str) -> bool {
    lowercase.is_empty() || name.to_lowercase().contains(lowercase)
}
