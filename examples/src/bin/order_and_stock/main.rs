//! How do two services make a change together, or not at all? An order is accepted if, and only if,
//! its apples are taken from the stock, whichever process is killed in the middle.
//!
//! [`orders`] and [`stock`] are the services, each with a [`book`] of its own. Here is what kills
//! each of them at every step, starts it again, and compares the books. The exit status is 0 only
//! if they always agree, and nothing is left in ZooKeeper. Without arguments it starts a server of
//! its own inside this process.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use book::Book;
use clap::{Parser, ValueEnum};
use examples::processes::{Process, end_with_parent};
use examples::server::Server;
use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;
use tempfile::TempDir;
use zk_client::Client;

mod book;
mod orders;
mod stock;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/shop";
/// Names the step at which a process is to kill itself.
const DIES_AT: &str = "DIES_AT";
/// Nothing takes longer, unless something is wrong.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long the services have to vote, in milliseconds: longer than it takes to start one of them
/// again.
const TIME_LIMIT: u64 = 120_000;

/// Where a service is killed, and whether it also comes there for certain with an order that the
/// stock refuses.
const STEPS: [(Service, &str, bool); 17] = [
    (Service::Orders, "ordered", true),
    (Service::Orders, "begun", true),
    (Service::Orders, "decided", true),
    (Service::Orders, "noted", true),
    (Service::Orders, "finished", true),
    (Service::Orders, "asked", false),
    (Service::Orders, "prepared", false),
    (Service::Orders, "voted", false),
    (Service::Orders, "told", true),
    (Service::Orders, "applied", true),
    (Service::Orders, "acknowledged", true),
    (Service::Stock, "asked", true),
    (Service::Stock, "prepared", false),
    (Service::Stock, "voted", true),
    (Service::Stock, "told", true),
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

/// Two services that change their books together, while they are killed.
#[derive(Debug, Parser)]
#[command(name = "order_and_stock")]
struct Arguments {
    /// A real ensemble instead of the embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
    /// Be one service, for as long as standard input is open
    #[arg(long, value_name = "NAME", requires = "connect", requires = "book")]
    service: Option<Service>,
    /// The file of that service
    #[arg(long, value_name = "FILE")]
    book: Option<PathBuf>,
    /// The number of an order
    #[arg(long, value_name = "ID", default_value = "1")]
    order: String,
    /// How many apples are ordered
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    apples: u32,
    /// How long the services have to vote
    #[arg(long, value_name = "MILLISECONDS", default_value_t = TIME_LIMIT)]
    time_limit: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let ended = match (arguments.service, &arguments.connect, &arguments.book) {
        (Some(service), Some(hosts), Some(book)) => {
            end_with_parent();
            serve(service, hosts, book.clone(), &arguments).await
        }
        _ => demonstrate(arguments.connect).await,
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("order_and_stock: {failure}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(
    service: Service,
    hosts: &str,
    book: PathBuf,
    arguments: &Arguments,
) -> Result<(), Failure> {
    let client = Client::connect(hosts).await?;
    let book = Book::open(&book)?;
    match service {
        Service::Stock => stock::run(&client, book).await,
        Service::Orders => {
            let order = (arguments.order.clone(), arguments.apples);
            let time_limit = Duration::from_millis(arguments.time_limit);
            orders::run(&client, book, order, time_limit).await
        }
    }
}

/// Kills this process, as a crash would, if it was told to die at this step.
fn reached(step: &str) {
    if std::env::var(DIES_AT).is_ok_and(|last| last == step) {
        // It does not return: the signal cannot be handled.
        let killed = kill(getpid(), Signal::SIGKILL);
        unreachable!("{killed:?}");
    }
}

async fn demonstrate(connect: Option<String>) -> Result<(), Failure> {
    let server = Server::new(connect).await?;
    let shop = Shop {
        client: server.client().await?,
        hosts: server.hosts().to_owned(),
        directory: TempDir::new()?,
    };
    // What is left of a demonstration that was stopped.
    let left = shop.client.delete(PATH).with_children();
    left.quietly().await?;
    let mut number = 0;
    for (service, step, also_refused) in STEPS {
        for apples in [1, stock::APPLES + 1] {
            if apples > 1 && !also_refused {
                continue;
            }
            number += 1;
            let order = Order {
                id: number.to_string(),
                apples,
                time_limit: TIME_LIMIT,
            };
            let dies = shop.start(service, &order, Some(step))?;
            let other = shop.start(service.other(), &order, None)?;
            let ended = tokio::time::timeout(PATIENCE, dies.wait()).await;
            let status = ended.map_err(|_| format!("{service:?} never comes to {step}"))??;
            if status.signal() != Some(Signal::SIGKILL as i32) {
                return Err(format!("{service:?} ended by itself: {status}").into());
            }
            let again = shop.start(service, &order, None)?;
            let end = shop.settled(&order).await?;
            println!("{service:?} killed when {step}: order {number} {end}");
            if end.starts_with("accepted") != (apples == 1) {
                return Err(format!("order {number} of {apples} apples is {end}").into());
            }
            again.end(Signal::SIGKILL).await?;
            other.end(Signal::SIGKILL).await?;
        }
    }

    // The order service asks for the votes, and stays away for longer than the time limit.
    let order = Order {
        id: "late".to_owned(),
        apples: 1,
        time_limit: 2_000,
    };
    let dies = shop.start(Service::Orders, &order, Some("asked"))?;
    let ended = tokio::time::timeout(PATIENCE, dies.wait()).await;
    ended.map_err(|_| "the order service timed out before it requested the votes")??;
    let stock = shop.start(Service::Stock, &order, None)?;
    shop.until("the stock has done without the order service", async || {
        let tasks = shop.children("participants/stock").await?;
        Ok(tasks.is_empty().then_some(()))
    })
    .await?;
    let orders = shop.start(Service::Orders, &order, None)?;
    let end = shop.settled(&order).await?;
    println!("Orders away for too long: order late {end}");
    if !end.starts_with("refused") {
        return Err("nobody has said yes for the order service".into());
    }
    drop((stock, orders));
    println!(
        "correct: the books agree on {} orders, with each service killed at every step",
        number + 1
    );
    Ok(())
}

struct Order {
    id: String,
    apples: u32,
    time_limit: u64,
}

/// Both services, and how they are looked at from outside.
struct Shop {
    client: Client,
    hosts: String,
    directory: TempDir,
}

impl Shop {
    fn book(&self, service: Service) -> PathBuf {
        self.directory.path().join(format!("{service:?}"))
    }

    fn start(
        &self,
        service: Service,
        order: &Order,
        dies_at: Option<&str>,
    ) -> Result<Process, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        let name = format!("{service:?}").to_lowercase();
        command
            .args(["--connect", &self.hosts, "--service", &name])
            .args(["--order", &order.id])
            .args(["--apples", &order.apples.to_string()])
            .args(["--time-limit", &order.time_limit.to_string()])
            .arg("--book")
            .arg(self.book(service))
            .env(DIES_AT, dies_at.unwrap_or_default());
        Ok(Process::start(command)?)
    }

    /// Waits until all are done with an order; returns what became of it. An error if the two books
    /// do not say the same.
    async fn settled(&self, order: &Order) -> Result<String, Failure> {
        self.until("nothing is left of the order", async || {
            for list in ["transactions", "participants/orders", "participants/stock"] {
                if !self.children(list).await?.is_empty() {
                    return Ok(None);
                }
            }
            // If the order service was killed before it began, there is nothing yet.
            let orders = Book::open(&self.book(Service::Orders))?.entries();
            let order = orders.get(&order.id);
            Ok(order.filter(|order| !order.starts_with("wants ")).map(drop))
        })
        .await?;
        let [orders, stock] = [Service::Orders, Service::Stock].map(|service| {
            let book = Book::open(&self.book(service));
            book.map(|book| book.entries().remove(&order.id))
        });
        let (orders, stock) = (orders?.ok_or("the order is lost")?, stock?);
        let sold = stock.as_ref().and_then(|stock| stock.strip_prefix("sold "));
        let agree = match orders.strip_prefix("accepted ") {
            Some(apples) => sold == Some(apples),
            None => orders.starts_with("refused: ") && stock.is_none(),
        };
        if !agree {
            return Err(format!("order {}: {orders}, and in stock {stock:?}", order.id).into());
        }
        Ok(orders)
    }

    async fn children(&self, list: &str) -> Result<Vec<String>, Failure> {
        // The services write at other servers, and this one may not have it yet.
        self.client.sync("/").await?;
        match self.client.get_children(format!("{PATH}/{list}")).await {
            Ok(children) => Ok(children.names),
            Err(error) if error.is_no_node() => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }

    async fn until<T>(
        &self,
        what: &str,
        wanted: impl AsyncFn() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let found = async {
            loop {
                if let Some(found) = wanted().await? {
                    return Ok(found);
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let found = tokio::time::timeout(PATIENCE, found).await;
        found.map_err(|_| format!("after {PATIENCE:?} it is not so that {what}"))?
    }
}
