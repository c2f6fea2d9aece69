//! Using `DistributedBarrier` to block workers during a migration.
//!
//! An operator sets the barrier, migrates a schema and removes the barrier. Workers that start
//! during the migration wait at the barrier, so they never see the old schema.

use std::time::Duration;

use examples::server::Server;
use tokio::task::JoinSet;
use zk_recipes::DistributedBarrier;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const BARRIER: &str = "/examples/migration/barrier";
const SCHEMA: &str = "/examples/migration/schema";

/// Waits until no migration is in progress, then returns the schema version.
async fn wait_for_schema(client: &Client) -> Result<String, BoxError> {
    let barrier = DistributedBarrier::new(client, BARRIER)?;
    // Use a timeout, because the barrier is never removed if the operator crashes.
    barrier.wait_timeout(Duration::from_secs(60)).await?;
    let schema = client.get_data(SCHEMA).await?;
    Ok(String::from_utf8(schema.data.to_vec())?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let operator = server.client().await?;
    operator
        .create(SCHEMA, "v1")
        .with_parents()
        .or_set_data()
        .await?;
    let barrier = DistributedBarrier::new(&operator, BARRIER)?;
    barrier.set().await?;

    let mut workers = JoinSet::new();
    for id in 1..=3 {
        let client = server.client().await?;
        println!("worker {id} starts");
        workers.spawn(async move {
            let schema = wait_for_schema(&client).await?;
            if let Err(error) = client.close().await {
                eprintln!("failed to close the session: {error}");
            }
            Ok::<_, BoxError>(schema)
        });
    }

    operator.set_data(SCHEMA, "v2").await?;
    println!("migration finished; removing the barrier");
    barrier.remove().await?;

    while let Some(result) = workers.join_next().await {
        let schema = result??;
        if schema != "v2" {
            return Err(format!("a worker saw schema {schema}").into());
        }
    }
    println!("correct: every worker saw schema v2");
    Ok(operator.close().await?)
}
