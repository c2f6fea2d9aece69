//! Using a lock during a ZooKeeper leader failover.
//!
//! Four clients share a mutex on an embedded three-server ensemble. The ensemble's leader is killed
//! and restarted twice. No session expires, so the holder keeps the lock and the other clients keep
//! their places in the queue. The program reports how long writes were unavailable.
//!
//! The exit status is 1 if mutual exclusion or queue order was violated, and 2 on any other error.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use examples::lock_history::Event;
use examples::lock_queue::enqueue;
use examples::lock_recorder::Recorder;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use zk_recipes::InterProcessMutex;
use zk_recipes::zk_client::Client;
use zk_recipes::zk_client::retry::RetryForever;
use zk_server_lite::ZkEnsemble;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Share a mutex between clients while the ensemble's leader is killed.
#[derive(Debug, Parser)]
#[command(name = "ensemble")]
struct Args {}

const PATH: &str = "/examples/ensemble";
const CONTENDERS: [&str; 4] = ["ada", "ben", "cleo", "dan"];
const KILLS: usize = 2;
/// The session timeout. It is much longer than a leader election takes, so that no session expires
/// during failover.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for each step of the scenario.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const HOLD_TIME: Duration = Duration::from_millis(20);

#[tokio::main]
async fn main() -> ExitCode {
    examples::logging::init();
    let Args {} = Args::parse();
    match run().await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("ensemble: {error}");
            ExitCode::from(2)
        }
    }
}

async fn run() -> Result<bool, BoxError> {
    let mut ensemble = ZkEnsemble::builder().fast_failover().start().await?;
    let hosts = ensemble.connect_string();
    println!("four clients share the lock {PATH}/lock on {hosts}");
    // Retry immediately, so that backoff does not inflate the measured outage.
    let client = connect(&hosts)
        .await?
        .with_retry(RetryForever::new(Duration::from_millis(1)));
    client.create(PATH, "").with_parents().await?;

    let recorder = Arc::new(Recorder::default());
    let enqueue_lock = Arc::new(Mutex::new(()));
    // Counts how many times the lock has been acquired and released.
    let (turns, mut turns_seen) = watch::channel(0);
    let (stop, stopped) = watch::channel(false);
    let mut contenders = JoinSet::new();
    for name in CONTENDERS {
        let contender = Contender {
            name,
            client: connect(&hosts).await?,
            recorder: Arc::clone(&recorder),
            enqueue_lock: Arc::clone(&enqueue_lock),
            turns: turns.clone(),
        };
        contenders.spawn(contender.take_turns(stopped.clone()));
    }

    let mut longest = Duration::ZERO;
    let kills = async {
        wait_for_round(&mut turns_seen).await?;
        for _ in 0..KILLS {
            let leader = ensemble.wait_for_leader().await;
            recorder.log("", &format!("server {leader} is the leader; killing it"));
            let pause = longest_pause(&client, async {
                ensemble.kill(leader).await;
                wait_for_round(&mut turns_seen).await
            });
            let pause = pause.await?;
            longest = longest.max(pause);
            let next = ensemble.wait_for_leader().await;
            recorder.log(
                "",
                &format!(
                    "server {next} is the new leader; writes were unavailable for {pause:.1?}"
                ),
            );
            ensemble.restart(leader).await?;
            ensemble.wait_until_serving().await;
            recorder.log("", &format!("server {leader} restarted"));
            wait_for_round(&mut turns_seen).await?;
        }
        Ok::<_, BoxError>(())
    };
    tokio::select! {
        killed = kills => killed?,
        // Contenders run until the scenario ends, so an early exit indicates a failure.
        Some(result) = contenders.join_next() => {
            result??;
            return Err("a contender exited unexpectedly".into());
        }
    }

    stop.send_replace(true);
    while let Some(result) = contenders.join_next().await {
        result??;
    }
    if let Err(error) = client.close().await {
        eprintln!("failed to close the session: {error}");
    }
    let summary = format!("writes were unavailable for at most {longest:.1?}");
    Ok(recorder.report(&summary))
}

async fn connect(hosts: &str) -> Result<Client, BoxError> {
    let client = Client::builder(hosts)?.session_timeout(SESSION_TIMEOUT);
    Ok(client.connect().await?)
}

/// Writes continuously until `scenario` completes, and returns the highest write latency.
async fn longest_pause(
    client: &Client,
    scenario: impl Future<Output = Result<(), BoxError>>,
) -> Result<Duration, BoxError> {
    let mut longest = Duration::ZERO;
    let writes = async {
        loop {
            let started = Instant::now();
            if let Err(error) = client.set_data(PATH, "").idempotent().await {
                return error;
            }
            longest = longest.max(started.elapsed());
        }
    };
    tokio::select! {
        result = scenario => result?,
        error = writes => return Err(error.into()),
    }
    Ok(longest)
}

/// Waits for one full round, in which every contender acquires and releases the lock.
async fn wait_for_round(turns: &mut watch::Receiver<usize>) -> Result<(), BoxError> {
    let target = *turns.borrow_and_update() + CONTENDERS.len() + 1;
    let taken = tokio::time::timeout(STEP_TIMEOUT, turns.wait_for(|taken| *taken >= target));
    taken
        .await
        .map_err(|_| "timed out waiting for the lock to change hands")??;
    Ok(())
}

/// A client that acquires the lock repeatedly.
struct Contender {
    name: &'static str,
    client: Client,
    recorder: Arc<Recorder>,
    /// Ensures that contenders join the lock queue one at a time, so that the recorded order
    /// matches the order on the server.
    enqueue_lock: Arc<Mutex<()>>,
    turns: watch::Sender<usize>,
}

impl Contender {
    async fn take_turns(self, stopped: watch::Receiver<bool>) -> Result<(), BoxError> {
        let mutex = InterProcessMutex::new(&self.client, format!("{PATH}/lock"))?;
        while !*stopped.borrow() {
            let waiter = {
                let _enqueuing = self.enqueue_lock.lock().await;
                self.recorder.record(self.name, Event::Queued);
                enqueue(&self.client, &mutex, |_| ()).await?
            };
            let guard = waiter.await??;
            let token = guard.fencing_token().get();
            self.recorder.record(self.name, Event::Granted { token });
            let work = async {
                tokio::time::sleep(HOLD_TIME).await;
                self.recorder.write(self.name, token);
            };
            guard.run(work).await?;
            self.recorder.record(self.name, Event::Released);
            guard.release().await?;
            self.turns.send_modify(|turns| *turns += 1);
        }
        Ok(self.client.close().await?)
    }
}
