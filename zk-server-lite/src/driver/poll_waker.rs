//! How other threads wake the poller, and tell it which connections to look at.
//!
//! Waking it takes a system call, which is made only if the poller sleeps. Otherwise it finds the message before it goes to
//! sleep.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::DuplexStream;

/// The index of a connection in the poller's table, which is also the token of its socket. It is used again for another
/// connection later, so a late message can make the poller look at a connection that has nothing new. That does no harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PollerIndex(pub(crate) u32);

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct PollWaker {
    waker: mio::Waker,
    state: Mutex<WakeState>,
    /// Told when the poller goes to sleep and somebody waits for that.
    sleep_started: Condvar,
}

/// Messages that the poller has not read yet.
#[derive(Debug, Default)]
struct WakeState {
    /// Whether the poller sleeps and nobody has woken it.
    is_asleep: bool,
    /// How often the poller has woken up.
    wakeups: u64,
    /// Whether there is any message since it looked last.
    is_notified: bool,
    /// Connections to look at, each at most once.
    indices: Vec<PollerIndex>,
    pipes: Vec<DuplexStream>,
    /// How many wait for the poller to have nothing to do.
    sleep_waiters: usize,
}

impl PollWaker {
    pub(crate) fn new(waker: mio::Waker) -> Self {
        Self {
            waker,
            state: Mutex::default(),
            sleep_started: Condvar::new(),
        }
    }

    /// Makes the poller look at a connection.
    pub(crate) fn wake_connection(&self, index: PollerIndex) {
        self.notify(|state| state.indices.push(index));
    }

    /// Gives the poller the server's end of a pipe inside the process.
    pub(crate) fn add_pipe(&self, pipe: DuplexStream) {
        self.notify(|state| state.pipes.push(pipe));
    }

    /// Makes the poller look whether the server goes on.
    pub(crate) fn wake(&self) {
        self.notify(|_| {});
    }

    fn notify(&self, update: impl FnOnce(&mut WakeState)) {
        let mut state = lock(&self.state);
        update(&mut state);
        state.is_notified = true;
        let is_asleep = std::mem::take(&mut state.is_asleep);
        drop(state);
        if is_asleep && let Err(error) = self.waker.wake() {
            tracing::error!(%error, "cannot wake the thread of the connections");
        }
    }

    /// The poller wants to sleep; false if it must not, because somebody called.
    pub(crate) fn try_sleep(&self) -> bool {
        let mut state = lock(&self.state);
        state.is_asleep = !state.is_notified;
        if state.is_asleep && state.sleep_waiters > 0 {
            self.sleep_started.notify_all();
        }
        state.is_asleep
    }

    /// Waits up to `timeout` for the poller to sleep. If it does, returns its number of wake-ups:
    /// two equal results prove that it has not run in between.
    pub(crate) fn wait_for_sleep(&self, timeout: Duration) -> Option<u64> {
        let mut state = lock(&self.state);
        if !state.is_asleep {
            state.sleep_waiters += 1;
            let waited = self.sleep_started.wait_timeout(state, timeout);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.sleep_waiters -= 1;
        }
        state.is_asleep.then_some(state.wakeups)
    }

    /// The poller is awake and takes what there is.
    pub(crate) fn take_pending(
        &self,
        indices: &mut Vec<PollerIndex>,
        pipes: &mut Vec<DuplexStream>,
    ) {
        let mut state = lock(&self.state);
        state.is_asleep = false;
        state.wakeups += 1;
        state.is_notified = false;
        indices.append(&mut state.indices);
        pipes.append(&mut state.pipes);
    }
}

/// The lock guards plain lists that no panic leaves half changed.
fn lock(state: &Mutex<WakeState>) -> MutexGuard<'_, WakeState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn wakeup_count_distinguishes_consecutive_sleeps() {
        let poll = mio::Poll::new().unwrap();
        let poll_waker = PollWaker::new(mio::Waker::new(poll.registry(), mio::Token(0)).unwrap());
        let sleep = || poll_waker.wait_for_sleep(Duration::ZERO);
        assert!(poll_waker.try_sleep());
        let before = sleep();
        assert!(before.is_some() && sleep() == before);
        poll_waker.wake();
        assert_eq!(sleep(), None);
        poll_waker.take_pending(&mut Vec::new(), &mut Vec::new());
        assert!(poll_waker.try_sleep());
        assert!(sleep().is_some() && sleep() != before);
    }

    #[test]
    fn wakeups_are_never_lost() {
        let mut poll = mio::Poll::new().unwrap();
        let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
        let poll_waker = Arc::new(PollWaker::new(waker));
        let mut events = mio::Events::with_capacity(4);
        let (mut indices, mut pipes) = (Vec::new(), Vec::new());

        // Called while awake: no system call, and no sleep.
        poll_waker.wake_connection(PollerIndex(1));
        assert!(!poll_waker.try_sleep());
        poll.poll(&mut events, Some(Duration::ZERO)).unwrap();
        assert!(events.is_empty());
        poll_waker.take_pending(&mut indices, &mut pipes);
        assert_eq!(indices, [PollerIndex(1)]);

        // Called while asleep, by many: each is heard.
        assert!(poll_waker.try_sleep());
        let notifiers: Vec<_> = (2..6)
            .map(|number| {
                let poll_waker = Arc::clone(&poll_waker);
                std::thread::spawn(move || poll_waker.wake_connection(PollerIndex(number)))
            })
            .collect();
        poll.poll(&mut events, Some(Duration::from_secs(30)))
            .unwrap();
        assert!(!events.is_empty());
        notifiers
            .into_iter()
            .for_each(|notifier| notifier.join().unwrap());
        poll_waker.take_pending(&mut indices, &mut pipes);
        indices.sort_unstable_by_key(|index| index.0);
        assert_eq!(indices, (1..6).map(PollerIndex).collect::<Vec<_>>());

        // A reason to look around is enough.
        poll_waker.wake();
        assert!(!poll_waker.try_sleep());
        poll_waker.take_pending(&mut indices, &mut pipes);
        assert!(poll_waker.try_sleep());
    }
}
