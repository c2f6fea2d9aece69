//! The order service: has each order decided, and takes part in that itself.

use std::time::Duration;

use zk_client::Client;
use zk_recipes::{
    TransactionCoordinator, TransactionDecision, TransactionParticipant, TransactionTask,
};

use super::book::Book;
use super::{Failure, PATH, reached};

/// Accepts an order, and serves until an error.
pub(crate) async fn run(
    client: &Client,
    book: Book,
    (id, apples): (String, u32),
    time_limit: Duration,
) -> Result<(), Failure> {
    book.change(|orders| {
        // There from before, if this process was started again.
        let order = orders.entry(id);
        order.or_insert_with(|| format!("wants {apples}"));
    })?;
    reached("ordered");
    tokio::try_join!(
        coordinate(client, &book, time_limit),
        take_part(client, &book)
    )?;
    Ok(())
}

/// Has all orders decided that are not yet, whether this process has begun that or one before it.
async fn coordinate(client: &Client, book: &Book, time_limit: Duration) -> Result<(), Failure> {
    let coordinator = TransactionCoordinator::new(client, PATH)?;
    for (id, order) in book.entries() {
        let Some(apples) = apples(&order) else {
            continue;
        };
        // An order whose transaction was finished is decided in the book: so this one was never
        // begun.
        if coordinator.resume(&id).await?.is_none() {
            let transaction = coordinator.begin(&id).timeout(time_limit);
            let transaction = transaction.participant("orders", "");
            transaction.participant("stock", apples).start().await?;
        }
    }
    reached("begun");
    for transaction in coordinator.unfinished().await? {
        let decision = transaction.decision().await?;
        reached("decided");
        decide(book, transaction.id(), &decision)?;
        reached("noted");
        transaction.finish().await?;
        reached("finished");
    }
    Ok(())
}

/// How many apples an order is about that is not decided.
fn apples(order: &str) -> Option<&str> {
    let prepared = order.strip_prefix("prepared ");
    prepared.or_else(|| order.strip_prefix("wants "))
}

/// Both the coordinator and the participant come here, in any order and more than once: the
/// decision is the same.
fn decide(book: &Book, id: &str, decision: &TransactionDecision) -> Result<(), Failure> {
    book.change(|orders| {
        if let Some(order) = orders.get_mut(id)
            && let Some(apples) = apples(order)
        {
            *order = match decision {
                TransactionDecision::Committed => format!("accepted {apples}"),
                TransactionDecision::Aborted(reason) => format!("refused: {reason}"),
            };
        }
    })?;
    Ok(())
}

async fn take_part(client: &Client, book: &Book) -> Result<(), Failure> {
    let mut tasks = TransactionParticipant::start(client, PATH, "orders")?;
    while let Some(task) = tasks.next().await.transpose()? {
        match task {
            TransactionTask::Vote(vote) => {
                reached("asked");
                // From here on the customer cannot cancel the order.
                let prepared = book.change(|orders| {
                    let order = orders.get_mut(vote.id())?;
                    *order = format!("prepared {}", apples(order)?);
                    Some(())
                })?;
                reached("prepared");
                match prepared {
                    Some(()) => vote.yes().await?,
                    None => vote.no("the order was cancelled").await?,
                }
                reached("voted");
            }
            TransactionTask::Apply(decided) => {
                reached("told");
                decide(book, decided.id(), decided.decision())?;
                reached("applied");
                decided.mark_applied().await?;
                reached("acknowledged");
            }
        }
    }
    Ok(())
}
