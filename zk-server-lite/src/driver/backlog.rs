//! Continues work of the engine that other threads leave to it.
//!
//! A thread that takes the lock does only a small piece of work, because the clients of all connections wait meanwhile. This
//! task does the remaining pieces, for example of thousands of sessions that expire together. Other threads that wait get the
//! lock between two pieces.
//!
//! It also applies and answers transactions while the log thread stores the next ones.

use std::sync::Arc;

use super::clock::wall_ms;
use super::shared::Shared;
use super::shutdown::ShuttingDown;

pub(crate) async fn run(shared: Arc<Shared>) {
    let _guard = shared.shutdown.panic_guard("catch-up");
    loop {
        tokio::select! {
            () = shared.shutdown.token().cancelled() => return,
            () = shared.backlog_ready.notified() => {}
        }
        shared.faults.wait_while_paused(&shared.shutdown).await;
        // What is left then is finished when all threads have ended, or never after a crash.
        if shared.shutdown.token().is_cancelled() || run_batch(&shared).is_err() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Does a piece. If there is still something left after it, the next notification is there already.
fn run_batch(shared: &Shared) -> Result<(), ShuttingDown> {
    if let Some(zxid) = shared.take_durable_zxid() {
        let has_pending = shared.with_engine(|engine, now| {
            engine.on_persisted(zxid, now);
            engine.has_pending()
        })?;
        if !has_pending {
            return Ok(());
        }
        // The log can store transactions all the time, and the other work has to go on, too.
    }
    shared.with_engine(|engine, now| engine.run_pending(now, wall_ms()))
}
