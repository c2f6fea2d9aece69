//! Background task that runs the engine's deferred work.
//!
//! Holding the engine lock blocks every client, so each thread does only a bounded amount of work
//! while it holds the lock. This task runs the remaining work in batches, for example when
//! thousands of sessions expire at once. Other threads can take the lock between batches.
//!
//! The task also applies durable transactions and sends their replies, so that the log thread can
//! start writing the next batch.

use std::sync::Arc;

use super::shared::Shared;
use super::shutdown::ShuttingDown;

pub(crate) async fn run(shared: Arc<Shared>) {
    let _guard = shared.shutdown.panic_guard("backlog task");
    loop {
        tokio::select! {
            () = shared.shutdown.token().cancelled() => return,
            () = shared.backlog_ready.notified() => {}
        }
        shared.hooks.wait_while_paused(&shared.shutdown).await;
        // During a normal shutdown, the remaining work runs after all threads have exited. After a
        // crash, it is discarded.
        if shared.shutdown.token().is_cancelled() || run_batch(&shared).is_err() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Runs one batch of deferred work. Notifies `backlog_ready` again if there is more work to do.
fn run_batch(shared: &Shared) -> Result<(), ShuttingDown> {
    if let Some(event) = shared.take_persisted() {
        let has_pending = shared.with_engine(|engine, now| {
            engine.on_peer_event(event, now, shared.clock.wall_ms());
            engine.has_pending()
        })?;
        if !has_pending {
            return Ok(());
        }
        // Fall through, so that a steady stream of durable transactions cannot starve other work.
    }
    shared.with_engine(|engine, now| engine.run_pending(now, shared.clock.wall_ms()))
}
