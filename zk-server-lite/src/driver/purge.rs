//! `autopurge`: removes old snapshots and logs at the start and then at every interval, as Apache ZooKeeper's
//! `DatadirCleanupManager` does. A purge that fails is logged and tried again at the next interval.

use std::sync::Arc;
use std::time::Duration;

use super::shared::Shared;

/// Purges until the server stops. `purge` blocks, so it has threads of its own.
pub(crate) async fn run(shared: Arc<Shared>, purge: impl Fn() + Send + Sync + 'static) {
    let _guard = shared.shutdown.panic_guard("purge");
    let hours = shared.config.purge_interval_hours;
    let interval = Duration::from_secs(hours.saturating_mul(3600));
    tokio::select! {
        () = shared.shutdown.token().cancelled() => {}
        () = run_periodically(interval, purge) => {}
    }
}

/// At once, then at every interval, counted from start to start.
async fn run_periodically(interval: Duration, purge: impl Fn() + Send + Sync + 'static) {
    let purge = Arc::new(purge);
    let mut ticks = tokio::time::interval(interval);
    loop {
        ticks.tick().await;
        let purge = Arc::clone(&purge);
        // In a task of its own, since the runtime panics when the system gives it no thread.
        let task = tokio::spawn(async move { tokio::task::spawn_blocking(move || purge()).await });
        if !matches!(task.await, Ok(Ok(()))) {
            tracing::warn!(
                "no thread to purge old snapshots and logs, or it panicked; the next interval tries again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn purge_runs_at_startup_and_every_interval_despite_panics() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let (sender, receiver) = channel();
        let start = tokio::time::Instant::now();
        let purge = move || {
            sender.send(start.elapsed()).unwrap();
            panic!("a purge that fails");
        };
        let purging = tokio::time::timeout(hours(100), run_periodically(hours(24), purge));
        assert!(purging.await.is_err(), "it goes on");
        let times: Vec<_> = receiver.try_iter().collect();
        assert_eq!(times, [0, 24, 48, 72, 96].map(hours));
    }
}
