//! Clients write a register, and read it behind `sync`. What they are told is linearizable: each answer is true at a moment between the question and
//! the answer.
//!
//! Servers tell the transaction that has written what was read, so that the order of the writes is known, and no search for one is needed.

use std::collections::BTreeMap;

use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{Client, Outcome, Zxid};

use super::{Scenario, outcome};

const CLIENTS: usize = 3;
const PATH: &str = "/register";

/// Something that a client did with the register.
#[derive(Debug, Clone)]
struct Operation<T> {
    start: T,
    /// `None` if there was no answer: it may still happen.
    end: Option<T>,
    is_write: bool,
    /// What was written or read. No two writes have the same.
    value: String,
    /// Which transaction has written it, as far as it is known.
    zxid: Option<Zxid>,
}

/// See the page of the file.
///
/// # Errors
/// What does not hold.
pub async fn run(scenario: Scenario) -> Result<String, String> {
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
        1 => Err("nobody has read or written the register".to_owned()),
        completed => Ok(format!("{completed} uses of a register")),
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
            // A read that was not answered tells nothing. Without retries both go to one member.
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

/// Whether there is an order in which all of this can have happened, each deed between its beginning and its end.
///
/// That order is the one of the transactions, with reads behind the write that they tell of. So whatever has ended before a deed begins must not stand
/// behind it.
fn check_linearizable<T: Ord + Copy + std::fmt::Debug>(
    mut ops: Vec<Operation<T>>,
) -> Result<(), String> {
    let mut written = BTreeMap::new();
    for op in &ops {
        if let Some(zxid) = op.zxid
            && let Some(other) = written.insert(op.value.clone(), zxid)
            && other != zxid
        {
            return Err(format!("{op:?} was written by {other}"));
        }
    }
    let writes = ops.iter().filter(|op| op.is_write);
    let write_starts: BTreeMap<_, _> = writes.map(|op| (op.value.clone(), op.start)).collect();
    for read in ops.iter().filter(|op| !op.is_write) {
        match write_starts.get(&read.value) {
            Some(start) if Some(*start) <= read.end => {}
            Some(_) => return Err(format!("{read:?} tells of what is written later")),
            None => return Err(format!("{read:?} tells of what nobody has written")),
        }
    }
    // Of writes in doubt, those that somebody has read.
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
            return Err(format!("{op:?} comes after {latest:?}"));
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
        // Once somebody has read it, everybody does.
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
    fn unacknowledged_write_commits_at_most_once_after_it_starts() {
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
        // But not before it was asked for, nor twice.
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
