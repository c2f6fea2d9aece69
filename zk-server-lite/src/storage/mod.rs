//! Persistence: the files in a data directory, and the order in which a server writes them.
//!
//! [`format`](mod@format) reads and writes single files and knows nothing of the engine. [`store`]
//! builds a server's startup, group commit and snapshots on it.

pub mod format;
pub mod store;
