//! A workload that checks the durability of creates.
//!
//! Every acknowledged create must persist, and a rejected create must have no effect.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::JoinSet;
use zk_client::{Client, Outcome};

use super::{Scenario, outcome};

const WRITERS: usize = 2;
/// The parent of all nodes that this workload creates.
pub(crate) const PATH: &str = "/creates";
/// The suffix of the error message for a lost node.
pub(crate) const LOST_MESSAGE: &str = "was acknowledged but does not exist";

/// Creates nodes until the scenario stops, checks which ones exist, and returns a summary.
///
/// # Errors
/// If the nodes do not match the replies, no create succeeded, or a request fails unexpectedly.
pub(crate) async fn run(scenario: Scenario) -> Result<String, String> {
    let reader = scenario.client().await?;
    let created = reader.create(PATH, "").await;
    created.map_err(|error| error.to_string())?;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(scenario.client().await?, writer, scenario.clone()));
    }
    let mut requested = BTreeMap::new();
    while let Some(written) = writers.join_next().await {
        requested.extend(written.map_err(|error| error.to_string())??);
    }
    reader.sync(PATH).await.map_err(|error| error.to_string())?;
    let existing = reader.get_children(PATH).await;
    let existing = existing.map_err(|error| describe_error(&error))?.names;
    check(&requested, &existing.into_iter().collect())
}

/// Formats an error. `NoNode` is reported as data loss, because the parent node is known to have
/// been created.
fn describe_error(error: &zk_client::Error) -> String {
    match error.is_no_node() {
        true => format!("{PATH} {LOST_MESSAGE}"),
        false => error.to_string(),
    }
}

async fn write(
    client: Client,
    writer: usize,
    scenario: Scenario,
) -> Result<BTreeMap<String, Outcome>, String> {
    let no_retry = client.without_retries();
    let mut requested = BTreeMap::new();
    while scenario.tick().await {
        let name = format!("{writer}-{}", requested.len());
        let result = match no_retry.create(format!("{PATH}/{name}"), "").await {
            Ok(_) => Outcome::Done,
            Err(error) if error.is_no_node() => return Err(describe_error(&error)),
            Err(error) => outcome(&error)?,
        };
        requested.insert(name, result);
    }
    Ok(requested)
}

/// Checks that the existing nodes are consistent with the outcomes of the requests.
fn check(
    requested: &BTreeMap<String, Outcome>,
    existing: &BTreeSet<String>,
) -> Result<String, String> {
    let mut acked = 0;
    for (name, outcome) in requested {
        match (outcome, existing.contains(name)) {
            (Outcome::Done, false) => {
                return Err(format!("{PATH}/{name} {LOST_MESSAGE}"));
            }
            (Outcome::NotDone, true) => {
                return Err(format!(
                    "{PATH}/{name} exists, but its create request was rejected"
                ));
            }
            (Outcome::Done, true) => acked += 1,
            (Outcome::Unknown | Outcome::NotDone, _) => {}
        }
    }
    match existing.iter().find(|name| !requested.contains_key(*name)) {
        Some(name) => Err(format!(
            "{PATH}/{name} exists, but no client tried to create it"
        )),
        None if acked == 0 => Err("no create was acknowledged".to_owned()),
        None => Ok(format!("{acked} of {} creates", requested.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_must_exist_if_create_was_acked_but_not_if_rejected() {
        let outcomes = [Outcome::Done, Outcome::Unknown, Outcome::NotDone];
        let requested = ["done", "doubt", "refused"].map(str::to_owned);
        let requested = requested.into_iter().zip(outcomes).collect();
        let is_valid = |existing: &[&str]| {
            let existing = existing.iter().copied().map(str::to_owned);
            check(&requested, &existing.collect()).is_ok()
        };
        assert!(is_valid(&["done"]) && is_valid(&["done", "doubt"]));
        assert!(
            !is_valid(&["doubt"])
                && !is_valid(&["done", "refused"])
                && !is_valid(&["done", "other"])
        );
    }
}
