//! The lines in which the calls of one client wait in memory, for a lock or to update a value.
//!
//! Only the first call of a line sends requests. [`rules`] decides which that is, and [`registry`]
//! finds the line of a lock.

mod registry;
mod rules;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use self::registry::Registration;
use self::rules::{CallId, Line};
use crate::sync::Mutex;

/// A line that tasks can wait in.
#[derive(Debug, Default)]
pub(crate) struct SharedLine {
    state: Mutex<State>,
    _registration: Option<Registration>,
}

#[derive(Debug, Default)]
struct State {
    line: Line,
    wakers: BTreeMap<CallId, Waker>,
}

impl SharedLine {
    /// Goes to the back of the line.
    pub(crate) fn join(self: Arc<Self>) -> Turn {
        let call = self.state.lock().line.join();
        Turn {
            line: self,
            call: Some(call),
            is_served: false,
            may_promote: false,
        }
    }
}

/// A call's place in a line. Unless the call was [served](Self::on_served), leaving is giving up.
#[derive(Debug)]
pub(crate) struct Turn {
    line: Arc<SharedLine>,
    /// `None` once the call has left.
    call: Option<CallId>,
    is_served: bool,
    may_promote: bool,
}

impl Turn {
    pub(crate) fn is_first(&self) -> bool {
        self.line.state.lock().line.first() == self.call
    }

    /// Waits until the call is first, which it then remains until it leaves.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_first(&self) {
        let call = self.call.expect("the call has not left");
        poll_fn(|cx| {
            let mut state = self.line.state.lock();
            if state.line.first() == Some(call) {
                return Poll::Ready(());
            }
            let _replaced = state.wakers.insert(call, cx.waker().clone());
            drop(state);
            Poll::Pending
        })
        .await;
    }

    /// Records that the first call has got what it waited for.
    pub(crate) fn on_served(&mut self) {
        self.is_served = true;
        self.may_promote = self.line.state.lock().line.may_first_promote();
    }

    /// Records that a served call has dropped its work unfinished. The call may have left by then.
    pub(crate) fn on_work_abandoned(&mut self) {
        if std::mem::take(&mut self.may_promote) {
            self.line.state.lock().line.promote_last();
        }
    }

    /// Leaves the line, unless the call has left already.
    pub(crate) fn leave(&mut self) {
        let Some(call) = self.call.take() else {
            return;
        };
        let mut state = self.line.state.lock();
        if self.is_served {
            state.line.finish(call);
        } else {
            state.line.give_up(call);
        }
        let _own = state.wakers.remove(&call);
        let first = state.line.first();
        let next = first.and_then(|first| state.wakers.remove(&first));
        // A waker can run any code, including this.
        drop(state);
        if let Some(next) = next {
            next.wake();
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.leave();
    }
}
