//! Session ids, passwords and expiry tracking.

pub(crate) mod ids;
pub mod password;
pub mod tracker;
