//! Error reporting for background tasks, so that an error is not lost if the caller stops waiting
//! for it.

use zk_client::__private::ClientExt as _;
use zk_client::Client;

use crate::error::Error;

/// A result that a background task sends to a waiting caller.
///
/// If the result is dropped before the caller takes it, any error is reported as a [background
/// error](Client::background_errors).
#[derive(Debug)]
pub(crate) struct BackgroundResult(Option<Failure>);

#[derive(Debug)]
struct Failure {
    client: Client,
    context: &'static str,
    error: Error,
}

impl BackgroundResult {
    /// Wraps `result`. `context` is the log message to use if the error is never received.
    pub(crate) fn new(client: &Client, context: &'static str, result: Result<(), Error>) -> Self {
        Self(result.err().map(|error| Failure {
            client: client.clone(),
            context,
            error,
        }))
    }

    pub(crate) fn into_result(mut self) -> Result<(), Error> {
        self.0.take().map_or(Ok(()), |failure| Err(failure.error))
    }
}

impl Drop for BackgroundResult {
    fn drop(&mut self) {
        if let Some(Failure {
            client,
            context,
            error,
        }) = self.0.take()
        {
            client.report_background_error(context, error);
        }
    }
}
