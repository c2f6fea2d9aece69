//! Mutexes, read-write locks and semaphores.

mod aged_leases;
mod cancel;
mod edge_cases;
mod exclusive;
mod faults;
mod shared;
mod simulated_canceled_work;
pub(crate) mod simulated_chaos;
mod simulated_deadlines;
mod simulated_deadlock;
mod simulated_free_leases;
mod simulated_handoff;
mod simulated_limits;
mod simulated_line;
mod simulated_many_leases;
mod simulated_notice;
mod simulated_overlap;
mod simulated_overload;
mod simulated_programs;
mod simulated_safety_deadline;
mod simulated_semaphore;
mod simulated_server_faults;
mod simulated_termination;
mod simulated_timeouts;
mod simulated_writers;
mod spawned_work;
mod wait_queue;
