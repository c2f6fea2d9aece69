//! Calling the user's jobs, and describing their failures.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use zk_client::__private::BoxFuture;

use crate::sync::Mutex;

/// A job that a recipe calls many times, each time on a new clone. Its error is a message.
pub(crate) struct Job<A>(Arc<Mutex<StartJob<A>>>);

type StartJob<A> = Box<dyn FnMut(A) -> JobFuture + Send>;
type JobFuture = BoxFuture<'static, Result<(), String>>;

impl<A: Send + 'static> Job<A> {
    pub(crate) fn new<F, E>(job: impl FnOnce(A) -> F + Clone + Send + 'static) -> Self
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send> + Send + 'static,
        E: fmt::Display,
    {
        Self(Arc::new(Mutex::new(Box::new(move |argument| {
            let job = job.clone();
            Box::pin(async { job(argument).await.map_err(|error| describe(&error)) })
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

/// Formats a job's error. The alternate format includes the causes of an `anyhow` error.
pub(crate) fn describe(error: &dyn fmt::Display) -> String {
    format!("{error:#}")
}

pub(crate) fn panic_message(panic: &dyn Any) -> &str {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("no message")
}
