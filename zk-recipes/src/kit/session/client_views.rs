//! Helpers that configure a client with the retry policies that recipes use.
//!
//! Each helper returns a view of the client with either unlimited or bounded retries. Recipes
//! override the retry policy because they may need to wait longer than the client's own policy
//! allows. The view inherits the client's namespace, ACL and default data.

use std::time::Duration;

use zk_client::Client;
use zk_client::retry::{Retry, RetryForever, RetryUntilElapsed};

use crate::kit::session::wait_timeout::REPLY_TIMEOUT;

/// The delay before retrying a request that failed with connection loss.
///
/// The delay can be short because it only limits the retry rate on a flapping connection. While the
/// client is disconnected, each attempt already waits in the session's request queue for up to 15
/// seconds.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns a client view that retries until the client is closed. Recipes use this view for their
/// main operations.
///
/// Only idempotent requests are retried. A request that the server rejects is never retried.
pub(crate) fn with_unlimited_retry(client: &Client) -> Client {
    client.with_retry(Retry::new(RetryForever::new(RETRY_DELAY)))
}

/// Returns a client view that retries for a limited time.
///
/// Recipes use this view for queries that are allowed to fail. Requests are retried if the
/// connection is flapping, but they fail if no server is reachable within the client's connection
/// timeout.
pub(crate) fn with_bounded_retry(client: &Client) -> Client {
    client.with_retry(Retry::new(RetryUntilElapsed::new(
        REPLY_TIMEOUT,
        RETRY_DELAY,
    )))
}
