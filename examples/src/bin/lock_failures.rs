//! Mutual exclusion with `InterProcessMutex`, including failure cases.
//!
//! Five clients contend for one mutex. Ada acquires it reentrantly, and Cleo gives up waiting.
//! Dan's session expires while he holds the lock, which cancels his work. (With `--connect`, an
//! operator deletes his node instead.) His next write is rejected because his fencing token is
//! stale, and he rejoins the queue.
//!
//! The exit status is 1 if mutual exclusion or queue order was violated, and 2 on any other error.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use examples::lock_history::Event;
use examples::lock_queue::enqueue;
use examples::lock_recorder::Recorder;
use examples::server::Server;
use tokio::task::JoinHandle;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, Guard, InterProcessMutex};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Share one mutex between five clients.
#[derive(Debug, Parser)]
#[command(name = "lock_failures")]
struct Args {
    /// Use this ensemble instead of an embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
    /// Lock path, relative to the chroot
    #[arg(long, default_value = "/examples/lock-failures")]
    path: String,
    /// Connection timeout, in seconds
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    connection_timeout: u64,
}

/// The timeout for each step of the scenario.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const SESSION_TIMEOUT: Duration = Duration::from_secs(6);
const HOLD_TIME: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> ExitCode {
    examples::logging::init();
    match run(Args::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("lock_failures: {error}");
            ExitCode::from(2)
        }
    }
}

async fn run(args: Args) -> Result<bool, BoxError> {
    let server = Server::new(args.connect).await?;
    println!(
        "five clients share the lock {} on {}",
        args.path,
        server.hosts()
    );
    let scenario = Scenario {
        recorder: Arc::default(),
        server,
        path: args.path,
        connection_timeout: Duration::from_secs(args.connection_timeout),
    };
    run_scenario(&scenario).await?;
    Ok(scenario
        .recorder
        .report("the holder was notified when it lost the lock"))
}

/// Runs the scenario. Contenders join the queue in the order they are created.
async fn run_scenario(scenario: &Scenario) -> Result<(), BoxError> {
    let recorder = &scenario.recorder;
    let ada = Contender::new("ada", scenario).await?;
    let held = ada.enqueue().await?.acquired().await?;
    let ben = Contender::new("ben", scenario).await?;
    let ben_waits = ben.enqueue().await?;
    let cleo = Contender::new("cleo", scenario).await?;
    let cleo_waits = cleo.enqueue().await?;
    let dan = Contender::new("dan", scenario).await?;
    let dan_waits = dan.enqueue().await?;
    let eve = Contender::new("eve", scenario).await?;
    let eve_waits = eve.enqueue().await?;
    println!("{}", ada.mutex.explain().await?);

    // Reentering the lock does not contact the server. The lock is released when the last guard is
    // dropped.
    let reentered = held.run(ada.mutex.acquire()).await??;
    drop(held);
    recorder.log("ada", "reenters the lock and drops the first guard");
    reentered.verify().await?;
    cleo_waits.cancel().await;
    ada.use_and_release(reentered).await?;

    let held = ben_waits.acquired().await?;
    ben.use_and_release(held).await?;

    // Dan's work never finishes by itself; `run` cancels it when he loses the lock.
    let held = dan_waits.acquired().await?;
    let token = held.fencing_token().get();
    recorder.write("dan", token);
    let evict = async {
        recorder.record("dan", Event::Evicted);
        recorder.log("dan", "loses the lock while working");
        if !scenario.server.expire_session(&dan.client) {
            ada.client.delete(held.path()).await?;
        }
        Ok::<_, Error>(())
    };
    let (result, evicted) = tokio::join!(held.run(std::future::pending::<()>()), evict);
    evicted?;
    let Err(lost) = result else {
        return Err("dan's work completed unexpectedly".into());
    };
    recorder.record("dan", Event::LossNotified);
    recorder.log("dan", &format!("stops working: {lost}"));
    if !lost.is_lost() || held.is_held() {
        return Err("dan's lock was not reported as lost".into());
    }

    let eve_holds = eve_waits.acquired().await?;
    recorder.write("eve", eve_holds.fencing_token().get());
    // Simulate a process that was paused and has not noticed that it lost the lock.
    recorder.write("dan", token);
    drop(held);
    let dan_waits = dan.enqueue().await?;
    eve.use_and_release(eve_holds).await?;
    let held = dan_waits.acquired().await?;
    dan.use_and_release(held).await?;

    for contender in [ada, ben, cleo, dan, eve] {
        contender.client.close().await?;
    }
    Ok(())
}

/// Settings and state shared by all contenders.
struct Scenario {
    recorder: Arc<Recorder>,
    server: Server,
    path: String,
    connection_timeout: Duration,
}

/// A client that contends for the lock.
struct Contender {
    name: &'static str,
    client: Client,
    mutex: InterProcessMutex,
    recorder: Arc<Recorder>,
}

impl Contender {
    async fn new(name: &'static str, scenario: &Scenario) -> Result<Self, BoxError> {
        let client = Client::builder(scenario.server.hosts())?
            .session_timeout(SESSION_TIMEOUT)
            .connection_timeout(scenario.connection_timeout)
            .connect()
            .await?;
        let mutex = InterProcessMutex::builder(&client, &scenario.path)
            .node_data(name)
            .build()?;
        Ok(Self {
            name,
            client,
            mutex,
            recorder: Arc::clone(&scenario.recorder),
        })
    }

    /// Joins the lock queue, then spawns a task that waits to acquire the lock.
    async fn enqueue(&self) -> Result<Waiter, BoxError> {
        self.recorder.record(self.name, Event::Queued);
        let recorder = Arc::clone(&self.recorder);
        let name = self.name;
        let task = enqueue(&self.client, &self.mutex, move |guard| {
            let token = guard.fencing_token().get();
            recorder.record(name, Event::Granted { token });
            let session = guard.session_id();
            recorder.log(
                name,
                &format!("acquires the lock with token {token} in session {session}"),
            );
        })
        .await?;
        Ok(Waiter {
            name: self.name,
            recorder: Arc::clone(&self.recorder),
            task,
        })
    }

    async fn use_and_release(&self, guard: Guard) -> Result<(), BoxError> {
        let token = guard.fencing_token().get();
        let work = async {
            tokio::time::sleep(HOLD_TIME).await;
            self.recorder.write(self.name, token);
        };
        guard.run(work).await?;
        self.recorder.record(self.name, Event::Released);
        self.recorder.log(self.name, "releases the lock");
        guard.release().await?;
        Ok(())
    }
}

/// A background task that is waiting for the lock.
struct Waiter {
    name: &'static str,
    recorder: Arc<Recorder>,
    task: JoinHandle<Result<Guard, Error>>,
}

impl Waiter {
    async fn acquired(self) -> Result<Guard, BoxError> {
        let acquired = tokio::time::timeout(STEP_TIMEOUT, self.task).await;
        let acquired =
            acquired.map_err(|_| format!("{} timed out waiting for the lock", self.name))?;
        Ok(acquired??)
    }

    /// Stops waiting for the lock by aborting the background task.
    async fn cancel(self) {
        self.recorder.record(self.name, Event::Cancelled);
        self.recorder.log(self.name, "cancels the wait");
        self.task.abort();
        // Ignore the `JoinError`, which only reports that the task was canceled.
        drop(self.task.await);
    }
}
