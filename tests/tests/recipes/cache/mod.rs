//! `CuratorCache` and `PersistentWatcher`.

mod basics;
mod faults;
mod persistent_watcher;
mod watch_overflow;
