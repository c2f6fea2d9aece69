//! What the code under test logs, for tests that read it, and for whoever looks for the cause of a failure.

use std::io::Write;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tracing::Dispatch;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::FmtSpan;

pub use tracing::Level;

/// Names the variable that says from which level on [`init_from_env`] shows the log.
pub const LOG_LEVEL_VAR: &str = "ZK_TEST_LOG";

/// Writes what all threads log to standard error, if the environment asks for it.
///
/// # Panics
/// When the environment names no level.
pub fn init_from_env() {
    let Ok(level) = std::env::var(LOG_LEVEL_VAR) else {
        return;
    };
    let level: Level = level.parse().unwrap_or_else(|_| {
        panic!("{LOG_LEVEL_VAR}={level}: there are error, warn, info, debug and trace")
    });
    let subscriber = tracing_subscriber::fmt().with_max_level(level);
    // Whoever was first has done it.
    let _ = subscriber.with_writer(std::io::stderr).try_init();
}

/// The log of the thread that began it.
#[derive(Clone, Debug, Default)]
pub struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl LogCapture {
    /// Collects what this thread logs at this level and the graver ones, until the guard is dropped. What tasks log counts only if they
    /// run on this thread, as all do in a plain `#[tokio::test]`.
    #[must_use]
    pub fn start(level: Level) -> (Self, DefaultGuard) {
        // While there is one subscriber alone, `tracing` asks the thread that logs a line first whether anybody wants it, and keeps the answer for
        // all threads. That may be a thread of another test, which has none.
        static SECOND_DISPATCH: OnceLock<Dispatch> = OnceLock::new();
        SECOND_DISPATCH.get_or_init(|| {
            let silent = tracing_subscriber::fmt().with_max_level(LevelFilter::OFF);
            Dispatch::new(silent.finish())
        });
        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(level)
            .with_span_events(FmtSpan::CLOSE)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        (log, tracing::subscriber::set_default(subscriber))
    }

    /// All of it so far.
    #[must_use]
    pub fn text(&self) -> String {
        let bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The lines that contain this.
    #[must_use]
    pub fn lines_with(&self, needle: &str) -> Vec<String> {
        let text = self.text();
        let lines = text.lines().filter(|line| line.contains(needle));
        lines.map(str::to_owned).collect()
    }
}

impl Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        tracing::warn!("somebody else is first");
    }

    #[test]
    fn captures_callsite_first_hit_on_another_thread() {
        let (log, _guard) = LogCapture::start(Level::WARN);
        std::thread::spawn(log_warning).join().unwrap();
        log_warning();
        assert_eq!(log.lines_with("somebody else is first").len(), 1);
    }
}
