//! Waiting in a lock's [line](crate::line), so that the wait ends as it would on the server.
//!
//! Every waiter on the server lists all the others, so a long queue there stops granting. Only a
//! call at the front of a line therefore has a node, and keeps its turn for as long as that node.

use std::time::Duration;

use crate::contender::order::Czxids;
use crate::contender::wait_queue::WaitQueue;
use crate::line::{SharedLine, Turn};
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};
use crate::znode::child_names;

/// How long a call that has timed out waits for the node of the first, which nobody may be polling.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

impl WaitQueue {
    /// Goes to the back of the client's line for this queue.
    pub(crate) fn join_line(&self) -> Turn {
        SharedLine::of_lock(&self.client, self.path(), self.rules.lock_name()).join()
    }

    /// Waits until the caller may create a node. Returns `false` if `give_up` completes first.
    ///
    /// `give_up` is polled only if the caller has to wait for another call.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `give_up` is.
    pub(crate) async fn wait_in_line(
        &self,
        turn: &Turn,
        give_up: impl Future<Output = Result<(), AttemptError>>,
    ) -> Result<bool, AttemptError> {
        if turn.is_at_front() {
            self.follow_deletes().await;
            return Ok(true);
        }
        let wait = async {
            tokio::select! {
                biased;
                () = turn.wait_front() => {}
                gave_up = give_up => return gave_up.map(|()| false),
                never = self.apply_to_batches(turn) => never,
            }
            self.follow_deletes().await;
            Ok(true)
        };
        tokio::select! {
            biased;
            // This comes first, because the same event ends the turns of the calls ahead.
            error = self.session_failure() => Err(error),
            is_at_front = wait => is_at_front,
        }
    }

    /// Looks at the end of the queue whenever that decides whether the caller joins a batch.
    async fn apply_to_batches(&self, turn: &Turn) -> ! {
        loop {
            turn.wait_applicant().await;
            // Most calls never get here, and a task that waits in memory should stay small.
            let names = Box::pin(child_names(&self.client, self.path())).await;
            // After an error, the call waits for its turn, whose own listing reports it.
            let is_reader = names.map_or(true, |names| self.may_end_with_reader(&names));
            turn.on_queue_end(is_reader);
        }
    }

    fn may_end_with_reader(&self, names: &[String]) -> bool {
        let names = names.iter().map(String::as_str);
        match self.rules.sort(names, &Czxids::default()) {
            Ok(queue) => queue
                .last()
                .is_some_and(|last| self.rules.is_reader(last.name)),
            // The sequence counter has overflowed.
            Err(_) => true,
        }
    }

    /// Waits until `timeout` has expired, the line has contended, and the server has replied since.
    ///
    /// While the first call has no node, the lock may be free, and the caller could then take
    /// the read lock ahead of it. Without a reply, the tasks ahead may be stuck in an outage rather
    /// than behind a holder.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_timed_out(
        &self,
        turn: &Turn,
        timeout: &WaitTimeout,
    ) -> Result<(), AttemptError> {
        timeout.expired().await;
        // Either way, the caller is blocked by an earlier call.
        let _ = tokio::time::timeout(NODE_TIMEOUT, turn.wait_contended()).await;
        self.client.exists(self.path()).send().await?;
        Ok(())
    }

    /// Waits for a change of the session that would fail a waiter on the server.
    pub(crate) async fn session_failure(&self) -> AttemptError {
        let mut connection = ConnectionMonitor::new(&self.client);
        if self.fail_on_session_loss
            && let Some(session) = connection.wait_session().await
        {
            return connection.wait_session_end(session).await.into();
        }
        connection.wait_final().await;
        AttemptError::Closed
    }
}
