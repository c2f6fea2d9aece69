//! `CuratorCache` and `PersistentWatcher`.

mod basics;
mod faults;
mod persistent_watcher;
mod simulated_load;
mod simulated_watch_overflow;
