//! The jobs that a store executes for the engine, with group commit.

use std::collections::VecDeque;

use zk_proto::Zxid;
use zk_zab::{QuorumConnId, Ticket, Write};

use super::Store;
use crate::engine::PeerEvent;
use crate::storage::format::{SnapshotWriter, StorageError};

/// The size at which a batch of writes is full.
///
/// The leader disconnects a follower that goes too long without sending an ACK, so even a slow disk
/// must finish a batch quickly. The limit is still large enough to amortize the fsync.
const MAX_BATCH_BYTES: usize = 2 << 20;

/// A unit of disk work. Jobs run in order.
#[derive(Debug)]
pub enum Job {
    /// Executes [`Command::Write`](crate::engine::Command::Write).
    Write(Ticket, Write),
    /// Executes [`Command::Rebuild`](crate::engine::Command::Rebuild).
    Rebuild,
    /// Executes [`Command::ReadLog`](crate::engine::Command::ReadLog).
    ReadLog(QuorumConnId, Zxid, bool),
    /// Keeps a snapshot from the leader or a backup for the next [`Write::InstallSnapshot`].
    StageSnapshot(Box<SnapshotWriter>),
    /// Makes a snapshot due.
    ForceSnapshot,
}

impl Job {
    /// Returns the number of transaction bytes that the job appends to the log.
    pub(crate) fn log_bytes(&self) -> usize {
        match self {
            Self::Write(_, Write::Append(txn)) => txn.bytes.len(),
            _ => 0,
        }
    }

    /// Returns whether the job's duration depends on the amount of stored data.
    pub(crate) fn is_bulk(&self) -> bool {
        match self {
            Self::Write(_, write) => {
                matches!(write, Write::Truncate(_) | Write::InstallSnapshot(..))
            }
            _ => true,
        }
    }
}

impl Store {
    /// Runs the first job, and returns the event to report to the engine, if any. Consecutive writes
    /// run as one batch that shares an fsync.
    ///
    /// # Errors
    ///
    /// Returns an error if a write or a rebuild fails. The server must then stop.
    pub fn run_next(
        &mut self,
        jobs: &mut VecDeque<Job>,
    ) -> Result<Option<PeerEvent>, StorageError> {
        let (count, _, last) = next_batch(jobs);
        if count > 0 {
            self.write(jobs.drain(..count).filter_map(|job| match job {
                Job::Write(_, write) => Some(write),
                _ => None,
            }))?;
            return Ok(Some(PeerEvent::Persisted(last)));
        }
        Ok(match jobs.pop_front() {
            Some(Job::Rebuild) => Some(PeerEvent::Rebuilt(Box::new(self.rebuild()?))),
            Some(Job::ReadLog(conn_id, last_zxid, allow_snapshot)) => Some(PeerEvent::LogRead(
                conn_id,
                self.read_log(last_zxid, allow_snapshot),
            )),
            Some(Job::StageSnapshot(writer)) => {
                self.staged_snapshot = Some(writer);
                None
            }
            Some(Job::ForceSnapshot) => {
                self.policy.force();
                None
            }
            Some(Job::Write(..)) | None => None,
        })
    }
}

/// Returns the count, size and last ticket of the leading writes that fit in one batch.
pub(crate) fn next_batch(jobs: &VecDeque<Job>) -> (usize, usize, Ticket) {
    let (mut count, mut bytes, mut last) = (0, 0, Ticket::default());
    while bytes < MAX_BATCH_BYTES
        && let Some(job @ Job::Write(ticket, _)) = jobs.get(count)
    {
        (count, bytes, last) = (count + 1, bytes + job.log_bytes(), *ticket);
    }
    (count, bytes, last)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn writes_are_batched_up_to_size_limit_or_next_other_job() {
        let append = |(ticket, size)| {
            let (zxid, bytes) = (Zxid(1), Bytes::from(vec![0; size]));
            Job::Write(Ticket(ticket), Write::Append(zk_zab::Txn { zxid, bytes }))
        };
        let appends = |count, size| (1..).zip(vec![size; count]).map(append);
        let small = appends(1000, 100)
            .chain([Job::Rebuild])
            .chain(appends(1, 100));
        assert_eq!(next_batch(&small.collect()), (1000, 100_000, Ticket(1000)));
        assert_eq!(
            next_batch(&appends(5, MAX_BATCH_BYTES / 2).collect()).2,
            Ticket(2)
        );
        assert_eq!(
            next_batch(&appends(2, 3 * MAX_BATCH_BYTES).collect()).2,
            Ticket(1)
        );
    }
}
