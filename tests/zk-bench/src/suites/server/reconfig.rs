//! The longest pause in writes that a dynamic reconfiguration causes.

use std::time::{Duration, Instant};

use testkit::dump::SUPER_PASSWORD;
use zk_client::retry::RetryForever;
use zk_client::{Client, Outcome};

use super::{BoxError, find_leader};
use crate::server::Server;

/// How long writes are observed after a change, which also lets the members resync.
const OBSERVATION: Duration = Duration::from_millis(700);
/// The number of unmeasured repetitions, in which a JVM loads and compiles this code path.
const WARM_UP_CYCLES: usize = 2;

/// The longest times between two acknowledged writes of a client with one write in flight.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pauses {
    /// Without any change, in the same length of time.
    pub(super) idle_ms: f64,
    /// While a follower is removed and added again.
    pub(super) follower_ms: f64,
    /// While the leader is removed and added again.
    pub(super) leader_ms: f64,
}

pub(super) async fn measure(members: &[Server]) -> Result<Pauses, BoxError> {
    let mut pauses = Pauses::default();
    for _ in 0..=WARM_UP_CYCLES {
        let leader = find_leader(members)?;
        let [follower, host] = [1, 2].map(|offset| (leader + offset) % members.len());
        let client = Client::builder(members[host].target().addr.to_string())?;
        let client = client.auth("digest", format!("super:{SUPER_PASSWORD}"));
        // Retry almost immediately so that client backoff does not inflate the measurement.
        let client = client
            .without_reconnect_jitter()
            .connect()
            .await?
            .with_retry(RetryForever::new(Duration::from_millis(1)));
        let idle = async {
            tokio::time::sleep(2 * OBSERVATION).await;
            Ok(())
        };
        pauses = Pauses {
            idle_ms: longest_pause(&client, idle).await?,
            follower_ms: longest_pause(&client, remove_and_add(&client, follower)).await?,
            leader_ms: longest_pause(&client, remove_and_add(&client, leader)).await?,
        };
        client.close().await?;
    }
    Ok(pauses)
}

async fn remove_and_add(client: &Client, member: usize) -> Result<(), BoxError> {
    let (config, key) = (
        client.get_config().await?.data,
        format!("server.{}=", member + 1),
    );
    let config = String::from_utf8_lossy(&config);
    let line = config.lines().find(|line| line.starts_with(&key));
    let line = line.ok_or("the member is not in the configuration")?;
    let remove = client.reconfig().leaving((member + 1).to_string());
    for (request, is_listed) in [(remove, false), (client.reconfig().joining(line), true)] {
        match request.await {
            // An Apache member closes its connections when the leader changes.
            Err(error) if error.outcome() != Outcome::Unknown => return Err(error.into()),
            _ => client.sync("/").await?,
        }
        if String::from_utf8_lossy(&client.get_config().await?.data).contains(line) != is_listed {
            return Err("the reconfiguration was lost".into());
        }
        tokio::time::sleep(OBSERVATION).await;
    }
    Ok(())
}

/// Writes until `change` completes, and returns the longest write in milliseconds.
async fn longest_pause(
    client: &Client,
    change: impl Future<Output = Result<(), BoxError>>,
) -> Result<f64, BoxError> {
    let mut longest = Duration::ZERO;
    let write = async {
        loop {
            let start = Instant::now();
            if let Err(error) = client.set_data("/", "").idempotent().await {
                return error;
            }
            longest = longest.max(start.elapsed());
        }
    };
    tokio::select! {
        biased;
        error = write => return Err(error.into()),
        result = change => result?,
    }
    Ok(longest.as_secs_f64() * 1e3)
}
