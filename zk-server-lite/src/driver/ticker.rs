//! Tells the engine the time, so that sessions expire.
//!
//! After the process was paused (by SIGSTOP, or a suspended machine) every session seems to be over, while the pings of its
//! clients wait in the sockets. So when the ticker is late, it waits for one more tick before any session expires.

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
        // A session opened meanwhile may end before the deadline seen now, but not within less than a tick.
        let wait = deadline
            .map_or(tick, |deadline| deadline.since(now).min(tick))
            .max(Duration::from_millis(1));
        tokio::select! {
            () = shared.shutdown.token().cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
        let lag = if shared.clock.is_paused() {
            Duration::ZERO
        } else {
            shared.clock.now().since(now).saturating_sub(wait)
        };
        if shared.faults.wait_while_paused(&shared.shutdown).await
            || lag > tick / 2 + Duration::from_millis(100)
        {
            tracing::warn!(
                late_ms = lag.as_millis() as u64,
                "the server was stopped for a while; clients get one more tick"
            );
            tokio::select! {
                () = shared.shutdown.token().cancelled() => return,
                () = tokio::time::sleep(tick) => {}
            }
        }
        if shared.tick().is_err() {
            return;
        }
        for (kind, count) in shared.log_limiter.expire_windows(shared.clock.now()) {
            tracing::info!(kind, count, "more lines like those before were left out");
        }
    }
}
