//! A workload that increments a shared counter.
//!
//! No two increments may return the same value. The final value must include every acknowledged
//! increment, and may also include those with an unknown outcome.

use std::collections::BTreeSet;

use tokio::task::JoinSet;
use zk_client::{Client, Outcome};
use zk_recipes::atomic::DistributedAtomicLong;

use super::{Scenario, outcome};

const CLIENTS: usize = 2;
const PATH: &str = "/counter";

/// The results of all increments, as seen by the clients.
#[derive(Debug, Default)]
struct Sums {
    acked: Vec<i64>,
    /// The number of increments with an unknown outcome.
    in_doubt: usize,
}

/// Increments the counter until the scenario stops, checks its value, and returns a summary.
///
/// # Errors
/// If an increment was lost or duplicated, none succeeded, or a request fails unexpectedly.
pub(crate) async fn run(scenario: Scenario) -> Result<String, String> {
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        clients.spawn(work(scenario.client().await?, scenario.clone()));
    }
    let mut sums = Sums::default();
    while let Some(result) = clients.join_next().await {
        let Sums { acked, in_doubt } = result.map_err(|error| error.to_string())??;
        sums.acked.extend(acked);
        sums.in_doubt += in_doubt;
    }
    let reader = scenario.client().await?;
    reader.sync(PATH).await.map_err(|error| error.to_string())?;
    let counter = DistributedAtomicLong::new(&reader, PATH).map_err(|error| error.to_string())?;
    let sum = counter.get().await.map_err(|error| error.to_string())?;
    check(&sums, sum)
}

async fn work(client: Client, scenario: Scenario) -> Result<Sums, String> {
    let counter = DistributedAtomicLong::new(&client, PATH).map_err(|error| error.to_string())?;
    let mut sums = Sums::default();
    while scenario.tick().await {
        match counter.increment().await {
            Ok(sum) => sums.acked.push(sum),
            Err(error) => {
                let cause = error.client_error().ok_or_else(|| error.to_string())?;
                sums.in_doubt += usize::from(outcome(cause)? != Outcome::NotDone);
            }
        }
    }
    Ok(sums)
}

/// Checks that the final value `sum` is consistent with the observed increments.
fn check(sums: &Sums, sum: i64) -> Result<String, String> {
    let mut acked = BTreeSet::new();
    if let Some(duplicate) = sums.acked.iter().find(|sum| !acked.insert(**sum)) {
        return Err(format!(
            "two increments returned the same value {duplicate}"
        ));
    }
    let (acked_count, in_doubt) = (acked.len(), sums.in_doubt);
    let is_within =
        usize::try_from(sum).is_ok_and(|sum| (acked_count..=acked_count + in_doubt).contains(&sum));
    match is_within && acked.last().is_none_or(|last| *last <= sum) {
        _ if acked_count == 0 => Err("no increment was acknowledged".to_owned()),
        true => Ok(format!("{acked_count} increments")),
        false => Err(format!(
            "the counter is {sum} after {acked_count} acknowledged increments and {in_doubt} \
             increments with an unknown outcome; the highest value returned was {:?}",
            acked.last()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_must_include_acked_increments_and_may_include_unacked_ones() {
        let is_valid = |acked: &[i64], in_doubt, sum| {
            let acked = acked.to_vec();
            check(&Sums { acked, in_doubt }, sum).is_ok()
        };
        assert!(is_valid(&[1, 2], 0, 2) && is_valid(&[1, 3], 1, 3) && is_valid(&[1, 2], 1, 2));
        assert!(!is_valid(&[1, 2], 0, 1) && !is_valid(&[1, 2], 0, 3) && !is_valid(&[1, 2], 1, 4));
        assert!(!is_valid(&[1, 1], 1, 2) && !is_valid(&[1, 3], 0, 2));
    }
}
