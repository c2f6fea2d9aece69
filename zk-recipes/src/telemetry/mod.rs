//! The recipes' spans and metrics, which are listed in `docs/operations/monitoring.md`.
//!
//! Waiting for a lock, holding it, leading and processing an item are each an [`Activity`]: a span,
//! a gauge of how many are in progress, and a histogram of how long they took and how they ended.

#[cfg(feature = "jobs")]
pub(crate) mod jobs;
#[cfg(feature = "partitions")]
pub(crate) mod partitions;

use tracing::field::Empty;
use tracing::{Instrument as _, Span, info_span};
use zk_proto::ZPath;

#[cfg(not(feature = "metrics"))]
use disabled::Timer;
#[cfg(not(feature = "metrics"))]
pub(crate) use disabled::{count_dead_letter, count_delivery};
#[cfg(feature = "metrics")]
use enabled::Timer;
#[cfg(feature = "metrics")]
pub(crate) use enabled::{count_dead_letter, count_delivery};

/// The name of the parent of a partitioner's locks. They share a label, like the keys of a mutex.
pub(crate) const PARTITION_LOCKS: &str = "partition-locks";

/// A contribution to a gauge, which is withdrawn on drop. Several recipes can share a series.
#[cfg(any(feature = "jobs", feature = "partitions"))]
#[derive(Debug)]
pub(crate) struct Level(#[cfg(feature = "metrics")] (metrics::Gauge, f64));

#[cfg(any(feature = "jobs", feature = "partitions"))]
impl Level {
    #[cfg(feature = "metrics")]
    pub(crate) fn set(&mut self, value: u64) {
        let (gauge, current) = &mut self.0;
        gauge.increment(value as f64 - std::mem::replace(current, value as f64));
    }

    #[cfg(not(feature = "metrics"))]
    pub(crate) fn set(&mut self, _value: u64) {}
}

#[cfg(any(feature = "jobs", feature = "partitions"))]
impl Drop for Level {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Something that is in progress until it is finished or dropped.
#[derive(Debug)]
pub(crate) struct Activity {
    span: Span,
    timer: Timer,
    /// The result to report on drop.
    result: &'static str,
}

impl Activity {
    /// Starts a term of leadership in the election at `path`.
    pub(crate) fn leadership(path: ZPath<'_>, id: &str, token: u64) -> Self {
        let parent = path.parent();
        let partitions = parent.filter(|parent| parent.name() == Some(PARTITION_LOCKS));
        Self {
            span: info_span!("zk_leadership", %path, id, %token, result = Empty),
            timer: Timer::leadership(partitions.unwrap_or(path)),
            result: "closed",
        }
    }

    /// Starts the processing of an item that a consumer of the queue at `path` has received.
    pub(crate) fn delivery(path: ZPath<'_>, node: &str, attempt: u32) -> Self {
        count_delivery(path, attempt);
        Self {
            span: info_span!("zk_queue_delivery", %path, node, attempt, result = Empty),
            timer: Timer::delivery(path),
            result: "dropped",
        }
    }

    pub(crate) fn span(&self) -> Span {
        self.span.clone()
    }

    /// Sets the result to report when the activity is dropped.
    pub(crate) fn set_result(&mut self, result: &'static str) {
        self.result = result;
    }

    pub(crate) fn finish(mut self, result: &'static str) {
        self.set_result(result);
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.span.record("result", self.result);
        self.timer.stop(self.result);
    }
}

/// The identity of a lock in spans and metrics.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockInfo<'a> {
    /// The value of the `lock` label.
    pub(crate) kind: &'static str,
    pub(crate) path: ZPath<'a>,
    /// Whether the last component of the path is a key, which must not become part of a label.
    pub(crate) is_keyed: bool,
}

impl LockInfo<'_> {
    /// Runs `wait`, which returns `None` if it times out.
    pub(crate) async fn wait<T, E>(
        self,
        wait: impl Future<Output = Result<Option<T>, E>> + Unpin,
    ) -> Result<Option<T>, E> {
        let activity = Activity {
            span: info_span!("zk_lock_wait", path = %self.path, lock = self.kind, result = Empty),
            timer: Timer::lock_wait(self.label_path(), self.kind),
            result: "canceled",
        };
        let result = wait.instrument(activity.span()).await;
        activity.finish(match result {
            Ok(Some(_)) => "acquired",
            Ok(None) => "timed_out",
            Err(_) => "failed",
        });
        result
    }

    /// Starts a hold of this lock.
    pub(crate) fn hold(self, token: u64) -> Activity {
        let path = self.path;
        let lock = self.kind;
        Activity {
            span: info_span!("zk_lock_hold", %path, lock, %token, result = Empty),
            timer: Timer::lock_hold(self.label_path(), lock),
            result: "released",
        }
    }

    fn label_path(&self) -> ZPath<'_> {
        let parent = self.path.parent().filter(|_| self.is_keyed);
        parent.unwrap_or(self.path)
    }
}

/// Records the recipes' metrics through the `metrics` crate.
#[cfg(feature = "metrics")]
mod enabled {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use metrics::{
        Gauge, Label, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge,
        histogram,
    };
    use tokio::time::Instant;
    use zk_proto::ZPath;

    use crate::sync::Mutex;

    const LOCK_WAITERS: &str = "zk_recipes_lock_waiters";
    const LOCK_WAIT: &str = "zk_recipes_lock_wait_seconds";
    const LOCKS_HELD: &str = "zk_recipes_locks_held";
    const LOCK_HOLD: &str = "zk_recipes_lock_hold_seconds";
    const LEADER: &str = "zk_recipes_leader";
    const TERMS: &str = "zk_recipes_leader_terms_total";
    const TERM: &str = "zk_recipes_leader_term_seconds";
    const DELIVERIES: &str = "zk_recipes_queue_deliveries_total";
    const IN_PROGRESS: &str = "zk_recipes_queue_items_in_progress";
    const PROCESSING: &str = "zk_recipes_queue_processing_seconds";
    const DEAD_LETTERS: &str = "zk_recipes_queue_dead_letters_total";

    /// How many paths of each recipe family get their own label. Recorders keep a series forever,
    /// and an application may create a recipe for every user or order.
    const MAX_PATH_LABELS: usize = 100;

    static LOCK_PATHS: PathLabels = PathLabels::new(|| {
        describe_gauge!(
            LOCK_WAITERS,
            Unit::Count,
            "Calls that are waiting for a lock"
        );
        describe_histogram!(LOCK_WAIT, Unit::Seconds, "Time spent waiting for a lock");
        describe_gauge!(LOCKS_HELD, Unit::Count, "Locks and leases that are held");
        describe_histogram!(LOCK_HOLD, Unit::Seconds, "Time for which a lock was held");
    });
    static ELECTION_PATHS: PathLabels = PathLabels::new(|| {
        describe_gauge!(LEADER, Unit::Count, "Whether this process is the leader");
        describe_counter!(
            TERMS,
            Unit::Count,
            "Times that this process became the leader"
        );
        describe_histogram!(TERM, Unit::Seconds, "Duration of a term of leadership");
    });
    static QUEUE_PATHS: PathLabels = PathLabels::new(|| {
        describe_counter!(
            DELIVERIES,
            Unit::Count,
            "Items delivered to the application"
        );
        describe_gauge!(
            IN_PROGRESS,
            Unit::Count,
            "Delivered items that are not finished"
        );
        describe_histogram!(PROCESSING, Unit::Seconds, "Time spent processing an item");
        describe_counter!(
            DEAD_LETTERS,
            Unit::Count,
            "Items moved to the dead-letter path"
        );
    });

    /// The paths used as labels by a recipe family.
    pub(super) struct PathLabels {
        paths: Mutex<BTreeSet<Arc<str>>>,
        /// Describes the family's metrics. This is too slow to repeat for every value.
        describe: fn(),
    }

    impl PathLabels {
        pub(super) const fn new(describe: fn()) -> Self {
            Self {
                paths: Mutex::new(BTreeSet::new()),
                describe,
            }
        }

        pub(super) fn label(&self, path: ZPath<'_>) -> Label {
            let mut paths = self.paths.lock();
            if let Some(known) = paths.get(path.as_str()) {
                return Label::new("path", Arc::clone(known));
            }
            if paths.len() == MAX_PATH_LABELS {
                return Label::new("path", "other");
            }
            let path = Arc::<str>::from(path.as_str());
            paths.insert(Arc::clone(&path));
            drop(paths);
            (self.describe)();
            Label::new("path", path)
        }
    }

    /// Counts an activity in a gauge while it is in progress, and then records its duration.
    #[derive(Debug)]
    pub(super) struct Timer {
        in_progress: Gauge,
        histogram: &'static str,
        labels: Vec<Label>,
        started_at: Instant,
    }

    impl Timer {
        pub(super) fn lock_wait(path: ZPath<'_>, kind: &'static str) -> Self {
            let labels = vec![LOCK_PATHS.label(path), Label::new("lock", kind)];
            Self::start(LOCK_WAITERS, LOCK_WAIT, labels)
        }

        pub(super) fn lock_hold(path: ZPath<'_>, kind: &'static str) -> Self {
            let labels = vec![LOCK_PATHS.label(path), Label::new("lock", kind)];
            Self::start(LOCKS_HELD, LOCK_HOLD, labels)
        }

        pub(super) fn leadership(path: ZPath<'_>) -> Self {
            let labels = vec![ELECTION_PATHS.label(path)];
            counter!(TERMS, labels.clone()).increment(1);
            Self::start(LEADER, TERM, labels)
        }

        pub(super) fn delivery(path: ZPath<'_>) -> Self {
            Self::start(IN_PROGRESS, PROCESSING, vec![QUEUE_PATHS.label(path)])
        }

        pub(super) fn start(
            gauge: &'static str,
            histogram: &'static str,
            labels: Vec<Label>,
        ) -> Self {
            let in_progress = gauge!(gauge, labels.clone());
            in_progress.increment(1);
            Self {
                in_progress,
                histogram,
                labels,
                started_at: Instant::now(),
            }
        }

        /// Must be called exactly once.
        pub(super) fn stop(&mut self, result: &'static str) {
            self.in_progress.decrement(1);
            let mut labels = std::mem::take(&mut self.labels);
            labels.push(Label::new("result", result));
            histogram!(self.histogram, labels).record(self.started_at.elapsed());
        }
    }

    pub(crate) fn count_delivery(path: ZPath<'_>, attempt: u32) {
        let redelivered = Label::new("redelivered", if attempt > 1 { "true" } else { "false" });
        counter!(DELIVERIES, vec![QUEUE_PATHS.label(path), redelivered]).increment(1);
    }

    pub(crate) fn count_dead_letter(path: ZPath<'_>) {
        counter!(DEAD_LETTERS, vec![QUEUE_PATHS.label(path)]).increment(1);
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn paths_beyond_the_limit_share_one_label() {
            let labels = PathLabels::new(|| {});
            let label = |n: usize| labels.label(ZPath::new(&format!("/{n}")).unwrap());
            let values: BTreeSet<_> = (0..1000).map(|n| label(n).value().to_owned()).collect();
            assert_eq!(values.len(), MAX_PATH_LABELS + 1);
            assert_eq!((label(0).value(), label(999).value()), ("/0", "other"));
        }
    }
}

/// Empty replacements for the metrics, used without the `metrics` feature.
#[cfg(not(feature = "metrics"))]
mod disabled {
    use zk_proto::ZPath;

    #[derive(Debug)]
    pub(super) struct Timer;

    impl Timer {
        pub(super) fn lock_wait(_path: ZPath<'_>, _kind: &'static str) -> Self {
            Self
        }

        pub(super) fn lock_hold(_path: ZPath<'_>, _kind: &'static str) -> Self {
            Self
        }

        pub(super) fn leadership(_path: ZPath<'_>) -> Self {
            Self
        }

        pub(super) fn delivery(_path: ZPath<'_>) -> Self {
            Self
        }

        pub(super) fn stop(&mut self, _result: &'static str) {}
    }

    pub(crate) fn count_delivery(_path: ZPath<'_>, _attempt: u32) {}

    pub(crate) fn count_dead_letter(_path: ZPath<'_>) {}
}
