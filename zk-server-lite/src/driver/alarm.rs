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
pub(crate) struct Alarm {
    waker: mio::Waker,
    calls: Mutex<Calls>,
    /// Told when the poller goes to sleep and somebody waits for that.
    slept: Condvar,
}

/// Messages that the poller has not read yet.
#[derive(Debug, Default)]
struct Calls {
    /// Whether the poller sleeps and nobody has woken it.
    asleep: bool,
    /// How often the poller has woken up.
    wakeups: u64,
    /// Whether there is any message since it looked last.
    news: bool,
    /// Connections to look at, each at most once.
    indices: Vec<PollerIndex>,
    pipes: Vec<DuplexStream>,
    /// How many wait for the poller to have nothing to do.
    watchers: usize,
}

impl Alarm {
    pub(crate) fn new(waker: mio::Waker) -> Self {
        Self {
            waker,
            calls: Mutex::default(),
            slept: Condvar::new(),
        }
    }

    /// Makes the poller look at a connection.
    pub(crate) fn call(&self, index: PollerIndex) {
        self.tell(|calls| calls.indices.push(index));
    }

    /// Gives the poller the server's end of a pipe inside the process.
    pub(crate) fn bring(&self, pipe: DuplexStream) {
        self.tell(|calls| calls.pipes.push(pipe));
    }

    /// Makes the poller look whether the server goes on.
    pub(crate) fn ring(&self) {
        self.tell(|_| {});
    }

    fn tell(&self, tell: impl FnOnce(&mut Calls)) {
        let mut calls = lock(&self.calls);
        tell(&mut calls);
        calls.news = true;
        let asleep = std::mem::take(&mut calls.asleep);
        drop(calls);
        if asleep && let Err(error) = self.waker.wake() {
            tracing::error!(%error, "cannot wake the thread of the connections");
        }
    }

    /// The poller wants to sleep; false if it must not, because somebody called.
    pub(crate) fn may_sleep(&self) -> bool {
        let mut calls = lock(&self.calls);
        calls.asleep = !calls.news;
        if calls.asleep && calls.watchers > 0 {
            self.slept.notify_all();
        }
        calls.asleep
    }

    /// Waits up to `longest` for the poller to sleep. If it does, returns its number of wake-ups:
    /// two equal results prove that it has not run in between.
    pub(crate) fn wait_for_sleep(&self, longest: Duration) -> Option<u64> {
        let mut calls = lock(&self.calls);
        if !calls.asleep {
            calls.watchers += 1;
            let waited = self.slept.wait_timeout(calls, longest);
            calls = waited.unwrap_or_else(PoisonError::into_inner).0;
            calls.watchers -= 1;
        }
        calls.asleep.then_some(calls.wakeups)
    }

    /// The poller is awake and takes what there is.
    pub(crate) fn take(&self, indices: &mut Vec<PollerIndex>, pipes: &mut Vec<DuplexStream>) {
        let mut calls = lock(&self.calls);
        calls.asleep = false;
        calls.wakeups += 1;
        calls.news = false;
        indices.append(&mut calls.indices);
        pipes.append(&mut calls.pipes);
    }
}

/// The lock guards plain lists that no panic leaves half changed.
fn lock(calls: &Mutex<Calls>) -> MutexGuard<'_, Calls> {
    calls.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn sleep_after_a_wakeup_differs_from_the_sleep_before() {
        let poll = mio::Poll::new().unwrap();
        let alarm = Alarm::new(mio::Waker::new(poll.registry(), mio::Token(0)).unwrap());
        let sleep = || alarm.wait_for_sleep(Duration::ZERO);
        assert!(alarm.may_sleep());
        let before = sleep();
        assert!(before.is_some() && sleep() == before);
        alarm.ring();
        assert_eq!(sleep(), None);
        alarm.take(&mut Vec::new(), &mut Vec::new());
        assert!(alarm.may_sleep());
        assert!(sleep().is_some() && sleep() != before);
    }

    #[test]
    fn nobody_sleeps_over_a_call() {
        let mut poll = mio::Poll::new().unwrap();
        let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
        let alarm = Arc::new(Alarm::new(waker));
        let mut events = mio::Events::with_capacity(4);
        let (mut indices, mut pipes) = (Vec::new(), Vec::new());

        // Called while awake: no system call, and no sleep.
        alarm.call(PollerIndex(1));
        assert!(!alarm.may_sleep());
        poll.poll(&mut events, Some(Duration::ZERO)).unwrap();
        assert!(events.is_empty());
        alarm.take(&mut indices, &mut pipes);
        assert_eq!(indices, [PollerIndex(1)]);

        // Called while asleep, by many: each is heard.
        assert!(alarm.may_sleep());
        let callers: Vec<_> = (2..6)
            .map(|number| {
                let alarm = Arc::clone(&alarm);
                std::thread::spawn(move || alarm.call(PollerIndex(number)))
            })
            .collect();
        poll.poll(&mut events, Some(Duration::from_secs(30)))
            .unwrap();
        assert!(!events.is_empty());
        callers
            .into_iter()
            .for_each(|caller| caller.join().unwrap());
        alarm.take(&mut indices, &mut pipes);
        indices.sort_unstable_by_key(|index| index.0);
        assert_eq!(indices, (1..6).map(PollerIndex).collect::<Vec<_>>());

        // A reason to look around is enough.
        alarm.ring();
        assert!(!alarm.may_sleep());
        alarm.take(&mut indices, &mut pipes);
        assert!(alarm.may_sleep());
    }
}
