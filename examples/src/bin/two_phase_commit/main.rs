//! Updating two services atomically with two-phase commit.
//!
//! A shop accepts an order for apples if and only if the apples are also taken from stock. The
//! [`orders`] and [`stock`] modules contain the code to copy into your application; each service
//! has a separate [`store`].
//!
//! This file is a harness that kills and restarts each service at every step of the protocol. It
//! then checks that the two stores agree and that no transaction remains in ZooKeeper.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::{Parser, ValueEnum};
use examples::processes::{Process, exit_with_parent};
use examples::server::Server;
use examples::sys::Signal;
use store::Store;
use tempfile::TempDir;
use zk_recipes::zk_client::Client;

mod orders;
mod stock;
mod store;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/shop";
/// The environment variable that names the step at which a service simulates a crash.
const CRASH_AT: &str = "CRASH_AT";
/// The exit status of a simulated crash.
const CRASH_STATUS: i32 = 137;
/// The timeout for each step of the scenario.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The default voting timeout, which leaves enough time to restart a service.
const VOTE_TIMEOUT_MS: u64 = 120_000;

/// The protocol steps at which the harness crashes each service.
///
/// Each entry holds the service, the step name and a flag. The flag is `true` if the service always
/// reaches that step, even for a rejected order.
const CRASH_POINTS: [(Service, &str, bool); 17] = [
    (Service::Orders, "ordered", true),
    (Service::Orders, "started", true),
    (Service::Orders, "decided", true),
    (Service::Orders, "decision-stored", true),
    (Service::Orders, "finished", true),
    (Service::Orders, "vote-requested", false),
    (Service::Orders, "prepared", false),
    (Service::Orders, "voted", false),
    (Service::Orders, "decision-received", true),
    (Service::Orders, "applied", true),
    (Service::Orders, "acknowledged", true),
    (Service::Stock, "vote-requested", true),
    (Service::Stock, "prepared", false),
    (Service::Stock, "voted", true),
    (Service::Stock, "decision-received", true),
    (Service::Stock, "applied", true),
    (Service::Stock, "acknowledged", true),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Service {
    Orders,
    Stock,
}

impl Service {
    fn other(self) -> Self {
        match self {
            Self::Orders => Self::Stock,
            Self::Stock => Self::Orders,
        }
    }
}

/// Commit orders across two services, crashing each service at every step of the protocol.
#[derive(Debug, Parser)]
#[command(name = "two_phase_commit")]
struct Args {
    /// Use this ensemble instead of an embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
    /// Run as a single service until standard input is closed
    #[arg(long, value_name = "NAME", requires = "connect", requires = "store")]
    service: Option<Service>,
    /// Path to the service's data file
    #[arg(long, value_name = "FILE")]
    store: Option<PathBuf>,
    /// Order id
    #[arg(long, value_name = "ID", default_value = "1")]
    order: String,
    /// Number of apples to order
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    apples: u32,
    /// Voting timeout
    #[arg(long, value_name = "MILLISECONDS", default_value_t = VOTE_TIMEOUT_MS)]
    vote_timeout: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let result = match (args.service, &args.connect, &args.store) {
        (Some(service), Some(hosts), Some(store)) => {
            exit_with_parent();
            serve(service, hosts, store.clone(), &args).await
        }
        _ => run_demo(args.connect).await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("two_phase_commit: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(service: Service, hosts: &str, store: PathBuf, args: &Args) -> Result<(), BoxError> {
    let client = Client::connect(hosts).await?;
    let store = Store::open(&store)?;
    match service {
        Service::Stock => stock::run(&client, store).await,
        Service::Orders => {
            let vote_timeout = Duration::from_millis(args.vote_timeout);
            orders::run(
                &client,
                store,
                args.order.clone(),
                args.apples,
                vote_timeout,
            )
            .await
        }
    }
}

/// Simulates a crash if the `CRASH_AT` environment variable is set to `step`.
fn crash_point(step: &str) {
    if std::env::var(CRASH_AT).is_ok_and(|last| last == step) {
        // No destructor runs, so the session stays open until it expires.
        std::process::exit(CRASH_STATUS);
    }
}

async fn run_demo(connect: Option<String>) -> Result<(), BoxError> {
    let server = Server::new(connect).await?;
    let shop = Shop {
        client: server.client().await?,
        hosts: server.hosts().to_owned(),
        directory: TempDir::new()?,
    };
    // Delete any nodes left behind by an interrupted run.
    let cleanup = shop.client.delete(PATH).with_children();
    cleanup.quietly().await?;
    let mut number = 0;
    for (service, step, also_rejected) in CRASH_POINTS {
        for apples in [1, stock::APPLES + 1] {
            if apples > 1 && !also_rejected {
                continue;
            }
            number += 1;
            let order = Order {
                id: number.to_string(),
                apples,
                vote_timeout: VOTE_TIMEOUT_MS,
            };
            let crashing = shop.start(service, &order, Some(step))?;
            let other = shop.start(service.other(), &order, None)?;
            let result = tokio::time::timeout(STEP_TIMEOUT, crashing.wait()).await;
            let status = result.map_err(|_| format!("{service:?} never reached {step}"))??;
            if status.code() != Some(CRASH_STATUS) {
                return Err(format!("{service:?} exited unexpectedly: {status}").into());
            }
            let restarted = shop.start(service, &order, None)?;
            let outcome = shop.wait_for_outcome(&order).await?;
            println!(
                "killed the {service:?} service at step {step}; outcome of order {number}: \
                 {outcome}"
            );
            if outcome.starts_with("accepted") != (apples == 1) {
                return Err(format!(
                    "unexpected outcome for order {number} ({apples} apples): {outcome}"
                )
                .into());
            }
            restarted.stop(Signal::SIGKILL).await?;
            other.stop(Signal::SIGKILL).await?;
        }
    }

    // The order service requests votes, crashes, and stays down until the voting timeout expires.
    let order = Order {
        id: "late".to_owned(),
        apples: 1,
        vote_timeout: 2_000,
    };
    let crashing = shop.start(Service::Orders, &order, Some("vote-requested"))?;
    let result = tokio::time::timeout(STEP_TIMEOUT, crashing.wait()).await;
    result.map_err(|_| "timed out waiting for the order service to request votes")??;
    let stock = shop.start(Service::Stock, &order, None)?;
    shop.poll_until("the stock service to abort", async || {
        let tasks = shop.children("participants/stock").await?;
        Ok(tasks.is_empty().then_some(()))
    })
    .await?;
    let orders = shop.start(Service::Orders, &order, None)?;
    let outcome = shop.wait_for_outcome(&order).await?;
    println!(
        "the order service was down until the voting timeout expired; outcome of the order: \
         {outcome}"
    );
    if !outcome.starts_with("rejected") {
        return Err("the order committed without the order service's vote".into());
    }
    drop((stock, orders));
    println!(
        "correct: the stores agree on all {} orders after each service was killed at every step",
        number + 1
    );
    Ok(())
}

struct Order {
    id: String,
    apples: u32,
    vote_timeout: u64,
}

/// A harness that starts the two services and inspects their state.
struct Shop {
    client: Client,
    hosts: String,
    directory: TempDir,
}

impl Shop {
    fn store(&self, service: Service) -> PathBuf {
        self.directory.path().join(format!("{service:?}"))
    }

    fn start(
        &self,
        service: Service,
        order: &Order,
        crash_at: Option<&str>,
    ) -> Result<Process, BoxError> {
        let mut command = Command::new(std::env::current_exe()?);
        let name = format!("{service:?}").to_lowercase();
        command
            .args(["--connect", &self.hosts, "--service", &name])
            .args(["--order", &order.id])
            .args(["--apples", &order.apples.to_string()])
            .args(["--vote-timeout", &order.vote_timeout.to_string()])
            .arg("--store")
            .arg(self.store(service))
            .env(CRASH_AT, crash_at.unwrap_or_default());
        Ok(Process::start(command)?)
    }

    /// Waits for an order to complete and returns its outcome. Fails if the stores disagree.
    async fn wait_for_outcome(&self, order: &Order) -> Result<String, BoxError> {
        self.poll_until("the order to complete", async || {
            for list in ["transactions", "participants/orders", "participants/stock"] {
                if !self.children(list).await?.is_empty() {
                    return Ok(None);
                }
            }
            // These nodes also have no children before the transaction starts, so check that the
            // order is no longer pending.
            let orders = Store::open(&self.store(Service::Orders))?.entries();
            let order = orders.get(&order.id);
            Ok(order
                .filter(|order| !order.starts_with("pending "))
                .map(drop))
        })
        .await?;
        let entry = |service| {
            let store = Store::open(&self.store(service));
            store.map(|store| store.entries().remove(&order.id))
        };
        let orders =
            entry(Service::Orders)?.ok_or("the order is missing from the order service's store")?;
        let stock = entry(Service::Stock)?;
        let sold = stock.as_ref().and_then(|stock| stock.strip_prefix("sold "));
        let agree = match orders.strip_prefix("accepted ") {
            Some(apples) => sold == Some(apples),
            None => orders.starts_with("rejected: ") && stock.is_none(),
        };
        if !agree {
            return Err(format!(
                "order {}: stores disagree: {orders} vs. {stock:?}",
                order.id
            )
            .into());
        }
        Ok(orders)
    }

    async fn children(&self, list: &str) -> Result<Vec<String>, BoxError> {
        // Sync first, because this client may be connected to a lagging server.
        self.client.sync("/").await?;
        match self.client.get_children(format!("{PATH}/{list}")).await {
            Ok(children) => Ok(children.names),
            Err(error) if error.is_no_node() => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }

    async fn poll_until<T, F: Future<Output = Result<Option<T>, BoxError>>>(
        &self,
        what: &str,
        check: impl Fn() -> F,
    ) -> Result<T, BoxError> {
        let found = async {
            loop {
                if let Some(found) = check().await? {
                    return Ok(found);
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let found = tokio::time::timeout(STEP_TIMEOUT, found).await;
        found.map_err(|_| format!("timed out waiting for {what}"))?
    }
}
