//! Deletes containers that have lost their last child, and nodes whose time to live is over, some each minute.
//!
//! Every deletion is checked again when it is prepared, so a node that has got a child meanwhile stays.

use std::time::Duration;

use zk_proto::EphemeralOwner;

use super::{EngineConfig, Prep, Timestamp};
use crate::time::Time;
use crate::tree::DataTree;

/// A sweep that is later than this does not make up for it: whoever slept for an hour does not delete an hour's worth at
/// once.
const MAX_LAG: Duration = Duration::from_secs(1);

/// Where the sweep stands.
#[derive(Debug)]
pub(crate) struct Sweep {
    scan_interval: Duration,
    delete_interval: Duration,
    /// When to begin at the first node again.
    next_scan: Time,
    /// While it looks at nodes, in order of path: the one it looked at last.
    cursor: Option<String>,
    /// When to delete the next node.
    next_delete: Time,
    /// The next node is to be deleted, and its time has not come.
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
            // Not at once, though a server that is restarted more often never looks: as in Java, who keeps a node alive by
            // setting it must have had the time to come back.
            next_scan: now + scan_interval,
            cursor: None,
            next_delete: now,
            is_throttled: false,
        }
    }

    /// When time has something to do with it.
    pub(crate) fn next_deadline(&self) -> Time {
        if self.is_throttled {
            self.next_delete.min(self.next_scan)
        } else {
            self.next_scan
        }
    }

    /// Moves time on: begins to look when it is time, or goes on with a node that waited.
    pub(crate) fn tick(&mut self, now: Time) {
        if now >= self.next_scan {
            self.next_scan = now + self.scan_interval;
            if self.cursor.is_none() {
                self.cursor = Some(String::new());
                // The pause after the last deletion goes on: a new look would shorten it.
                self.next_delete = self.next_delete.max(now);
            }
        }
        if now.since(self.next_delete) > MAX_LAG {
            self.next_delete = now;
        }
        self.is_throttled &= now < self.next_delete;
    }

    /// Whether there are nodes to be looked at now.
    pub(crate) fn is_scanning(&self) -> bool {
        self.cursor.is_some() && !self.is_throttled
    }
}

/// What a step of the sweep did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SweepOutcome {
    /// There is no node to be looked at for now.
    Idle,
    /// The next node stays.
    Kept,
    /// It goes, if it is still empty.
    Deleted,
}

impl Prep {
    /// Looks at the next node, and deletes it if nothing keeps it.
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

    /// Whether a node has nothing to keep it (client-protocol, 13).
    fn should_delete(&self, tree: &DataTree, path: &str, wall_ms: i64) -> bool {
        let Some(id) = tree.find(path) else {
            return false;
        };
        let node = tree.node(id);
        let owner = tree.owner(id);
        if node.child_count() > 0 || !is_sweepable(owner) {
            return false;
        }
        let unchanged_ms = wall_ms.saturating_sub(node.stat.mtime);
        match owner {
            EphemeralOwner::Ttl(ttl) => unchanged_ms > ttl,
            // One that never had a child stays, unless told otherwise.
            _ if node.stat.cversion > 0 => true,
            _ => {
                let max = i64::try_from(self.config.container_max_never_used.as_millis())
                    .unwrap_or(i64::MAX);
                max > 0 && unchanged_ms > max
            }
        }
    }
}

/// What a stored owner makes of a node, for the sweep.
fn is_sweepable(owner: EphemeralOwner) -> bool {
    matches!(owner, EphemeralOwner::Container | EphemeralOwner::Ttl(_))
}
