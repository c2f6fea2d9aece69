//! Copies long lists out of the engine, some hundred rows at a time, so that nobody waits long for the lock.

use zk_proto::SessionId;

use super::shared::{LockedState, Shared};
use super::shutdown::ShuttingDown;

/// How many rows are copied before the lock is released in between.
pub(crate) const ROWS_PER_BATCH: usize = 500;

impl Shared {
    /// Copies all rows of a list. `rows_after` gives the rows that follow one, or all. Rows that are added or removed meanwhile
    /// may be missing or included.
    pub(crate) fn collect_rows<T>(
        &self,
        rows_after: impl for<'a> Fn(&'a LockedState, Option<&'a T>) -> Box<dyn Iterator<Item = T> + 'a>,
    ) -> Result<Vec<T>, ShuttingDown> {
        let mut rows: Vec<T> = Vec::new();
        loop {
            let mut batch = Vec::with_capacity(ROWS_PER_BATCH);
            batch.extend(rows_after(&*self.lock()?, rows.last()).take(ROWS_PER_BATCH));
            if batch.is_empty() {
                return Ok(rows);
            }
            rows.append(&mut batch);
        }
    }

    /// Sessions and their timeouts in milliseconds, in order of id.
    pub(crate) fn sessions(&self) -> Result<Vec<(SessionId, i32)>, ShuttingDown> {
        self.collect_rows(|locked, last: Option<&(SessionId, i32)>| {
            Box::new(locked.engine.sessions_after(last.map(|(id, _)| *id)))
        })
    }
}
