//! Warm-up that continues until throughput is stable.
//!
//! A JVM that shares two cores with the load generator spends a minute or more on JIT compilation,
//! and is several times slower until it finishes.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::error::{BenchError, BenchResult};
use crate::sample::Spread;
use crate::server::ServerKind;
use crate::workload::Span;

/// The duration of one warm-up step.
pub(crate) const STEP: Span = Span {
    warm_up: Duration::ZERO,
    measure: Duration::from_secs(1),
};
/// A JVM's throughput plateaus between JIT tiers. A shorter warm-up would mistake such a plateau
/// for the steady state.
pub(crate) const JVM_MIN_DURATION: Duration = Duration::from_secs(30);
const MAX_DURATION: Duration = Duration::from_secs(300);
const MIN_STEPS: usize = 6;
/// The largest throughput ratio between the last two thirds of the warm-up that counts as stable.
const TOLERANCE: f64 = 1.05;

/// Returns the minimum warm-up duration for a server kind.
pub(crate) fn min_duration(kind: ServerKind) -> Duration {
    match kind {
        ServerKind::Apache => JVM_MIN_DURATION,
        _ => Duration::ZERO,
    }
}

/// Repeats `step`, which returns a rate, for at least `min_duration` and until the rate stops
/// rising.
///
/// Prints the rates to stderr. Fails if the rate is still rising after [`MAX_DURATION`].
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

/// Compares the medians of the last two thirds of `rates`, which detects a ramp too slow to show
/// between consecutive steps.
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
        // Near the end of the ramp, each step gains less than 2%.
        let mut steps = 0;
        let ramp = || {
            steps += 1;
            Ok(f64::from(steps.min(60)))
        };
        until_stable("ramp", Duration::ZERO, ramp).unwrap();
        assert!((60..120).contains(&steps), "{steps}");
    }
}
