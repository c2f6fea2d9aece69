//! A watchdog thread that enforces timeouts when a session task has stalled.
//!
//! A task stalls when its thread is blocked or its runtime is no longer driven. A stalled task
//! cannot complete requests or report session expiry. Callers on other threads may not have a timer
//! of their own, so they would wait forever.
//!
//! To prevent this, a single process-wide thread checks every client several times per [connection
//! timeout](crate::ClientBuilder::connection_timeout). The watchdog fails pending requests and
//! reports session expiry based only on elapsed time. It never accesses the session core or the
//! socket.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::publisher::Publisher;
use super::request_queue::QueueMonitor;

/// The minimum number of times the watchdog checks a client within one connection timeout.
const CHECKS_PER_TIMEOUT: u32 = 8;
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time before a task is reported as stalled. Shorter delays can happen to a healthy
/// task on a heavily loaded machine.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(1);

struct WatchedClient {
    queue: QueueMonitor,
    publisher: Weak<Publisher>,
    timeout: Duration,
    /// How long the session task has been stalled, or `None` if it is running on time.
    stalled_for: Option<Duration>,
    last_check: Instant,
    next_check: Instant,
}

/// Registers a client with the watchdog. The client is monitored until its session task exits.
pub(crate) fn register(queue: QueueMonitor, publisher: &Arc<Publisher>, timeout: Duration) {
    static WATCHDOG: OnceLock<Option<mpsc::Sender<WatchedClient>>> = OnceLock::new();
    let watchdog = WATCHDOG.get_or_init(|| {
        let (sender, receiver) = mpsc::channel();
        let thread = thread::Builder::new().name("zk-client-time".to_owned());
        match thread.spawn(move || run(&receiver)) {
            Ok(_) => Some(sender),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to spawn the watchdog thread; stalled client runtimes will not be \
                     detected"
                );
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
        // The watchdog thread keeps receiving for the lifetime of the process.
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
    /// Checks the client for a stall or an expired session, and schedules the next check. Returns
    /// `None` if the client no longer exists.
    fn check(&mut self, now: Instant) -> Option<()> {
        let publisher = self.publisher.upgrade()?;
        let liveness = &publisher.liveness;
        publisher.publish_expiry_if_due();
        let overdue = liveness.is_overdue() || self.queue.is_overdue()?;
        if self.stall_timed_out(now, overdue) {
            let reason = format!(
                "the client's runtime has not run for {:?}; its thread is blocked or the runtime \
                 is no longer being driven",
                self.timeout
            );
            tracing::warn!(reason, "client runtime stalled; failing pending requests");
            // Record a loss, so that requests submitted before now are not sent when the task
            // resumes.
            liveness.record_loss();
            self.queue.fail_waiters(&reason.into());
            liveness.stalled().notify_waiters();
        }
        let check_interval = self.check_interval();
        // Ignore an expiry deadline that has already passed, or the watchdog would spin. The
        // deadline can be in the past while the client is closing, because a closing client does
        // not report expiry.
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

    /// Returns `true` if the session task has been stalled for at least the timeout.
    ///
    /// `overdue` is whether the task is currently late in handling its work. The stall timer runs
    /// while it is `true`, and resets when it is `false` or the timeout is reached.
    fn stall_timed_out(&mut self, now: Instant, overdue: bool) -> bool {
        // Cap the elapsed time so that a pause of the whole process does not count as a stall.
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

    /// Returns how many seconds the watchdog takes to report a stalled task. `intervals` gives the
    /// number of seconds between checks.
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
        // Checks can be more frequent when a session is about to expire.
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
