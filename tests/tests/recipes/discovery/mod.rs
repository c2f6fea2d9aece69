//! Service discovery.

mod basics;
mod faults;
