//! The sample applications of the demo. Each has a separate session and uses real recipes.

use std::future::pending;
use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zk_client::{Acl, Client, Id, Perms};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2};
use zk_recipes::{
    DistributedDoubleBarrier, DistributedQueue, Error, Guard, InterProcessMutex, LeaderLatch,
};

use crate::failure::Failure;
use crate::ui::error::describe;

const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long an error is shown. Success cannot clear it, because some jobs never finish.
const ERROR_LIFETIME: Duration = Duration::from_secs(10);
const MAX_QUEUE_ITEMS: u32 = 40;
const MAX_DEAD_LETTERS: u32 = 12;
const QUEUE: &str = "/queues/emails";
const DEAD_LETTERS: &str = "/queues/emails-dead-letters";

#[derive(Clone)]
pub(super) struct App {
    pub(super) name: String,
    pub(super) client: Client,
    last_error: watch::Sender<Option<(Instant, String)>>,
}

impl App {
    pub(super) fn recent_error(&self) -> Option<String> {
        let (time, message) = self.last_error.borrow().clone()?;
        (time.elapsed() < ERROR_LIFETIME).then_some(message)
    }

    fn record(&self, error: &Error) {
        let mut message = error
            .client_error()
            .map_or_else(|| error.to_string(), describe);
        // The details and the advice are for the application's author.
        let end = [" (", "; "].iter().filter_map(|start| message.find(start));
        message.truncate(end.min().unwrap_or(message.len()));
        self.last_error
            .send_replace(Some((Instant::now(), message)));
    }
}

/// The running applications, which stop on drop.
pub(super) struct Workload {
    tasks: JoinSet<()>,
    apps: Vec<App>,
}

impl Workload {
    pub(super) async fn start(servers: &str) -> Result<Self, Failure> {
        let (tasks, apps) = (JoinSet::new(), Vec::new());
        let mut workload = Self { tasks, apps };
        for number in 1..=3 {
            let app = workload.connect(servers, &format!("api-{number}")).await?;
            workload.repeat(&app, move |client| register(client, number));
            workload.repeat(&app, move |client| stand_for_election(client, number));
            workload.repeat(&app, move |client| use_catalog(client, number == 3));
            let app = workload
                .connect(servers, &format!("worker-{number}"))
                .await?;
            workload.repeat(&app, write_report);
            workload.repeat(&app, move |client| join_batch(client, number));
            // Sessions that contend for two locks at once would often form a harmless cycle.
            let app = workload
                .connect(servers, &format!("trainer-{number}"))
                .await?;
            workload.repeat(&app, use_gpu);
        }
        let mailer = workload.connect(servers, "mailer").await?;
        create_sample_nodes(&mailer.client).await?;
        workload.repeat(&mailer, produce);
        workload.repeat(&mailer, consume);
        let billing = workload.connect(servers, "billing").await?;
        let refunds = workload.connect(servers, "refunds").await?;
        workload.repeat(&billing, move |client| {
            deadlock(client, refunds.client.clone())
        });
        Ok(workload)
    }

    pub(super) fn apps(&self) -> &[App] {
        &self.apps
    }

    async fn connect(&mut self, servers: &str, name: &str) -> Result<App, Failure> {
        let builder = Client::builder(servers)?.session_timeout(SESSION_TIMEOUT);
        let app = App {
            name: name.to_owned(),
            client: builder.connect().await?.with_default_data(name.to_owned()),
            last_error: watch::Sender::default(),
        };
        self.apps.push(app.clone());
        Ok(app)
    }

    /// Runs `job` over and over. Errors are expected, because the user injects faults.
    fn repeat<F>(&mut self, app: &App, job: impl Fn(Client) -> F + Send + 'static)
    where
        F: Future<Output = Result<(), Error>> + Send,
    {
        let app = app.clone();
        self.tasks.spawn(async move {
            loop {
                if let Err(error) = job(app.client.clone()).await {
                    app.record(&error);
                }
                sleep(RESTART_DELAY).await;
            }
        });
    }
}

async fn create_sample_nodes(client: &Client) -> Result<(), zk_client::Error> {
    let checkout = json!({
        "currencies": ["EUR", "USD", "JPY"],
        "limits": { "items_per_cart": 200, "requests_per_second": 1500 },
        "one_click": true,
    });
    for (path, data) in [
        ("/config/checkout", checkout.to_string().into_bytes()),
        ("/config/banner", b"Free shipping until Sunday".to_vec()),
        ("/config/shard-map", (0..=255).step_by(3).collect()),
    ] {
        client.create(path, data).with_parents().await?;
    }
    let admin_only = vec![Acl {
        perms: Perms::ALL,
        id: Id::new("ip", "192.0.2.1"),
    }];
    let restricted = client.with_acl(admin_only);
    restricted.create("/config/secrets", "").await?;
    Ok(())
}

/// Holds `guard` for `seconds`, or until it is lost.
async fn hold(guard: Guard, seconds: u64) -> Result<(), Error> {
    guard.run(sleep(Duration::from_secs(seconds))).await?;
    guard.release().await
}

async fn write_report(client: Client) -> Result<(), Error> {
    let lock = InterProcessMutex::new(&client, "/locks/report")?;
    hold(lock.acquire().await?, 8).await
}

async fn use_catalog(client: Client, is_writer: bool) -> Result<(), Error> {
    let lock = InterProcessReadWriteLock::new(&client, "/locks/catalog")?;
    if is_writer {
        hold(lock.write_lock().acquire().await?, 4).await
    } else {
        hold(lock.read_lock().acquire().await?, 12).await
    }
}

async fn use_gpu(client: Client) -> Result<(), Error> {
    let semaphore = InterProcessSemaphoreV2::new(&client, "/semaphores/gpus", 2)?;
    hold(semaphore.acquire().await?, 11).await
}

/// Takes two locks in opposite orders. The deadlock lasts until the user expires a session.
async fn deadlock(billing: Client, refunds: Client) -> Result<(), Error> {
    let accounts = |client| InterProcessMutex::new(client, "/locks/accounts");
    let ledger = |client| InterProcessMutex::new(client, "/locks/ledger");
    let billing_guard = accounts(&billing)?.acquire().await?;
    let refunds_guard = ledger(&refunds)?.acquire().await?;
    let (billed, refunded) = tokio::join!(
        acquire_second(billing_guard, ledger(&billing)?),
        acquire_second(refunds_guard, accounts(&refunds)?),
    );
    sleep(Duration::from_secs(20)).await;
    billed.or(refunded)
}

async fn acquire_second(first: Guard, second: InterProcessMutex) -> Result<(), Error> {
    tokio::select! {
        guard = second.acquire() => hold(guard?, 5).await,
        _ = first.lost() => Ok(()),
    }
}

async fn stand_for_election(client: Client, number: u16) -> Result<(), Error> {
    let latch = LeaderLatch::builder(&client, "/elections/scheduler");
    let _latch = latch.id(format!("api-{number}")).start()?;
    pending().await
}

async fn register(client: Client, number: u16) -> Result<(), Error> {
    let instance = ServiceInstance::builder("checkout").id(format!("api-{number}"));
    let instance = instance.address(format!("10.0.4.{number}")).port(8080);
    let _registration = ServiceDiscovery::new(&client, "/services")?.register(instance.build())?;
    pending().await
}

async fn join_batch(client: Client, number: u16) -> Result<(), Error> {
    // The workers arrive one after another, so that the barrier is usually closed.
    sleep(Duration::from_secs(u64::from(number - 1) * 12)).await;
    let barrier = DistributedDoubleBarrier::new(&client, "/barriers/batch", 3)?;
    let guard = barrier.enter().await?;
    sleep(Duration::from_secs(5)).await;
    guard.leave().await
}

async fn produce(client: Client) -> Result<(), Error> {
    let queue = DistributedQueue::builder(&client, QUEUE);
    let queue: DistributedQueue = queue.max_items(MAX_QUEUE_ITEMS).build()?;
    for order in 0..15 {
        let recipient = if order == 0 { "" } else { "ada@example.com" };
        queue.put(recipient).await?;
    }
    sleep(Duration::from_secs(9)).await;
    Ok(())
}

async fn consume(client: Client) -> Result<(), Error> {
    let queue: DistributedQueue = DistributedQueue::new(&client, QUEUE)?;
    let dead_letters: DistributedQueue = DistributedQueue::new(&client, DEAD_LETTERS)?;
    let mut consumer = queue.consume();
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery?;
        sleep(Duration::from_millis(700)).await;
        if delivery.data().is_empty() && dead_letters.len().await? < MAX_DEAD_LETTERS {
            delivery.dead_letter().await?;
        } else {
            delivery.ack().await?;
        }
    }
    Ok(())
}
