//! The stock service: reserves apples for an order before it votes, and sells them when all have
//! said yes.

use std::collections::BTreeMap;

use zk_client::Client;
use zk_recipes::{TransactionParticipant, TransactionTask};

use super::book::Book;
use super::{Failure, PATH, reached};

/// How many apples there are at the beginning.
pub(crate) const APPLES: u32 = 100;

/// Serves until an error.
pub(crate) async fn run(client: &Client, book: Book) -> Result<(), Failure> {
    let mut tasks = TransactionParticipant::start(client, PATH, "stock")?;
    while let Some(task) = tasks.next().await.transpose()? {
        match task {
            TransactionTask::Vote(vote) => {
                reached("asked");
                let apples = std::str::from_utf8(vote.data())?.parse()?;
                // On the disk before the vote: nobody else gets them, whatever happens to this
                // process.
                let reserved = book.change(|stock| reserve(stock, vote.id(), apples))?;
                match reserved {
                    Ok(()) => {
                        reached("prepared");
                        vote.yes().await?;
                    }
                    Err(reason) => vote.no(&reason).await?,
                }
                reached("voted");
            }
            TransactionTask::Apply(decided) => {
                reached("told");
                let is_committed = decided.decision().is_committed();
                book.change(|stock| apply(stock, decided.id(), is_committed))?;
                reached("applied");
                decided.mark_applied().await?;
                reached("acknowledged");
            }
        }
    }
    Ok(())
}

/// Asked a second time, because a process was killed before it had voted, this changes nothing.
fn reserve(stock: &mut BTreeMap<String, String>, id: &str, apples: u32) -> Result<(), String> {
    if stock.contains_key(id) {
        return Ok(());
    }
    let taken = |entry: &String| entry.split_once(' ')?.1.parse::<u32>().ok();
    let left = APPLES - stock.values().filter_map(taken).sum::<u32>();
    if left < apples {
        return Err(format!("{left} apples are left"));
    }
    stock.insert(id.to_owned(), format!("reserved {apples}"));
    Ok(())
}

/// The same: what is sold is not reserved any more, and what was released is gone.
fn apply(stock: &mut BTreeMap<String, String>, id: &str, is_committed: bool) {
    if !is_committed {
        stock.remove(id);
    } else if let Some(entry) = stock.get_mut(id) {
        *entry = entry.replace("reserved", "sold");
    }
}
