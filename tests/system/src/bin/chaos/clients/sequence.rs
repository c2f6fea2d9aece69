//! A workload that creates sequential nodes.
//!
//! Sequence numbers must increase strictly with the zxid, and no request may create two nodes.

use std::collections::BTreeMap;

use tokio::task::JoinSet;
use zk_client::{Client, CreateMode, Zxid};

use super::{Scenario, outcome};

const WRITERS: usize = 2;
const PATH: &str = "/sequence";

/// The zxid, path and data of each acknowledged create request. The data is unique to the request.
type AckedCreates = Vec<(Zxid, String, String)>;

/// Creates sequential nodes until the scenario stops, checks them, and returns a summary.
///
/// # Errors
/// If a node is lost, duplicated or out of order, no create succeeded, or a request fails
/// unexpectedly.
pub(crate) async fn run(scenario: Scenario) -> Result<String, String> {
    let reader = scenario.client().await?;
    let created = reader.create(PATH, "").await;
    created.map_err(|error| error.to_string())?;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(scenario.client().await?, writer, scenario.clone()));
    }
    let mut acked = AckedCreates::new();
    while let Some(written) = writers.join_next().await {
        acked.extend(written.map_err(|error| error.to_string())??);
    }
    let mut existing = BTreeMap::new();
    reader.sync(PATH).await.map_err(|error| error.to_string())?;
    let names = reader.get_children(PATH).await;
    for name in names.map_err(|error| error.to_string())?.names {
        let path = format!("{PATH}/{name}");
        let node = reader.get_data(&path).await;
        let data = node.map_err(|error| error.to_string())?.data;
        existing.insert(path, String::from_utf8_lossy(&data).into_owned());
    }
    check(acked, &existing)
}

async fn write(client: Client, writer: usize, scenario: Scenario) -> Result<AckedCreates, String> {
    let no_retry = client.without_retries();
    let mut acked = AckedCreates::new();
    let mut number = 0;
    while scenario.tick().await {
        let data = format!("{writer}-{number}");
        number += 1;
        let create = no_retry.create(format!("{PATH}/n-"), data.as_str());
        match create.mode(CreateMode::PersistentSequential).await {
            Ok(created) => acked.push((created.zxid, created.path.to_string(), data)),
            Err(error) => drop(outcome(&error)?),
        }
    }
    Ok(acked)
}

/// Checks that the existing nodes and their data are consistent with the acknowledged creates.
fn check(mut acked: AckedCreates, existing: &BTreeMap<String, String>) -> Result<String, String> {
    acked.sort_unstable();
    for pair in acked.windows(2) {
        // Sequence numbers are padded to ten digits, so comparing paths compares the numbers.
        if pair[0].1 >= pair[1].1 {
            return Err(format!(
                "sequence number did not increase from {:?} to {:?}",
                pair[0], pair[1]
            ));
        }
    }
    for (zxid, path, data) in &acked {
        if existing.get(path) != Some(data) {
            let actual = existing.get(path);
            return Err(format!(
                "the create of {path} with data {data} was acknowledged at zxid {zxid}, but the \
                 node's data is now {actual:?}"
            ));
        }
    }
    let mut by_data = BTreeMap::new();
    for (path, data) in existing {
        if let Some(other) = by_data.insert(data, path) {
            return Err(format!("a single request created both {other} and {path}"));
        }
    }
    match acked.len() {
        0 => Err("no sequential create was acknowledged".to_owned()),
        count => Ok(format!("{count} sequential nodes")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_rejects_out_of_order_lost_or_duplicated_nodes() {
        let acked = |nodes: &[(i64, &str, &str)]| -> AckedCreates {
            let nodes = nodes.iter();
            nodes
                .map(|(zxid, path, data)| (Zxid(*zxid), (*path).to_owned(), (*data).to_owned()))
                .collect()
        };
        let existing = |nodes: &[(&str, &str)]| -> BTreeMap<String, String> {
            let nodes = nodes.iter();
            nodes
                .map(|(path, data)| ((*path).to_owned(), (*data).to_owned()))
                .collect()
        };
        let both = existing(&[("n-1", "a"), ("n-2", "b")]);
        assert!(check(acked(&[(7, "n-2", "b"), (5, "n-1", "a")]), &both).is_ok());
        assert!(check(acked(&[(5, "n-1", "a")]), &both).is_ok());
        assert!(check(acked(&[(5, "n-2", "b"), (7, "n-1", "a")]), &both).is_err());
        assert!(check(acked(&[(5, "n-1", "a"), (7, "n-1", "a")]), &both).is_err());
        assert!(check(acked(&[(5, "n-3", "c")]), &both).is_err());
        assert!(check(acked(&[(5, "n-1", "b")]), &both).is_err());
        let twice = existing(&[("n-1", "a"), ("n-2", "a")]);
        assert!(check(acked(&[(5, "n-1", "a")]), &twice).is_err());
    }
}
