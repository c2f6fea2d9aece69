//! Work queues.

mod errors;
mod faults;
mod simulated_attempts;
mod simulated_bursts;
mod simulated_chaos;
mod simulated_close;
mod simulated_cost;
mod simulated_delivery;
mod simulated_load;
mod simulated_scaling;
