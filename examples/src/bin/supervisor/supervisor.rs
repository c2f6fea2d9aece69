//! The rules that keep two children from running at once.

use std::time::Duration;

use tokio::process::Command;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tracing::{Instrument as _, info, warn};
use zk_recipes::error::ErrorKind;
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::leader::CancellationToken;
use zk_recipes::zk_client::Client;
use zk_recipes::{Error, Guard, LeaderLatch};

use super::child::Child;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How long before the safety deadline the child is killed. A large process takes time to exit.
pub(crate) const KILL_MARGIN: Duration = Duration::from_secs(1);
/// How often to check the deadline while the child stops. One long sleep would miss a suspend of
/// the machine.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Keeps a child that fails at once from flooding the ensemble with elections.
const RESTART_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Supervisor {
    pub(crate) latch: LeaderLatch,
    pub(crate) command: Command,
    /// How long the child may take to stop. Together with [`KILL_MARGIN`], it must not exceed a
    /// quarter of the session timeout.
    pub(crate) grace_period: Duration,
    pub(crate) shutdown: CancellationToken,
    /// Runs the logic. If it shared a runtime with the client or the supervisor, one blocking call
    /// could expire the session and also keep the child from being stopped.
    pub(crate) logic_runtime: Handle,
}

impl Supervisor {
    /// Runs a child and `logic` in each term, until the shutdown. A term ends when either does.
    ///
    /// Await this in a plain task. `Guard::run`, `Guard::spawn` and a selector cancel their work,
    /// which would kill the child without its grace period.
    pub(crate) async fn run<F>(mut self, logic: impl Fn(Guard) -> F) -> Result<(), BoxError>
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        loop {
            let term = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Ok(()),
                term = self.latch.leadership() => term?,
            };
            let result = self.lead(&term, &logic).instrument(term.span()).await;
            // The child has exited. Give up the term even if the session has recovered, so that the
            // next child gets a higher fencing token.
            if let Err(error) = term.release().await {
                warn!(%error, "failed to release leadership");
            }
            result?;
            let pause = sleep(RESTART_DELAY);
            self.shutdown.run_until_cancelled(pause).await;
        }
    }

    /// Runs one child, and returns once it and the logic have stopped.
    async fn lead<F>(&mut self, term: &Guard, logic: impl Fn(Guard) -> F) -> Result<(), BoxError>
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        // Keeps the session open for the child, even if another task closes the client.
        let Some(_close_guard) = term.client().defer_close() else {
            return Ok(());
        };
        // Start nothing if the margin is refused, or the notice is already due.
        let margin = self.grace_period + KILL_MARGIN;
        if let Ok(result) = timeout(Duration::ZERO, term.expiring(margin)).await {
            result.map_err(|error| {
                format!("the grace period plus {KILL_MARGIN:?} for the kill is too long: {error}")
            })?;
            warn!("leadership is already ending; not starting the child");
            return Ok(());
        }

        let token = term.fencing_token().to_string();
        self.command.env("ZK_FENCING_TOKEN", token);
        let mut child = Child::start(&mut self.command).map_err(|error| {
            let program = self.command.as_std().get_program().display();
            format!("failed to start {program}: {error}")
        })?;
        info!("started the child");
        // On this task, a panic would drop the guard. In `spawn`, it becomes an error.
        let mut task = {
            let _entered = self.logic_runtime.enter();
            term.spawn(logic(term.clone()))
        };

        let mut outcome = None;
        let reason = tokio::select! {
            biased;
            () = self.shutdown.cancelled() => "shutting down",
            result = &mut task => {
                outcome = Some(result);
                "the logic has ended"
            }
            // The margin was accepted above, and `stop` reports a failed wait.
            _ = term.expiring(margin) => "leadership is ending",
            _ = child.wait() => "it has exited",
        };
        info!(reason, "stopping the child");
        task.abort();
        let status = child.stop(must_kill(term, self.grace_period)).await;
        info!(%status, "the child has stopped");

        // The task keeps leadership until it has ended.
        log_outcome(match outcome {
            Some(outcome) => outcome,
            None => task.await,
        });
        Ok(())
    }
}

impl Drop for Supervisor {
    /// If `run` is canceled or panics, the logic's task would keep leading without a child.
    fn drop(&mut self) {
        self.latch.resign();
    }
}

/// Completes when a child that was asked to stop has no time left.
async fn must_kill(term: &Guard, grace_period: Duration) {
    // After a panic, the latch resigns. The guard's node still blocks the successor, but the guard
    // reports that no time is left, and stops watching the node. So ask its session instead.
    let session = term.client().with_session(term.session_id());
    let deadline = async {
        // The session's `safe_for` is zero once it has ended.
        while has_node(term) && session.safe_for() > KILL_MARGIN {
            sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = deadline => {}
        () = deleted(&session, term) => {}
        () = sleep(grace_period) => {}
    }
}

fn has_node(term: &Guard) -> bool {
    match term.state() {
        LockState::Lost(reason) => reason == LossReason::Resigned,
        _ => true,
    }
}

/// Completes when the term's node is deleted.
async fn deleted(session: &Client, term: &Guard) {
    loop {
        match session.exists(term.path()).watch().await {
            Ok((None, _)) => return,
            Ok((Some(_), changed)) => drop(changed.await),
            Err(error) => {
                warn!(%error, "failed to watch the leader's node; the deadline still applies");
                return std::future::pending().await;
            }
        }
    }
}

fn log_outcome(outcome: Result<Result<(), BoxError>, Error>) {
    match outcome {
        Ok(Ok(())) => info!("the logic has finished"),
        Ok(Err(error)) => warn!(%error, "the logic failed"),
        Err(error) if matches!(error.kind(), ErrorKind::TaskAborted) => {}
        Err(error) => warn!(%error, "the logic was stopped"),
    }
}
