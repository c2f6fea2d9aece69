//! Recovery from [`PoisonRequest`](ErrorKind::PoisonRequest).
//!
//! The client quarantines a request only temporarily, so a long-lived recipe reports the error and
//! retries later instead of stopping.

use std::time::Duration;

use zk_client::{Client, ErrorKind};

use crate::error::Error;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};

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

/// Sleeps for `delay`, unless the client is closed first.
pub(crate) async fn pause(client: &Client, delay: Duration) {
    let mut connection = ConnectionMonitor::new(client);
    let client_closed = async {
        let mut state = connection.state();
        while state != ConnectionState::Closed {
            state = connection.changed().await;
        }
    };
    let _ = tokio::time::timeout(delay, client_closed).await;
}
