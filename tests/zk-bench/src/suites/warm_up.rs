//! Warms up a server or client until its throughput is stable.
//!
//! When a JVM shares two cores with the load generator, JIT compilation takes a minute or more. The
//! JVM is several times slower during that time.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::error::{BenchError, BenchResult};
use crate::load::workload::Span;
use crate::sample::Spread;
use crate::server::ServerKind;

/// The duration of one warm-up step.
pub(crate) const STEP: Span = Span {
    warm_up: Duration::ZERO,
    measure: Duration::from_secs(1),
};
/// The minimum warm-up time for a JVM.
///
/// A JVM's throughput levels off temporarily between JIT compilation tiers. With a shorter warm-up,
/// such a plateau could be mistaken for the steady state.
pub(crate) const JVM_MIN_DURATION: Duration = Duration::from_secs(60);
const MAX_DURATION: Duration = Duration::from_secs(600);
const MIN_STEPS: usize = 6;
/// The largest increase in throughput that is still considered stable. It is the ratio of the
/// median rate in the last third of the warm-up to the median rate in the middle third.
const TOLERANCE: f64 = 1.05;

/// Returns the minimum warm-up duration for a server, or an ensemble of `members`.
pub(crate) fn min_duration(kind: ServerKind, members: usize) -> Duration {
    match kind {
        // The members compile on the same cores.
        ServerKind::Apache if members > 1 => 2 * JVM_MIN_DURATION,
        ServerKind::Apache => JVM_MIN_DURATION,
        _ => Duration::ZERO,
    }
}

/// Calls `step` repeatedly until throughput stops rising and at least `min_duration` has passed.
/// `step` runs the workload once and returns the measured rate.
///
/// Prints the rates to stderr. Fails if throughput is still rising after [`MAX_DURATION`].
pub(crate) fn until_stable(
    label: impl Display,
    min_duration: Duration,
    mut step: impl FnMut() -> BenchResult<f64>,
) -> BenchResult<()> {
    let (start, mut rates) = (Instant::now(), Vec::new());
    while start.elapsed() < min_duration || !is_stable(&rates) {
        if start.elapsed() > MAX_DURATION {
            let error = format!(
                "{label}: throughput is still rising after {MAX_DURATION:?} of warm-up: {rates:.0?}"
            );
            return Err(BenchError::Validation(error));
        }
        rates.push(step()?);
    }
    eprintln!(
        "{label}: throughput stable after {:.0?} of warm-up: {rates:.0?}",
        start.elapsed()
    );
    Ok(())
}

/// Returns `true` if the measured rates have stopped rising.
///
/// Compares the median of the last third of `rates` with the median of the middle third. This
/// detects gradual increases that a comparison of consecutive values would miss.
fn is_stable(rates: &[f64]) -> bool {
    if rates.len() < MIN_STEPS {
        return false;
    }
    let thirds = rates.rchunks(rates.len() / 3);
    let mut medians = thirds.filter_map(|third| Some(Spread::of(third.iter().copied())?.median));
    matches!((medians.next(), medians.next()), (Some(last), Some(before)) if last <= before * TOLERANCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_continues_while_rate_is_rising_slowly() {
        // The rate rises for 60 steps. Near the end, each step adds less than 2%.
        let mut steps = 0;
        let ramp = || {
            steps += 1;
            Ok(f64::from(steps.min(60)))
        };
        until_stable("ramp", Duration::ZERO, ramp).unwrap();
        assert!((60..120).contains(&steps), "{steps}");
    }
}
