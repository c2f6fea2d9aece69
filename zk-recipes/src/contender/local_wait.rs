//! Waiting in a lock's [line](crate::line), so that the wait ends as it would on the server.
//!
//! Every waiter on the server lists all the others, so a long queue there stops granting. Only the
//! first call of a line therefore has a node, and keeps its turn for as long as that node.

use crate::contender::wait_queue::WaitQueue;
use crate::line::{SharedLine, Turn};
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};

impl WaitQueue {
    /// Waits until the caller may create a node. Returns `None` if `give_up` completes first.
    ///
    /// `give_up` is polled only if the caller has to wait for another call.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `give_up` is.
    pub(crate) async fn wait_in_line<E: From<AttemptError>>(
        &self,
        give_up: impl Future<Output = Result<(), E>>,
    ) -> Result<Option<Turn>, E> {
        let turn = SharedLine::of_lock(&self.client, self.path(), self.rules.lock_name()).join();
        if turn.is_first() {
            self.follow_deletes().await;
            return Ok(Some(turn));
        }
        let wait = async {
            tokio::select! {
                biased;
                () = turn.wait_first() => {}
                gave_up = give_up => return gave_up.map(|()| false),
            }
            self.follow_deletes().await;
            Ok(true)
        };
        let is_first = tokio::select! {
            biased;
            // This comes first, because the same event ends the turns of the calls ahead.
            error = self.session_failure() => return Err(error.into()),
            is_first = wait => is_first?,
        };
        Ok(is_first.then_some(turn))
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
