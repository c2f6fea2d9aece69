//! Helpers for reading large lists from the engine in batches, so that the engine lock is held only
//! briefly.

use zk_proto::SessionId;

use super::shared::{LockedState, Shared};
use super::shutdown::ShuttingDown;

/// The maximum number of rows to copy before releasing the engine lock.
pub(crate) const ROWS_PER_BATCH: usize = 500;

impl Shared {
    /// Copies a list out of the engine in batches, releasing the engine lock between batches.
    ///
    /// `rows_after` receives the last row copied so far, or `None` for the first batch. It must
    /// return the remaining rows. Rows that are added or removed concurrently may or may not be
    /// included.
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

    /// Returns all sessions with their timeouts in milliseconds, ordered by session id.
    pub(crate) fn sessions(&self) -> Result<Vec<(SessionId, i32)>, ShuttingDown> {
        self.collect_rows(|locked, last: Option<&(SessionId, i32)>| {
            Box::new(locked.engine.sessions_after(last.map(|(id, _)| *id)))
        })
    }
}
