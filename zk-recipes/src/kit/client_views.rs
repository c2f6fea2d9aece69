//! The two client views that recipes use: one with unlimited retries and one with bounded retries.
//!
//! The views override the retry policy, because a recipe may need to wait longer than the client's
//! policy allows. They inherit the namespace, ACL and default data of the client passed to the
//! recipe.

use std::time::Duration;

use zk_client::Client;
use zk_client::retry::{Retry, RetryForever, RetryUntilElapsed};

use super::wait_timeout::REPLY_TIMEOUT;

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

/// Returns a view with bounded retries, for queries that the recipe's progress does not depend on.
///
/// Requests survive a flapping connection, but fail if no server is reachable within the client's
/// connection timeout.
pub(crate) fn with_bounded_retry(client: &Client) -> Client {
    client.with_retry(Retry::new(RetryUntilElapsed::new(
        REPLY_TIMEOUT,
        RETRY_DELAY,
    )))
}
