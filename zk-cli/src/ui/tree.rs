//! The data behind the tree view: nodes, pages of children, search and writes.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;
use zk_client::{Acl, Client, Stat, Zxid};

use super::api::ApiError;
use super::load::{Cost, PacedCache, Reply};
use super::recipes::coverage_json;
use crate::inspect::scan::Scan;
use crate::inspect::{child_path, if_readable};
use crate::output::view::{acl_json, stat_json};
use crate::redact::HIDDEN;

const PAGE_CHILDREN: usize = 50;
const MAX_SEARCH_RESULTS: usize = 200;
const MAX_CACHED_LISTINGS: usize = 4;
/// The inverse of the share of the browsing budget that refreshing one large listing may use.
const RELIST_SLOWDOWN: u32 = 4;

/// The parameters of a read.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Selection {
    path: String,
    /// A case-insensitive substring that names must contain.
    #[serde(default)]
    filter: String,
    #[serde(default)]
    page: usize,
}

/// A change to a node. Data is in base64. A version is unsigned, because -1 would match any.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum Write {
    Create {
        path: String,
        data: String,
    },
    Set {
        path: String,
        data: String,
        version: u32,
        czxid: String,
    },
    Delete {
        path: String,
        version: u32,
        czxid: String,
    },
}

#[derive(PartialEq)]
enum Key {
    Node(String),
    Children(Selection),
}

/// The sorted children of a node. ZooKeeper has no paging, so pages are cut from this copy.
struct Listing {
    path: String,
    pzxid: Zxid,
    /// The time until which the listing is used even if the children have changed.
    keep_until: Instant,
    names: Vec<String>,
}

#[derive(Default)]
pub(super) struct Tree {
    reads: PacedCache<Key>,
    /// Separate, so that a search does not delay browsing.
    searches: PacedCache<Selection>,
    listings: Mutex<VecDeque<Arc<Listing>>>,
}

impl Tree {
    pub(super) async fn node(&self, client: &Client, selection: Selection) -> Reply {
        let read = async {
            let mut cost = Cost::default();
            (read_node(client, &selection.path, &mut cost).await, cost)
        };
        let key = Key::Node(selection.path.clone());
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
            let (mut scan, mut cost) = (Scan::new(client, &selection.path), Cost::default());
            let reply = search(&mut scan, &selection.filter).await;
            cost.add_scan(&scan.coverage());
            (reply, cost)
        };
        self.searches.get(selection.clone(), read).await
    }

    pub(super) async fn write(&self, client: &Client, write: Write) -> Result<(), ApiError> {
        let invalid = |message| ApiError::new(StatusCode::BAD_REQUEST, message);
        let decode = |data| (STANDARD.decode(data)).map_err(|_| invalid("the data is not base64"));
        let exact = |version| i32::try_from(version).map_err(|_| invalid("invalid version"));
        let result = match write {
            Write::Create { path, data } => client.create(path, decode(data)?).await.map(drop),
            Write::Set {
                path,
                data,
                version,
                czxid,
            } => {
                require_same_node(client, &path, &czxid).await?;
                let set = client.set_data(path, decode(data)?);
                set.version(exact(version)?).await.map(drop)
            }
            Write::Delete {
                path,
                version,
                czxid,
            } => {
                require_same_node(client, &path, &czxid).await?;
                client.delete(path).version(exact(version)?).await
            }
        };
        // After a conflict, too, the user needs to see the current state.
        self.listings.lock().await.clear();
        self.reads.clear().await;
        Ok(result?)
    }

    async fn read_page(
        &self,
        client: &Client,
        selection: &Selection,
        cost: &mut Cost,
    ) -> Result<Value, ApiError> {
        let listing = self.list(client, &selection.path, cost).await?;
        let filter = selection.filter.to_lowercase();
        let names = listing.names.iter();
        let matches: Vec<_> = names.filter(|name| contains(name, &filter)).collect();
        let pages = matches.len().div_ceil(PAGE_CHILDREN).max(1);
        let page = selection.page.min(pages - 1);
        let names = matches.chunks(PAGE_CHILDREN).nth(page).unwrap_or_default();
        cost.add_requests(names.len());
        let mut requests = Vec::new();
        for name in names {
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
            "total": listing.names.len(),
            "matches": matches.len(),
            "page": page,
            "pages": pages,
        }))
    }

    /// Returns the children of `path`, listing them only if they have changed.
    async fn list(
        &self,
        client: &Client,
        path: &str,
        cost: &mut Cost,
    ) -> Result<Arc<Listing>, ApiError> {
        cost.add_requests(2);
        let stat = client.exists(path).await?;
        let mut listings = self.listings.lock().await;
        let index = listings.iter().position(|listing| listing.path == path);
        let cached = index.and_then(|index| listings.remove(index));
        let is_usable = |listing: &Listing, stat: Stat| {
            listing.pzxid == stat.pzxid || Instant::now() < listing.keep_until
        };
        let listing = match (cached, stat) {
            (Some(listing), Some(stat)) if is_usable(&listing, stat) => listing,
            _ => {
                let mut children = client.get_children(path).await?;
                children.names.sort_unstable();
                cost.add_names(children.names.len());
                Arc::new(Listing {
                    path: path.to_owned(),
                    pzxid: children.stat.pzxid,
                    keep_until: Instant::now() + cost.pause() * RELIST_SLOWDOWN,
                    names: children.names,
                })
            }
        };
        listings.truncate(MAX_CACHED_LISTINGS - 1);
        listings.push_front(Arc::clone(&listing));
        Ok(listing)
    }
}

/// Fails if the node was deleted and created again, which resets its version.
///
/// ZooKeeper cannot make a write conditional on the czxid, so a short race remains.
async fn require_same_node(client: &Client, path: &str, czxid: &str) -> Result<(), ApiError> {
    let stat = client.exists(path).await?;
    if stat.is_none_or(|stat| stat.czxid.to_string() == czxid) {
        return Ok(());
    }
    let message = format!(
        "{path}: not changed, because another client has replaced the node; review its current \
         data and try again"
    );
    Err(ApiError::new(StatusCode::CONFLICT, message))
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
    cost.add_bytes(data.as_ref().map_or(0, |data| data.len()));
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

async fn search(scan: &mut Scan<'_>, text: &str) -> Result<Value, ApiError> {
    let (text, mut paths) = (text.to_lowercase(), Vec::new());
    while paths.len() <= MAX_SEARCH_RESULTS
        && let Some(listings) = scan.next_batch().await?
    {
        for listing in listings {
            let names = listing.names.iter().filter(|name| contains(name, &text));
            let names = names.take(MAX_SEARCH_RESULTS + 1);
            paths.extend(names.map(|name| child_path(&listing.path, name)));
            scan.descend(&listing, |_| true);
        }
    }
    let has_more = paths.len() > MAX_SEARCH_RESULTS;
    paths.truncate(MAX_SEARCH_RESULTS);
    paths.sort_unstable();
    Ok(json!({ "paths": paths, "has_more": has_more, "scan": coverage_json(&scan.coverage()) }))
}

fn contains(name: &str, lowercase: &str) -> bool {
    lowercase.is_empty() || name.to_lowercase().contains(lowercase)
}
