//! Enforcement of `max_items`.
//!
//! The puts of one queue instance check for room one at a time, in arrival order, and count each
//! other's uncommitted items. One instance therefore never exceeds the limit, and only the first
//! waiting put sends requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};
use zk_client::{Client, Outcome};
use zk_proto::ZPathBuf;

use super::room_share::Room;
use crate::error::Error;
use crate::queues::store::stat_or_empty;
use crate::session::AttemptError;
use crate::znode::persistent_watch::{ManagedWatch, WatchScope};

#[derive(Debug)]
pub(crate) struct Capacity {
    client: Client,
    path: ZPathBuf,
    limit: Option<u32>,
    /// Held by the put that is checking or waiting for room.
    turn: Mutex<()>,
    /// The number of items that were admitted and whose put has not completed.
    reserved: watch::Sender<usize>,
    /// Whether the most recent check found too little room.
    is_full: AtomicBool,
    /// Whether the put that has the turn is waiting for a consumer to make room.
    is_blocked: watch::Sender<bool>,
}

/// Sets [`Capacity::is_blocked`] until it is dropped.
struct Blocked<'c>(&'c watch::Sender<bool>);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

pub(super) fn no_room(path: &str, timeout: Duration) -> Error {
    Error::timed_out(path, timeout).with_hint("room in the queue")
}

/// Converts the error of a put that was waiting for room. If `timeout` expired before anything was
/// written, the result reports contention rather than an unresponsive server.
pub(super) fn blocked_error(error: Error, timeout: Option<Duration>) -> Error {
    let kind = error.client_error().map(zk_client::Error::kind);
    let has_expired = matches!(kind, Some(zk_client::ErrorKind::DeadlineExceeded));
    match timeout {
        Some(timeout) if has_expired && error.outcome() == Outcome::NotDone => {
            no_room(error.path(), timeout)
        }
        _ => error,
    }
}

/// The room that a put found in the queue. No other put is admitted while this value exists.
pub(super) struct Admission<'c> {
    pub(super) room: Room,
    /// `None` if the queue has no limit.
    turn: Option<(&'c Capacity, MutexGuard<'c, ()>)>,
}

/// Room that is set aside for a put. Drop it when the put has completed.
pub(super) struct Reservation<'c> {
    capacity: &'c Capacity,
    items: usize,
}

impl Capacity {
    pub(super) fn new(client: Client, path: ZPathBuf, limit: Option<u32>) -> Self {
        Self {
            client,
            path,
            limit,
            turn: Mutex::default(),
            reserved: watch::Sender::default(),
            is_full: AtomicBool::default(),
            is_blocked: watch::Sender::default(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Waits until the queue has room for `items` items. With `fail_if_full`, this waits for the
    /// server and for earlier puts, but never for a consumer.
    pub(super) async fn admit(
        &self,
        items: usize,
        fail_if_full: bool,
    ) -> Result<Admission<'_>, Error> {
        let Some(limit) = self.limit else {
            let room = Room {
                items: usize::MAX,
                twice_added: 0,
            };
            return Ok(Admission { room, turn: None });
        };
        let full = || Err(no_room(self.path.as_str(), Duration::ZERO));
        let turn = if let Ok(turn) = self.turn.try_lock() {
            // No put is waiting, so the last check is out of date. A put cannot clear the flag when
            // it gives up, because it reads the flag afterward.
            self.is_full.store(false, Ordering::Relaxed);
            turn
        } else {
            let mut is_blocked = self.is_blocked.subscribe();
            tokio::select! {
                biased;
                turn = self.turn.lock() => turn,
                _ = is_blocked.wait_for(|is_blocked| *is_blocked), if fail_if_full => return full(),
            }
        };
        let mut reserved = self.reserved.subscribe();
        let mut changes = None;
        let mut blocked = None;
        loop {
            // Read this first, so that a put that commits in between is counted twice rather than
            // not at all.
            let uncommitted = *reserved.borrow_and_update();
            let stat = stat_or_empty(&self.client, &self.path).await;
            let stat = stat.map_err(|error| error.with_outcome(Outcome::NotDone))?;
            let count = stat.num_children.cast_unsigned();
            let room_on_server = limit.saturating_sub(count) as usize;
            let room = room_on_server.saturating_sub(uncommitted);
            self.is_full.store(items > room, Ordering::Relaxed);
            if items <= room {
                let room = Room {
                    items: room,
                    // `cversion` counts both the creates and the deletes.
                    twice_added: stat.cversion.cast_unsigned().wrapping_add(count),
                };
                let turn = Some((self, turn));
                return Ok(Admission { room, turn });
            }
            // If the items fit on the server, there may turn out to be room once the uncommitted
            // puts have completed. If they do not, only a consumer can make room.
            if items > room_on_server {
                if fail_if_full {
                    return full();
                }
                blocked.get_or_insert_with(|| Blocked(&self.is_blocked));
                self.is_blocked.send_replace(true);
            }
            let changes = changes.get_or_insert_with(|| {
                let mut scope = WatchScope::recursive(self.path.clone());
                scope.recursive = false;
                ManagedWatch::new(self.client.clone(), scope)
            });
            let changed = tokio::select! {
                biased;
                _ = reserved.changed() => Ok(()),
                changed = next_changes(changes) => changed,
            };
            changed.map_err(|error| {
                Error::from_attempt(&self.client, &self.path, error).with_outcome(Outcome::NotDone)
            })?;
        }
    }
}

/// Waits for an event, and discards the events that are buffered after it.
async fn next_changes(watch: &mut ManagedWatch) -> Result<(), AttemptError> {
    let first = std::future::poll_fn(|cx| watch.poll_next(cx)).await;
    first.ok_or(AttemptError::Closed)??;
    while let Poll::Ready(Some(event)) = watch.poll_next(&mut Context::from_waker(Waker::noop())) {
        event?;
    }
    Ok(())
}

impl<'c> Admission<'c> {
    /// Sets aside room for `items` items, and lets the next put check for room.
    pub(super) fn reserve(self, items: usize) -> Option<Reservation<'c>> {
        let (capacity, _turn) = self.turn?;
        capacity.reserved.send_modify(|reserved| *reserved += items);
        Some(Reservation { capacity, items })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.capacity
            .reserved
            .send_modify(|reserved| *reserved -= self.items);
    }
}
