//! Counter, shared value and configuration workloads, which check that updates apply exactly once
//! and are observed in order.

use std::collections::BTreeMap;

use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::config::Configuration;
use zk_recipes::shared::{SharedCount, SharedValue};

use super::{Checked, Scope, check, item, parse_round};

pub(super) async fn counter(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| DistributedAtomicLong::new(client, path))?;
    let (mut confirmed, mut attempted) = (0, 0);
    scope.repeat(async |_| {
        attempted += 2;
        let (first, second) = tokio::try_join!(one.increment(), other.increment())?;
        let possible = confirmed + 1..=attempted;
        check!(
            first != second && possible.contains(&first) && possible.contains(&second),
            "two increments returned {first} and {second}, expected distinct values in {possible:?}"
        );
        confirmed = first.max(second);
        Ok(())
    }).await
}

pub(super) async fn shared_count(scope: &Scope<'_>) -> Checked {
    let [writer, reader] = scope.pair(|client, path| SharedCount::new(client, path, 0))?;
    let (mut changes, mut seen) = (reader.changes(), 0);
    scope
        .repeat(async |_| {
            let previous = writer.get().await?;
            let next = previous.value + 1;
            // This fails only if the write of an interrupted round took effect in between.
            writer.try_set(previous, next).await?;
            while seen < next {
                let count = item(changes.next().await)?;
                check!(count >= seen, "the count went from {seen} to {count}");
                seen = count;
            }
            Ok(())
        })
        .await
}

pub(super) async fn shared_value(scope: &Scope<'_>) -> Checked {
    let [writer, reader] = scope.pair(|client, path| SharedValue::new(client, path, "0"))?;
    let (mut changes, mut seen) = (reader.changes(), 0);
    scope
        .repeat(async |round| {
            writer.set(round.to_string()).await?;
            while seen < round {
                let value = parse_round(&item(changes.next().await)?)?;
                check!(
                    (seen..=round).contains(&value),
                    "the value went from {seen} to {value}"
                );
                seen = value;
            }
            Ok(())
        })
        .await
}

pub(super) async fn configuration(scope: &Scope<'_>) -> Checked {
    let [writer, reader] =
        scope.pair(|client, path| Configuration::<BTreeMap<String, u64>>::start(client, path))?;
    let settings = |round| BTreeMap::from(["min", "max"].map(|key| (key.to_owned(), round)));
    writer.initialize(&settings(0)).await?;
    let (mut changes, mut seen) = (reader.changes(), 0);
    scope
        .repeat(async |round| {
            writer
                .update(move |current| *current = settings(round))
                .await?;
            while seen < round {
                let current = item(changes.next().await)?;
                let value = current.get("min").copied().unwrap_or_default();
                check!(
                    current.is_empty() || *current == settings(value),
                    "saw a partial update: {current:?}"
                );
                check!(
                    (seen..=round).contains(&value),
                    "the settings went from {seen} to {value}"
                );
                seen = value;
            }
            Ok(())
        })
        .await
}
