//! Keeps time for sessions whose task does not: its thread is blocked, or nobody drives its runtime any more.
//!
//! A task that does not run can neither answer nor say that its session is over; callers on other threads would wait for it
//! without end, and they may have no clock of their own. So one thread of the process looks at every client, a few times
//! within the [patience](crate::ClientBuilder::connection_timeout) of its requests, and sleeps in between. It ends waits, and
//! says what the clock says; it must not know sessions or sockets.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::publisher::Publisher;
use super::request_queue::QueueMonitor;

/// How many looks there are within the patience of a client, or more.
const CHECKS_PER_TIMEOUT: u32 = 8;
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A busy machine may keep a task from running for a while.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A client to look after.
struct WatchedClient {
    queue: QueueMonitor,
    publisher: Weak<Publisher>,
    timeout: Duration,
    /// For how long the task should have run and has not, as far as anybody has looked.
    stalled_for: Option<Duration>,
    last_check: Instant,
    next_check: Instant,
}

/// Looks after a client from now on, until its task has ended.
pub(crate) fn register(queue: QueueMonitor, publisher: &Arc<Publisher>, timeout: Duration) {
    static WATCHDOG: OnceLock<Option<mpsc::Sender<WatchedClient>>> = OnceLock::new();
    let watchdog = WATCHDOG.get_or_init(|| {
        let (sender, receiver) = mpsc::channel();
        let thread = thread::Builder::new().name("zk-client-time".to_owned());
        match thread.spawn(move || run(&receiver)) {
            Ok(_) => Some(sender),
            Err(error) => {
                tracing::warn!(%error, "no thread to look after clients whose runtime stands still");
                None
            }
        }
    });
    let now = Instant::now();
    let client = WatchedClient {
        queue,
        publisher: Arc::downgrade(publisher),
        timeout: timeout.max(MIN_STALL_TIMEOUT),
        stalled_for: None,
        last_check: now,
        next_check: now,
    };
    if let Some(watchdog) = watchdog {
        // The thread takes them as long as the process lives.
        let _ = watchdog.send(client);
    }
}

fn run(registrations: &mpsc::Receiver<WatchedClient>) {
    let mut clients: Vec<WatchedClient> = Vec::new();
    loop {
        let now = Instant::now();
        clients.retain_mut(|client| now < client.next_check || client.check(now).is_some());
        let next_check = clients.iter().map(|client| client.next_check).min();
        let received = match next_check {
            None => registrations.recv().map_err(RecvTimeoutError::from),
            Some(next_check) => {
                registrations.recv_timeout(next_check.saturating_duration_since(now))
            }
        };
        match received {
            Ok(client) => clients.push(client),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

impl WatchedClient {
    /// `None` once there is nobody to look after.
    fn check(&mut self, now: Instant) -> Option<()> {
        let publisher = self.publisher.upgrade()?;
        let liveness = &publisher.liveness;
        publisher.publish_expiry_if_due();
        let overdue = liveness.is_overdue() || self.queue.is_overdue()?;
        if self.stall_timed_out(now, overdue) {
            let reason = format!(
                "the client's own runtime has not run for {:?}: its thread is blocked, or nothing drives it any more",
                self.timeout
            );
            tracing::warn!(reason, "requests have waited long enough");
            // What was submitted before this moment must not be sent after it.
            liveness.record_loss();
            self.queue.fail_waiters(&reason.into());
            liveness.stalled().notify_waiters();
        }
        let check_interval = self.check_interval();
        // What is past and was not told, because the client is being closed, needs no look of its own.
        let expires_in = liveness
            .expires_in()
            .filter(|expires_in| !expires_in.is_zero());
        self.next_check =
            now + expires_in.map_or(check_interval, |expires_in| check_interval.min(expires_in));
        Some(())
    }

    fn check_interval(&self) -> Duration {
        (self.timeout / CHECKS_PER_TIMEOUT).min(MAX_CHECK_INTERVAL)
    }

    /// Takes in what a look showed; true if the task has stood still for as long as anybody waits.
    fn stall_timed_out(&mut self, now: Instant, overdue: bool) -> bool {
        // After a pause of the whole process the task gets its chance.
        let elapsed = now
            .saturating_duration_since(self.last_check)
            .min(self.check_interval());
        self.last_check = now;
        self.stalled_for = overdue.then(|| {
            self.stalled_for
                .map_or(Duration::ZERO, |stalled_for| stalled_for + elapsed)
        });
        let timed_out = self
            .stalled_for
            .is_some_and(|stalled_for| stalled_for >= self.timeout);
        if timed_out {
            self.stalled_for = None;
        }
        timed_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::request_queue::request_channel;

    /// After how many seconds of being overdue the wait of callers ends, with looks at these distances.
    fn times_out_after(timeout: u64, intervals: impl Iterator<Item = u64>) -> Option<u64> {
        let start = Instant::now();
        let mut client = WatchedClient {
            queue: request_channel(1).0.monitor(),
            publisher: Weak::new(),
            timeout: Duration::from_secs(timeout),
            stalled_for: None,
            last_check: start,
            next_check: start,
        };
        let mut now = 0;
        assert!(!client.stall_timed_out(start, false));
        for interval in intervals {
            now += interval;
            if client.stall_timed_out(start + Duration::from_secs(now), true) {
                return Some(now);
            }
        }
        None
    }

    #[test]
    fn stall_is_reported_shortly_after_timeout() {
        assert_eq!(times_out_after(16, std::iter::repeat_n(2, 20)), Some(18));
        assert_eq!(times_out_after(100, std::iter::repeat_n(5, 40)), Some(105));
        // Looks may come more often, because a session ends.
        assert_eq!(times_out_after(16, std::iter::repeat_n(1, 40)), Some(17));
        assert_eq!(
            times_out_after(u64::MAX, std::iter::repeat_n(5, 1_000)),
            None
        );
    }

    #[test]
    fn fs_k3_process_pause_does_not_count_as_task_stall() {
        assert_eq!(times_out_after(16, [2, 3_600, 2].into_iter()), None);
    }
}
