//! Cross-thread wakeups for the poller.
//!
//! Waking the poller requires a system call, so the call is skipped if the poller is already awake.
//! The poller always checks for notifications before it goes to sleep.

use tokio::io::DuplexStream;
use tokio::sync::Notify;

use crate::sync::Mutex;

/// The index of a connection in the poller's table. It is also used as the mio token for the
/// connection's socket.
///
/// Indices are reused, so a stale notification can cause a harmless spurious wakeup for another
/// connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PollerIndex(pub(crate) u32);

/// A handle for waking the poller and telling it which connections need attention.
#[derive(Debug, Default)]
pub(crate) struct PollWaker {
    /// Wakes a poller that runs on a thread.
    thread: Option<mio::Waker>,
    /// Wakes a poller that runs as a task.
    pub(crate) task: Notify,
    state: Mutex<WakeState>,
}

/// The poller's sleep state and pending notifications.
#[derive(Debug, Default)]
struct WakeState {
    /// Whether the poller is asleep and has not yet been woken.
    is_asleep: bool,
    /// Whether a notification has arrived since the poller last checked.
    is_notified: bool,
    /// The connections to process, without duplicates.
    indices: Vec<PollerIndex>,
    pipes: Vec<DuplexStream>,
}

impl PollWaker {
    pub(crate) fn new(waker: mio::Waker) -> Self {
        Self {
            thread: Some(waker),
            ..Self::default()
        }
    }

    /// Wakes the poller to process a connection.
    pub(crate) fn wake_connection(&self, index: PollerIndex) {
        self.notify(|state| state.indices.push(index));
    }

    /// Hands the server's end of a new in-process pipe to the poller.
    pub(crate) fn add_pipe(&self, pipe: DuplexStream) {
        self.notify(|state| state.pipes.push(pipe));
    }

    /// Wakes the poller so that it rechecks the server's state, for example on shutdown.
    pub(crate) fn wake(&self) {
        self.notify(|_| {});
    }

    fn notify(&self, update: impl FnOnce(&mut WakeState)) {
        let mut state = self.state.lock();
        update(&mut state);
        state.is_notified = true;
        let is_asleep = std::mem::take(&mut state.is_asleep);
        drop(state);
        if !is_asleep {
            return;
        }
        match self.thread.as_ref().map(mio::Waker::wake) {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::error!(%error, "failed to wake the poller thread"),
            None => self.task.notify_one(),
        }
    }

    /// Tries to mark the poller as asleep. Returns `false` if a notification is pending.
    pub(crate) fn try_sleep(&self) -> bool {
        let mut state = self.state.lock();
        state.is_asleep = !state.is_notified;
        state.is_asleep
    }

    /// Marks the poller as awake and drains the pending notifications.
    pub(crate) fn take_pending(
        &self,
        indices: &mut Vec<PollerIndex>,
        pipes: &mut Vec<DuplexStream>,
    ) {
        let mut state = self.state.lock();
        state.is_asleep = false;
        state.is_notified = false;
        indices.append(&mut state.indices);
        pipes.append(&mut state.pipes);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn wakeups_are_never_lost() {
        let mut poll = mio::Poll::new().unwrap();
        let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
        let poll_waker = Arc::new(PollWaker::new(waker));
        let mut events = mio::Events::with_capacity(4);
        let (mut indices, mut pipes) = (Vec::new(), Vec::new());

        // Notifying an awake poller makes no system call but prevents it from sleeping.
        poll_waker.wake_connection(PollerIndex(1));
        assert!(!poll_waker.try_sleep());
        poll.poll(&mut events, Some(Duration::ZERO)).unwrap();
        assert!(events.is_empty());
        poll_waker.take_pending(&mut indices, &mut pipes);
        assert_eq!(indices, [PollerIndex(1)]);

        // A sleeping poller receives every concurrent notification.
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

        // A wakeup that is not tied to a connection also prevents the poller from sleeping.
        poll_waker.wake();
        assert!(!poll_waker.try_sleep());
        poll_waker.take_pending(&mut indices, &mut pipes);
        assert!(poll_waker.try_sleep());
    }
}
