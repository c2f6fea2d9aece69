//! A set of one-shot watches, polled as a single event stream.
//!
//! Only watches that have been woken are polled, so idle watches add no polling cost.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::{future::Future as _, pin::Pin};

use zk_client::{OneshotWatch, WatchedEvent};

use crate::sync::Mutex;

/// A set of pending one-shot watches. Dropping the set removes them.
#[derive(Default)]
pub(crate) struct OneshotWatches {
    watches: Vec<Option<OneshotWatch>>,
    /// Indexes of the empty slots in `watches`.
    free_slots: Vec<usize>,
    woken: Arc<Mutex<WakeQueue>>,
}

#[derive(Default)]
struct WakeQueue {
    slots: Vec<usize>,
    waker: Option<Waker>,
}

/// A waker that queues one slot for polling and wakes the owning task.
struct SlotWaker(usize, Arc<Mutex<WakeQueue>>);

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        let waker = {
            let mut woken = self.1.lock();
            woken.slots.push(self.0);
            woken.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl OneshotWatches {
    pub(crate) fn push(&mut self, watch: OneshotWatch) {
        let slot = self.free_slots.pop().unwrap_or(self.watches.len());
        match self.watches.get_mut(slot) {
            Some(free) => *free = Some(watch),
            None => self.watches.push(Some(watch)),
        }
        // Schedule an initial poll, since the watch may have fired already.
        Waker::from(Arc::new(SlotWaker(slot, Arc::clone(&self.woken)))).wake();
    }

    /// Polls for the next event from any watch. Stays pending while the set is empty.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<WatchedEvent> {
        loop {
            let slot = {
                let mut woken = self.woken.lock();
                match woken.slots.pop() {
                    Some(slot) => slot,
                    None => {
                        woken.waker = Some(cx.waker().clone());
                        return Poll::Pending;
                    }
                }
            };
            let Some(watch) = &mut self.watches[slot] else {
                // A spurious wakeup for a watch that has already fired.
                continue;
            };
            let waker = Waker::from(Arc::new(SlotWaker(slot, Arc::clone(&self.woken))));
            if let Poll::Ready(event) = Pin::new(watch).poll(&mut Context::from_waker(&waker)) {
                self.watches[slot] = None;
                self.free_slots.push(slot);
                return Poll::Ready(event);
            }
        }
    }
}

impl fmt::Debug for OneshotWatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OneshotWatches")
            .field("watches", &(self.watches.len() - self.free_slots.len()))
            .finish_non_exhaustive()
    }
}
