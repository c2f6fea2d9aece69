//! A workload that checks a single node (the register) for linearizability.
//!
//! Clients write the node, and read it after a `sync`. Each read returns the zxid of the write that
//! it saw. The zxids give the order of the writes, so the checker does not have to search for a
//! valid order.

use std::collections::BTreeMap;

use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{Client, Outcome, Zxid};

use super::{Scenario, outcome};

const CLIENTS: usize = 3;
const PATH: &str = "/register";

/// A read or write of the register.
#[derive(Debug, Clone)]
struct Operation<T> {
    start: T,
    /// When the reply arrived. `None` if there was no reply, in which case the operation may still
    /// take effect.
    end: Option<T>,
    is_write: bool,
    /// The value written or read. Every write uses a unique value.
    value: String,
    /// The zxid of the transaction that wrote the value, if known.
    zxid: Option<Zxid>,
}

/// Reads and writes the register until the scenario stops, checks the history, and returns a
/// summary.
///
/// # Errors
/// If the history is not linearizable, no operation completed, or a request fails unexpectedly.
pub(crate) async fn run(scenario: Scenario) -> Result<String, String> {
    let first = scenario.client().await?;
    let start = Instant::now();
    let created = first.create(PATH, "first").await;
    let mut ops = vec![Operation {
        start,
        end: Some(Instant::now()),
        is_write: true,
        value: "first".to_owned(),
        zxid: Some(created.map_err(|error| error.to_string())?.zxid),
    }];
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        clients.spawn(work(scenario.client().await?, client, scenario.clone()));
    }
    while let Some(result) = clients.join_next().await {
        ops.extend(result.map_err(|error| error.to_string())??);
    }
    let completed = ops.iter().filter(|op| op.end.is_some()).count();
    check_linearizable(ops)?;
    match completed {
        1 => Err("no register operation completed".to_owned()),
        completed => Ok(format!("{completed} register operations")),
    }
}

async fn work(
    client: Client,
    client_id: usize,
    scenario: Scenario,
) -> Result<Vec<Operation<Instant>>, String> {
    let no_retry = client.without_retries();
    let mut ops = Vec::new();
    while scenario.tick().await {
        let start = Instant::now();
        if fastrand::bool() {
            let value = format!("{client_id}-{}", ops.len());
            let (end, zxid) = match no_retry.set_data(PATH, value.as_str()).await {
                Ok(stat) => (Some(Instant::now()), Some(stat.mzxid)),
                Err(error) if outcome(&error)? == Outcome::NotDone => continue,
                Err(_) => (None, None),
            };
            let is_write = true;
            ops.push(Operation {
                start,
                end,
                is_write,
                value,
                zxid,
            });
        } else {
            // Failed reads are not recorded, because they reveal nothing about the register.
            // Retries are disabled so that the sync and the read go to the same member.
            let read = async {
                no_retry.sync(PATH).await?;
                no_retry.get_data(PATH).await
            };
            match read.await {
                Ok(node) => ops.push(Operation {
                    start,
                    end: Some(Instant::now()),
                    is_write: false,
                    value: String::from_utf8_lossy(&node.data).into_owned(),
                    zxid: Some(node.stat.mzxid),
                }),
                Err(error) => drop(outcome(&error)?),
            }
        }
    }
    Ok(ops)
}

/// Checks that each operation can be linearized between its start and its end.
///
/// Writes are ordered by zxid, and each read follows the write that it saw. An operation that ended
/// before another one started must not come later in that order.
fn check_linearizable<T: Ord + Copy + std::fmt::Debug>(
    mut ops: Vec<Operation<T>>,
) -> Result<(), String> {
    let mut written = BTreeMap::new();
    for op in &ops {
        if let Some(zxid) = op.zxid
            && let Some(other) = written.insert(op.value.clone(), zxid)
            && other != zxid
        {
            return Err(format!(
                "one value has two zxids: {op:?} conflicts with zxid {other}"
            ));
        }
    }
    let writes = ops.iter().filter(|op| op.is_write);
    let write_starts: BTreeMap<_, _> = writes.map(|op| (op.value.clone(), op.start)).collect();
    for read in ops.iter().filter(|op| !op.is_write) {
        match write_starts.get(&read.value) {
            Some(start) if Some(*start) <= read.end => {}
            Some(_) => {
                return Err(format!(
                    "{read:?} returned a value before the write of that value started"
                ));
            }
            None => return Err(format!("{read:?} returned a value that was never written")),
        }
    }
    // A write with an unknown outcome is kept only if a read saw its value. That read supplies the
    // write's zxid.
    for op in &mut ops {
        op.zxid = written.get(&op.value).copied();
    }
    ops.retain(|op| op.zxid.is_some());
    let mut by_end: Vec<_> = ops.iter().filter(|op| op.end.is_some()).collect();
    by_end.sort_by_key(|op| op.end);
    let mut by_start: Vec<_> = ops.iter().collect();
    by_start.sort_by_key(|op| op.start);
    let mut ended = by_end.into_iter().peekable();
    let mut latest: Option<&Operation<T>> = None;
    for op in by_start {
        while let Some(before) = ended.next_if(|before| before.end < Some(op.start)) {
            if latest.is_none_or(|latest| latest.zxid < before.zxid) {
                latest = Some(before);
            }
        }
        if let Some(latest) = latest
            && (latest.zxid > op.zxid || op.is_write && latest.zxid == op.zxid)
        {
            return Err(format!(
                "{op:?} started after {latest:?} ended, but is ordered before it"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(start: u32, end: Option<u32>, value: &str, zxid: Option<i64>) -> Operation<u32> {
        Operation {
            start,
            end,
            is_write: true,
            value: value.to_owned(),
            zxid: zxid.map(Zxid),
        }
    }

    fn read(start: u32, end: u32, value: &str, zxid: i64) -> Operation<u32> {
        let is_write = false;
        Operation {
            is_write,
            ..write(start, Some(end), value, Some(zxid))
        }
    }

    fn is_linearizable(ops: &[Operation<u32>]) -> bool {
        check_linearizable(ops.to_vec()).is_ok()
    }

    #[test]
    fn read_must_return_latest_or_concurrent_write() {
        let (a, b) = (
            write(0, Some(1), "a", Some(1)),
            write(4, Some(8), "b", Some(2)),
        );
        assert!(is_linearizable(&[a.clone(), b.clone(), read(2, 3, "a", 1)]));
        assert!(is_linearizable(&[a.clone(), b.clone(), read(5, 6, "a", 1)]));
        assert!(is_linearizable(&[a.clone(), b.clone(), read(5, 6, "b", 2)]));
        assert!(is_linearizable(&[
            a.clone(),
            b.clone(),
            read(9, 10, "b", 2)
        ]));
        assert!(!is_linearizable(&[
            a.clone(),
            b.clone(),
            read(9, 10, "a", 1)
        ]));
        assert!(!is_linearizable(&[
            a.clone(),
            b.clone(),
            read(2, 3, "b", 2)
        ]));
        // Once a read has returned the new value, later reads must not return the old value.
        let (new, old) = (read(5, 5, "b", 2), read(6, 7, "a", 1));
        assert!(!is_linearizable(&[a.clone(), b.clone(), new, old]));
        assert!(!is_linearizable(&[a, b, read(9, 10, "c", 3)]));
    }

    #[test]
    fn writes_must_commit_in_real_time_order() {
        let a = write(0, Some(1), "a", Some(2));
        assert!(!is_linearizable(&[
            a.clone(),
            write(2, Some(3), "b", Some(1))
        ]));
        assert!(is_linearizable(&[a, write(1, Some(3), "b", Some(1))]));
    }

    #[test]
    fn unacknowledged_write_cannot_commit_twice_or_before_it_starts() {
        let a = write(0, Some(1), "a", Some(1));
        let in_doubt = write(2, None, "b", None);
        assert!(is_linearizable(&[
            a.clone(),
            in_doubt.clone(),
            read(8, 9, "a", 1)
        ]));
        assert!(is_linearizable(&[
            a.clone(),
            in_doubt.clone(),
            read(8, 9, "b", 2)
        ]));
        // The write cannot take effect before it starts, or more than once.
        assert!(!is_linearizable(&[
            a.clone(),
            write(5, None, "b", None),
            read(2, 3, "b", 2)
        ]));
        assert!(!is_linearizable(&[
            a,
            in_doubt,
            read(5, 6, "b", 2),
            read(8, 9, "b", 3)
        ]));
    }
}
