//! Helpers for the cache tests.

use zk_client::Client;
use zk_recipes::cache::CuratorCache;

use super::ok;

/// Starts a cache and waits until it has loaded.
pub async fn live_cache(client: &Client, root: &str) -> CuratorCache {
    let cache = CuratorCache::start(client, root).unwrap();
    ok(cache.wait_live()).await;
    cache
}
