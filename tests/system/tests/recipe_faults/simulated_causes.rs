//! Tests that every recipe reports the whole chain of causes of a user's error.

use std::error::Error as StdError;
use std::time::Duration;
use std::{fmt, io};

use testkit::log::{Level, LogCapture};
use testkit::wait::with_timeout;
use tests::recipe_support::jobs::Service;
use tests::recipe_support::locks::{proxied, simulated_server};
use tests::recipe_support::{assert_message, create, fails, next_err, ok};
use tokio::io::DuplexStream;
use tokio::time::sleep;
use zk_client::Client;
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::format::Format;
use zk_recipes::jobs::Guarantee::AtMostOnce;
use zk_recipes::jobs::RunOutcome;
use zk_recipes::partitions::Partitioner;
use zk_recipes::{DistributedQueue, LeaderSelector};

const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const CHAIN: &str = "db error: query failed: disk full";

#[derive(Debug)]
struct Layer(String, Option<Box<Self>>);

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for Layer {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.1.as_deref()?)
    }
}

fn chain(messages: &[&str]) -> Layer {
    let source = (messages.len() > 1).then(|| chain(&messages[1..]).into());
    Layer(messages[0].to_owned(), source)
}

fn db_error<T>() -> Result<T, Layer> {
    Err(chain(&["db error", "query failed", "disk full"]))
}

#[derive(Clone, Debug)]
struct Broken;

impl Format<u32> for Broken {
    type Error = Layer;

    fn serialize(&self, _: &u32) -> Result<Vec<u8>, Layer> {
        db_error()
    }

    fn deserialize(&self, _: &[u8]) -> Result<u32, Layer> {
        db_error()
    }
}

#[tokio::test(start_paused = true)]
async fn cause_is_reported_although_its_text_occurs_in_the_message() {
    let (client, _proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let selector = LeaderSelector::new(&client, "/a").unwrap();
    let handle = selector.spawn(async |_| Err(chain(&["failed to set lock_timeout", "timeout"])));
    assert_message(&fails(handle.stopped()).await, "lock_timeout: timeout");
}

#[tokio::test(start_paused = true)]
async fn selector_reports_each_cause_once() {
    let (client, _proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let selector = LeaderSelector::new(&client, "/a").unwrap();
    let handle =
        selector.spawn(async |_| Err(chain(&["db error", "query failed: disk full", "disk full"])));
    let error = fails(handle.stopped()).await;
    assert_eq!(error.to_string(), format!("/a: the job failed: {CHAIN}"));

    let ((log, _capture), mut errors) =
        (LogCapture::start(Level::WARN), client.background_errors());
    let selector = LeaderSelector::builder(&client, "/b").auto_requeue();
    let selector = selector.build().unwrap();
    tokio::select! {
        result = selector.run(async |_| db_error::<()>()) => panic!("{result:?}"),
        error = with_timeout(errors.next()) => assert!(error.unwrap().to_string().ends_with(CHAIN)),
    }
    assert!(log.text().contains(CHAIN), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_stores_causes() {
    let service = Service::new().await;
    let mut errors = service.client.background_errors();
    let _job = service
        .minutely(AtMostOnce)
        .start(async |_| db_error())
        .unwrap();
    service.until("22:14:30").await;
    assert!(errors.next().await.unwrap().to_string().ends_with(CHAIN));
    let outcome = service.status().await.history[0].outcome.clone();
    assert_eq!(outcome, RunOutcome::Failed(CHAIN.to_owned()));
}

#[tokio::test(start_paused = true)]
async fn partition_status_keeps_root_cause_of_long_chain() {
    let (client, _proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let task = async |_| Err(chain(&["db error", &"é".repeat(500), "disk full"]));
    let member = Partitioner::builder(&client, "/group", ["a"])
        .start(task)
        .unwrap();
    sleep(Duration::from_secs(60)).await;
    let status = ok(member.status()).await;
    let message = status.shares[0].failing.values().next().unwrap();
    assert!(message.starts_with("db error: é") && message.ends_with("é: disk full"));
    assert_eq!(message.chars().count(), 200);
}

#[tokio::test(start_paused = true)]
async fn formats_and_validators_report_causes() {
    let (client, _proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    ok(queue.put("1")).await;
    let queue = queue.with_format(Broken);
    assert_message(&fails(queue.put(&1)).await, CHAIN);
    assert_message(&next_err(queue.consume().next()).await, CHAIN);

    create(&client, "/node", "1").await;
    let node = TypedNode::with_format(&client, "/node", Broken).unwrap();
    assert_message(&fails(node.set(&1)).await, CHAIN);
    assert_message(&fails(node.get()).await, CHAIN);

    let config = Configuration::builder(&client, "/config").validator(|_: &u32| db_error());
    assert_message(&fails(config.start().unwrap().initialize(&1)).await, CHAIN);
}

#[tokio::test(start_paused = true)]
async fn connector_error_reports_causes() {
    let builder = Client::builder("zk1").unwrap();
    let builder =
        builder.connector(|_| async { db_error::<DuplexStream>().map_err(io::Error::other) });
    let error = builder.connect().await.unwrap_err();
    assert!(error.to_string().contains(CHAIN), "{error}");
}
