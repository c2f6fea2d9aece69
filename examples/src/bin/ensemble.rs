//! What do the users of a lock notice when the leader of the ensemble is killed? Three servers are
//! one service inside this process, and four clients take a mutex in turn. Twice the server that
//! leads is killed, and comes back.
//!
//! Clients connect to the others with the sessions that they have, so nobody loses the lock or the
//! place in the queue. The program prints for how long no write was possible. At the end it says
//! whether two clients ever held the lock at the same time, and whether they got it in the right
//! order. The exit status is 1 if one of these was wrong, and 2 if the program could not run.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use examples::history::Event;
use examples::stage::Stage;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use zk_client::Client;
use zk_client::retry::RetryForever;
use zk_recipes::InterProcessMutex;
use zk_server_lite::ZkEnsemble;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Clients take a mutex in turn while the leader of the ensemble is killed.
#[derive(Debug, Parser)]
#[command(name = "ensemble")]
struct Arguments {}

const PATH: &str = "/examples/ensemble";
const CONTENDERS: [&str; 4] = ["ada", "ben", "cleo", "dan"];
const KILLS: usize = 2;
/// Much longer than the ensemble needs for a new leader, so that every session outlives the old
/// one.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// No step takes longer, unless something is wrong.
const STEP: Duration = Duration::from_secs(30);
/// How long a turn lasts.
const TURN: Duration = Duration::from_millis(20);

#[tokio::main]
async fn main() -> ExitCode {
    examples::log::init();
    let Arguments {} = Arguments::parse();
    match run().await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(failure) => {
            eprintln!("ensemble: {failure}");
            ExitCode::from(2)
        }
    }
}

async fn run() -> Result<bool, Failure> {
    let mut ensemble = ZkEnsemble::start(3).await?;
    let hosts = ensemble.connect_string();
    println!("four clients take the lock {PATH}/lock in turn, on the servers {hosts}");
    // It tries again at once, so that what it measures is not its own patience.
    let client = connect(&hosts)
        .await?
        .with_retry(RetryForever::new(Duration::from_millis(1)));
    client.create(PATH, "").with_parents().await?;

    let stage = Arc::new(Stage::default());
    let entrance = Arc::new(Mutex::new(()));
    // Holds the number of turns that have ended.
    let (turns, mut turns_seen) = watch::channel(0);
    let (stop, stopped) = watch::channel(false);
    let mut contenders = JoinSet::new();
    for name in CONTENDERS {
        let contender = Contender {
            name,
            client: connect(&hosts).await?,
            stage: Arc::clone(&stage),
            entrance: Arc::clone(&entrance),
            turns: turns.clone(),
        };
        contenders.spawn(contender.take_turns(stopped.clone()));
    }

    let mut longest = Duration::ZERO;
    let kills = async {
        everybody(&mut turns_seen).await?;
        for _ in 0..KILLS {
            let leader = ensemble.wait_for_leader().await;
            stage.say("", &format!("server {leader} leads, and is killed"));
            let pause = longest_pause(&client, async {
                ensemble.kill(leader).await;
                everybody(&mut turns_seen).await
            });
            let pause = pause.await?;
            longest = longest.max(pause);
            let next = ensemble.wait_for_leader().await;
            stage.say(
                "",
                &format!("server {next} leads; no write was possible for {pause:.1?}"),
            );
            ensemble.restart(leader).await?;
            ensemble.wait_until_serving().await;
            stage.say("", &format!("server {leader} is back"));
            everybody(&mut turns_seen).await?;
        }
        Ok::<_, Failure>(())
    };
    tokio::select! {
        killed = kills => killed?,
        // Nobody has been told to stop.
        Some(ended) = contenders.join_next() => {
            ended??;
            return Err("a contender has stopped by itself".into());
        }
    }

    stop.send_replace(true);
    while let Some(ended) = contenders.join_next().await {
        ended??;
    }
    client.close().await?;
    let also =
        format!("when the leader was killed, no write was possible for {longest:.1?} at most");
    Ok(stage.verdict(&also))
}

async fn connect(hosts: &str) -> Result<Client, Failure> {
    let client = Client::builder(hosts)?.session_timeout(SESSION_TIMEOUT);
    Ok(client.connect().await?)
}

/// Writes for as long as something goes on, and says how long the longest wait for an acknowledged
/// write was.
async fn longest_pause(
    client: &Client,
    goes_on: impl Future<Output = Result<(), Failure>>,
) -> Result<Duration, Failure> {
    let mut longest = Duration::ZERO;
    let writes = async {
        loop {
            let begun = Instant::now();
            if let Err(error) = client.set_data(PATH, "").idempotent().await {
                return error;
            }
            longest = longest.max(begun.elapsed());
        }
    };
    tokio::select! {
        ended = goes_on => ended?,
        error = writes => return Err(error.into()),
    }
    Ok(longest)
}

/// Waits until everybody had the lock once more: whoever was waiting, and whoever had it.
async fn everybody(turns: &mut watch::Receiver<usize>) -> Result<(), Failure> {
    let wanted = *turns.borrow_and_update() + CONTENDERS.len() + 1;
    let taken = tokio::time::timeout(STEP, turns.wait_for(|taken| *taken >= wanted));
    taken.await.map_err(|_| "the lock does not go on")??;
    Ok(())
}

/// One who wants the lock again and again, with a session of its own.
struct Contender {
    name: &'static str,
    client: Client,
    stage: Arc<Stage>,
    /// Held by whoever enters the queue, so that the order in it is known.
    entrance: Arc<Mutex<()>>,
    turns: watch::Sender<usize>,
}

impl Contender {
    async fn take_turns(self, stopped: watch::Receiver<bool>) -> Result<(), Failure> {
        let mutex = InterProcessMutex::new(&self.client, format!("{PATH}/lock"))?;
        while !*stopped.borrow() {
            let mut place = {
                let _alone = self.entrance.lock().await;
                self.stage.record(self.name, Event::Queued);
                mutex.enter().await?
            };
            let guard = place.wait().await?;
            let token = guard.fencing_token().get();
            self.stage.record(self.name, Event::Granted { token });
            let work = async {
                tokio::time::sleep(TURN).await;
                self.stage.write(self.name, token);
            };
            guard.run(work).await?;
            self.stage.record(self.name, Event::Released);
            guard.release().await?;
            self.turns.send_modify(|turns| *turns += 1);
        }
        Ok(self.client.close().await?)
    }
}
