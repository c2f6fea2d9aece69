//! The order service, which is both the coordinator and a participant.

use std::time::Duration;

use zk_recipes::two_phase_commit::{
    TransactionCoordinator, TransactionDecision, TransactionParticipant, TransactionTask,
};
use zk_recipes::zk_client::Client;

use super::store::Store;
use super::{BoxError, PATH, crash_point};

/// Records an order, then runs the coordinator and the participant until either of them fails.
pub(crate) async fn run(
    client: &Client,
    store: Store,
    id: String,
    apples: u32,
    vote_timeout: Duration,
) -> Result<(), BoxError> {
    store.update(|orders| {
        // The order already exists if this process was restarted.
        let order = orders.entry(id);
        order.or_insert_with(|| format!("pending {apples}"));
    })?;
    crash_point("ordered");
    tokio::try_join!(
        coordinate(client, &store, vote_timeout),
        participate(client, &store)
    )?;
    Ok(())
}

/// Runs a transaction to completion for every undecided order, including orders placed before a
/// restart.
async fn coordinate(
    client: &Client,
    store: &Store,
    vote_timeout: Duration,
) -> Result<(), BoxError> {
    let coordinator = TransactionCoordinator::new(client, PATH)?;
    for (id, order) in store.entries() {
        let Some(apples) = apples(&order) else {
            continue;
        };
        // The decision is always stored before `finish` deletes the transaction. So if an undecided
        // order has no transaction, none was ever started.
        if coordinator.resume(&id).await?.is_none() {
            let transaction = coordinator.begin(&id).timeout(vote_timeout);
            let transaction = transaction.participant("orders", "");
            transaction.participant("stock", apples).start().await?;
        }
    }
    crash_point("started");
    for transaction in coordinator.unfinished().await? {
        let decision = transaction.decision().await?;
        crash_point("decided");
        decide(store, transaction.id(), &decision)?;
        crash_point("decision-stored");
        transaction.finish().await?;
        crash_point("finished");
    }
    Ok(())
}

/// Returns the number of apples ordered, or `None` if the order has already been decided.
fn apples(order: &str) -> Option<&str> {
    let prepared = order.strip_prefix("prepared ");
    prepared.or_else(|| order.strip_prefix("pending "))
}

/// Stores the decision for an order. This must be idempotent, because both the coordinator and the
/// participant call it.
fn decide(store: &Store, id: &str, decision: &TransactionDecision) -> Result<(), BoxError> {
    store.update(|orders| {
        if let Some(order) = orders.get_mut(id)
            && let Some(apples) = apples(order)
        {
            *order = match decision {
                TransactionDecision::Committed => format!("accepted {apples}"),
                TransactionDecision::Aborted(reason) => format!("rejected: {reason}"),
            };
        }
    })?;
    Ok(())
}

async fn participate(client: &Client, store: &Store) -> Result<(), BoxError> {
    let mut tasks = TransactionParticipant::start(client, PATH, "orders")?;
    while let Some(task) = tasks.next().await.transpose()? {
        match task {
            TransactionTask::Vote(vote) => {
                crash_point("vote-requested");
                // Once prepared, the order can no longer be canceled.
                let prepared = store.update(|orders| {
                    let order = orders.get_mut(vote.id())?;
                    *order = format!("prepared {}", apples(order)?);
                    Some(())
                })?;
                crash_point("prepared");
                match prepared {
                    Some(()) => vote.yes().await?,
                    None => vote.no("the order was canceled").await?,
                }
                crash_point("voted");
            }
            TransactionTask::Apply(decided) => {
                crash_point("decision-received");
                decide(store, decided.id(), decided.decision())?;
                crash_point("applied");
                decided.mark_applied().await?;
                crash_point("acknowledged");
            }
        }
    }
    Ok(())
}
