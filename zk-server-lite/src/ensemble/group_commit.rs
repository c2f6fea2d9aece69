//! Which writes of a member become durable with one force.
//!
//! A leader gives up a follower that acknowledges nothing for some time. The disk may be slow and have much to do, so a member says how far it is
//! after each group, and no group is long.

use std::iter::Peekable;

use zk_zab::{Ticket, Write};

use super::quorum_peer::DiskJob;

/// Bytes of transactions after which a group ends. Any disk writes so much in a short time, and the force costs little beside it.
const MAX_BATCH_BYTES: usize = 2 << 20;

/// Writes that one force makes durable.
#[derive(Debug)]
pub(super) struct WriteBatch {
    pub(super) writes: Vec<Write>,
    /// Names the last of them.
    pub(super) last_ticket: Ticket,
    /// How long their transactions are.
    pub(super) bytes: usize,
}

impl WriteBatch {
    /// This write, and as many of those that come next as belong to its group.
    pub(super) fn collect(
        mut last_ticket: Ticket,
        write: Write,
        jobs: &mut Peekable<impl Iterator<Item = DiskJob>>,
    ) -> Self {
        let mut bytes = txn_bytes(&write);
        let mut writes = vec![write];
        while bytes < MAX_BATCH_BYTES
            && let Some(DiskJob::Write(ticket, write)) =
                jobs.next_if(|job| matches!(job, DiskJob::Write(..)))
        {
            last_ticket = ticket;
            bytes += txn_bytes(&write);
            writes.push(write);
        }
        Self {
            writes,
            last_ticket,
            bytes,
        }
    }
}

/// The bytes of the transaction that is written, if it is one.
pub(super) fn txn_bytes(write: &Write) -> usize {
    match write {
        Write::Append(txn) => txn.bytes.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use zk_proto::Zxid;
    use zk_zab::Txn;

    use super::*;

    fn append(zxid: i64, size: usize) -> DiskJob {
        let txn = Txn {
            zxid: Zxid(zxid),
            bytes: Bytes::from(vec![0; size]),
        };
        DiskJob::Write(Ticket::default(), Write::Append(txn))
    }

    fn batch_sizes(jobs: Vec<DiskJob>) -> Vec<usize> {
        let mut jobs = jobs.into_iter().peekable();
        let mut sizes = Vec::new();
        while let Some(DiskJob::Write(ticket, write)) = jobs.next() {
            let batch = WriteBatch::collect(ticket, write, &mut jobs);
            sizes.push(batch.writes.len());
        }
        sizes
    }

    #[test]
    fn small_writes_share_one_fsync_and_large_writes_are_split() {
        assert_eq!(
            batch_sizes((1..=1000).map(|n| append(n, 100)).collect()),
            [1000]
        );
        let large = (1..=5).map(|n| append(n, MAX_BATCH_BYTES / 2)).collect();
        assert_eq!(batch_sizes(large), [2, 2, 1]);
        let oversized = (1..=2).map(|n| append(n, 3 * MAX_BATCH_BYTES)).collect();
        assert_eq!(batch_sizes(oversized), [1, 1]);
    }
}
