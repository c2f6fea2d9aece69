//! Calling the user's jobs, and describing their failures.

use std::any::Any;
use std::error::Error;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use zk_client::__private::describe_chain;

use crate::sync::Mutex;

pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

/// A job that a recipe calls many times, each time on a new clone.
///
/// Its error is dropped at once, and only the message is kept. The error may own a guard, as the
/// error of a channel's `send` does, and would then keep the lock for as long as it is stored.
pub(crate) struct Job<A>(Arc<Mutex<StartJob<A>>>);

type StartJob<A> = Box<dyn FnMut(A) -> JobFuture + Send>;
type JobFuture = BoxFuture<'static, Result<(), String>>;

impl<A: Send + 'static> Job<A> {
    pub(crate) fn new<F, E>(job: impl FnOnce(A) -> F + Clone + Send + 'static) -> Self
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send> + Send + 'static,
        E: Into<BoxError>,
    {
        Self(Arc::new(Mutex::new(Box::new(move |argument| {
            let job = job.clone();
            Box::pin(async { job(argument).await.map_err(describe) })
        }))))
    }

    /// Returns a future that calls the job when it is first polled.
    pub(crate) fn call(&self, argument: A) -> JobFuture {
        self.0.lock()(argument)
    }
}

impl<A> Clone for Job<A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Formats a user's error and its chain of causes.
pub(crate) fn describe(error: impl Into<BoxError>) -> String {
    describe_chain(&*error.into())
}

/// Limits a message to `max_chars` by cutting out its middle, because the root cause comes last.
#[cfg(any(feature = "jobs", feature = "partitions"))]
pub(crate) fn shorten(message: &str, max_chars: usize) -> String {
    let mut chars: Vec<_> = message.chars().collect();
    if let excess @ 1.. = chars.len().saturating_sub(max_chars) {
        chars.splice(max_chars / 2..=max_chars / 2 + excess, ['…']);
    }
    chars.into_iter().collect()
}

pub(crate) fn panic_message(panic: &dyn Any) -> &str {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("no message")
}
