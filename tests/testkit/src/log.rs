//! Helpers for capturing `tracing` output, so that tests can assert on log lines and failures are
//! easier to debug.

use std::io::Write;
use std::sync::{Arc, OnceLock};

use tracing::Dispatch;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::FmtSpan;

use crate::sync::Mutex;

pub use tracing::Level;

/// The environment variable that sets the log level for [`init_from_env`].
pub const LOG_LEVEL_VAR: &str = "ZK_TEST_LOG";

/// Logs events from all threads to stderr if `ZK_TEST_LOG` is set.
///
/// # Panics
/// If the variable is not a valid log level.
pub fn init_from_env() {
    let Ok(level) = std::env::var(LOG_LEVEL_VAR) else {
        return;
    };
    let level: Level = level.parse().unwrap_or_else(|_| {
        panic!("invalid {LOG_LEVEL_VAR}={level}: expected error, warn, info, debug or trace")
    });
    let subscriber = tracing_subscriber::fmt().with_max_level(level);
    // This fails if another test has already installed the subscriber.
    let _ = subscriber.with_writer(std::io::stderr).try_init();
}

/// The captured log output of one thread.
#[derive(Clone, Debug, Default)]
pub struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl LogCapture {
    /// Starts capturing this thread's log events at `level` and above. Capturing stops when the
    /// returned guard is dropped.
    ///
    /// Events from tasks are captured only if the tasks run on this thread, as they do in a default
    /// `#[tokio::test]`.
    #[must_use]
    pub fn start(level: Level) -> (Self, DefaultGuard) {
        // Register a second dispatcher to work around callsite caching in `tracing`. With a single
        // dispatcher, the first thread to reach a callsite determines whether it is enabled for all
        // threads. Another test without a subscriber could then disable the callsite for this test.
        static SECOND_DISPATCH: OnceLock<Dispatch> = OnceLock::new();
        SECOND_DISPATCH.get_or_init(|| {
            let silent = tracing_subscriber::fmt().with_max_level(LevelFilter::OFF);
            Dispatch::new(silent.finish())
        });
        let log = Self::default();
        let guard = tracing::subscriber::set_default(log.subscriber(level));
        (log, guard)
    }

    /// Captures the events of all threads. Use it only in a test that has its own process.
    ///
    /// # Panics
    /// If the process already has a global subscriber.
    #[must_use]
    pub fn start_global(level: Level) -> Self {
        let log = Self::default();
        tracing::subscriber::set_global_default(log.subscriber(level))
            .expect("the process should have no other subscriber");
        log
    }

    fn subscriber(&self, level: Level) -> impl tracing::Subscriber + use<> {
        let writer = self.clone();
        tracing_subscriber::fmt()
            .with_max_level(level)
            .with_span_events(FmtSpan::CLOSE)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish()
    }

    /// Returns the output captured so far.
    #[must_use]
    pub fn text(&self) -> String {
        let bytes = self.0.lock();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns the captured lines that contain `needle`.
    #[must_use]
    pub fn lines_with(&self, needle: &str) -> Vec<String> {
        let text = self.text();
        let lines = text.lines().filter(|line| line.contains(needle));
        lines.map(str::to_owned).collect()
    }
}

impl Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut log = self.0.lock();
        log.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_warning() {
        tracing::warn!("shared callsite");
    }

    #[test]
    fn captures_event_when_another_thread_hit_the_callsite_first() {
        let (log, _guard) = LogCapture::start(Level::WARN);
        std::thread::spawn(log_warning).join().unwrap();
        log_warning();
        assert_eq!(log.lines_with("shared callsite").len(), 1);
    }
}
