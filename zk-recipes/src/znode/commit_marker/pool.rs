//! The markers that a client keeps between transactions.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use zk_client::__private::ClientExt as _;
use zk_proto::{SessionId, ZPath};

use super::marker::Marker;
use crate::sync::Mutex;

/// The number of idle markers that a client keeps indefinitely.
const MAX_IDLE_MARKERS: usize = 128;
/// How long further ones are kept, so that a burst does not create and delete one for each
/// transaction.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct IdleMarker {
    marker: Marker,
    /// The id of the handle that used the marker last, and that removes it on drop.
    last_user: u64,
    since: Instant,
}

#[derive(Debug, Default)]
struct Idle {
    /// Least recently used first.
    markers: VecDeque<IdleMarker>,
    /// Whether a task is deleting the markers beyond [`MAX_IDLE_MARKERS`].
    is_trimming: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pool {
    idle: Mutex<Idle>,
    last_id: AtomicU64,
}

impl Pool {
    /// Returns a number that is unique within the client.
    pub(super) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Removes and returns the most recently used marker of `session` under `server_parent`.
    pub(super) fn take(&self, server_parent: ZPath<'_>, session: SessionId) -> Option<Marker> {
        let markers = &mut self.idle.lock().markers;
        let is_usable = |IdleMarker { marker, .. }: &IdleMarker| {
            marker.session == session && marker.is_under(server_parent)
        };
        if let Some(index) = markers.iter().rposition(is_usable) {
            return markers.remove(index).map(|idle| idle.marker);
        }
        // The caller creates a marker, so bursts on several paths would otherwise add up.
        if markers.len() > MAX_IDLE_MARKERS {
            markers.pop_front();
        }
        None
    }

    /// Keeps `marker` for another transaction if it is reusable, and deletes it otherwise.
    pub(super) fn put(self: &Arc<Self>, marker: Marker, last_user: u64) {
        if !marker.state.is_reusable() {
            return;
        }
        let mut idle = self.idle.lock();
        if idle.markers.len() >= MAX_IDLE_MARKERS && !idle.is_trimming {
            idle.is_trimming = true;
            marker.client.runtime().spawn(trim(Arc::downgrade(self)));
        }
        idle.markers.push_back(IdleMarker {
            marker,
            last_user,
            since: Instant::now(),
        });
    }

    /// Deletes the idle markers under `server_parent`.
    pub(super) fn remove_under(&self, server_parent: ZPath<'_>) {
        let markers = &mut self.idle.lock().markers;
        markers.retain(|idle| !idle.marker.is_under(server_parent));
    }

    /// Deletes the idle markers that the handle with the id `user` used last.
    pub(super) fn remove_used_by(&self, user: u64) {
        let markers = &mut self.idle.lock().markers;
        markers.retain(|idle| idle.last_user != user);
    }
}

/// Deletes surplus markers as they time out, until there are none.
async fn trim(pool: Weak<Pool>) {
    loop {
        tokio::time::sleep(SURPLUS_TIMEOUT).await;
        let Some(pool) = pool.upgrade() else {
            return;
        };
        let mut idle = pool.idle.lock();
        let surplus = idle.markers.len().saturating_sub(MAX_IDLE_MARKERS);
        let has_timed_out = |idle: &IdleMarker| idle.since.elapsed() >= SURPLUS_TIMEOUT;
        let timed_out = idle.markers.partition_point(has_timed_out);
        idle.markers.drain(..surplus.min(timed_out));
        if surplus <= timed_out {
            idle.is_trimming = false;
            return;
        }
    }
}
