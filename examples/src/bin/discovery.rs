//! How does a client find a process that offers a service, while such processes come and go? It
//! asks a `ServiceProvider` for each call. One instance leaves, one crashes and is found dead, one
//! loses its session, and new ones come: every call is answered by one that lives.
//!
//! Without arguments it starts a server of its own inside this process.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use examples::kill;
use examples::server::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use zk_client::Client;
use zk_recipes::{
    NodeState, ServiceDiscovery, ServiceInstance, ServiceProvider, ServiceRegistration,
};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const SERVICES: &str = "/examples/services";
/// Longer than all of it takes.
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let client = server.client().await?;
    let greeter = ServiceDiscovery::new(&client, SERVICES)?.provider("greeter");
    let greeter = greeter.start()?;
    let mut first = Vec::new();
    for id in ["ada", "ben", "cleo"] {
        first.push(Instance::start(&server, id).await?);
    }
    greeter.cache().sync().await?;

    let (tells, counts) = watch::channel(Counts::new());
    let story = come_and_go(&server, first, counts);
    let both = async { tokio::try_join!(story, call_on(&greeter, tells)) };
    let ((counts, left), ()) = timeout(PATIENCE, both).await??;
    for instance in left {
        instance.client.close().await?;
    }
    println!(
        "correct: {} calls, each answered by an instance that lives: {counts:?}",
        counts.values().sum::<usize>()
    );
    Ok(client.close().await?)
}

/// How many calls each instance has answered.
type Counts = BTreeMap<String, usize>;

/// Returns when all of it has happened, with those who are left. The calls end with that, because
/// nobody counts them any more.
async fn come_and_go(
    server: &Server,
    first: Vec<Instance>,
    mut counts: watch::Receiver<Counts>,
) -> Result<(Counts, Vec<Instance>), Failure> {
    let [ada, ben, cleo] = first.try_into().map_err(|_| "three are needed")?;
    counts.wait_for(|counts| counts.len() == 3).await?;

    println!("ben leaves");
    ben.registration.unregister().await?;
    ben.work.abort();

    // It is registered until its session ends, and clients find out by themselves.
    println!("cleo crashes");
    cleo.work.abort();

    let dan = Instance::start(server, "dan").await?;
    counts.wait_for(|counts| counts.contains_key("dan")).await?;

    println!("ada loses its session");
    let mut states = ada.registration.state_changes();
    let before = states.next().await;
    let (session, password) = ada.client.session_credentials().ok_or("no session")?;
    let hosts = server.hosts().split('/').next().unwrap_or_default();
    kill::session(hosts, session, password).await?;
    while let Some(state) = states.next().await {
        if matches!(state, NodeState::Present(_)) && Some(&state) != before.as_ref() {
            println!("ada is registered again");
            break;
        }
    }
    let answered = counts.borrow_and_update().get("ada").copied();
    let again = counts.wait_for(|counts| counts.get("ada").copied() > answered);
    let last = again.await?.clone();
    Ok((last, vec![ada, cleo, dan]))
}

/// Calls the service again and again. An error if nobody answers.
async fn call_on(greeter: &ServiceProvider, counts: watch::Sender<Counts>) -> Result<(), Failure> {
    while !counts.is_closed() {
        let id = call(greeter).await?;
        counts.send_modify(|counts| *counts.entry(id).or_default() += 1);
    }
    Ok(())
}

/// Asks one instance after the other, until one has answered with its id.
async fn call(greeter: &ServiceProvider) -> Result<String, Failure> {
    while let Some(instance) = greeter.instance().await? {
        match greeting(&instance).await {
            Ok(id) if id == instance.id => return Ok(id),
            Ok(other) => return Err(format!("{other} answers for {}", instance.id).into()),
            Err(error) => {
                println!("{} does not answer: {error}", instance.id);
                greeter.note_error(&instance); // after two errors it is left out for a while
            }
        }
    }
    Err("no instance is left".into())
}

async fn greeting(instance: &ServiceInstance) -> io::Result<String> {
    let address = instance.address.as_deref().unwrap_or_default();
    let port = instance.port.unwrap_or_default();
    let mut stream = TcpStream::connect((address, port)).await?;
    let mut id = String::new();
    stream.read_to_string(&mut id).await?;
    match id.is_empty() {
        true => Err(io::ErrorKind::UnexpectedEof.into()),
        false => Ok(id),
    }
}

/// What would be a process of its own.
struct Instance {
    client: Client,
    registration: ServiceRegistration,
    work: JoinHandle<io::Result<()>>,
}

impl Instance {
    /// Listens, and is registered after that: whoever finds it can call it.
    async fn start(server: &Server, id: &'static str) -> Result<Self, Failure> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let work = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await?;
                stream.write_all(id.as_bytes()).await?;
            }
        });
        let client = server.client().await?;
        let here = ServiceInstance::builder("greeter").id(id);
        let here = here.address(address.ip().to_string()).port(address.port());
        let registration = ServiceDiscovery::new(&client, SERVICES)?.register(here.build())?;
        registration.wait_created().await?;
        println!("{id} is registered");
        Ok(Self {
            client,
            registration,
            work,
        })
    }
}
