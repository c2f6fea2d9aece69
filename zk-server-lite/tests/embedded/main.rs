//! A whole server in this process, and raw connections to it. What measures the process is in `exhaustion`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod basics;
mod config;
mod disk_faults;
mod failing_disk;
mod four_letter_words;
mod hostile;
mod metrics;
mod port;
mod purge;
mod restart;
mod security;
