//! The periodic, rate-limited sweep that deletes empty containers and expired TTL nodes.
//!
//! Each deletion is checked again when it is prepared, so a node that has gained a child in the
//! meantime is kept.

use std::time::Duration;

use zk_proto::EphemeralOwner;

use super::{EngineConfig, Prep, Timestamp};
use crate::state::Time;
use crate::state::tree::DataTree;

/// The maximum backlog that the rate limiter can accumulate when deletions fall behind schedule.
///
/// Without this limit, a server that was suspended for an hour would delete an hour's worth of
/// nodes at once.
const MAX_LAG: Duration = Duration::from_secs(1);

/// The state of the periodic scan for expired container and TTL nodes.
#[derive(Debug)]
pub(crate) struct Sweep {
    scan_interval: Duration,
    delete_interval: Duration,
    /// The time at which the next scan starts.
    next_scan: Time,
    /// The last path visited by the current scan, or `None` between scans. Scans run in path order.
    cursor: Option<String>,
    /// The earliest time at which the rate limit allows another node to be deleted.
    next_delete: Time,
    /// Whether the scan is paused until `next_delete` because of the rate limit.
    is_throttled: bool,
}

impl Sweep {
    pub(crate) fn new(config: &EngineConfig, now: Time) -> Self {
        let scan_interval = config
            .container_check_interval
            .max(Duration::from_millis(1));
        let per_minute = config.container_max_per_minute.max(1);
        Self {
            scan_interval,
            delete_interval: Duration::from_secs(60) / per_minute,
            // As in Apache ZooKeeper, wait one interval before the first scan. This gives clients
            // time to reconnect and refresh their TTL nodes. As a result, a server that never stays
            // up for a full interval never deletes these nodes.
            next_scan: now + scan_interval,
            cursor: None,
            next_delete: now,
            is_throttled: false,
        }
    }

    /// Returns the time at which [`tick`](Self::tick) should next be called.
    pub(crate) fn next_deadline(&self) -> Time {
        if self.is_throttled {
            self.next_delete.min(self.next_scan)
        } else {
            self.next_scan
        }
    }

    /// Starts a scan if one is due, and resumes a throttled scan once its delay has elapsed.
    pub(crate) fn tick(&mut self, now: Time) {
        if now >= self.next_scan {
            self.next_scan = now + self.scan_interval;
            if self.cursor.is_none() {
                self.cursor = Some(String::new());
                // Starting a new scan must not shorten the delay after the last deletion.
                self.next_delete = self.next_delete.max(now);
            }
        }
        if now.since(self.next_delete) > MAX_LAG {
            self.next_delete = now;
        }
        self.is_throttled &= now < self.next_delete;
    }

    /// Returns whether a scan is in progress and not throttled.
    pub(crate) fn is_scanning(&self) -> bool {
        self.cursor.is_some() && !self.is_throttled
    }
}

/// The result of examining the next container or TTL node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SweepOutcome {
    /// No node can be examined right now.
    Idle,
    /// The node was examined and kept.
    Kept,
    /// The node is eligible for deletion, and will be deleted if it is still empty.
    Deleted,
}

impl Prep {
    /// Examines the next container or TTL node and proposes its deletion if it is eligible.
    pub(crate) fn sweep_next(&mut self, tree: &DataTree, at: Timestamp) -> SweepOutcome {
        if !self.sweep.is_scanning() || !self.has_internal_capacity() {
            return SweepOutcome::Idle;
        }
        let Some(last) = &mut self.sweep.cursor else {
            return SweepOutcome::Idle;
        };
        self.work.add(1, 0);
        let Some(path) = tree.next_sweepable(last) else {
            self.sweep.cursor = None;
            return SweepOutcome::Idle;
        };
        let path = path.to_owned();
        let should_delete = self.should_delete(tree, &path, at.wall_ms);
        if should_delete {
            if at.now < self.sweep.next_delete {
                self.sweep.is_throttled = true;
                return SweepOutcome::Idle;
            }
            self.sweep.next_delete = self.sweep.next_delete + self.sweep.delete_interval;
            self.prepare_delete_container(tree, &path, at);
        }
        self.sweep.cursor = Some(path);
        if should_delete {
            SweepOutcome::Deleted
        } else {
            SweepOutcome::Kept
        }
    }

    /// Returns whether a node is eligible for deletion (client-protocol, 13).
    fn should_delete(&self, tree: &DataTree, path: &str, wall_ms: i64) -> bool {
        let Some(id) = tree.find(path) else {
            return false;
        };
        let node = tree.node(id);
        if node.child_count() > 0 {
            return false;
        }
        let unchanged_ms = wall_ms.saturating_sub(node.stat.mtime);
        match tree.owner(id) {
            EphemeralOwner::None | EphemeralOwner::Session(_) => false,
            EphemeralOwner::Ttl(ttl) => unchanged_ms > ttl,
            // A container that never had a child is kept unless `container_max_never_used` is set.
            _ if node.stat.cversion > 0 => true,
            _ => {
                let max = i64::try_from(self.config.container_max_never_used.as_millis())
                    .unwrap_or(i64::MAX);
                max > 0 && unchanged_ms > max
            }
        }
    }
}
