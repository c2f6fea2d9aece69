//! How do processes take turns? Five clients, each with a session of its own, take one mutex in
//! turn.
//!
//! Ada takes the lock again while it holds it. Cleo is cancelled while it waits. Dan's session is
//! ended while it holds the lock: its work is stopped, and the protected resource refuses what it
//! still tries to write; then it queues again in its next session. At the end the program says
//! whether two clients ever held the lock at the same time, and whether they got it in the right
//! order. The exit status is 1 if one of these was wrong, and 2 if the program could not run.
//!
//! Without arguments it starts a server of its own inside this process.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use examples::history::Event;
use examples::kill;
use examples::stage::Stage;
use tokio::task::JoinHandle;
use zk_client::Client;
use zk_recipes::{Error, Guard, InterProcessMutex};
use zk_server_lite::ZkServer;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Several contenders take one mutex in turn.
#[derive(Debug, Parser)]
#[command(name = "lock")]
struct Arguments {
    /// A real ensemble instead of the embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
    /// The path to contend for, inside the chroot
    #[arg(long, default_value = "/examples/lock")]
    path: String,
    /// How long to look for a server, in seconds
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    patience: u64,
}

/// No step takes longer, unless something is wrong.
const STEP: Duration = Duration::from_secs(30);
const SESSION_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a turn lasts.
const TURN: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> ExitCode {
    examples::log::init();
    match run(Arguments::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(failure) => {
            eprintln!("lock: {failure}");
            ExitCode::from(2)
        }
    }
}

async fn run(arguments: Arguments) -> Result<bool, Failure> {
    let (server, hosts) = match arguments.connect {
        Some(hosts) => (None, hosts),
        None => {
            let server = ZkServer::start().await?;
            let hosts = server.connect_string();
            (Some(server), hosts)
        }
    };
    println!(
        "five clients take the lock {} in turn, on the server {hosts}",
        arguments.path
    );
    let scene = Scene {
        stage: Arc::default(),
        hosts,
        path: arguments.path,
        patience: Duration::from_secs(arguments.patience),
    };
    play(&scene).await?;
    if let Some(server) = server {
        server.stop().await;
    }
    Ok(scene.stage.verdict("the client that lost the lock knew it"))
}

/// The play. Contenders queue in the order in which they appear.
async fn play(scene: &Scene) -> Result<(), Failure> {
    let stage = &scene.stage;
    let ada = Contender::new("ada", scene).await?;
    let held = ada.queue().await?.turn().await?;
    let ben = Contender::new("ben", scene).await?;
    let ben_waits = ben.queue().await?;
    let cleo = Contender::new("cleo", scene).await?;
    let cleo_waits = cleo.queue().await?;
    let dan = Contender::new("dan", scene).await?;
    let dan_waits = dan.queue().await?;
    let eve = Contender::new("eve", scene).await?;
    let eve_waits = eve.queue().await?;
    println!("{}", ada.mutex.explain().await?);

    // Re-entry asks nobody: the lock is let go with the last guard.
    let again = held.reenter();
    drop(held);
    stage.say(
        "ada",
        "takes the lock again while it has it, and drops the first of the two guards",
    );
    again.verify().await?;
    cleo_waits.cancel().await;
    ada.use_and_release(again).await?;

    let held = ben_waits.turn().await?;
    ben.use_and_release(held).await?;

    // Dan works until it is told that it must not.
    let held = dan_waits.turn().await?;
    let token = held.fencing_token().get();
    stage.write("dan", token);
    let (told, killed) = tokio::join!(held.run(std::future::pending::<()>()), dan.end_session());
    killed?;
    let Err(lost) = told else {
        return Err("work that never ends came to an end".into());
    };
    stage.record("dan", Event::Told);
    stage.say("dan", &format!("has its work stopped: {lost}"));
    if !lost.is_lost() || held.is_held() {
        return Err("dan was told something else than that the lock is lost".into());
    }

    let eve_holds = eve_waits.turn().await?;
    stage.write("eve", eve_holds.fencing_token().get());
    // As if it had not listened.
    stage.write("dan", token);
    drop(held);
    let dan_waits = dan.queue().await?;
    eve.use_and_release(eve_holds).await?;
    let held = dan_waits.turn().await?;
    dan.use_and_release(held).await?;

    for contender in [ada, ben, cleo, dan, eve] {
        contender.client.close().await?;
    }
    Ok(())
}

/// Where all contenders meet.
struct Scene {
    stage: Arc<Stage>,
    hosts: String,
    path: String,
    patience: Duration,
}

/// One who wants the lock, with a session of its own.
struct Contender {
    name: &'static str,
    client: Client,
    mutex: InterProcessMutex,
    stage: Arc<Stage>,
    hosts: String,
}

impl Contender {
    async fn new(name: &'static str, scene: &Scene) -> Result<Self, Failure> {
        let client = Client::builder(&scene.hosts)?
            .session_timeout(SESSION_TIMEOUT)
            .connection_timeout(scene.patience)
            .connect()
            .await?;
        let mutex = InterProcessMutex::builder(&client, &scene.path)
            .node_data(name)
            .build()?;
        Ok(Self {
            name,
            client,
            mutex,
            stage: Arc::clone(&scene.stage),
            hosts: scene.hosts.clone(),
        })
    }

    /// Takes a place in the queue.
    async fn queue(&self) -> Result<Place, Failure> {
        self.stage.record(self.name, Event::Queued);
        let mut waiting = self.mutex.enter().await?;
        let (stage, name) = (Arc::clone(&self.stage), self.name);
        let task = tokio::spawn(async move {
            let guard = waiting.wait().await?;
            let token = guard.fencing_token().get();
            stage.record(name, Event::Granted { token });
            let session = guard.session_id();
            stage.say(
                name,
                &format!("has the lock, with token {token} and session {session}"),
            );
            Ok(guard)
        });
        Ok(Place {
            name: self.name,
            stage: Arc::clone(&self.stage),
            task,
        })
    }

    async fn use_and_release(&self, guard: Guard) -> Result<(), Failure> {
        let token = guard.fencing_token().get();
        let work = async {
            tokio::time::sleep(TURN).await;
            self.stage.write(self.name, token);
        };
        guard.run(work).await?;
        self.stage.record(self.name, Event::Released);
        self.stage.say(self.name, "releases the lock");
        guard.release().await?;
        Ok(())
    }

    /// Ends the session at the server, behind the client's back.
    async fn end_session(&self) -> Result<(), Failure> {
        let (session, password) = self
            .client
            .session_credentials()
            .ok_or("there is no session to end")?;
        let hosts = self.hosts.split('/').next().unwrap_or_default();
        self.stage.record(self.name, Event::Ended);
        self.stage.say(
            self.name,
            &format!("loses its session {session} while it has the lock"),
        );
        let ended = kill::session(hosts, session, password);
        tokio::time::timeout(STEP, ended)
            .await
            .map_err(|_| "the server did not end the session")??;
        Ok(())
    }
}

/// A place in the queue, of somebody who waits.
struct Place {
    name: &'static str,
    stage: Arc<Stage>,
    task: JoinHandle<Result<Guard, Error>>,
}

impl Place {
    async fn turn(self) -> Result<Guard, Failure> {
        let turn = tokio::time::timeout(STEP, self.task).await;
        let turn = turn.map_err(|_| format!("{} waited in vain", self.name))?;
        Ok(turn??)
    }

    /// Drops the acquire where it stands.
    async fn cancel(self) {
        self.stage.record(self.name, Event::Cancelled);
        self.stage.say(self.name, "is cancelled while it waits");
        self.task.abort();
        // The error says that it was cancelled, which is what was wanted.
        drop(self.task.await);
    }
}
