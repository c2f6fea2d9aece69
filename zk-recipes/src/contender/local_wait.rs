//! Waiting in memory for a [`LocalTurn`], so that the wait ends as it would on the server.

use crate::contender::wait_queue::WaitQueue;
use crate::guard::local_turn::LocalTurn;
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};

impl WaitQueue {
    /// Waits until the caller may create a node. Returns `None` if `give_up` completes first.
    ///
    /// `give_up` is polled only if the caller has to wait. It starts the timer of `timeout`, which
    /// will also end the wait on the server.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `give_up` is.
    pub(crate) async fn wait_local_turn<E: From<AttemptError>>(
        &self,
        timeout: &WaitTimeout,
        give_up: impl Future<Output = Result<(), E>>,
    ) -> Result<Option<LocalTurn>, E> {
        let marker = self.rules.marker();
        let mut turn = LocalTurn::new(&self.client, self.path(), marker, self.is_keyed);
        if turn.try_enter() {
            return Ok(Some(turn));
        }
        let wait = async {
            tokio::select! {
                biased;
                () = enter_in_time(&mut turn, timeout) => {}
                gave_up = give_up => return gave_up.map(|()| None),
            }
            // The last task may have left its node to the background worker.
            self.flush_deletes().await;
            turn.admit_others();
            Ok(Some(turn))
        };
        tokio::select! {
            biased;
            // This comes first, because the same event frees the turns of the tasks ahead.
            error = self.session_failure() => Err(error.into()),
            turn = wait => turn,
        }
    }

    /// Waits until `timeout` has expired and the server has replied since.
    ///
    /// Without a reply, the tasks ahead may be stuck in an outage rather than behind a holder.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_timed_out(&self, timeout: &WaitTimeout) -> Result<(), AttemptError> {
        timeout.expired().await;
        self.client.exists(self.path()).send().await?;
        Ok(())
    }

    /// Waits for a change of the session that would fail a waiter on the server.
    async fn session_failure(&self) -> AttemptError {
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

/// Waits for a turn. Under overload, a task whose time is nearly up goes to the back once.
///
/// The first task in memory is then always about to time out. It would leave the server's queue
/// before it reached the front, and so would those of other clients, so no one would get the lock.
async fn enter_in_time(turn: &mut LocalTurn, timeout: &WaitTimeout) {
    turn.enter().await;
    if turn.is_overloaded() && timeout.is_nearly_expired() {
        turn.enter().await;
    }
}
