//! Polling the user's work without generic rules.
//!
//! Whatever is generic over the work is compiled again for each call site in the user's crate. The
//! rules therefore live in a [`Supervisor`], which sees the work only as a callback.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::error::Error;

/// Polls the user's work once. The output stays with the generic caller.
pub(crate) type PollWork<'a> = &'a mut dyn FnMut(&mut Context<'_>) -> Poll<()>;

/// Decides when the user's work may be polled, and when it must stop.
pub(crate) trait Supervisor {
    /// Polls `work` unless it must stop. Returns `Ok` only if `work` has just completed.
    fn poll(&mut self, cx: &mut Context<'_>, work: PollWork<'_>) -> Poll<Result<(), Error>>;

    /// Called just before the work is dropped.
    fn on_stopping(&mut self);
}

/// Work and its supervisor. It is `Send` if both are.
pub(crate) struct Supervised<'a, S: Supervisor, F> {
    supervisor: &'a mut S,
    work: Pin<&'a mut F>,
}

impl<'a, S: Supervisor, F> Supervised<'a, S, F> {
    pub(crate) fn new(supervisor: &'a mut S, work: Pin<&'a mut F>) -> Self {
        Self { supervisor, work }
    }
}

impl<S: Supervisor, F> Drop for Supervised<'_, S, F> {
    fn drop(&mut self) {
        self.supervisor.on_stopping();
    }
}

impl<S: Supervisor, F: Future> Future for Supervised<'_, S, F> {
    type Output = Result<F::Output, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { supervisor, work } = self.get_mut();
        poll_supervised(*supervisor, cx, work.as_mut())
    }
}

/// Polls `work` through `supervisor`. Call sites with the same output type share this code.
pub(crate) fn poll_supervised<T>(
    supervisor: &mut dyn Supervisor,
    cx: &mut Context<'_>,
    mut work: Pin<&mut dyn Future<Output = T>>,
) -> Poll<Result<T, Error>> {
    let mut output = None;
    let result = supervisor.poll(cx, &mut |cx| {
        output = Some(ready!(work.as_mut().poll(cx)));
        Poll::Ready(())
    });
    Poll::Ready(match (ready!(result), output) {
        (Ok(()), Some(output)) => Ok(output),
        (Ok(()), None) => unreachable!("a supervisor succeeds only if its work has completed"),
        (Err(error), _) => Err(error),
    })
}
