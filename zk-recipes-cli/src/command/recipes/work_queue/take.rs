//! The `queue take` command, which prints items and then removes them from the queue.
//!
//! An item is acknowledged only after it has been printed in full. If a closed pipe or a signal
//! stops the process earlier, the item stays at its position in the queue for the next consumer.
//! The exception is `--kind simple`, which removes items before delivering them.

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use zk_client::ErrorCode;
use zk_recipes::error::ErrorKind;
use zk_recipes::queues::{Delivery, QueueConsumer};

use super::{GRACE_PERIOD, Kind, QueueSpec, finish_gracefully};
use crate::failure::{EXIT_LOST, EXIT_NOT_ACQUIRED, Failure, FailureKind, is_read_only};
use crate::hold::Signals;
use crate::output::{Output, view};
use crate::session::Session;
use crate::values::parse_duration;

/// Wait for the next item, print it and remove it from the queue
///
/// An item is removed only after it has been written in full (except with --kind simple). If zk is
/// interrupted or its output is closed first, the item stays available to other consumers.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk queue /jobs take --count 10 --timeout 5s > jobs.txt"
)]
pub(super) struct Take {
    /// Number of items to take, printed one per line
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Maximum time to wait for all items; exit with status 75 on timeout
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    timeout: Option<Duration>,
}

impl Take {
    pub(super) async fn run(
        self,
        spec: &QueueSpec<'_>,
        session: &Session,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let mut deadline = pin!(async {
            match self.timeout {
                Some(timeout) => tokio::time::sleep(timeout).await,
                None => std::future::pending().await,
            }
        });
        let client = match self.timeout {
            Some(timeout) => session.client_with_timeout(timeout)?,
            None => session.client()?,
        };
        let (path, count) = (spec.path, self.count);
        let queue = spec.open(client)?;
        let mut signals = Signals::install(&[])?;
        // Fail if no server is reachable; the recipe would wait forever.
        client.exists(path).await?;
        let mut consumer = queue.consume();
        for taken in 0..count {
            let not_taken = |reason: String| {
                let message = format!("{path}: {reason}; took {taken} of {count} items");
                Failure::with_status(EXIT_NOT_ACQUIRED, message)
            };
            // A signal may have arrived while the previous item was being printed.
            if let Some(signal) = signals.shutdown_signal() {
                return Err(not_taken(format!("interrupted by {signal}")));
            }
            let item = tokio::select! {
                biased;
                signal = signals.wait_for_shutdown() => Err(not_taken(format!("interrupted by {signal}"))),
                item = consumer.next() => Ok(item),
                () = &mut deadline => Err(if client.state().is_connected() && !is_read_only(client) {
                    not_taken("timed out".to_owned()).with_kind(FailureKind::Negative)
                } else {
                    Failure::no_server_in_time(client, path)
                }),
            };
            let item = match item {
                Ok(item) => item,
                // Only a simple queue removes an item before delivering it, so an item may need to
                // be put back.
                Err(failure) if spec.kind == Kind::Simple => {
                    requeue_in_flight(path, consumer).await?;
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            };
            let item = item
                .transpose()
                .map_err(|error| take_failure(error, spec.kind))?;
            let Some(item) = item else {
                return Err(not_taken("the client was closed".to_owned()));
            };
            let node = item.node().to_owned();
            let delivered =
                finish_gracefully(&mut signals, print_and_ack(path, item, output)).await;
            delivered.unwrap_or_else(|| {
                let message = format!(
                    "{path}: interrupted by a signal before {node} was removed from the queue; \
                     {IN_DOUBT_MESSAGE}"
                );
                Err(Failure::with_status(EXIT_LOST, message))
            })?;
        }
        Ok(())
    }
}

/// Converts a consumer's error. The library's advice about a full quota names Rust methods.
fn take_failure(error: zk_recipes::Error, kind: Kind) -> Failure {
    if error.code() != Some(ErrorCode::QUOTA_EXCEEDED) {
        return error.into();
    }
    let advice = match kind {
        Kind::Simple => "limit the quota to the queue's own path",
        _ => "stop all consumers and give them a --lock-path outside the quota",
    };
    Failure::from(error).with_note(format!(
        "the queue cannot be drained while the quota is full, because its consumers create nodes \
         too; {advice}"
    ))
}

const IN_DOUBT_MESSAGE: &str =
    "the item may have been printed and may also be delivered to another consumer";

/// Closes the consumer and requeues any item that it removed but did not deliver.
async fn requeue_in_flight(path: &str, mut consumer: QueueConsumer) -> Result<(), Failure> {
    let requeue = async {
        for item in consumer.close().timeout(GRACE_PERIOD).await? {
            item?.release().await?;
        }
        Ok::<_, zk_recipes::Error>(())
    };
    let reason = match tokio::time::timeout(GRACE_PERIOD, requeue).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the server did not reply in time".to_owned(),
    };
    let message =
        format!("{path}: an item may have been lost because it could not be requeued: {reason}");
    Err(Failure::with_status(EXIT_LOST, message))
}

/// Prints an item and then removes it from the queue.
async fn print_and_ack(path: &str, item: Delivery, output: &Output) -> Result<(), Failure> {
    let view = view::Item::taken(path, &item);
    let node = item.node().to_owned();
    let to_failure = |error: zk_recipes::Error| {
        let reason = match error.kind() {
            ErrorKind::Lost(loss_reason) => loss_reason.to_string(),
            _ => error.to_string(),
        };
        let message =
            format!("{path}: failed to remove {node} from the queue: {reason}; {IN_DOUBT_MESSAGE}");
        Failure::with_status(EXIT_LOST, message)
    };
    let printed = item.run(output.print_async(&view)).await;
    let printed = printed.map_err(to_failure)?;
    if printed.is_err() {
        // The item is not at fault, so this must not count toward its delivery limit.
        item.release().await.map_err(to_failure)?;
        return Ok(printed?);
    }
    item.ack().await.map_err(to_failure)
}
