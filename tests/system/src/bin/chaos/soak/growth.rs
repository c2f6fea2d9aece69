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

    /// Checks that growth has continued, given the `samples` of the same run at twice the
    /// length. The tolerance stays the same, because a step would inflate the measured noise.
    pub(super) fn confirm(self, samples: &[u64]) -> Self {
        if !self.is_growing() {
            return self;
        }
        Self {
            early: self.late,
            late: Self::of(samples, 0).late,
            limit: self.late + (self.limit - self.early),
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
        Trend::of(&(0..240).map(sample).collect::<Vec<_>>(), slack).is_growing()
    }

    fn is_confirmed(sample: impl Fn(u64) -> u64) -> bool {
        let samples: Vec<_> = (0..480).map(sample).collect();
        Trend::of(&samples[..240], 1_024)
            .confirm(&samples)
            .is_growing()
    }

    #[test]
    fn single_step_is_never_confirmed() {
        for at in 0..480 {
            let step = |cycle| if cycle < at { 2_000 } else { 4_000 };
            assert_eq!(is_growing(1_024, step), (106..=210).contains(&at));
            assert!(!is_confirmed(step), "step at {at}");
        }
    }

    #[test]
    fn leaks_are_confirmed() {
        assert!(is_confirmed(|cycle| cycle * 12));
        for period in 106..=210 {
            let stairs = |cycle| cycle / period * 2_000;
            let hash_table = |cycle: u64| (cycle / period + 1).next_power_of_two() * 2_000;
            assert!(is_confirmed(stairs), "period {period}");
            assert!(is_confirmed(hash_table), "period {period}");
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
