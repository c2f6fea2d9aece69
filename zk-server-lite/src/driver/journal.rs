//! The way of transactions to the log, as the code under the engine's lock sees it.

use zk_proto::Zxid;

use super::shutdown::Failure;
use crate::pipeline::Append;

/// Stores transactions. They may be applied only when they are stored.
pub(crate) trait Journal: Send + std::fmt::Debug {
    /// Takes transactions in order. `Some` is the last one that is stored already. With `None`, another thread tells the
    /// engine later.
    fn submit(&mut self, batch: &mut Vec<Append>) -> Result<Option<Zxid>, Failure>;

    /// Ends the log after the last transaction. After a crash, nothing more is written.
    fn close(&mut self, crash: bool);
}

/// For a server without a data directory: every transaction counts as stored at once.
#[derive(Debug)]
pub(crate) struct MemoryJournal;

impl Journal for MemoryJournal {
    fn submit(&mut self, batch: &mut Vec<Append>) -> Result<Option<Zxid>, Failure> {
        let last = batch.last().map(|append| append.zxid);
        batch.clear();
        Ok(last)
    }

    fn close(&mut self, _crash: bool) {}
}
