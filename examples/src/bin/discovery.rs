//! Service discovery and load balancing with `ServiceProvider`.
//!
//! A client calls a service continuously while the set of instances changes: one instance
//! unregisters, one crashes, one joins and one loses its session. Every call must reach a live
//! instance.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use examples::server::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use zk_recipes::discovery::{
    ServiceDiscovery, ServiceInstance, ServiceProvider, ServiceRegistration,
};
use zk_recipes::nodes::NodeState;
use zk_recipes::zk_client::Client;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const SERVICES: &str = "/examples/services";
/// The timeout for the whole example.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The provider keeps offering instances if all of them fail, so retries need a limit. This one
/// allows for two dead instances, each of which is skipped after five errors.
const MAX_ATTEMPTS: usize = 11;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let client = server.client().await?;
    let greeter = ServiceDiscovery::new(&client, SERVICES)?
        .provider("greeter")
        .start()?;
    let mut initial = Vec::new();
    for id in ["ada", "ben", "cleo"] {
        initial.push(Instance::start(&server, id).await?);
    }
    greeter.cache().sync().await?;

    let (sender, counts) = watch::channel(Counts::new());
    let scenario = churn_instances(&server, initial, counts);
    let both = async { tokio::try_join!(scenario, call_repeatedly(&greeter, sender)) };
    let ((counts, remaining), ()) = timeout(TIMEOUT, both).await??;
    for instance in remaining {
        instance.client.close().await?;
    }
    println!(
        "correct: {} calls, each served by a live instance: {counts:?}",
        counts.values().sum::<usize>()
    );
    Ok(client.close().await?)
}

/// The number of calls served by each instance.
type Counts = BTreeMap<String, usize>;

/// Stops and starts service instances, then returns the call counts and the remaining instances.
///
/// Returning from this function drops `counts`, which stops `call_repeatedly`.
async fn churn_instances(
    server: &Server,
    initial: Vec<Instance>,
    mut counts: watch::Receiver<Counts>,
) -> Result<(Counts, Vec<Instance>), BoxError> {
    let [ada, ben, cleo] = initial.try_into().map_err(|_| "expected three instances")?;
    counts.wait_for(|counts| counts.len() == 3).await?;

    println!("ben leaves");
    ben.registration.unregister().await?;
    ben.task.abort();
    ben.client.close().await?;

    // A crashed instance stays registered until its session expires, so callers must skip it.
    println!("cleo crashes");
    cleo.task.abort();

    let dan = Instance::start(server, "dan").await?;
    counts.wait_for(|counts| counts.contains_key("dan")).await?;

    let mut states = ada.registration.state_changes();
    let before = states.next().await;
    if server.expire_session(&ada.client) {
        println!("ada loses its session");
        while let Some(state) = states.next().await {
            if matches!(state, NodeState::Present(_)) && Some(&state) != before.as_ref() {
                println!("ada is registered again");
                break;
            }
        }
    }
    let served = counts.borrow_and_update().get("ada").copied();
    let again = counts.wait_for(|counts| counts.get("ada").copied() > served);
    let last = again.await?.clone();
    Ok((last, vec![ada, cleo, dan]))
}

/// Calls the service until the receiver of `counts` is dropped.
async fn call_repeatedly(
    greeter: &ServiceProvider,
    counts: watch::Sender<Counts>,
) -> Result<(), BoxError> {
    while !counts.is_closed() {
        let id = call(greeter).await?;
        counts.send_modify(|counts| *counts.entry(id).or_default() += 1);
    }
    Ok(())
}

/// Calls service instances until one responds, and returns the id of that instance.
async fn call(greeter: &ServiceProvider) -> Result<String, BoxError> {
    for _ in 0..MAX_ATTEMPTS {
        let instance = greeter
            .instance()
            .await?
            .ok_or("no instance is registered")?;
        match greeting(&instance).await {
            Ok(id) if id == instance.id => {
                greeter.note_success(&instance);
                return Ok(id);
            }
            Ok(other) => return Err(format!("{other} responded instead of {}", instance.id).into()),
            Err(error) => {
                println!("call to {} failed: {error}", instance.id);
                // After five errors in a row, the provider temporarily skips this instance.
                greeter.note_error(&instance);
            }
        }
    }
    Err(format!("the call failed {MAX_ATTEMPTS} times").into())
}

async fn greeting(instance: &ServiceInstance) -> io::Result<String> {
    let host = instance.host().unwrap_or_default();
    let port = instance.port.unwrap_or_default();
    let mut stream = TcpStream::connect((host, port)).await?;
    let mut id = String::new();
    stream.read_to_string(&mut id).await?;
    if id.is_empty() {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(id)
    }
}

/// A service instance. In a real deployment, each instance would run in its own process.
struct Instance {
    client: Client,
    registration: ServiceRegistration,
    task: JoinHandle<io::Result<()>>,
}

impl Instance {
    /// Starts an instance and registers it. The instance starts listening before it is registered,
    /// so that callers can connect as soon as they discover it.
    async fn start(server: &Server, id: &'static str) -> Result<Self, BoxError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let task = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await?;
                stream.write_all(id.as_bytes()).await?;
            }
        });
        let client = server.client().await?;
        let instance = ServiceInstance::builder("greeter")
            .id(id)
            .address(address.ip().to_string())
            .port(address.port());
        let registration = ServiceDiscovery::new(&client, SERVICES)?.register(instance.build())?;
        registration.wait_created().await?;
        println!("{id} is registered");
        Ok(Self {
            client,
            registration,
            task,
        })
    }
}
