//! The way of a call to its leases: past the internal mutex, or through it.

use std::time::Duration;

use futures_util::FutureExt as _;

use super::{AcquireError, Semaphore};
use crate::contender::Contender;
use crate::contender::order::{LOCK_NAME, MANY_LOCK_NAME};
use crate::guard::hold::Hold;
use crate::line::Turn;
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};
use crate::znode::owned_node::OwnedNode;

/// How long a last attempt waits for the internal mutex, or for a burst of other attempts.
const LAST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of waiting in the client's line and on the server.
enum Waited {
    Granted(Vec<Hold>),
    /// The call was first, and too few leases were free until its time ran out or it gave way.
    Full,
    /// The time ran out behind other calls, so leases may be free.
    Behind,
}

impl Semaphore {
    /// Acquires `requested` leases. Returns `None` on timeout.
    pub(super) async fn acquire_once(
        &self,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<Option<Vec<Hold>>, AcquireError> {
        loop {
            match self.acquire_in_turn(requested, timeout, timeout).await? {
                Waited::Granted(holds) => return Ok(Some(holds)),
                Waited::Behind => return self.last_attempt(requested).await,
                Waited::Full if timeout.is_expired() => return Ok(None),
                Waited::Full => {}
            }
            // The call has given way. It has no node or place until the limit fits it again.
            tokio::select! {
                biased;
                error = self.locks.session_failure() => return Err(error.into()),
                raised = self.count.wait_at_least(requested) => raised?,
                () = timeout.expired() => return Ok(None),
            }
        }
    }

    /// Waits for earlier calls until `turn_timeout`, and then for the leases until `lease_timeout`.
    async fn acquire_in_turn(
        &self,
        requested: u32,
        turn_timeout: &WaitTimeout,
        lease_timeout: &WaitTimeout,
    ) -> Result<Waited, AcquireError> {
        let mut turn = self.locks.join_line();
        let give_up = turn_timeout.expired().map(Ok);
        if !self.locks.wait_in_line(&turn, give_up).await? {
            return Ok(Waited::Behind);
        }
        if requested == 1 {
            // The call keeps its turn, so that a lost race does not cost it its place.
            if self.has_spare_lease().await?
                && let Some(holds) = self.take_without_mutex().await?
            {
                turn.on_served();
                turn.leave();
                return Ok(granted(holds, turn));
            }
            if turn_timeout.is_expired() {
                return Ok(Waited::Behind);
            }
        }

        let lock_name = match requested {
            1 => LOCK_NAME,
            _ => MANY_LOCK_NAME,
        };
        let mut lock = Contender::enqueue_as(&self.locks, lock_name).await?;
        if !lock.wait_turn(turn_timeout).await? {
            lock.leave().await?;
            return Ok(Waited::Behind);
        }
        // Keep the watch until the delete triggers it, because removing it takes a request.
        let (lock, _watch, connection) = lock.into_parts();
        let client = self.leases.client.with_session(lock.session());
        let holds = self.take_leases(&client, requested, lease_timeout).await?;
        if holds.is_some() {
            turn.on_served();
        }
        unlock(&lock, &connection, &mut turn).await?;
        Ok(holds.map_or(Waited::Full, |holds| granted(holds, turn)))
    }

    /// Takes the leases if they are free, for a call whose time has run out behind other calls.
    async fn last_attempt(&self, requested: u32) -> Result<Option<Vec<Hold>>, AcquireError> {
        let usage = self.read_usage().await?;
        if !usage.has_free_leases(requested) {
            return Ok(None);
        }
        if requested == 1 {
            let Some(attempt) = self.calls.start_last_attempt(usage.limit) else {
                return Ok(None);
            };
            let turn = tokio::time::timeout(LAST_ATTEMPT_TIMEOUT, attempt.wait_turn());
            let Ok(_permit) = turn.await else {
                return Ok(None);
            };
            return self.take_without_mutex().await;
        }
        // Without the mutex, simultaneous calls could each get some of their leases, and all fail.
        let timeout = WaitTimeout::new(LAST_ATTEMPT_TIMEOUT);
        let no_wait = WaitTimeout::new(Duration::ZERO);
        match self.acquire_in_turn(requested, &timeout, &no_wait).await? {
            Waited::Granted(holds) => Ok(Some(holds)),
            Waited::Full | Waited::Behind => Ok(None),
        }
    }

    /// Returns whether a call may skip the mutex. Lists the leases unless the last listing says so.
    async fn has_spare_lease(&self) -> Result<bool, AcquireError> {
        self.leases.follow_deletes().await;
        Ok(self.calls.take_spare_lease() || self.read_usage().await?.has_spare_lease())
    }

    async fn take_without_mutex(&self) -> Result<Option<Vec<Hold>>, AcquireError> {
        let no_wait = WaitTimeout::new(Duration::ZERO);
        self.take_leases(&self.leases.client, 1, &no_wait).await
    }
}

/// Passes `turn` to the leases, which tell the line if their work is dropped unfinished.
fn granted(holds: Vec<Hold>, turn: Turn) -> Waited {
    if let Some(hold) = holds.first() {
        hold.keep_until_ended(turn);
    }
    Waited::Granted(holds)
}

/// Releases the internal mutex. The next call's create follows the delete in the same round trip.
async fn unlock(
    lock: &OwnedNode,
    connection: &ConnectionMonitor,
    turn: &mut Turn,
) -> Result<(), AttemptError> {
    match lock.delete_and_then(connection, || turn.leave()).await {
        // It does not matter if the mutex node was deleted, as it is no longer needed.
        Err(AttemptError::NodeGone) => Ok(()),
        deleted => deleted,
    }
}
