//! The session table, and session ids, passwords and expiry tracking.

pub(crate) mod ids;
pub mod password;
pub mod table;
pub mod tracker;
