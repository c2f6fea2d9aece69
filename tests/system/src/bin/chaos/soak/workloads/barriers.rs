//! Barrier and transaction workloads, which check that no member proceeds without the others.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::sleep;
use tokio::try_join;
use zk_recipes::two_phase_commit::{
    Transaction, TransactionCoordinator, TransactionParticipant, TransactionTask,
};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier};

use super::{Checked, Scope, check, item, parse_round};

/// How much later the second member arrives, which gives the first one time to pass too early.
const ARRIVAL_DELAY: Duration = Duration::from_millis(20);
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn barrier(scope: &Scope<'_>) -> Checked {
    let [owner, waiter] = scope.pair(|client, path| DistributedBarrier::new(client, path))?;
    scope
        .repeat(async |_| {
            owner.set().await?;
            let is_removing = Cell::new(false);
            let wait = async {
                waiter.wait().await?;
                check!(is_removing.get(), "a waiter passed a barrier that was set");
                Ok(())
            };
            let remove = async {
                sleep(ARRIVAL_DELAY).await;
                is_removing.set(true);
                Ok(owner.remove().await?)
            };
            try_join!(wait, remove).map(drop)
        })
        .await
}

pub(super) async fn double_barrier(scope: &Scope<'_>) -> Checked {
    let create = |round: u64| {
        let path = scope.child(&round.to_string());
        scope.pair(|client, _| DistributedDoubleBarrier::new(client, &path, 2))
    };
    let mut barriers = Some(create(0)?);
    scope
        .repeat(async |round| {
            // The nodes of an interrupted round would count as members, so move to a new path then.
            let pair = barriers.take().map_or_else(|| create(round), Ok)?;
            let has_arrived = Cell::new(false);
            let first = async {
                let guard = pair[0].enter().await?;
                check!(has_arrived.get(), "a member entered alone");
                Ok(guard.leave().await?)
            };
            let second = async {
                sleep(ARRIVAL_DELAY).await;
                has_arrived.set(true);
                Ok(pair[1].enter().await?.leave().await?)
            };
            try_join!(first, second)?;
            barriers = Some(pair);
            Ok(())
        })
        .await
}

/// Returns whether the participant votes against a transaction.
fn is_vetoed(id: &str) -> Checked<bool> {
    Ok(parse_round(id.as_bytes())?.is_multiple_of(3))
}

pub(super) async fn transaction(scope: &Scope<'_>) -> Checked {
    let coordinator = TransactionCoordinator::new(scope.direct, &scope.path)?;
    let mut participant = TransactionParticipant::start(scope.expiring, &scope.path, "stock")?;
    // The last transaction that the participant applied, and whether it committed.
    let applied = Cell::new((0, false));
    let mut serve = async || {
        match item(participant.next().await)? {
            TransactionTask::Vote(vote) if is_vetoed(vote.id())? => vote.no("vetoed").await?,
            TransactionTask::Vote(vote) => vote.yes().await?,
            TransactionTask::Apply(decided) => {
                let id = parse_round(decided.id().as_bytes())?;
                applied.update(|last| last.max((id, decided.decision().is_committed())));
                decided.mark_applied().await?;
            }
        }
        Ok(())
    };
    let complete = async |transaction: Transaction| {
        let id = transaction.id();
        let is_committed = transaction.decision().await?.is_committed();
        check!(
            !(is_committed && is_vetoed(id)?),
            "transaction {id} committed despite a veto"
        );
        transaction.wait_applied().await?;
        let (last, was_committed) = applied.get();
        let round = parse_round(id.as_bytes())?;
        check!(
            !is_committed || last >= round,
            "transaction {id} was not applied"
        );
        check!(
            last != round || was_committed == is_committed,
            "the decisions on transaction {id} differ"
        );
        Ok(transaction.finish().await?)
    };
    let rounds = scope.repeat(async |round| {
        for transaction in coordinator.unfinished().await? {
            complete(transaction).await?;
        }
        let builder = coordinator
            .begin(&round.to_string())
            .participant("stock", "");
        complete(builder.timeout(VOTE_TIMEOUT).start().await?).await
    });
    tokio::select! {
        result = rounds => result,
        result = async { loop { scope.tolerate(serve().await)?; } } => result,
    }
}
