//! End-to-end tests that run the `zk` binary against the server selected by `ZK_TEST_SERVER`.

// The tests rely on `sh` and signals. The `windows` target covers that platform.
#![cfg(unix)]

mod barriers;
mod caches;
mod chroot;
mod completion;
mod copy;
mod counters;
mod data_files;
mod dead_letters;
mod deferred_acls;
mod deploy;
mod diff;
mod discovery;
mod edit;
mod elections;
mod escapes;
mod failures;
mod groups;
mod guide;
mod jobs;
mod lock_status;
mod locks;
mod nodes;
mod null_data;
mod old_releases;
mod open_entries;
mod participants;
mod read_only;
mod scripts;
mod search;
mod sequences;
mod shell;
mod status;
mod support;
mod terminal;
mod tls;
mod top;
mod transfer;
#[cfg(feature = "ui")]
mod ui;
mod usage;
mod work_queue;
mod zkcli;
