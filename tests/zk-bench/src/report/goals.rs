//! The project's performance goals.
//!
//! Each goal sets one or two thresholds for a metric. The `must` threshold has to be met before the
//! project can claim to outperform Apache ZooKeeper. The `aim` threshold is a stricter stretch
//! goal.

use crate::server::Fsync;

/// The metric that a goal applies to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Metric {
    /// The ratio of `zk-server` throughput to Apache ZooKeeper throughput.
    RateToApache,
    /// The ratio of Apache ZooKeeper's median latency to `zk-server`'s median latency. Higher is
    /// better.
    ApacheLatencyToOurs,
    /// The ratio of `zk-server` throughput to null server throughput.
    RateToNull,
    /// The ratio of `zk-server`'s median latency to the null server's median latency.
    LatencyToNull,
    /// The latency that `zk-server` adds on top of the unavoidable network and disk time, in
    /// microseconds.
    ///
    /// The network time is the null server's median latency. The disk time is the time to write and
    /// fsync a block in a preallocated file. Both are subtracted from `zk-server`'s median latency.
    AboveFloorUs,
    /// The CPU time that `zk-server` uses per operation, in microseconds.
    CpuUs,
    /// The ratio of `zk-server`'s p99.9 latency to its median latency.
    TailRatio,
}

impl Metric {
    pub(crate) fn higher_is_better(self) -> bool {
        matches!(
            self,
            Self::RateToApache | Self::ApacheLatencyToOurs | Self::RateToNull
        )
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::RateToApache => "rate / Apache's",
            Self::ApacheLatencyToOurs => "Apache's p50 / ours",
            Self::RateToNull => "rate / null server's",
            Self::LatencyToNull => "p50 / null server's",
            Self::AboveFloorUs => "p50 - null - zeroed sync, us",
            Self::CpuUs => "server CPU, us/op",
            Self::TailRatio => "p99.9 / p50",
        }
    }
}

/// A performance goal, which sets thresholds for one metric of a workload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Goal {
    /// The workload's name, as printed by `zk-bench list`.
    pub(crate) workload: &'static str,
    pub(crate) fsync: Fsync,
    pub(crate) metric: Metric,
    pub(crate) must: Option<f64>,
    pub(crate) aim: Option<f64>,
}

const fn goal(
    workload: &'static str,
    fsync: Fsync,
    metric: Metric,
    must: Option<f64>,
    aim: Option<f64>,
) -> Goal {
    Goal {
        workload,
        fsync,
        metric,
        must,
        aim,
    }
}

/// The goals that `compare` checks for a standalone server.
pub(crate) const GOALS: [Goal; 20] = [
    goal(
        "get-1x1",
        Fsync::On,
        Metric::LatencyToNull,
        Some(1.4),
        Some(1.1),
    ),
    goal(
        "get-4x64",
        Fsync::On,
        Metric::RateToApache,
        Some(8.0),
        Some(15.0),
    ),
    goal("get-4x64", Fsync::On, Metric::CpuUs, Some(3.5), Some(1.2)),
    goal(
        "mixed-4x64",
        Fsync::On,
        Metric::RateToApache,
        Some(6.0),
        Some(12.0),
    ),
    goal(
        "set-4x64",
        Fsync::Off,
        Metric::RateToApache,
        Some(5.0),
        Some(10.0),
    ),
    goal(
        "set-4x64",
        Fsync::On,
        Metric::RateToApache,
        Some(5.0),
        Some(10.0),
    ),
    goal("set-4x64", Fsync::On, Metric::CpuUs, None, Some(2.5)),
    goal(
        "create-4x64",
        Fsync::On,
        Metric::RateToApache,
        Some(5.0),
        Some(10.0),
    ),
    goal("create-4x64", Fsync::On, Metric::CpuUs, None, Some(3.0)),
    goal(
        "multi-4x16",
        Fsync::On,
        Metric::RateToApache,
        Some(5.0),
        Some(10.0),
    ),
    goal(
        "set-1x1",
        Fsync::Off,
        Metric::LatencyToNull,
        Some(1.5),
        Some(1.15),
    ),
    goal(
        "set-1x1",
        Fsync::On,
        Metric::AboveFloorUs,
        Some(60.0),
        Some(20.0),
    ),
    goal(
        "set-4x64",
        Fsync::Off,
        Metric::TailRatio,
        Some(5.0),
        Some(3.0),
    ),
    goal(
        "fanout-1000",
        Fsync::On,
        Metric::ApacheLatencyToOurs,
        Some(2.0),
        Some(3.0),
    ),
    goal(
        "sessions-8",
        Fsync::On,
        Metric::RateToApache,
        Some(1.7),
        None,
    ),
    goal("sessions-8", Fsync::On, Metric::RateToNull, None, Some(0.8)),
    goal("sessions-8", Fsync::On, Metric::CpuUs, None, Some(55.0)),
    goal(
        "lock-8",
        Fsync::On,
        Metric::RateToApache,
        Some(1.5),
        Some(2.0),
    ),
    goal(
        "lock-8",
        Fsync::Off,
        Metric::RateToApache,
        Some(1.4),
        Some(1.8),
    ),
    goal(
        "ephemerals-200x10",
        Fsync::On,
        Metric::RateToApache,
        Some(1.0),
        None,
    ),
];

/// The result of checking a measured value against its goal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    MeetsAim,
    MeetsMust,
    MissesMust,
}

impl Verdict {
    /// Checks `value` against the `must` and `aim` thresholds. If `must` is `None`, the verdict is
    /// never [`Self::MissesMust`].
    pub(crate) fn evaluate(
        value: f64,
        higher_is_better: bool,
        must: Option<f64>,
        aim: Option<f64>,
    ) -> Self {
        let meets = |bound: f64| {
            if higher_is_better {
                value >= bound
            } else {
                value <= bound
            }
        };
        if aim.is_some_and(meets) {
            Self::MeetsAim
        } else if must.is_none_or(meets) {
            Self::MeetsMust
        } else {
            Self::MissesMust
        }
    }

    pub(crate) fn text(self, has_aim: bool) -> &'static str {
        match self {
            Self::MeetsAim => "aim",
            Self::MeetsMust if has_aim => "must, not aim",
            Self::MeetsMust => "must",
            Self::MissesMust => "SHORT",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::workload;

    #[test]
    fn every_goal_has_a_known_workload_and_at_least_one_bound() {
        for goal in GOALS {
            assert!(workload::by_name(goal.workload).is_some(), "{goal:?}");
            assert!(goal.must.is_some() || goal.aim.is_some(), "{goal:?}");
        }
    }

    #[test]
    fn verdict_depends_on_whether_higher_is_better() {
        assert_eq!(
            Verdict::evaluate(9.0, true, Some(8.0), Some(15.0)),
            Verdict::MeetsMust
        );
        assert_eq!(
            Verdict::evaluate(1.2, false, Some(1.4), Some(1.1)),
            Verdict::MeetsMust
        );
        assert_eq!(
            Verdict::evaluate(1.0, false, Some(1.4), Some(1.1)),
            Verdict::MeetsAim
        );
        assert_eq!(
            Verdict::evaluate(2.0, false, Some(1.4), Some(1.1)),
            Verdict::MissesMust
        );
    }
}
