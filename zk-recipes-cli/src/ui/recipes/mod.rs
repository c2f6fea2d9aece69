//! The data behind the recipes view.
//!
//! Each refresh advances a scan for recipes by a limited amount, and reads the recipes found so
//! far. The more the reads cost, the less often they run.

mod discovery;
mod reading;
mod report;

use tokio::time::{Instant, sleep};
use zk_client::{Client, ZPathBuf};

use super::error::describe;
use super::load::{Cost, Feed, REFRESH_INTERVAL};
use discovery::Discovery;
pub(super) use report::coverage_json;

/// The maximum length of the path of a recipe, or of a row's link.
const MAX_PATH_BYTES: usize = 1 << 10;
/// The size above which a lock is not read, since that would delay every refresh.
pub(super) const MAX_LOCK_BYTES: usize = 1_300_000;

/// Refreshes `feed` whenever a tab requests it.
pub(super) async fn publish(client: &Client, barriers: &[ZPathBuf], feed: &Feed) -> ! {
    let mut discovery = Discovery::new();
    let mut interval = REFRESH_INTERVAL;
    loop {
        feed.wait_for_demand().await;
        let mut scan_cost = Cost::default();
        if let connection @ Some(_) = current_connection(client) {
            let scanned = discovery.advance(client, interval, &mut scan_cost).await;
            let read_at = Instant::now();
            let mut cost = Cost::default();
            let mut report = reading::read_all(client, &discovery, barriers, &mut cost).await;
            if let Err(error) = scanned {
                report.error = Some(format!("failed to scan for recipes: {}", describe(&error)));
            }
            // The last complete report is more useful than the errors of an outage, also if that
            // has ended in the meantime.
            if current_connection(client) == connection {
                feed.publish(read_at, &report);
            }
            interval = cost.pause().max(REFRESH_INTERVAL);
        }
        sleep(scan_cost.pause().max(interval)).await;
    }
}

/// Returns a value that differs for each connection of `client`, or `None` between two of them.
fn current_connection(client: &Client) -> Option<u64> {
    let health = client.health();
    health.state.is_connected().then_some(health.reconnects)
}
