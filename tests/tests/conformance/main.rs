//! Conformance tests, run against the server selected by `ZK_TEST_SERVER`.
//!
//! They must pass on both `zk-server` and Apache ZooKeeper.

#![allow(
    clippy::unwrap_used,
    reason = "tests should panic at the point of failure"
)]

mod client_chaos;
mod client_exit;
mod client_faults;
mod client_gzip;
mod client_limits;
mod client_ops;
mod client_rules;
mod client_session;
mod client_watch_kinds;
mod client_watches;
mod compatibility;
mod deviations;
mod kazoo;
mod one_at_a_time;
mod proxy_faults;
mod queueing;
mod recipe_barriers;
mod recipe_barriers_faults;
mod recipe_cancel;
mod recipe_cancel_results;
mod recipe_conflicts;
mod recipe_curator_cache;
mod recipe_curator_cache_faults;
mod recipe_cyclic_barrier;
mod recipe_discovery;
mod recipe_discovery_faults;
mod recipe_group;
mod recipe_hand_over;
mod recipe_keyed_mutex;
mod recipe_leader;
mod recipe_leader_faults;
mod recipe_leader_selector;
mod recipe_multi_lock;
mod recipe_mutex;
mod recipe_mutex_cancel;
mod recipe_mutex_edge_cases;
mod recipe_mutex_faults;
mod recipe_name_reuse;
mod recipe_pending_acquire;
mod recipe_persistent_node;
mod recipe_persistent_node_faults;
mod recipe_persistent_watcher;
mod recipe_queue;
mod recipe_queue_errors;
mod recipe_queue_faults;
mod recipe_read_write;
mod recipe_reentrancy;
mod recipe_semaphore;
mod recipe_simple_queue;
mod recipe_transactions;
mod recipe_typed;
mod recipe_values;
