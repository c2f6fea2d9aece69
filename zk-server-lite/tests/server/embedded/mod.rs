//! Tests that run an embedded server and exercise it over raw connections.
//!
//! Tests run on a standalone server, a leader and a follower, unless they state why they cannot.

#[cfg(feature = "http")]
mod backup;
mod basics;
mod config;
mod disk_faults;
mod failing_disk;
mod four_letter_words;
mod hostile;
#[cfg(feature = "http")]
mod http;
mod metrics;
mod overload;
mod port;
mod purge;
mod restart;
mod scrub;
mod security;
