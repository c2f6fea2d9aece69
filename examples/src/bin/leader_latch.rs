//! Leader election with `LeaderLatch`.
//!
//! Three replicas join an election. Each runs a job when it becomes the leader and then closes its
//! latch, which passes leadership to the next replica.
//!
//! To use this file as your `main.rs`, add `zk-recipes`, `zk-server-lite` and `tokio` (feature
//! `full`) to your `[dependencies]`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use zk_recipes::guard::FencingToken;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, LeaderLatch};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Waits for leadership and runs `job` to completion. If leadership is lost, the job is restarted
/// when this replica becomes the leader again.
///
/// The bound is `Fn` rather than `AsyncFn`, which can keep the caller from being spawned.
pub(crate) async fn run_as_leader<F: Future>(
    client: &Client,
    id: &str,
    job: impl Fn(FencingToken) -> F,
) -> Result<F::Output, Error> {
    // There is no other clone, so a panic of the job drops the latch and leaves the election.
    let latch = LeaderLatch::builder(client, "/examples/leader-latch")
        .id(id)
        .start()?;
    let output = loop {
        let term = latch.leadership().await?;
        // `run` cancels the job before another replica can become the leader.
        match term.run(job(term.fencing_token())).await {
            Ok(output) => break output,
            Err(error) => eprintln!("{id} stopped leading: {error}"),
        }
    };
    // The job has finished, so a failure to leave must not replace its output.
    if let Err(error) = latch.close().await {
        eprintln!("{id} is leaving the election in the background: {error}");
    }
    Ok(output)
}

async fn replica(hosts: String, id: &str, tokens: Arc<Mutex<Vec<u64>>>) -> Result<(), BoxError> {
    let client = Client::connect(hosts).await?;
    let job = async |token: FencingToken| -> Result<(), BoxError> {
        let mut tokens = tokens
            .try_lock()
            .map_err(|_| "two replicas are leaders at the same time")?;
        println!("{id} leads with token {token}");
        tokens.push(token.get());
        tokio::time::sleep(Duration::from_millis(50)).await; // Simulated work.
        Ok(())
    };
    let result = run_as_leader(&client, id, job).await;
    // A failed close must not hide a finished job either.
    if let Err(error) = client.close().await {
        eprintln!("{id} failed to close its session: {error}");
    }
    result?
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let embedded;
    let hosts = match args.as_slice() {
        [flag, hosts] if flag == "--connect" => hosts.clone(),
        [] => {
            embedded = zk_server_lite::ZkServer::start().await?;
            embedded.connect_string()
        }
        _ => return Err("usage: leader_latch [--connect HOST:PORT]".into()),
    };

    let tokens = Arc::default();
    let mut replicas = JoinSet::new();
    for id in ["web-1", "web-2", "web-3"] {
        replicas.spawn(replica(hosts.clone(), id, Arc::clone(&tokens)));
    }
    for result in replicas.join_all().await {
        result?;
    }

    let tokens = tokens.lock().await;
    if !tokens.is_sorted() {
        return Err(format!("fencing tokens decreased: {tokens:?}").into());
    }
    println!("correct: one leader at a time, with fencing tokens {tokens:?}");
    Ok(())
}
