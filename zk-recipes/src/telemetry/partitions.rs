//! The span and metrics of partitions.

use tracing::field::Empty;
use tracing::info_span;
use zk_proto::ZPath;

use super::{Activity, Level};

pub(crate) use self::recorder::{count_moves, group_levels};

/// The gauges that a group's coordinator sets.
pub(crate) struct GroupLevels {
    /// The number of partitions.
    pub(crate) expected: Level,
    /// The number of failing partitions.
    pub(crate) failing: Level,
    /// The number of members in a crash loop.
    pub(crate) crash_loops: Level,
}

/// Starts the task of the partition `name`.
pub(crate) fn task(path: ZPath<'_>, name: &str, token: u64) -> Activity {
    Activity {
        // The selector's span would only repeat these fields.
        span: info_span!(parent: None, "zk_partition", %path, name, %token, result = Empty),
        timer: recorder::start(path),
        result: "dropped",
    }
}

#[cfg(feature = "metrics")]
mod recorder {
    use metrics::{Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge};

    use super::{GroupLevels, Level, ZPath};
    use crate::telemetry::enabled::{PathLabels, Timer};

    const OWNED: &str = "zk_recipes_partitions_owned";
    const EXPECTED: &str = "zk_recipes_partitions_expected";
    const FAILING: &str = "zk_recipes_partitions_failing";
    const CRASH_LOOPS: &str = "zk_recipes_partition_crash_loops";
    const TASK: &str = "zk_recipes_partition_task_seconds";
    const MOVES: &str = "zk_recipes_partition_moves_total";

    static PATHS: PathLabels = PathLabels::new(|| {
        describe_gauge!(OWNED, Unit::Count, "Partitions whose tasks are running");
        describe_gauge!(EXPECTED, Unit::Count, "Partitions in the group");
        describe_gauge!(FAILING, Unit::Count, "Partitions whose tasks keep failing");
        describe_gauge!(CRASH_LOOPS, Unit::Count, "Members in a crash loop");
        describe_histogram!(TASK, Unit::Seconds, "Duration of a partition's task");
        describe_counter!(MOVES, Unit::Count, "Partitions assigned to a new owner");
    });

    pub(super) fn start(path: ZPath<'_>) -> Timer {
        Timer::start(OWNED, TASK, vec![PATHS.label(path)])
    }

    pub(crate) fn group_levels(path: ZPath<'_>) -> GroupLevels {
        let level = |name| Level((gauge!(name, vec![PATHS.label(path)]), 0.0));
        GroupLevels {
            expected: level(EXPECTED),
            failing: level(FAILING),
            crash_loops: level(CRASH_LOOPS),
        }
    }

    pub(crate) fn count_moves(path: ZPath<'_>, moves: usize) {
        counter!(MOVES, vec![PATHS.label(path)]).increment(moves as u64);
    }
}

#[cfg(not(feature = "metrics"))]
mod recorder {
    use super::{GroupLevels, Level, ZPath};
    use crate::telemetry::disabled::Timer;

    pub(super) fn start(_path: ZPath<'_>) -> Timer {
        Timer
    }

    pub(crate) fn group_levels(_path: ZPath<'_>) -> GroupLevels {
        GroupLevels {
            expected: Level(),
            failing: Level(),
            crash_loops: Level(),
        }
    }

    pub(crate) fn count_moves(_path: ZPath<'_>, _moves: usize) {}
}
