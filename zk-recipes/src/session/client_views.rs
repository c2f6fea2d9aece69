//! The client view through which recipes send their requests.
//!
//! A recipe must find out what happened to a write before it can give up, so its requests retry
//! without limit. The user's retry policy bounds the caller's wait instead; see
//! [`Operation`](crate::operation::Operation). The view inherits the client's namespace, ACL and
//! default data.

use std::time::Duration;

use zk_client::Client;
use zk_client::retry::{Retry, RetryForever};

/// The delay before retrying a request that failed with connection loss.
///
/// The delay can be short because it only limits the retry rate on a flapping connection. While the
/// client is disconnected, each attempt already waits in the session's request queue for up to 15
/// seconds.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns a client view that retries until the client is closed.
///
/// Only idempotent requests are retried. A request that the server rejects is never retried.
pub(crate) fn with_unlimited_retry(client: &Client) -> Client {
    client.with_retry(Retry::new(RetryForever::new(RETRY_DELAY)))
}
