//! Tests of the recipes under faults, cancellation and load, and of rules that span several recipes.
//!
//! Each recipe's basic behavior is tested in `tests/tests/recipes`.
//!
//! Modules named `simulated*` depend on virtual time, so they ignore `ZK_TEST_SERVER`. The others
//! must pass on every server, including Apache ZooKeeper.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod barriers;
mod bounds;
mod cache;
mod cancel;
mod cancel_results;
mod conflicts;
mod discovery;
mod jobs;
mod leader;
mod locks;
mod name_reuse;
mod nodes;
mod partitions;
mod queues;
mod runtime_shutdown;
mod simulated_availability;
mod simulated_causes;
mod simulated_cleanup;
mod simulated_dead_client;
mod simulated_deadlines;
mod simulated_job_errors;
mod simulated_late_writes;
mod simulated_outage;
mod simulated_parents;
mod simulated_polling;
mod simulated_read_only;
mod simulated_refusals;
mod simulated_rejected_login;
mod simulated_request_counts;
mod simulated_stale_sync;
mod simulated_transient;
mod simulated_transitions;
mod simulated_update_costs;
mod simulated_wakeups;
mod two_phase_commit;
