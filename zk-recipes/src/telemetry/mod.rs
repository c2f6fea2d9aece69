//! The recipes' spans and metrics, which are listed in `docs/operations/monitoring.md`.
//!
//! Waiting for a lock, holding it, leading and processing an item are each an [`Activity`]: a span,
//! a gauge of how many are in progress, and a histogram of how long they took and how they ended.

#[cfg(not(feature = "metrics"))]
mod disabled;
#[cfg(feature = "metrics")]
mod enabled;
#[cfg(feature = "jobs")]
pub(crate) mod jobs;
#[cfg(feature = "partitions")]
pub(crate) mod partitions;

use tracing::field::Empty;
use tracing::{Instrument as _, Span, info_span};
use zk_proto::{ZPath, Zxid};

use crate::fencing_token::FencingToken;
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
    pub(crate) fn leadership(path: ZPath<'_>, id: &str, token: FencingToken) -> Self {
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
    pub(crate) fn hold(self, token: Zxid) -> Activity {
        let (path, lock, token) = (self.path, self.kind, FencingToken::new(token));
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
