//! Rotating leadership with `LeaderSelector` and `auto_requeue`.
//!
//! A replica holds leadership only while its job runs, and then rejoins the election at the back of
//! the queue. Three replicas take turns until each has been the leader at least twice.
//!
//! To use this file as your `main.rs`, add `zk-recipes`, `zk-server-lite` and `tokio` (feature
//! `full`) to your `[dependencies]`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use zk_recipes::leader::LeaderSelectorHandle;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, LeaderSelector};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const REPLICAS: usize = 3;

/// The state that the replicas share, so that the example can check its result.
#[derive(Default)]
struct State {
    leader: Mutex<()>,
    terms: watch::Sender<[u32; REPLICAS]>,
}

/// Starts a selector that runs a job each time this replica becomes the leader.
fn take_turns(
    client: &Client,
    index: usize,
    state: Arc<State>,
) -> Result<LeaderSelectorHandle, Error> {
    let id = format!("worker-{index}");
    let selector = LeaderSelector::builder(client, "/examples/leader-selector")
        .id(&id)
        .auto_requeue()
        .build()?;
    Ok(selector.spawn(async move |term| {
        let Ok(_leader) = state.leader.try_lock() else {
            return Err("two replicas are leaders at the same time");
        };
        println!("{id} leads with token {}", term.fencing_token());
        tokio::time::sleep(Duration::from_millis(50)).await; // Simulated work.
        state.terms.send_modify(|terms| terms[index] += 1);
        Ok(())
    }))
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
        _ => return Err("usage: leader_selector [--connect HOST:PORT]".into()),
    };

    let state = Arc::new(State::default());
    let replica = async |index: usize| -> Result<(), BoxError> {
        let client = Client::connect(&hosts).await?;
        // The selector reports a failed job here, and then rejoins the election.
        let mut errors = client.background_errors();
        let handle = take_turns(&client, index, Arc::clone(&state))?;
        let mut terms = state.terms.subscribe();
        tokio::select! {
            Some(error) = errors.next() => return Err(error.into()),
            // It stops by itself if its client fails, as after a rejected login.
            Err(error) = handle.stopped() => return Err(error.into()),
            _ = terms.wait_for(|terms| terms.iter().all(|&count| count >= 2)) => {}
        }
        // Let a running job finish, and then release leadership.
        let result = handle.shutdown().await;
        // Even after an error, `close` hands over whatever is left.
        if let Err(error) = client.close().await {
            eprintln!("failed to close the session: {error}");
        }
        Ok(result?)
    };
    tokio::try_join!(replica(0), replica(1), replica(2))?;

    println!(
        "correct: one leader at a time; terms per replica: {:?}",
        *state.terms.borrow()
    );
    Ok(())
}
