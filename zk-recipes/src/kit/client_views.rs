//! The two views of a client that recipes use. They have retry policies of their own, because a recipe must be able to wait for
//! longer than the client's policy allows. Namespace, access list and default data are those of the client that the recipe was given.

use std::time::Duration;

use zk_client::Client;
use zk_client::retry::{Retry, RetryForever, RetryUntilElapsed};

use super::wait_timeout::REPLY_TIMEOUT;

/// The pause before a request that a lost connection took down is sent again. While there is no connection requests wait in
/// the session's queue (15 seconds, then they are sent again), so this paces a connection that comes and goes, not the search for a server.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The view for work: it gives up when the client has ended (whose errors say that nothing will come of another attempt), not
/// before. Only what may be asked twice is repeated, and refusals never are.
pub(crate) fn with_unlimited_retry(client: &Client) -> Client {
    client.with_retry(Retry::new(RetryForever::new(RETRY_DELAY)))
}

/// The view for questions that nothing depends on: a connection that comes and goes does not fail them, and where no server is
/// found for as long as the client's requests wait, they say so.
pub(crate) fn with_bounded_retry(client: &Client) -> Client {
    client.with_retry(Retry::new(RetryUntilElapsed::new(
        REPLY_TIMEOUT,
        RETRY_DELAY,
    )))
}
