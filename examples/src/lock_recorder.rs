//! Prints and records lock events, and simulates a resource protected by fencing tokens.

use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use crate::lock_history::{Event, History};

/// An event recorder shared by all contenders for a lock.
#[derive(Debug)]
pub struct Recorder {
    started: Instant,
    history: Mutex<History>,
    /// The highest fencing token that the simulated resource has seen. Writes with a lower token
    /// are rejected.
    highest_token: Mutex<u64>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            history: Mutex::default(),
            highest_token: Mutex::default(),
        }
    }
}

impl Recorder {
    /// Prints a timestamped message.
    pub fn log(&self, name: &str, message: &str) {
        println!(
            "[{:7.3} s] {name:>5} {message}",
            self.started.elapsed().as_secs_f64()
        );
    }

    /// Appends an event to the history.
    pub fn record(&self, name: &'static str, event: Event) {
        locked(&self.history).push(name, event);
    }

    /// Attempts a write to the simulated resource.
    pub fn write(&self, name: &'static str, token: u64) {
        let accepted = {
            let mut highest = locked(&self.highest_token);
            let accepted = token >= *highest;
            *highest = token.max(*highest);
            accepted
        };
        self.record(name, Event::Wrote { token, accepted });
        let outcome = if accepted {
            "accepted"
        } else {
            "rejected as stale"
        };
        self.log(name, &format!("writes with token {token}: {outcome}"));
    }

    /// Returns the number of times the lock was granted.
    pub fn grants(&self) -> usize {
        locked(&self.history).grants()
    }

    /// Checks the history and prints the result. Returns `true` if there are no violations.
    ///
    /// If the check passes, `summary` is appended to the success message.
    pub fn report(&self, summary: &str) -> bool {
        let history = locked(&self.history);
        let violations = history.violations();
        for violation in &violations {
            println!("violation: {violation}");
        }
        if violations.is_empty() {
            println!(
                "correct: the lock was granted {} times, to one client at a time, in queue order \
                 and with increasing fencing tokens; {summary}",
                history.grants()
            );
        }
        violations.is_empty()
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("mutex is not poisoned")
}
