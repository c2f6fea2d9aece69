//! The verdict on whether a series of samples grows.

/// The fewest samples that [`Trend::of`] accepts. Each compared window then has four.
pub(super) const MIN_SAMPLES: usize = 16;

/// A comparison of a run's second quarter with its last. The first quarter is the warm-up.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trend {
    /// The median of the second quarter.
    pub(super) early: u64,
    /// The median of the last quarter.
    pub(super) late: u64,
    /// The highest value of `late` that counts as flat.
    pub(super) limit: u64,
}

impl Trend {
    /// Compares the quarters of `samples`, allowing for noise and for `slack`.
    ///
    /// The noise is the interquartile range of the second quarter. It covers the phase of a
    /// sawtooth, but not a steady leak, which raises the median by four times that range.
    pub(super) fn of(samples: &[u64], slack: u64) -> Self {
        assert!(samples.len() >= MIN_SAMPLES, "too few samples for a trend");
        let quarter = samples.len() / 4;
        let [low, early, high] = quartiles(&samples[quarter..2 * quarter]);
        let [_, late, _] = quartiles(&samples[samples.len() - quarter..]);
        Self {
            early,
            late,
            limit: early + (high - low) + slack,
        }
    }

    pub(super) fn is_growing(self) -> bool {
        self.late > self.limit
    }
}

fn quartiles(samples: &[u64]) -> [u64; 3] {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    [1, 2, 3].map(|quartile| sorted[sorted.len() * quartile / 4])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_growing(slack: u64, sample: impl Fn(u64) -> u64) -> bool {
        is_growing_after(240, slack, sample)
    }

    fn is_growing_after(cycles: u64, slack: u64, sample: impl Fn(u64) -> u64) -> bool {
        Trend::of(&(0..cycles).map(sample).collect::<Vec<_>>(), slack).is_growing()
    }

    #[test]
    fn doubled_run_tells_a_single_step_from_a_leak() {
        // These are all the positions at which a step counts as growth.
        for at in 106..=210 {
            let step = |cycle| if cycle < at { 2_000 } else { 4_000 };
            let hash_table = |cycle: u64| (cycle / at + 1).next_power_of_two() * 2_000;
            assert!((0..2 * at).all(|cycle| step(cycle) == hash_table(cycle)));
            assert!(is_growing(1_024, step), "step at {at}");
            assert!(!is_growing_after(480, 1_024, step), "step at {at}");
            assert!(is_growing_after(480, 1_024, hash_table), "step at {at}");
        }
    }

    #[test]
    fn slow_leak_is_growth() {
        // One file descriptor in every 20 cycles.
        assert!(is_growing(3, |cycle| 30 + cycle / 20));
    }

    #[test]
    fn slow_leak_under_a_sawtooth_is_growth() {
        assert!(is_growing(0, |cycle| 10_000 + cycle % 10 * 100 + cycle * 8));
    }

    #[test]
    fn leak_that_starts_halfway_is_growth() {
        assert!(is_growing(3, |cycle| 30 + cycle.saturating_sub(120) / 10));
    }

    #[test]
    fn sawtooth_is_flat_for_any_period_and_phase() {
        for period in 2..=60 {
            for phase in 0..period {
                let sawtooth = |cycle| 10_000 + (cycle + phase) % period * 100;
                assert!(!is_growing(0, sawtooth), "period {period}, phase {phase}");
            }
        }
    }

    #[test]
    fn warm_up_and_isolated_spikes_are_flat() {
        assert!(!is_growing(0, |cycle| cycle.min(60) * 100));
        assert!(!is_growing(0, |cycle| if cycle > 235 { 900 } else { 30 }));
    }
}
