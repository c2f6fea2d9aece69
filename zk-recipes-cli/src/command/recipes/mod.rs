//! Commands that run or inspect recipes, such as locks, elections, barriers and queues.

pub(crate) mod barrier;
pub(crate) mod cache;
pub(crate) mod count;
pub(crate) mod discover;
pub(crate) mod double_barrier;
pub(crate) mod election;
pub(crate) mod group;
pub(crate) mod job;
pub(crate) mod leader;
pub(crate) mod lock;
pub(crate) mod participants;
pub(crate) mod partitions;
pub(crate) mod persistent_node;
pub(crate) mod work_queue;
