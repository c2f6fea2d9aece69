//! Warms a program up until its rate is stable. A JVM that shares two cores with its load compiles
//! for a minute or more, and is several times slower until then.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::error::{BenchError, BenchResult};
use crate::sample::Spread;
use crate::server::ServerKind;
use crate::workload::Span;

/// One step of a warm-up.
pub(crate) const STEP: Span = Span {
    warm_up: Duration::ZERO,
    measure: Duration::from_secs(1),
};
/// A JVM's rate has plateaus between compiler tiers, which a shorter warm-up takes for the end.
pub(crate) const JVM_MIN_DURATION: Duration = Duration::from_secs(30);
const MAX_DURATION: Duration = Duration::from_secs(300);
const MIN_STEPS: usize = 6;
/// The gain from one third of the warm-up to the next that still counts as stable.
const TOLERANCE: f64 = 1.05;

/// Returns the shortest warm-up for a server.
pub(crate) fn min_duration(kind: ServerKind) -> Duration {
    match kind {
        ServerKind::Apache => JVM_MIN_DURATION,
        _ => Duration::ZERO,
    }
}

/// Repeats `step`, which returns a rate, for at least `min_duration` and until the rate stops rising.
/// Reports the result on standard error, and fails if the rate never settles.
pub(crate) fn until_stable(
    label: impl Display,
    min_duration: Duration,
    mut step: impl FnMut() -> BenchResult<f64>,
) -> BenchResult<()> {
    let (start, mut rates) = (Instant::now(), Vec::new());
    while start.elapsed() < min_duration || !is_stable(&rates) {
        if start.elapsed() > MAX_DURATION {
            let error =
                format!("{label}: the rate still rises after {MAX_DURATION:?}: {rates:.0?}");
            return Err(BenchError::Validation(error));
        }
        rates.push(step()?);
    }
    eprintln!("{label}: stable after {:.0?}: {rates:.0?}", start.elapsed());
    Ok(())
}

/// Compares the medians of the last two thirds, so that a slow ramp adds up to a visible gain.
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
    fn warm_up_continues_through_slow_ramp() {
        // The last gains are below 2% per step.
        let mut steps = 0;
        let ramp = || {
            steps += 1;
            Ok(f64::from(steps.min(60)))
        };
        until_stable("ramp", Duration::ZERO, ramp).unwrap();
        assert!((60..120).contains(&steps), "{steps}");
    }
}
