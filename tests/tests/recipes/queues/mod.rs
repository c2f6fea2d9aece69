//! Work queues.

mod basics;
mod simple;
