//! The span and metrics of scheduled jobs.

use std::time::Duration;

use jiff::Timestamp;
use tracing::field::Empty;
use tracing::info_span;
use zk_proto::ZPath;

use super::{Activity, Level};

pub(crate) use self::recorder::{count_skip, levels};

/// Starts a run that is `delay` behind its `scheduled` time.
pub(crate) fn run(
    path: ZPath<'_>,
    scheduled: Timestamp,
    attempt: u32,
    token: u64,
    delay: Duration,
) -> Activity {
    Activity {
        span: info_span!("zk_job_run", %path, %scheduled, attempt, %token, result = Empty),
        timer: recorder::start(path, delay),
        result: "interrupted",
    }
}

#[cfg(feature = "metrics")]
mod recorder {
    use metrics::{
        Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
    };

    use super::{Duration, Level, ZPath};
    use crate::telemetry::enabled::{PathLabels, Timer};

    const RUNNING: &str = "zk_recipes_jobs_running";
    const RUN: &str = "zk_recipes_job_run_seconds";
    const DELAY: &str = "zk_recipes_job_delay_seconds";
    const OVERDUE: &str = "zk_recipes_job_overdue_seconds";
    const FAILED: &str = "zk_recipes_job_failed_periods";
    const SKIPS: &str = "zk_recipes_job_skips_total";

    static PATHS: PathLabels = PathLabels::new(|| {
        describe_gauge!(RUNNING, Unit::Count, "Whether this process runs the job");
        describe_histogram!(RUN, Unit::Seconds, "Duration of a run");
        describe_histogram!(DELAY, Unit::Seconds, "How late a run started");
        describe_gauge!(OVERDUE, Unit::Seconds, "How far the job is behind");
        describe_gauge!(FAILED, Unit::Count, "Failed periods since the last success");
        describe_counter!(SKIPS, Unit::Count, "Times that missed periods did not run");
    });

    pub(super) fn start(path: ZPath<'_>, delay: Duration) -> Timer {
        let labels = vec![PATHS.label(path)];
        histogram!(DELAY, labels.clone()).record(delay);
        Timer::start(RUNNING, RUN, labels)
    }

    /// Returns the gauges of how overdue the job is, and of its failed periods.
    pub(crate) fn levels(path: ZPath<'_>) -> [Level; 2] {
        [OVERDUE, FAILED].map(|name| Level((gauge!(name, vec![PATHS.label(path)]), 0.0)))
    }

    pub(crate) fn count_skip(path: ZPath<'_>) {
        counter!(SKIPS, vec![PATHS.label(path)]).increment(1);
    }
}

#[cfg(not(feature = "metrics"))]
mod recorder {
    use super::{Duration, Level, ZPath};
    use crate::telemetry::disabled::Timer;

    pub(super) fn start(_path: ZPath<'_>, _delay: Duration) -> Timer {
        Timer
    }

    pub(crate) fn levels(_path: ZPath<'_>) -> [Level; 2] {
        [Level(), Level()]
    }

    pub(crate) fn count_skip(_path: ZPath<'_>) {}
}
