//! `queue take`: items are printed, and then they are out of the queue.
//!
//! An item is acknowledged when all of it was written. Whatever ends the process before that, a reader that has gone or a signal, the item is
//! in its place for the next one who takes.

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use zk_recipes::{Delivery, ErrorKind, QueueConsumer};

use super::{FINISHING, Kind, Place, finish};
use crate::arguments::duration;
use crate::failure::{Failure, LOST, NOT_GRANTED};
use crate::hold::Signals;
use crate::output::{Output, answer};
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
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    timeout: Option<Duration>,
}

impl Take {
    pub(super) async fn run(
        self,
        place: &Place<'_>,
        session: &Session,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let mut time_is_up = pin!(async {
            match self.timeout {
                Some(limit) => tokio::time::sleep(limit).await,
                None => std::future::pending().await,
            }
        });
        let client = match self.timeout {
            Some(limit) => session.client_within(limit)?,
            None => session.client()?,
        };
        let (path, count) = (place.path, self.count);
        let queue = place.open(client)?;
        let mut signals = Signals::handle(&[])?;
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let mut consumer = queue.consume();
        for taken in 0..count {
            let not_taken = |why: String| {
                let text = format!("{path}: {why}; {taken} of {count} items were taken");
                Failure::with_status(NOT_GRANTED, text)
            };
            // It may have come while the last item was printed.
            if let Some(signal) = signals.asked_to_end() {
                return Err(not_taken(format!("{signal} came")));
            }
            let item = tokio::select! {
                biased;
                signal = signals.end() => Err(not_taken(format!("{signal} came"))),
                item = consumer.next() => Ok(item),
                () = &mut time_is_up => Err(if client.state().is_connected() {
                    not_taken("the time is up".to_owned())
                } else {
                    Failure::unreachable(format!("{path}: no server answers in time"))
                }),
            };
            let item = match item {
                Ok(item) => item,
                // Only this kind removes an item before delivering it.
                Err(failure) if place.kind == Kind::Simple => {
                    put_back(path, consumer).await?;
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            };
            let Some(item) = item.transpose()? else {
                return Err(not_taken("the client was closed".to_owned()));
            };
            let node = item.node().to_owned();
            let handed_over = finish(&mut signals, hand_over(path, item, output)).await;
            handed_over.unwrap_or_else(|| {
                let text =
                    format!("{path}: a signal came before {node} was out of the queue; {IN_DOUBT}");
                Err(Failure::with_status(LOST, text))
            })?;
        }
        Ok(())
    }
}

const IN_DOUBT: &str = "it may have been printed, and others may get it, too";

/// Requeues an item whose delete was in flight when the wait ended.
async fn put_back(path: &str, mut consumer: QueueConsumer) -> Result<(), Failure> {
    let requeue = async {
        for item in consumer.close().await {
            item?.requeue().await?;
        }
        Ok::<_, zk_recipes::Error>(())
    };
    let why = match tokio::time::timeout(FINISHING, requeue).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the server did not reply in time".to_owned(),
    };
    let text = format!("{path}: an item that was being taken may be lost: {why}");
    Err(Failure::with_status(LOST, text))
}

/// Prints an item, and takes it out of the queue.
async fn hand_over(path: &str, item: Delivery, output: &Output) -> Result<(), Failure> {
    let answer = answer::Item::taken(path, &item);
    let node = item.node().to_owned();
    let failed = |error: zk_recipes::Error| {
        let why = match error.kind() {
            ErrorKind::Lost(loss) => loss.to_string(),
            _ => error.to_string(),
        };
        let text = format!(
            "{path}: {node} could not be taken out of the queue, because {why}; {IN_DOUBT}"
        );
        Failure::with_status(LOST, text)
    };
    let printed = item.run(output.print_aside(&answer)).await;
    let printed = printed.map_err(failed)?;
    if printed.is_err() && item.watcher().is_none() {
        // It is out of the queue already.
        item.requeue().await.map_err(failed)?;
        return Ok(printed?);
    }
    printed?;
    item.ack().await.map_err(failed)
}
