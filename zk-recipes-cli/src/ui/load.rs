//! Limits on the load that the console puts on the ensemble, however many tabs are open.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::error::ApiError;
use crate::inspect::Usage;
use crate::inspect::scan::{Listing, Names};

/// The time after which a report or a cached reply is read again.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The average time per request in one activity, such as scanning or browsing.
const TIME_PER_REQUEST: Duration = Duration::from_millis(4);
/// The amounts of reply content that count as one more request.
const NAMES_PER_REQUEST: usize = 200;
const LISTINGS_PER_REQUEST: usize = 20;
const BYTES_PER_REQUEST: usize = 8 << 10;
/// How much unused time an activity can save up for a burst.
const MAX_BURST: Duration = Duration::from_secs(2);
const MAX_CACHED_REPLIES: usize = 32;

/// The work that some reads caused, in requests.
#[derive(Debug, Default)]
pub(super) struct Cost(usize);

impl Cost {
    pub(super) fn add_requests(&mut self, requests: usize) {
        self.0 += requests;
    }

    pub(super) fn add_names(&mut self, names: &Names) {
        self.0 += (names.count() / NAMES_PER_REQUEST).max(names.bytes() / BYTES_PER_REQUEST);
    }

    pub(super) fn add_bytes(&mut self, bytes: usize) {
        self.0 += bytes / BYTES_PER_REQUEST;
    }

    pub(super) fn add_usage(&mut self, usage: Usage) {
        self.add_requests(usage.requests);
        self.add_bytes(usage.bytes);
    }

    /// Adds one step of a scan.
    pub(super) fn add_batch(&mut self, listings: &[Listing]) {
        self.0 += 1 + listings.len() / LISTINGS_PER_REQUEST;
        self.add_bytes(listings.iter().map(|listing| listing.path.len()).sum());
        for listing in listings {
            self.add_names(&listing.names);
        }
    }

    /// Returns how long to pause so that the average rate stays within the limit.
    pub(super) fn pause(&self) -> Duration {
        TIME_PER_REQUEST.saturating_mul(u32::try_from(self.0).unwrap_or(u32::MAX))
    }
}

/// A report that one task refreshes for as long as any tab requests it.
#[derive(Default)]
pub(super) struct Feed {
    demand: Notify,
    latest: watch::Sender<Option<(Instant, Bytes)>>,
}

impl Feed {
    /// Requests a refresh, and returns the latest report with its age in `age_ms`, as two pieces
    /// of JSON text. All tabs share the second piece.
    ///
    /// Waits briefly if the report is outdated. Returns `null` if there is no report yet.
    pub(super) async fn get(&self) -> [Bytes; 2] {
        self.demand.notify_one();
        let mut reports = self.latest.subscribe();
        let is_recent = |report: &Option<(Instant, Bytes)>| {
            (report.as_ref()).is_some_and(|(time, _)| time.elapsed() < 2 * REFRESH_INTERVAL)
        };
        // After a timeout, the age shows that the report is outdated.
        drop(timeout(REFRESH_INTERVAL / 2, reports.wait_for(is_recent)).await);
        let latest = self.latest.borrow().clone();
        latest.map_or(
            [Bytes::from_static(b"null"), Bytes::new()],
            |(time, report)| {
                let age = format!("{{\"age_ms\":{},", millis(time.elapsed()));
                [age.into(), report.slice(1..)]
            },
        )
    }

    /// Waits until a tab has requested the report.
    pub(super) async fn wait_for_demand(&self) {
        self.demand.notified().await;
    }

    /// Replaces the report, which must be a nonempty JSON object. Its age counts from `read_at`,
    /// when its first part was read.
    pub(super) fn publish(&self, read_at: Instant, report: &impl Serialize) {
        let report = serde_json::to_vec(report).expect("a report has only string keys");
        self.latest.send_replace(Some((read_at, report.into())));
    }
}

/// JSON text, which tabs share without copying it.
pub(super) type Reply = Result<Bytes, ApiError>;

/// A cache of recent replies that runs one read at a time, at a limited rate.
pub(super) struct PacedCache<K> {
    state: Mutex<CacheState<K>>,
    is_invalid: AtomicBool,
}

struct CacheState<K> {
    replies: VecDeque<(K, Instant, Reply)>,
    next_read: Instant,
}

impl<K> Default for PacedCache<K> {
    fn default() -> Self {
        Self {
            state: Mutex::new(CacheState {
                replies: VecDeque::new(),
                next_read: Instant::now(),
            }),
            is_invalid: AtomicBool::new(false),
        }
    }
}

impl<K: PartialEq> PacedCache<K> {
    /// Returns a recent reply for `key`, or else awaits `read`.
    pub(super) async fn get(
        &self,
        key: K,
        read: impl Future<Output = (Result<Value, ApiError>, Cost)>,
    ) -> Reply {
        let mut state = self.state.lock().await;
        if self.is_invalid.swap(false, Ordering::Relaxed) {
            state.replies.clear();
        }
        (state.replies).retain(|(_, time, _)| time.elapsed() < REFRESH_INTERVAL);
        if let Some((_, _, reply)) = state.replies.iter().find(|(cached, ..)| *cached == key) {
            return reply.clone();
        }
        sleep_until(state.next_read).await;
        let (reply, mut cost) = read.await;
        let reply = reply.map(|value| Bytes::from(value.to_string()));
        // Pacing by size also limits the size of the cache.
        cost.add_bytes(reply.as_ref().map_or(0, Bytes::len));
        let now = Instant::now();
        let earliest = now.checked_sub(MAX_BURST).unwrap_or(now);
        state.next_read = state.next_read.max(earliest) + cost.pause();
        state.replies.truncate(MAX_CACHED_REPLIES - 1);
        state.replies.push_front((key, now, reply.clone()));
        reply
    }

    /// Forgets the replies, including one that is still being read, without waiting for it.
    pub(super) fn invalidate(&self) {
        self.is_invalid.store(true, Ordering::Relaxed);
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tabs_share_reads_and_distinct_reads_are_paced() {
        let (cache, start) = (PacedCache::default(), Instant::now());
        let get = |key: u32, tab: u32| cache.get(key, async move { (Ok(tab.into()), Cost(250)) });
        for reply in join_all((0..50).map(|tab| get(0, tab))).await {
            assert_eq!(reply.unwrap(), "0");
        }
        join_all((1..=10).map(|key| get(key, 0))).await;
        assert_eq!(start.elapsed().as_secs(), 10);
        assert_eq!(get(0, 7).await.unwrap(), "7");
    }

    #[tokio::test(start_paused = true)]
    async fn reply_that_a_write_overtook_is_not_reused() {
        let cache = PacedCache::default();
        let overtaken = async {
            cache.invalidate();
            (Ok(1.into()), Cost(1))
        };
        assert_eq!(cache.get((), overtaken).await.unwrap(), "1");
        let next = async { (Ok(2.into()), Cost(1)) };
        assert_eq!(cache.get((), next).await.unwrap(), "2");
    }

    #[tokio::test(start_paused = true)]
    async fn many_requests_demand_one_refresh() {
        let feed = Feed::default();
        assert!(feed.wait_for_demand().now_or_never().is_none());
        join_all((0..50).map(|_| feed.get())).await;
        assert!(feed.wait_for_demand().now_or_never().is_some());
        assert!(feed.wait_for_demand().now_or_never().is_none());
    }
}
