//! `CuratorCache` and `PersistentWatcher`.

mod basics;
mod persistent_watcher;
