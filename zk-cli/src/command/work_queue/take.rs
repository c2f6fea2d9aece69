//! `queue take`: items are printed, and then they are out of the queue.
//!
//! An item is acknowledged when all of it was written. Whatever ends the process before that, a reader that has gone or a signal, the item is
//! in its place for the next one who takes.

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use zk_recipes::{Delivery, ErrorKind, QueueConsumer};

use super::{GRACE_PERIOD, Kind, QueueSpec, finish_gracefully};
use crate::arguments::parse_duration;
use crate::failure::{EXIT_LOST, EXIT_NOT_ACQUIRED, Failure};
use crate::hold::Signals;
use crate::output::{Output, view};
use crate::session::Session;

/// Print the next item and take it out of the queue, or wait for one
///
/// An item is out of the queue when all of it was written, and not before: if this is stopped, or
/// nobody reads its output any more, others get the item.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk queue /jobs take --count 10 --timeout 5s > jobs.txt"
)]
pub(super) struct Take {
    /// How many items to take, each on a line of its own
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Wait no longer than this (500ms, 5s, 2m) for the items; the exit status is 75 then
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
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let mut consumer = queue.consume();
        for taken in 0..count {
            let not_taken = |reason: String| {
                let message = format!("{path}: {reason}; {taken} of {count} items were taken");
                Failure::with_status(EXIT_NOT_ACQUIRED, message)
            };
            // It may have come while the last item was printed.
            if let Some(signal) = signals.shutdown_signal() {
                return Err(not_taken(format!("{signal} came")));
            }
            let item = tokio::select! {
                biased;
                signal = signals.wait_for_shutdown() => Err(not_taken(format!("{signal} came"))),
                item = consumer.next() => Ok(item),
                () = &mut deadline => Err(if client.state().is_connected() {
                    not_taken("the time is up".to_owned())
                } else {
                    Failure::unreachable(format!("{path}: no server answers in time"))
                }),
            };
            let item = match item {
                Ok(item) => item,
                // Only this kind removes an item before delivering it.
                Err(failure) if spec.kind == Kind::Simple => {
                    requeue_in_flight(path, consumer).await?;
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            };
            let Some(item) = item.transpose()? else {
                return Err(not_taken("the client was closed".to_owned()));
            };
            let node = item.node().to_owned();
            let delivered =
                finish_gracefully(&mut signals, print_and_ack(path, item, output)).await;
            delivered.unwrap_or_else(|| {
                let message = format!(
                    "{path}: a signal came before {node} was out of the queue; {IN_DOUBT_MESSAGE}"
                );
                Err(Failure::with_status(EXIT_LOST, message))
            })?;
        }
        Ok(())
    }
}

const IN_DOUBT_MESSAGE: &str = "it may have been printed, and others may get it, too";

/// Requeues an item whose delete was in flight when the wait ended.
async fn requeue_in_flight(path: &str, mut consumer: QueueConsumer) -> Result<(), Failure> {
    let requeue = async {
        for item in consumer.close().await {
            item?.requeue().await?;
        }
        Ok::<_, zk_recipes::Error>(())
    };
    let reason = match tokio::time::timeout(GRACE_PERIOD, requeue).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the server did not reply in time".to_owned(),
    };
    let message = format!("{path}: an item that was being taken may be lost: {reason}");
    Err(Failure::with_status(EXIT_LOST, message))
}

/// Prints an item, and takes it out of the queue.
async fn print_and_ack(path: &str, item: Delivery, output: &Output) -> Result<(), Failure> {
    let view = view::Item::taken(path, &item);
    let node = item.node().to_owned();
    let to_failure = |error: zk_recipes::Error| {
        let reason = match error.kind() {
            ErrorKind::Lost(loss_reason) => loss_reason.to_string(),
            _ => error.to_string(),
        };
        let message = format!(
            "{path}: {node} could not be taken out of the queue, because {reason}; {IN_DOUBT_MESSAGE}"
        );
        Failure::with_status(EXIT_LOST, message)
    };
    let printed = item.run(output.print_async(&view)).await;
    let printed = printed.map_err(to_failure)?;
    if printed.is_err() && item.watcher().is_none() {
        // It is out of the queue already.
        item.requeue().await.map_err(to_failure)?;
        return Ok(printed?);
    }
    printed?;
    item.ack().await.map_err(to_failure)
}
