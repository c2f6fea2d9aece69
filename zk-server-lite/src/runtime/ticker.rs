//! Periodic task that ticks the engine to expire sessions.
//!
//! If the process stalls (for example on SIGSTOP or system suspend), every session appears to have
//! expired, even though the clients' pings are waiting in the socket buffers. To handle this, the
//! task delays session expiry by one tick whenever it wakes up late.

use std::sync::Arc;
use std::time::Duration;

use super::shared::Shared;

pub(crate) async fn run(shared: Arc<Shared>) {
    let _guard = shared.shutdown.panic_guard("ticker");
    let tick = Duration::from_millis(u64::from(shared.config.tick_ms.max(1)));
    loop {
        let now = shared.clock.now();
        let Ok(deadline) = shared.lock().map(|locked| locked.engine.next_deadline()) else {
            return;
        };
        // A session created during the sleep could expire before `deadline`. Sessions last at least
        // one tick, so sleep no longer than that.
        let wait = deadline
            .map_or(tick, |deadline| deadline.since(now).min(tick))
            .max(Duration::from_millis(1));
        tokio::select! {
            () = shared.shutdown.token().cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
        let was_paused = shared.hooks.wait_while_paused(&shared.shutdown).await;
        let lag = shared.clock.now().since(now).saturating_sub(wait);
        if was_paused || lag > tick / 2 + Duration::from_millis(100) {
            tracing::warn!(
                late_ms = lag.as_millis() as u64,
                "server was stalled; delaying session expiry by one tick"
            );
            tokio::select! {
                () = shared.shutdown.token().cancelled() => return,
                () = tokio::time::sleep(tick) => {}
            }
        }
        // A write that hangs never gets to report its own duration.
        shared.warn_if_disk_is_slow(shared.log.busy_time());
        if shared.tick().is_err() {
            return;
        }
        for (kind, count) in shared.log_limiter.expire_windows(shared.clock.now()) {
            tracing::info!(kind, count, "suppressed repeated log messages");
        }
    }
}
