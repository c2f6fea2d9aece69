//! The stock service. As a transaction participant, it reserves apples before voting and marks them
//! as sold on commit.

use std::collections::BTreeMap;

use zk_recipes::two_phase_commit::{TransactionParticipant, TransactionTask};
use zk_recipes::zk_client::Client;

use super::store::Store;
use super::{BoxError, PATH, crash_point};

/// The number of apples initially in stock.
pub(crate) const APPLES: u32 = 100;

/// Votes on each transaction and applies the commit or abort decision. Runs until an error occurs.
pub(crate) async fn run(client: &Client, store: Store) -> Result<(), BoxError> {
    let mut tasks = TransactionParticipant::start(client, PATH, "stock")?;
    while let Some(task) = tasks.next().await.transpose()? {
        match task {
            TransactionTask::Vote(vote) => {
                crash_point("vote-requested");
                let apples = std::str::from_utf8(vote.data())?.parse()?;
                // Persist the reservation before voting, so that it survives a crash.
                let reserved = store.update(|stock| reserve(stock, vote.id(), apples))?;
                match reserved {
                    Ok(()) => {
                        crash_point("prepared");
                        vote.yes().await?;
                    }
                    Err(reason) => vote.no(&reason).await?,
                }
                crash_point("voted");
            }
            TransactionTask::Apply(decided) => {
                crash_point("decision-received");
                let is_committed = decided.decision().is_committed();
                store.update(|stock| apply(stock, decided.id(), is_committed))?;
                crash_point("applied");
                decided.mark_applied().await?;
                crash_point("acknowledged");
            }
        }
    }
    Ok(())
}

/// Reserves apples for an order. This must be idempotent, because the vote request is redelivered
/// if the service crashes before voting.
fn reserve(stock: &mut BTreeMap<String, String>, id: &str, apples: u32) -> Result<(), String> {
    if stock.contains_key(id) {
        return Ok(());
    }
    let taken = |entry: &String| {
        let (_, count) = entry.split_once(' ')?;
        count.parse::<u32>().ok()
    };
    let left = APPLES - stock.values().filter_map(taken).sum::<u32>();
    if left < apples {
        return Err(format!("only {left} apples in stock"));
    }
    stock.insert(id.to_owned(), format!("reserved {apples}"));
    Ok(())
}

/// Marks the reserved apples as sold on commit, or returns them to stock on abort. This must be
/// idempotent, because a decision can be redelivered.
fn apply(stock: &mut BTreeMap<String, String>, id: &str, is_committed: bool) {
    if !is_committed {
        stock.remove(id);
    } else if let Some(entry) = stock.get_mut(id) {
        *entry = entry.replace("reserved", "sold");
    }
}
