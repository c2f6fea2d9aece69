//! Detects that a partition's task keeps failing.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::job::{panic_message, shorten};
use crate::sync::Mutex;

/// A partition is failing after this many failures in a row.
const MIN_FAILURES: u32 = 3;
/// They must also span this long, so that a brief outage of a database moves nothing. A task must
/// run at least as long to count as recovered.
const MIN_STREAK: Duration = Duration::from_secs(10);
/// A task that runs for this long ends the streak.
const HEALTHY_AFTER: Duration = Duration::from_secs(300);
/// A task counts as recovered once it has run this many times as long as the last one that failed.
/// That time is kept between [`MIN_STREAK`] and [`HEALTHY_AFTER`].
const RECOVERY_FACTOR: u32 = 2;
const MAX_MESSAGE_CHARS: usize = 200;

/// The failing partitions of a member, with their errors.
pub(super) type Failing = watch::Sender<BTreeMap<String, String>>;

/// The failures of one partition since it was assigned to this member.
#[derive(Debug)]
pub(super) struct Health {
    pub(super) name: String,
    failing: Failing,
    min_streak: Duration,
    streak: Mutex<Option<Streak>>,
}

#[derive(Clone, Copy, Debug)]
struct Streak {
    failures: u32,
    started: Instant,
    last_task: Duration,
}

impl Health {
    pub(super) fn new(name: String, failing: Failing, has_failed_before: bool) -> Self {
        Self {
            name,
            failing,
            min_streak: if has_failed_before {
                Duration::ZERO
            } else {
                MIN_STREAK
            },
            streak: Mutex::default(),
        }
    }

    /// Runs `task`, and records an error or panic that comes before its `cancellation`.
    pub(super) async fn observe(
        &self,
        task: impl Future<Output = Result<(), String>>,
        cancellation: &CancellationToken,
    ) -> Result<(), String> {
        let mut task = pin!(task);
        let started = Instant::now();
        let mut task = std::future::poll_fn(|cx| {
            let poll = catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx)));
            match &poll {
                Ok(Poll::Pending | Poll::Ready(Ok(()))) => {}
                _ if cancellation.is_cancelled() => {}
                Ok(Poll::Ready(Err(message))) => self.record(message, started.elapsed()),
                Err(panic) => self.record(panic_message(&**panic), started.elapsed()),
            }
            poll.unwrap_or_else(|panic| resume_unwind(panic))
        });
        let streak = *self.streak.lock();
        if let Some(streak) = streak {
            let recovery = (streak.last_task * RECOVERY_FACTOR).clamp(MIN_STREAK, HEALTHY_AFTER);
            match timeout(recovery, &mut task).await {
                Ok(result) => return result,
                Err(_) => self.clear(),
            }
        }
        task.await
    }

    fn record(&self, message: &str, last_task: Duration) {
        let mut streak = self.streak.lock();
        let earlier = streak.filter(|_| last_task < HEALTHY_AFTER);
        let streak = streak.insert(Streak {
            failures: earlier.map_or(1, |earlier| earlier.failures.saturating_add(1)),
            started: earlier.map_or_else(Instant::now, |earlier| earlier.started),
            last_task,
        });
        if streak.failures >= MIN_FAILURES && streak.started.elapsed() >= self.min_streak {
            let name = self.name.clone();
            let message = shorten(message, MAX_MESSAGE_CHARS);
            // A new message alone is not worth a write.
            self.failing
                .send_if_modified(|failing| failing.insert(name, message).is_none());
        }
    }

    fn clear(&self) {
        self.failing
            .send_if_modified(|failing| failing.remove(&self.name).is_some());
    }
}

impl Drop for Health {
    fn drop(&mut self) {
        self.clear();
    }
}
