//! `CuratorCache` and `PersistentWatcher`.

mod faults;
mod simulated_load;
mod simulated_watch_overflow;
