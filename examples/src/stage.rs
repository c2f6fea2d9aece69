//! Where contenders for a lock are seen: what they do is printed and judged, and a resource refuses
//! writes that come too late.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::history::{Event, History};

/// See the [module page](self).
#[derive(Debug)]
pub struct Stage {
    started: Instant,
    history: Mutex<History>,
    /// The resource that the lock protects: it refuses tokens smaller than the greatest it has
    /// seen.
    highest_token: Mutex<u64>,
}

impl Default for Stage {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            history: Mutex::default(),
            highest_token: Mutex::default(),
        }
    }
}

impl Stage {
    /// Prints what somebody does, and when.
    pub fn say(&self, who: &str, what: &str) {
        println!(
            "[{:7.3} s] {who:>5} {what}",
            self.started.elapsed().as_secs_f64()
        );
    }

    /// Adds to the history.
    pub fn record(&self, who: &'static str, event: Event) {
        locked(&self.history).push(who, event);
    }

    /// The protected resource.
    pub fn write(&self, who: &'static str, token: u64) {
        let accepted = {
            let mut highest = locked(&self.highest_token);
            let accepted = token >= *highest;
            *highest = token.max(*highest);
            accepted
        };
        self.record(who, Event::Wrote { token, accepted });
        let answer = if accepted {
            "accepted"
        } else {
            "refused, because a larger token was seen"
        };
        self.say(who, &format!("writes with token {token}: {answer}"));
    }

    /// How many times the lock was granted.
    pub fn grants(&self) -> usize {
        locked(&self.history).grants()
    }

    /// Prints everything that was wrong, or that nothing was, with what else can then be said. True
    /// if nothing was.
    pub fn verdict(&self, also: &str) -> bool {
        let history = locked(&self.history);
        let wrong = history.judge();
        for violation in &wrong {
            println!("WRONG: {violation}");
        }
        if wrong.is_empty() {
            println!(
                "correct: {} grants, one at a time and in the order of the queue; tokens grew; \
                 {also}",
                history.grants()
            );
        }
        wrong.is_empty()
    }
}

/// These locks guard plain values that no panic leaves half changed.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
