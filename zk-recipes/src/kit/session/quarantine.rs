//! Recovery from [`PoisonRequest`](ErrorKind::PoisonRequest).
//!
//! The client quarantines a request only temporarily, so a long-lived recipe reports the error and
//! retries later instead of stopping.

use std::time::Duration;

use zk_client::{Client, ErrorKind};

use crate::error::Error;
pub(crate) use crate::kit::session::backoff::pause;

/// The delay before an identical request is retried. It is not sent until its quarantine ends.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(crate) fn is_quarantined(error: &zk_client::Error) -> bool {
    matches!(error.kind(), ErrorKind::PoisonRequest { .. })
}

/// Reports the failure of a quarantined request as a background error.
pub(crate) fn report(client: &Client, path: &str, error: zk_client::Error) {
    let context = "a recipe's request keeps closing the connection; retrying after a delay";
    client.report_background_error(context, Error::from_client(path, error));
}
