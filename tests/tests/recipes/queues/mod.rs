//! Work queues.

mod basics;
mod errors;
mod faults;
mod simple;
mod simulated_chaos;
mod simulated_cost;
mod simulated_delivery;
mod simulated_load;
